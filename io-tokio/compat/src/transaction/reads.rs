//! Snapshots, and the reads that transactions share with them.

use std::sync::Weak;
use std::vec::IntoIter;

use super::read_check::ReadCheck;
use super::read_set::Detail;
use super::reader::{LockRetries, Reader};
use crate::error::Result;
use crate::kv::{Key, KvPair, Value, found, native_key, native_keys, owned};
use crate::range::{BoundRange, native_range};
use crate::scan;

/// Writes the reads of a type whose `reader` returns the native object and a [`Reader`].
macro_rules! reads {
    () => {
        /// Reads the value of a key.
        pub async fn get(&mut self, key: impl Into<Key>) -> Result<Option<Value>> {
            let ((native, reader), keys) = (self.reader()?, [native_key(key)]);
            let read = || native.get(&keys[0]);
            reader.keys(&keys, Detail::Value, read).await.map(owned)
        }

        /// Returns whether a key has a value.
        pub async fn key_exists(&mut self, key: impl Into<Key>) -> Result<bool> {
            let ((native, reader), keys) = (self.reader()?, [native_key(key)]);
            let read = || native.key_exists(&keys[0]);
            reader.keys(&keys, Detail::Existence, read).await
        }

        /// Reads many keys. Returns those that have a value, in key order.
        pub async fn batch_get(
            &mut self,
            keys: impl IntoIterator<Item = impl Into<Key>>,
        ) -> Result<IntoIter<KvPair>> {
            let ((native, reader), keys) = (self.reader()?, native_keys(keys));
            let read = || native.batch_get(&keys);
            let values = reader.keys(&keys, Detail::Value, read).await?;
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
    };
    ($name:ident, $collect:ident, $Row:ty, $detail:ident, $order:ident, $rows:literal) => {
        #[doc = concat!("Reads the ", $rows, ".")]
        pub async fn $name(
            &mut self,
            range: impl Into<BoundRange>,
            limit: u32,
        ) -> Result<IntoIter<$Row>> {
            let ((native, reader), range) = (self.reader()?, native_range(range));
            let order = scan::Order::$order;
            let read = || scan::$collect(order.apply(native.scan(&range)), limit);
            let covered = |rows: &Vec<$Row>| order.covered(range.clone(), rows, limit);
            let rows = reader.range(covered, Detail::$detail, read).await?;
            Ok(rows.into_iter())
        }
    };
}
pub(super) use reads;

/// A read-only view of the data at one timestamp, over a [`tikv::Snapshot`].
#[derive(Debug)]
pub struct Snapshot {
    native: tikv::Snapshot,
    lock_retries: Option<LockRetries>,
    /// The check of the pessimistic transaction that reads at the same timestamp, if any.
    owner: Option<Weak<ReadCheck>>,
}

impl From<tikv::Snapshot> for Snapshot {
    fn from(native: tikv::Snapshot) -> Self {
        Self::new(native, None, None)
    }
}

impl Snapshot {
    pub(super) fn new(
        native: tikv::Snapshot,
        lock_retries: Option<LockRetries>,
        owner: Option<Weak<ReadCheck>>,
    ) -> Self {
        Self {
            native,
            lock_retries,
            owner,
        }
    }

    reads!();

    /// Returns the native snapshot.
    pub fn native(&self) -> &tikv::Snapshot {
        &self.native
    }

    /// Converts into the native snapshot.
    pub fn into_native(self) -> tikv::Snapshot {
        self.native
    }

    fn reader(&self) -> Result<(&tikv::Snapshot, Reader<'_>)> {
        let reader = Reader {
            check: None,
            owner: self.owner.as_ref().map(|owner| (owner, &self.native)),
            lock_retries: self.lock_retries.as_ref(),
        };
        Ok((&self.native, reader))
    }
}
