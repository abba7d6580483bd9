//! `Snapshot` and its reads. Its read options are in `options`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::key_list::KeyList;
use super::scan::{Scan, ScanSource};
use crate::backoff::budget;
use crate::base::{Key, KeyRange, Result, Timestamp, boxed};
use crate::call::{Call, CallOptions, counted};
use crate::driver::Driver;
use crate::replica::ReadOptions;
use crate::txn::snapshot::{ReadValue, SnapshotReader, ValueRequest};

/// A consistent, read-only view of the data at one timestamp (client-go: `KVSnapshot`).
///
/// Cheap to clone. Reads of one snapshot may run concurrently, and share the status of the locks
/// that they meet.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// let snapshot = client.snapshot().await?;
/// let stock = snapshot.get("stock/7").await?;
///
/// // All reads agree, even if other transactions commit in between.
/// assert_eq!(snapshot.key_exists("stock/7").await?, stock.is_some());
/// let values = snapshot.batch_get(["stock/7", "stock/8"]).await?;
/// assert_eq!(values[0], stock);
/// let rows = snapshot.scan("stock/".."stock0").into_vec().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Snapshot {
    pub(crate) driver: Arc<dyn Driver>,
    pub(crate) reads: Arc<SnapshotReader>,
    pub(crate) call_options: Arc<CallOptions>,
}

impl Snapshot {
    /// Returns the timestamp at which this snapshot reads.
    pub fn timestamp(&self) -> Timestamp {
        self.reads.version()
    }

    /// Reads the value of a key. Returns `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// The region was unavailable until the timeout or the end of the backoff budget, a lock could
    /// not be resolved, or the options of the snapshot are incompatible. Or the timestamp is in the
    /// future, or below the GC safe point ([`SnapshotTooOld`](crate::Error::SnapshotTooOld)).
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn get(&self, key: impl Into<Key>) -> Result<Option<Bytes>> {
        let found = self.get_key(key.into(), ValueRequest::Value).await?;
        Ok(found.map(|found| found.value))
    }

    /// Reads the value of a key and its commit timestamp (client-go: `WithReturnCommitTS`).
    ///
    /// ```
    /// # async fn example(snapshot: tikv_core::Snapshot) -> tikv_core::Result<()> {
    /// if let Some((price, commit_ts)) = snapshot.get_with_commit_ts("price/7").await? {
    ///     assert!(commit_ts <= snapshot.timestamp());
    ///     println!("{price:?} since {commit_ts}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get); [`Error::Unsupported`](crate::Error::Unsupported) if TiKV is too old
    /// to return commit timestamps.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn get_with_commit_ts(
        &self,
        key: impl Into<Key>,
    ) -> Result<Option<(Bytes, Timestamp)>> {
        let found = self.get_key(key.into(), ValueRequest::CommitTs).await?;
        Ok(found.map(|found| (found.value, found.commit_ts)))
    }

    pub(crate) fn get_key(
        &self,
        key: Key,
        wanted: ValueRequest,
    ) -> impl Future<Output = Result<Option<ReadValue>>> + Send {
        // Not boxed: allocators are slow for blocks as large as this future.
        counted!(self.driver, "get", |io| {
            let _pending = self.call_options.enter();
            let mut call = Call::new(io, &self.call_options, budget::READ_MS);
            self.reads.get(&mut call, &key, wanted).await
        })
    }

    /// Returns whether a key exists.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn key_exists(&self, key: impl Into<Key>) -> Result<bool> {
        Ok(self.get(key).await?.is_some())
    }

    /// Reads the values of many keys, in the order of `keys`, which may contain duplicates.
    ///
    /// The values of one region share a buffer, and each keeps the whole buffer in memory. Copy
    /// values that you keep for a long time, with `Bytes::copy_from_slice(&value)`.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get); if one key fails, the whole call fails.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn batch_get<K: Into<Key>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Bytes>>> {
        let keys = keys.into_iter().map(K::into).collect();
        let found = self.get_keys(keys, ValueRequest::Value).await?;
        let value = |found: ReadValue| found.value;
        Ok(found.into_iter().map(|found| found.map(value)).collect())
    }

    /// Reads the values of many keys and their commit timestamps, in the order of `keys`.
    ///
    /// ```
    /// # async fn example(snapshot: tikv_core::Snapshot) -> tikv_core::Result<()> {
    /// let prices = snapshot.batch_get_with_commit_ts(["price/7", "price/8"]).await?;
    /// let last_change = prices.into_iter().flatten().map(|(_, commit_ts)| commit_ts).max();
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`get_with_commit_ts`](Self::get_with_commit_ts); if one key fails, the whole call fails.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn batch_get_with_commit_ts<K: Into<Key>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<(Bytes, Timestamp)>>> {
        let keys = keys.into_iter().map(K::into).collect();
        let found = self.get_keys(keys, ValueRequest::CommitTs).await?;
        let both = |found: ReadValue| (found.value, found.commit_ts);
        Ok(found.into_iter().map(|found| found.map(both)).collect())
    }

    fn get_keys(
        &self,
        keys: KeyList,
        wanted: ValueRequest,
    ) -> BoxFuture<'_, Result<Vec<Option<ReadValue>>>> {
        boxed(counted!(self.driver, "batch_get", |io| {
            let _pending = self.call_options.enter();
            let mut call = Call::new(io, &self.call_options, budget::READ_MS);
            keys.read(&self.reads, &mut call, wanted).await
        }))
    }

    /// Returns the number of keys in the cache that the snapshot shares with its clones. Gets and
    /// batch gets fill it, also with keys that have no value. Stale reads do not. It is emptied
    /// when it reaches 32 MiB; that size may change (client-go: `SnapCacheSize`).
    pub fn cache_len(&self) -> usize {
        self.reads.cache_len()
    }

    /// Returns whether the [cache](Self::cache_len) has a value of the key. Sends no request.
    pub fn has_cached_value(&self, key: impl Into<Key>) -> bool {
        self.reads.has_cached_value(&key.into())
    }

    /// Removes keys from the [cache](Self::cache_len), so that their next read goes to TiKV
    /// (client-go: `CleanCache`).
    pub fn evict<K: Into<Key>>(&self, keys: impl IntoIterator<Item = K>) {
        for key in keys {
            self.reads.evict(&key.into());
        }
    }

    /// Returns the rows of a range in key order, as a stream that fetches them in pages.
    #[doc(alias = "Iter")]
    pub fn scan(&self, range: impl Into<KeyRange>) -> Scan {
        let source = ScanSource::Snapshot(self.reads.clone());
        let call_options = self.call_options.clone();
        Scan::new(self.driver.clone(), source, range.into(), call_options)
    }
}

