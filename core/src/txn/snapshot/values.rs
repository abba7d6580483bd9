//! The values that a snapshot has read, and their cache.

use std::hash::BuildHasher;
use std::ops::Range;

use bytes::Bytes;
use foldhash::fast::FixedState;
use hashbrown::HashTable;

use super::SnapshotReader;
use crate::base::{Feature, Key, Result, Timestamp};
use crate::wire::support::unsupported;

/// The maximum size of the keys and values that a snapshot caches.
const CACHE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Shorter values are copied: a slice would keep the whole response frame in memory.
const COPIED_BELOW: usize = 4 * 1024;

/// A value, as it was read (client-go: `kv.ValueEntry`).
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ReadValue {
    pub(crate) value: Bytes,
    /// The commit timestamp; zero if it was not requested.
    pub(crate) commit_ts: Timestamp,
}

/// The data that a read requests for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueRequest {
    Value,
    /// The value and its commit timestamp.
    CommitTs,
}

impl ValueRequest {
    pub(super) fn needs_commit_ts(self) -> bool {
        self == ValueRequest::CommitTs
    }

    /// Checks a value that a store returned.
    pub(super) fn check(self, value: Bytes, commit_ts: u64) -> Result<ReadValue> {
        if self.needs_commit_ts() && commit_ts == 0 {
            // A development build can report a version with the feature before it has it.
            let server = "a store that returned no commit timestamp".into();
            return Err(unsupported(Feature::ReadCommitTimestamps, server, None));
        }
        Ok(ReadValue {
            value,
            commit_ts: commit_ts.into(),
        })
    }
}

impl SnapshotReader {
    /// Frees the cached values.
    pub(crate) fn free_cache(&self) {
        let _values = std::mem::take(&mut *self.cache.lock());
    }

    pub(crate) fn cache_len(&self) -> usize {
        self.cache.lock().len()
    }

    pub(crate) fn has_cached_value(&self, key: &Key) -> bool {
        let found = self.cache.lock().find(key, ValueRequest::Value);
        found.flatten().is_some()
    }

    /// Caches the value that a key has at this version.
    pub(crate) fn cache_value(&self, key: &Key, value: Option<Bytes>) {
        let commit_ts = Timestamp::ZERO;
        let found = value.map(|value| ReadValue { value, commit_ts });
        self.cache.lock().insert(key, found.as_ref());
    }

    pub(crate) fn evict(&self, key: &Key) {
        self.cache.lock().remove(key);
    }
}

/// The values read at one version, which never change. Most keys are not read again, so inserting
/// is made cheap: it takes no allocation of its own.
#[derive(Default)]
pub(crate) struct ValueCache {
    entries: HashTable<CachedValue>,
    /// Keys and short values.
    copied: Vec<u8>,
    /// The size that counts towards `CACHE_BYTES_MAX`.
    bytes: usize,
}

struct CachedValue {
    key: Range<usize>,
    value: Stored,
    commit_ts: Timestamp,
}

enum Stored {
    Absent,
    Copied(Range<usize>),
    /// May be a slice of a response with many values.
    Shared(Bytes),
    /// Has an allocation of its own.
    Detached(Bytes),
}

fn hash(key: &[u8]) -> u64 {
    FixedState::default().hash_one(key)
}

impl ValueCache {
    /// Returns the cached entry if it has the wanted data. `Some(None)`: the key has no value.
    pub(crate) fn find(&self, key: &[u8], wanted: ValueRequest) -> Option<Option<ReadValue>> {
        let entry = self
            .entries
            .find(hash(key), |entry| self.copied[entry.key.clone()] == *key)?;
        let commit_ts = entry.commit_ts;
        let lacks_commit_ts = wanted.needs_commit_ts() && commit_ts.is_zero();
        if lacks_commit_ts && !matches!(entry.value, Stored::Absent) {
            return None;
        }
        let value = match &entry.value {
            Stored::Absent => return Some(None),
            Stored::Copied(value) => Bytes::copy_from_slice(&self.copied[value.clone()]),
            Stored::Shared(value) | Stored::Detached(value) => value.clone(),
        };
        Some(Some(ReadValue { value, commit_ts }))
    }

