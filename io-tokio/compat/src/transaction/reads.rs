//! Snapshots, and the reads that transactions share with them.

use std::vec::IntoIter;

use crate::error::Result;
use crate::kv::{Key, KvPair, Value, found, native_key, native_keys, owned};
use crate::range::{BoundRange, native_range};
use crate::scan;

/// Writes the reads of a type that has `open`, which returns the native object, and `note_value`.
macro_rules! reads {
    () => {
        /// Reads the value of a key.
        pub async fn get(&mut self, key: impl Into<Key>) -> Result<Option<Value>> {
            let key = native_key(key);
            let value = self.open()?.get(&key).await?;
            Ok(owned(value.inspect(|_| self.note_value(key))))
        }

        /// Returns whether a key has a value.
        pub async fn key_exists(&mut self, key: impl Into<Key>) -> Result<bool> {
            let key = native_key(key);
            let value = self.open()?.get(&key).await?;
            Ok(value.inspect(|_| self.note_value(key)).is_some())
        }

        /// Reads many keys. Returns those that have a value, in key order.
        pub async fn batch_get(
            &mut self,
            keys: impl IntoIterator<Item = impl Into<Key>>,
        ) -> Result<IntoIter<KvPair>> {
            let keys = native_keys(keys);
            let values = self.open()?.batch_get(&keys).await?;
            let with_value = keys.iter().zip(&values).filter(|(_, value)| value.is_some());
            with_value.for_each(|(key, _)| self.note_value(key.clone()));
            Ok(found(&keys, values).into_iter())
        }

        reads!(scan, pairs, KvPair, "first `limit` pairs of a range");
        reads!(scan_keys, keys, Key, "first `limit` keys of a range");
        reads!(scan_reverse, pairs, KvPair, "last `limit` pairs of a range, descending", reverse);
        reads!(scan_keys_reverse, keys, Key, "last `limit` keys of a range, descending", reverse);
    };
    ($name:ident, $collect:ident, $Row:ty, $rows:literal $(, $reverse:ident)?) => {
        #[doc = concat!("Reads the ", $rows, ".")]
        pub async fn $name(
            &mut self,
            range: impl Into<BoundRange>,
            limit: u32,
        ) -> Result<IntoIter<$Row>> {
            let scan = self.open()?.scan(native_range(range))$(.$reverse())?;
            Ok(scan::$collect(scan, limit).await?.into_iter())
        }
    };
}
pub(super) use reads;

/// A read-only view of the data at one timestamp, over a [`tikv::Snapshot`].
#[derive(Debug)]
pub struct Snapshot(tikv::Snapshot);

impl From<tikv::Snapshot> for Snapshot {
    fn from(native: tikv::Snapshot) -> Self {
        Self(native)
    }
}

impl Snapshot {
    reads!();

    /// Returns the native snapshot.
    pub fn native(&self) -> &tikv::Snapshot {
        &self.0
    }

    /// Converts into the native snapshot.
    pub fn into_native(self) -> tikv::Snapshot {
        self.0
    }

    fn open(&self) -> Result<&tikv::Snapshot> {
        Ok(&self.0)
    }

    fn note_value(&self, _: tikv::Key) {}
}