/// Read options.
impl Snapshot {
    read_options!(clone with_reads, Duration);

    /// Returns a clone without an [attempt timeout](Self::with_attempt_timeout).
    pub fn without_attempt_timeout(&self) -> Self {
        self.with_reads(|reads| reads.attempt_timeout = None)
    }

    /// Returns the timeout of [`with_attempt_timeout`](Self::with_attempt_timeout), if one is set
    /// (client-go: `GetKVReadTimeout`).
    pub fn attempt_timeout(&self) -> Option<Duration> {
        self.call_options.reads.attempt_timeout
    }

    /// Returns a clone whose reads, if `on`, fail with [`Error::Locked`](crate::Error::Locked) at a
    /// lock, without checking whether its transaction has ended. Default off.
    pub fn with_fail_on_locks(&self, on: bool) -> Self {
        self.with(|call_options| call_options.fails_on_locks = on)
    }

    /// Returns a clone whose reads fail if they take longer than `timeout`.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        self.with(|call_options| call_options.timeout = Some(timeout))
    }

    fn with_reads(&self, change: impl FnOnce(&mut ReadOptions)) -> Self {
        self.with(|call_options| call_options.set_reads(change))
    }

    fn with(&self, change: impl FnOnce(&mut CallOptions)) -> Self {
        let mut snapshot = self.clone();
        change(Arc::make_mut(&mut snapshot.call_options));
        snapshot
    }
}

/// Options of the requests that calls send.
impl Snapshot {
    call_options!(clone with);
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Snapshot({})", self.reads.version())
    }
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb::IsolationLevel;

    use super::*;
    use crate::api::tests::connect;
    use crate::driver::test_driver::TestDriver;
    use crate::replica::Isolation;

    #[test]
    fn the_read_options_of_a_snapshot_are_set_in_the_request_context() {
        let driver = TestDriver::with_one_region();
        let client = connect(&driver);
        let snapshot = client.snapshot_at(Timestamp::MAX);
        let context = |snapshot: Snapshot| {
            driver.block_on(snapshot.get("k")).unwrap();
            driver.last_context().unwrap().to_message()
        };
        assert!(context(snapshot.with_fill_cache(false)).not_fill_cache);
        assert!(!context(snapshot.with_fill_cache(false).with_fill_cache(true)).not_fill_cache);
        assert_eq!(context(snapshot.with_task_id(7)).task_id, 7);
        let committed = snapshot.with_isolation(Isolation::ReadCommitted);
        assert_eq!(context(committed).isolation_level(), IsolationLevel::Rc);
        let timeout = Duration::from_millis(70);
        let limited = context(snapshot.with_attempt_timeout(timeout));
        assert_eq!(limited.max_execution_duration_ms, 70);
        let idle = context(snapshot.with_busy_threshold(timeout));
        assert_eq!(idle.busy_threshold_ms, 70);
        let plain = context(snapshot);
        assert_eq!((plain.not_fill_cache, plain.task_id), (false, 0));
        assert_eq!(plain.cluster_id, 1);
        assert_eq!(plain.isolation_level(), IsolationLevel::Si);
        assert_eq!(plain.busy_threshold_ms, 0);
    }
}
