//! The keys of a driver's series, so that a known series costs no allocation and no lock.

use std::cell::RefCell;
use std::sync::{Arc, Mutex, Weak};

use hashbrown::HashTable;
use metrics::Key;

use crate::runtime::sync::lock;

/// Owns one copy of each key for all threads, since a large cluster has thousands of series.
#[derive(Debug, Default)]
pub(super) struct KeyCache(Arc<Mutex<KeyTable>>);

#[derive(Debug)]
pub(super) struct CachedKey {
    pub(super) hash: u64,
    pub(super) name: &'static str,
    pub(super) key: Key,
}

type KeyTable = HashTable<Arc<CachedKey>>;

/// The keys of one cache that a thread has used.
struct KeysOfThread {
    /// Keeps the address of the cache from being reused.
    cache: Weak<Mutex<KeyTable>>,
    keys: KeyTable,
}

thread_local! {
    /// Sorted by the address of their cache. It is gone when the thread ends, and borrowed if the
    /// recorder itself has called the client. Keys are then built anew.
    static OF_THREAD: RefCell<Vec<KeysOfThread>> = const { RefCell::new(Vec::new()) };
}

impl KeyCache {
    /// Calls `act` with a key, if this thread has it. Returns whether it did.
    pub(super) fn with(
        &self,
        hash: u64,
        is_same: impl Fn(&CachedKey) -> bool,
        act: &dyn Fn(&Key),
    ) -> bool {
        let found = OF_THREAD.try_with(|caches| {
            let caches = caches.try_borrow().ok()?;
            let keys = &caches[self.search(&caches).ok()?].keys;
            keys.find(hash, |it| is_same(it)).map(|it| act(&it.key))
        });
        found.is_ok_and(|found| found.is_some())
    }

    /// Adds a key for this thread.
    pub(super) fn insert(&self, new: CachedKey, is_same: impl Fn(&CachedKey) -> bool) {
        let insert = |keys: &mut KeyTable, new: Arc<CachedKey>| {
            if keys.len() >= KEYS_MAX {
                keys.clear();
            }
            let entry = keys.entry(new.hash, |it| is_same(it), |it| it.hash);
            entry.or_insert(new).get().clone()
        };
        let shared = insert(&mut lock(&self.0), Arc::new(new));
        _ = OF_THREAD.try_with(|caches| {
            let Ok(mut caches) = caches.try_borrow_mut() else {
                return;
            };
            if self.search(&caches).is_err() {
                // A driver cannot remove its keys from other threads, so the next one does that.
                caches.retain(|it| it.cache.strong_count() > 0);
            }
            let index = self.search(&caches).unwrap_or_else(|index| {
                let (cache, keys) = (Arc::downgrade(&self.0), KeyTable::new());
                caches.insert(index, KeysOfThread { cache, keys });
                index
            });
            insert(&mut caches[index].keys, shared);
        });
    }

    fn search(&self, caches: &[KeysOfThread]) -> Result<usize, usize> {
        caches.binary_search_by_key(&Arc::as_ptr(&self.0), |it| it.cache.as_ptr())
    }
}

/// Bounds the cache: the application chooses request sources, and stores come and go.
const KEYS_MAX: usize = 50_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_keeps_the_keys_of_its_drivers_apart_and_forgets_dropped_ones() {
        let has_key = |cache: &KeyCache| cache.with(7, |_| true, &|_| ());
        let filled = || {
            let (cache, hash, name) = (KeyCache::default(), 7, "name");
            assert!(!has_key(&cache));
            let key = Key::from_name(name);
            cache.insert(CachedKey { hash, name, key }, |_| true);
            cache
        };
        let kept = filled();
        (0..10).for_each(|_| assert!(has_key(&filled())));
        assert!(has_key(&kept));
        assert_eq!(OF_THREAD.with_borrow(Vec::len), 2);
    }
}
