//! The values of one attempt: those that it has read, and the last write to each key.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::rules::size_of_write;
use crate::base::{Key, Value};
use crate::plant;
use crate::txn::buffer::KeyWrite;

/// The reads and writes of an attempt that is not sealed yet.
#[derive(Default)]
pub(super) struct Draft {
    stored: BTreeMap<Key, Option<Bytes>>,
    written: BTreeMap<Key, Option<Value>>,
    /// The size of `written`.
    bytes: usize,
}

impl Draft {
    pub(super) fn new(stored: impl Iterator<Item = (Key, Option<Bytes>)>) -> Self {
        Draft {
            stored: stored.collect(),
            ..Draft::default()
        }
    }

    /// The value for the next closure on a key that was read.
    pub(super) fn value(&self, key: &Key) -> Option<Bytes> {
        plant!(GroupHidesWrites => self.stored.get(key).cloned().flatten());
        match self.written.get(key) {
            Some(value) => value.clone().map(Value::into_bytes),
            None => self.stored.get(key).cloned().flatten(),
        }
    }

    /// Whether the [value](Self::value) of a key is committed.
    pub(super) fn is_committed(&self, key: &Key) -> bool {
        plant!(GroupTrustsUncommitted => true);
        !self.written.contains_key(key)
    }

    /// Replaces the value of a key. Returns `false`, and changes nothing, if all writes together
    /// would exceed `bytes_max`.
    pub(super) fn write(&mut self, key: &Key, value: Option<Value>, bytes_max: usize) -> bool {
        let replaced = self.written.get(key);
        let replaced = replaced.map_or(0, |value| size_of_write(key, value.as_ref()));
        let bytes = self.bytes - replaced + size_of_write(key, value.as_ref());
        if bytes > bytes_max {
            return false;
        }
        self.bytes = bytes;
        self.written.insert(key.clone(), value);
        true
    }

    pub(super) fn into_writes(self) -> Vec<KeyWrite> {
        self.written.into_iter().collect()
    }
}