    /// As [`find`](Self::find), but the value keeps no other values in memory.
    pub(super) fn find_detached(
        &mut self,
        key: &[u8],
        wanted: ValueRequest,
    ) -> Option<Option<ReadValue>> {
        let is_key = |entry: &CachedValue| self.copied[entry.key.clone()] == *key;
        let entry = self.entries.find_mut(hash(key), is_key)?;
        if let Stored::Shared(value) = &entry.value {
            entry.value = Stored::Detached(Bytes::copy_from_slice(value));
        }
        self.find(key, wanted)
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Removes a key. Its copied bytes stay, and count towards the limit, until the cache is empty.
    pub(super) fn remove(&mut self, key: &[u8]) {
        let is_key = |entry: &CachedValue| self.copied[entry.key.clone()] == *key;
        if let Ok(entry) = self.entries.find_entry(hash(key), is_key) {
            let (removed, _) = entry.remove();
            if let Stored::Shared(value) | Stored::Detached(value) = removed.value {
                self.bytes -= value.len();
            }
        }
        if self.is_empty() {
            *self = ValueCache::default();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Reserves capacity for these keys and values.
    pub(super) fn reserve<'a>(
        &mut self,
        rows: impl ExactSizeIterator<Item = (&'a Key, Option<&'a ReadValue>)>,
    ) {
        let row_count = rows.len();
        let copied_len = |(key, found): (&Key, Option<&ReadValue>)| {
            let len = found.map(|found| found.value.len());
            key.len() + len.filter(|len| *len < COPIED_BELOW).unwrap_or(0)
        };
        let bytes: usize = rows.map(copied_len).sum();
        self.copied.reserve(bytes.min(CACHE_BYTES_MAX - self.bytes));
        self.entries
            .reserve(row_count, |entry| hash(&self.copied[entry.key.clone()]));
    }

    /// Caches the value of a key, or that it has none. A full cache is emptied first.
    pub(crate) fn insert(&mut self, key: &[u8], found: Option<&ReadValue>) {
        let len = found.map_or(0, |found| found.value.len());
        let commit_ts = found.map_or(Timestamp::ZERO, |found| found.commit_ts);
        let key_hash = hash(key);
        // A key is read again for its commit timestamp. Its value is the same.
        if let Some(entry) = self
            .entries
            .find_mut(key_hash, |entry| self.copied[entry.key.clone()] == *key)
        {
            entry.commit_ts = commit_ts;
            return;
        }

        let entry_bytes = size_of::<CachedValue>() + key.len() + len;
        if entry_bytes > CACHE_BYTES_MAX {
            return;
        }
        if self.bytes + entry_bytes > CACHE_BYTES_MAX {
            *self = ValueCache::default();
        }
        self.bytes += entry_bytes;

        let is_copied = len < COPIED_BELOW;
        self.copied
            .reserve(key.len() + if is_copied { len } else { 0 });
        let key = self.copy(key);
        let value = match found {
            None => Stored::Absent,
            Some(found) if is_copied => Stored::Copied(self.copy(&found.value)),
            Some(found) => Stored::Shared(found.value.clone()),
        };
        let entry = CachedValue {
            key,
            value,
            commit_ts,
        };
        self.entries.insert_unique(key_hash, entry, |entry| {
            hash(&self.copied[entry.key.clone()])
        });
    }

    fn copy(&mut self, bytes: &[u8]) -> Range<usize> {
        let start = self.copied.len();
        self.copied.extend_from_slice(bytes);
        start..self.copied.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(bytes: usize, commit_ts: u64) -> Option<ReadValue> {
        Some(ReadValue {
            value: vec![7; bytes].into(),
            commit_ts: commit_ts.into(),
        })
    }

    #[test]
    fn the_cache_returns_absent_short_and_long_values() {
        let mut cache = ValueCache::default();
        let rows = [
            (b"a", None),
            (b"b", found(3, 0)),
            (b"c", found(COPIED_BELOW, 9)),
            (b"d", found(1, 0)),
        ];
        for (key, value) in &rows {
            assert_eq!(cache.find(*key, ValueRequest::Value), None);
            cache.insert(*key, value.as_ref());
        }
        for (key, value) in rows {
            assert_eq!(cache.find(key, ValueRequest::Value), Some(value));
        }
        assert_eq!(cache.find(b"b", ValueRequest::CommitTs), None);
        cache.insert(b"b", found(3, 5).as_ref());
        assert_eq!(cache.find(b"b", ValueRequest::CommitTs), Some(found(3, 5)));
    }

    #[test]
    fn the_cache_is_cleared_when_it_exceeds_its_size_limit() {
        let mut cache = ValueCache::default();
        let half = found(CACHE_BYTES_MAX / 2, 0);
        cache.insert(b"a", half.as_ref());
        cache.insert(b"a", half.as_ref());
        cache.insert(b"b", None);
        cache.insert(b"too large", found(CACHE_BYTES_MAX, 0).as_ref());
        assert_eq!(cache.entries.len(), 2);
        assert_eq!(
            cache.bytes,
            CACHE_BYTES_MAX / 2 + 2 * (1 + size_of::<CachedValue>())
        );
        cache.insert(b"c", half.as_ref());
        assert_eq!(cache.entries.len(), 1, "it starts again");
    }
}
