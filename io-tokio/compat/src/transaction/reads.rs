//! Snapshots, and the reads that transactions share with them.

use std::vec::IntoIter;

use super::read_check::ReadCheck;
use super::read_set::Detail;
use crate::error::Result;
use crate::kv::{Key, KvPair, Value, found, native_key, native_keys, owned};
use crate::range::{BoundRange, native_range};
use crate::scan;

/// Writes the reads of a type that has `reader`, which returns the native object, and `read_check`.
macro_rules! reads {
    () => {
        /// Reads the value of a key.
        pub async fn get(&mut self, key: impl Into<Key>) -> Result<Option<Value>> {
            let key = native_key(key);
            let value = self.reader().await?.get(&key).await?;
            self.record_keys(&[key], Detail::Value);
            Ok(owned(value))
        }

        /// Returns whether a key has a value.
        pub async fn key_exists(&mut self, key: impl Into<Key>) -> Result<bool> {
            let key = native_key(key);
            let exists = self.reader().await?.key_exists(&key).await?;
            self.record_keys(&[key], Detail::Existence);
            Ok(exists)
        }

        /// Reads many keys. Returns those that have a value, in key order.
        pub async fn batch_get(
            &mut self,
            keys: impl IntoIterator<Item = impl Into<Key>>,
        ) -> Result<IntoIter<KvPair>> {
            let keys = native_keys(keys);
            let values = self.reader().await?.batch_get(&keys).await?;
            self.record_keys(&keys, Detail::Value);
            Ok(found(&keys, values).into_iter())
        }

        reads!(
            scan,
            pairs,
            KvPair,
            Value,
            Forward,
            "first `limit` pairs of a range"
        );
        reads!(
            scan_keys,
            keys,
            Key,
            Existence,
            Forward,
            "first `limit` keys of a range"
        );
        reads!(
            scan_reverse,
            pairs,
            KvPair,
            Value,
            Reverse,
            "last `limit` pairs of a range, descending"
        );
        reads!(
            scan_keys_reverse,
            keys,
            Key,
            Existence,
            Reverse,
            "last `limit` keys of a range, descending"
        );

        fn record_keys(&self, keys: &[tikv::Key], detail: Detail) {
            if let Some((check, txn)) = self.read_check() {
                check.record_keys(txn, keys, detail);
            }
        }
    };
    ($name:ident, $collect:ident, $Row:ty, $detail:ident, $order:ident, $rows:literal) => {
        #[doc = concat!("Reads the ", $rows, ".")]
        pub async fn $name(
            &mut self,
            range: impl Into<BoundRange>,
            limit: u32,
        ) -> Result<IntoIter<$Row>> {
            let range = native_range(range);
            let order = scan::Order::$order;
            let scan = order.apply(self.reader().await?.scan(&range));
            let rows = scan::$collect(scan, limit).await?;
            if let Some((check, txn)) = self.read_check() {
                check.record_range(txn, order.covered(range, &rows, limit), Detail::$detail);
            }
            Ok(rows.into_iter())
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

    async fn reader(&self) -> Result<&tikv::Snapshot> {
        Ok(&self.0)
    }

    fn read_check(&self) -> Option<(&ReadCheck, &tikv::Transaction)> {
        None
    }
}
