//! Snapshots, and the reads that transactions share with them.

use std::vec::IntoIter;

use crate::error::Result;
use crate::kv::{Key, KvPair, Value, found, native_key, native_keys, owned};
use crate::range::{BoundRange, native_range};
use crate::scan;

/// Writes the reads of a type that has `ensure_open`, which returns the native object.
macro_rules! reads {
    () => {
        /// Reads the value of a key.
        pub async fn get(&mut self, key: impl Into<Key>) -> Result<Option<Value>> {
            Ok(owned(self.ensure_open()?.get(native_key(key)).await?))
        }

        /// Returns whether a key has a value.
        pub async fn key_exists(&mut self, key: impl Into<Key>) -> Result<bool> {
            Ok(self.ensure_open()?.key_exists(native_key(key)).await?)
        }

        /// Reads many keys. Returns those that have a value, in key order.
        pub async fn batch_get(
            &mut self,
            keys: impl IntoIterator<Item = impl Into<Key>>,
        ) -> Result<IntoIter<KvPair>> {
            let keys = native_keys(keys);
            let values = self.ensure_open()?.batch_get(&keys).await?;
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
            let scan = self.ensure_open()?.scan(native_range(range))$(.$reverse())?;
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

    fn ensure_open(&self) -> Result<&tikv::Snapshot> {
        Ok(&self.0)
    }
}
