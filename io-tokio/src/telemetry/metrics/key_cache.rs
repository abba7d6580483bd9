//! The keys of a driver's series, so that a known series costs no allocation and no lock. Each
//! thread keeps its own handles beside them.

use std::cell::RefCell;
use std::hash::BuildHasher;
use std::sync::{Arc, Mutex, Weak};

use foldhash::quality::FixedState;
use hashbrown::HashTable;
use metrics::Key;

use super::handles::Handles;
use crate::runtime::sync::lock;

/// Owns one copy of each key for all threads, since a large cluster has thousands of series.
#[derive(Debug, Default)]
pub(super) struct KeyCache(Arc<Mutex<KeyTable>>);

type KeyTable = HashTable<(SeriesId, Arc<Key>)>;

/// A hash of the address of a metric's description, and of the values of its labels. The values
/// themselves are not compared: in a full cache, the chance that two have the same hash is 10⁻¹⁰.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct SeriesId(u64);

impl SeriesId {
    #[inline]
    pub(super) fn new<M>(metric: &M, values: &[&str]) -> Self {
        let hasher = FixedState::default();
        let mut hash = hasher.hash_one(std::ptr::from_ref(metric).addr());
        // One hash for each value: in a single hash, foldhash mixes successive strings too weakly.
        for value in values {
            hash = hasher.hash_one((hash, value.as_bytes()));
        }
        SeriesId(hash)
    }

    #[inline]
    fn as_hash(self) -> u64 {
        self.0
    }
}

/// The keys of one cache that a thread has used.
struct KeysOfThread {
    /// Keeps the address of the cache from being reused.
    cache: Weak<Mutex<KeyTable>>,
    keys: HashTable<(SeriesId, KeyWithHandles)>,
}

struct KeyWithHandles {
    key: Arc<Key>,
    handles: Handles,
}

thread_local! {
    /// This thread's keys, sorted by the address of their cache. The list is gone when the thread
    /// ends, and already borrowed if the recorder itself has called the client. In both cases, keys
    /// are built anew.
    static THREAD_KEYS: RefCell<Vec<KeysOfThread>> = const { RefCell::new(Vec::new()) };
}

impl KeyCache {
    /// Calls `act` with a key and its handles, if this thread has the key. Returns whether `act`
    /// was called.
    #[inline]
    pub(super) fn with(&self, id: SeriesId, act: impl Fn(&Key, &mut Handles)) -> bool {
        let outcome = THREAD_KEYS.try_with(|caches| {
            let mut caches = caches.try_borrow_mut().ok()?;
            let index = self.search(&caches).ok()?;
            let (_, entry) = caches[index]
                .keys
                .find_mut(id.as_hash(), |(other, _)| *other == id)?;
            act(&entry.key, &mut entry.handles);
            Some(())
        });
        matches!(outcome, Ok(Some(())))
    }

    /// Adds a key for this thread.
    pub(super) fn insert(&self, id: SeriesId, key: Key) {
        let shared = get_or_insert(&mut lock(&self.0), id, Arc::new(key)).clone();
        _ = THREAD_KEYS.try_with(|caches| {
            let Ok(mut caches) = caches.try_borrow_mut() else {
                return;
            };
            if self.search(&caches).is_err() {
                // A driver cannot remove its keys from other threads, so the next driver removes
                // them.
                caches.retain(|it| it.cache.strong_count() > 0);
            }
            let index = match self.search(&caches) {
                Ok(index) => index,
                Err(index) => {
                    let cache = Arc::downgrade(&self.0);
                    let keys = HashTable::new();
                    caches.insert(index, KeysOfThread { cache, keys });
                    index
                }
            };
            let entry = KeyWithHandles {
                key: shared,
                handles: Handles::default(),
            };
            get_or_insert(&mut caches[index].keys, id, entry);
        });
    }

    /// The index of this cache in the list of a thread, or else the index at which to insert it.
    fn search(&self, caches: &[KeysOfThread]) -> Result<usize, usize> {
        caches.binary_search_by_key(&Arc::as_ptr(&self.0), |it| it.cache.as_ptr())
    }
}

/// Returns the entry of a series, which is `new` if it has none. A full table is emptied first.
fn get_or_insert<T>(table: &mut HashTable<(SeriesId, T)>, id: SeriesId, new: T) -> &T {
    if table.len() >= KEYS_MAX {
        table.clear();
    }
    let entry = table.entry(
        id.as_hash(),
        |(other, _)| *other == id,
        |(other, _)| other.as_hash(),
    );
    let (_, value) = entry.or_insert((id, new)).into_mut();
    value
}

/// Bounds the cache: the application chooses request sources, and stores come and go.
const KEYS_MAX: usize = 50_000;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn similar_labels_give_different_ids() {
        static METRICS: [u8; 2] = [0; 2];
        let repeated = (0..40).flat_map(|len| ["a", "1", "\0"].map(|it| it.repeat(len)));
        let numbers = (0..150).flat_map(|n| [format!("{n}"), format!("10.0.0.{n}:20160")]);
        let values = BTreeSet::from_iter(repeated.chain(numbers));
        let mut ids = Vec::new();
        for first in &values {
            for second in &values {
                ids.extend(
                    METRICS
                        .iter()
                        .map(|it| SeriesId::new(it, &[first, second]).as_hash()),
                );
            }
        }
        ids.sort_unstable();
        assert!(ids.is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn a_thread_caches_keys_per_driver_and_evicts_those_of_dropped_drivers() {
        let id = SeriesId::new(&KEYS_MAX, &["value"]);
        let has_key = |cache: &KeyCache| cache.with(id, |_, _| ());
        let filled = || {
            let cache = KeyCache::default();
            assert!(!has_key(&cache));
            cache.insert(id, Key::from_name("name"));
            cache
        };
        let kept = filled();
        (0..10).for_each(|_| assert!(has_key(&filled())));
        assert!(has_key(&kept));
        assert_eq!(THREAD_KEYS.with_borrow(Vec::len), 2);
    }
}
