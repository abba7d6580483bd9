//! The locks that a transaction keeps until it ends. No I/O.
//!
//! They are flags in the buffer. But the application can erase those: by a reset, by
//! `DelKeyLocked`, or by replacing the buffer. The locks stay in TiKV, and a second request for one
//! would hide its loss. So they are also listed here, and all lookups of them use this module.

use std::collections::BTreeMap;

use crate::base::{Key, Timestamp};
use crate::plant;
use crate::txn::buffer::{KeyFlags, MemBuffer};

/// The permanent locks of one transaction.
#[derive(Default)]
pub(in crate::txn::pessimistic) struct KeptLocks {
    /// The start timestamp of the transaction.
    pub(in crate::txn::pessimistic) owner: Timestamp,
    /// The number of locks added.
    count: usize,
    /// The keys of the locks that are not indexed, one after the other. Most transactions erase no
    /// flag, and so pay only for this copy.
    key_bytes: Vec<u8>,
    /// The length of each of those keys, and the flags of its lock.
    unindexed: Vec<(u32, KeyFlags)>,
    index: BTreeMap<Key, KeyFlags>,
}

/// The flags of a transaction's keys, with those of erased locks.
pub(super) struct LockFlags<'a> {
    buffer: &'a MemBuffer,
    /// Has at least the locks that the buffer lacks.
    index: &'a BTreeMap<Key, KeyFlags>,
}

impl KeptLocks {
    pub(super) fn add(&mut self, buffer: &mut MemBuffer, key: &Key, exists: bool, shared: bool) {
        let mut lock = KeyFlags::LOCKED;
        if exists {
            lock = lock.union(KeyFlags::LOCKED_VALUE_EXISTS);
        }
        if shared {
            lock = lock.union(KeyFlags::LOCKED_IN_SHARE_MODE);
        }
        buffer.set_lock(key, lock);
        buffer.witnessed.locks = self.witnessed_by(buffer) + 1;
        buffer.witnessed.lock_owner = self.owner;
        self.count += 1;
        self.key_bytes.extend_from_slice(key);
        self.unindexed.push((key.len() as u32, lock));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(super) fn flags<'a>(&'a mut self, buffer: &'a MemBuffer) -> LockFlags<'a> {
        let index = self.index_if_erased(buffer);
        LockFlags { buffer, index }
    }

    /// Flags the erased locks among these keys in the buffer again.
    pub(super) fn restore<'k>(
        &mut self,
        buffer: &mut MemBuffer,
        keys: impl IntoIterator<Item = &'k Key>,
    ) {
        let index = self.index_if_erased(buffer);
        for key in keys {
            if let Some(lock) = index.get(key) {
                restore_flag(buffer, key, *lock);
            }
        }
    }

    /// Flags all erased locks in the buffer again.
    pub(in crate::txn::pessimistic) fn restore_all(&mut self, buffer: &mut MemBuffer) {
        for (key, lock) in self.index_if_erased(buffer) {
            restore_flag(buffer, key, *lock);
        }
    }

    /// Returns the index, which is complete if the buffer may lack the flags of a lock.
    fn index_if_erased(&mut self, buffer: &MemBuffer) -> &BTreeMap<Key, KeyFlags> {
        if self.witnessed_by(buffer) != self.count {
            self.complete_index();
        }
        &self.index
    }

    /// The number of these locks whose flags the buffer is certain to have.
    fn witnessed_by(&self, buffer: &MemBuffer) -> usize {
        if buffer.witnessed.lock_owner == self.owner {
            buffer.witnessed.locks
        } else {
            0
        }
    }

    #[cold]
    fn complete_index(&mut self) {
        let mut rest = &self.key_bytes[..];
        for (len, lock) in self.unindexed.drain(..) {
            let (key, later) = rest.split_at(len as usize);
            self.index.insert(key.into(), lock);
            rest = later;
        }
        self.key_bytes.clear();
    }
}

impl LockFlags<'_> {
    pub(super) fn of(&self, key: &Key) -> KeyFlags {
        let flags = self.buffer.flags(key).unwrap_or_default();
        match plant!(LockAgainAfterReset => None, else self.index.get(key)) {
            Some(lock) if !flags.is_locked() => *lock,
            _ => flags,
        }
    }

    /// All locked keys, in no order and with duplicates.
    pub(super) fn locked_keys(&self) -> impl Iterator<Item = Key> {
        let entries = self.buffer.iter_with_flags(..);
        let locked = entries.filter(|entry| entry.flags().is_locked());
        let flagged = locked.map(|entry| entry.to_key());
        flagged.chain(self.index.keys().cloned())
    }
}

fn restore_flag(buffer: &mut MemBuffer, key: &Key, lock: KeyFlags) {
    if !buffer.flags(key).is_some_and(KeyFlags::is_locked) {
        buffer.set_lock(key, lock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::buffer::FlagOp;

    #[test]
    fn a_lock_is_known_and_restored_however_its_flags_were_erased() {
        let erasures: [fn(&mut MemBuffer); 5] = [
            |_| {},
            MemBuffer::reset,
            |buffer| *buffer = MemBuffer::new(),
            |buffer| {
                // The buffer of another transaction, which has as many locks.
                let mut other = KeptLocks {
                    owner: 7.into(),
                    ..KeptLocks::default()
                };
                *buffer = MemBuffer::new();
                other.add(buffer, &Key::from("other"), true, false);
            },
            |buffer| buffer.update_flags(b"a", &[FlagOp::DelKeyLocked]).unwrap(),
        ];
        let keys = ["a", "bb", "c"].map(Key::from);
        let expected = [
            KeyFlags::LOCKED.union(KeyFlags::LOCKED_VALUE_EXISTS),
            KeyFlags::LOCKED.union(KeyFlags::LOCKED_IN_SHARE_MODE),
            KeyFlags::EMPTY,
        ];
        for erase in erasures {
            let mut kept = KeptLocks::default();
            let mut buffer = MemBuffer::new();
            kept.add(&mut buffer, &keys[0], true, false);
            erase(&mut buffer);
            kept.add(&mut buffer, &keys[1], false, true);
            let known = kept.flags(&buffer);
            assert_eq!(keys.each_ref().map(|key| known.of(key)), expected);

            erase(&mut buffer);
            kept.restore_all(&mut buffer);
            let restored = |key: &Key| buffer.flags(key).unwrap_or_default();
            assert_eq!(keys.each_ref().map(restored), expected);
        }
    }
}
