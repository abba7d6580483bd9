//! The in-memory pessimistic locks of a region's leader, with their total size.
//!
//! If the size would exceed a limit, locks are stored instead. The size is updated with each
//! change, so no command has to visit all locks.

use std::collections::BTreeMap;
use std::ops::Deref;

use crate::cluster::key::Key;
use crate::cluster::mvcc::lock::Lock;

/// Size of a lock without its key and primary.
const OVERHEAD: usize = 80;

/// Locks by their keys.
#[derive(Clone, Debug, Default)]
pub struct MemoryLocks {
    locks: BTreeMap<Key, Lock>,
    size: usize,
}

impl FromIterator<(Key, Lock)> for MemoryLocks {
    fn from_iter<T: IntoIterator<Item = (Key, Lock)>>(locks: T) -> Self {
        let mut all = MemoryLocks::default();
        for (key, lock) in locks {
            all.insert(key, lock);
        }
        all
    }
}

impl MemoryLocks {
    /// The total size.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Sets the lock of a key.
    pub fn insert(&mut self, key: Key, lock: Lock) {
        self.remove(&key);
        self.size += size(&key, &lock);
        self.locks.insert(key, lock);
    }

    /// Removes the lock of a key.
    pub fn remove(&mut self, key: &Key) -> Option<Lock> {
        let lock = self.locks.remove(key)?;
        self.size -= size(key, &lock);
        Some(lock)
    }

    /// Removes all locks.
    pub fn clear(&mut self) {
        *self = MemoryLocks::default();
    }

    /// Removes the locks from a key on, and returns them.
    pub fn split_off(&mut self, key: &Key) -> MemoryLocks {
        let locks = self.locks.split_off(key);
        let taken: usize = locks.iter().map(|(key, lock)| size(key, lock)).sum();
        self.size -= taken;
        MemoryLocks { locks, size: taken }
    }
}

impl Deref for MemoryLocks {
    type Target = BTreeMap<Key, Lock>;

    fn deref(&self) -> &Self::Target {
        &self.locks
    }
}

impl IntoIterator for MemoryLocks {
    type Item = (Key, Lock);
    type IntoIter = std::collections::btree_map::IntoIter<Key, Lock>;

    fn into_iter(self) -> Self::IntoIter {
        self.locks.into_iter()
    }
}

/// The size of a lock.
pub fn size(key: &Key, lock: &Lock) -> usize {
    key.encoded().len() + lock.primary.len() + OVERHEAD
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::mvcc::lock::LockKind;

    #[test]
    fn the_tracked_size_equals_the_total_size_of_the_locks() {
        let counted = |locks: &MemoryLocks| -> usize {
            let sizes = locks.iter().map(|(key, lock)| size(key, lock));
            sizes.sum()
        };
        let mut locks = MemoryLocks::default();
        for (key, primary) in [("a", "p"), ("b", "long"), ("a", "longer"), ("c", "")] {
            let lock = Lock::new(LockKind::Pessimistic, primary.into(), 1, 1);
            locks.insert(Key::encode(key.as_bytes()), lock);
            assert_eq!(locks.size(), counted(&locks));
        }
        let mut right = locks.split_off(&Key::encode(b"b"));
        assert_eq!((locks.len(), right.len()), (1, 2));
        assert_eq!(right.size(), counted(&right));
        assert!(right.remove(&Key::encode(b"b")).is_some());
        assert!(right.remove(&Key::encode(b"b")).is_none());
        assert_eq!(right.size(), counted(&right));
        locks.clear();
        assert_eq!((locks.size(), counted(&locks)), (0, 0));
    }
}
