//! A view of the data at one version.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::key_list::KeyList;
use super::point::{batch_get, get};
use super::scan::{Scan, ScanSource};
use crate::base::error::Result;
use crate::base::key::{Key, KeyRange};
use crate::base::per_thread::LocalArc;
use crate::base::time::Timestamp;
use crate::call::CallOptions;
use crate::driver::Driver;
use crate::driver::io::Io;
use crate::replica::{Isolation, ReplicaChoice, ReplicaRead};
use crate::txn::snapshot::{ReadValue, SnapshotReader, ValueRequest};

/// A view of the data at one version (client-go: `KVSnapshot`).
///
/// Cheap to clone. Reads of one snapshot may run at the same time; what one learns about locks in
/// the way helps the others.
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
    driver: LocalArc<dyn Driver>,
    reads: Arc<SnapshotReader>,
    call_options: Arc<CallOptions>,
}

impl Snapshot {
    pub(crate) fn new(
        driver: LocalArc<dyn Driver>,
        reads: Arc<SnapshotReader>,
        call_options: Arc<CallOptions>,
    ) -> Self {
        Snapshot {
            driver,
            reads,
            call_options,
        }
    }

    /// The timestamp at which this snapshot reads.
    pub fn timestamp(&self) -> Timestamp {
        self.reads.version()
    }

    /// Returns the same snapshot, whose reads fail if they take longer than `timeout`.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        self.with(|call_options| call_options.timeout = Some(timeout))
    }

    /// Returns the same snapshot, read from these replicas. Default [`ReplicaRead::Leader`]
    /// (client-go: `SetReplicaRead`).
    ///
    /// ```
    /// # use tikv_core::{ReplicaRead, Result, TransactionClient};
    /// # async fn example(client: TransactionClient) -> Result<()> {
    /// // The newest data, read in the own zone if a replica is there.
    /// let snapshot = client
    ///     .snapshot()
    ///     .await?
    ///     .with_replica_read(ReplicaRead::Mixed)
    ///     .with_labels([("zone", "eu-1")]);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A lagging follower can use up the timeout of a call. With a shorter
    /// [`with_attempt_timeout`](Self::with_attempt_timeout), other replicas are tried.
    pub fn with_replica_read(&self, replicas: ReplicaRead) -> Self {
        self.with(|call_options| call_options.reads.replicas = ReplicaChoice::Fixed(replicas))
    }

    /// Returns the same snapshot, for each of whose requests `choose` says which replicas to read. Its
    /// argument is the number of keys that the request reads; for a page of a scan, the most rows that
    /// it can have (client-go: `SetReplicaReadAdjuster`).
    ///
    /// ```
    /// # use tikv_core::{ReplicaRead, Snapshot};
    /// # fn example(snapshot: Snapshot) {
    /// // A follower has to ask its leader, which is worth it for many keys only.
    /// let snapshot = snapshot.with_replica_read_by(|keys| match keys {
    ///     0..100 => ReplicaRead::Leader,
    ///     _ => ReplicaRead::Mixed,
    /// });
    /// # }
    /// ```
    pub fn with_replica_read_by(
        &self,
        choose: impl Fn(usize) -> ReplicaRead + Send + Sync + 'static,
    ) -> Self {
        self.with(|call_options| {
            call_options.reads.replicas = ReplicaChoice::ByKeys(Arc::new(choose))
        })
    }

    /// Returns the same snapshot, whose reads prefer stores that have all of these labels in PD. Where no
    /// such store can answer, others do. Requires an option that allows reads from replicas other than the leader;
    /// otherwise reads fail as [invalid](crate::Error::InvalidArgument) (client-go: `SetMatchStoreLabels`).
    pub fn with_labels<K: Into<Arc<str>>, V: Into<Arc<str>>>(
        &self,
        labels: impl IntoIterator<Item = (K, V)>,
    ) -> Self {
        self.with(|call_options| call_options.reads.set_labels(labels))
    }

    /// Returns the same snapshot, read from any replica that has the data of its timestamp already,
    /// without contacting the leader. If the first replica does not have it yet, the leader is asked.
    /// Replicas are mostly a few seconds behind, so this is for snapshots of the past, such as those of
    /// [`stale_snapshot`](crate::TransactionClient::stale_snapshot). Default off
    /// (client-go: `SetIsStalenessReadOnly`).
    pub fn with_stale_read(&self, on: bool) -> Self {
        self.with(|call_options| call_options.reads.stale_read = on)
    }

    /// Returns the same snapshot, whose reads go to another replica if they would wait for longer than
    /// `threshold` at the first, by the estimate of its store; if they would everywhere, the leader
    /// is read. Counted in whole milliseconds; zero, the default, is for never
    /// (client-go: `SetLoadBasedReplicaReadThreshold`).
    pub fn with_busy_threshold(&self, threshold: Duration) -> Self {
        self.with(|call_options| call_options.reads.busy_threshold = threshold)
    }

    /// Returns the same snapshot, whose reads are sent to another replica if the first has not
    /// answered within `timeout`, at least 1 ms. If none has, they are sent again, with the timeouts of
    /// the client's options. [`with_timeout`](Self::with_timeout) bounds the call as a whole
    /// (client-go: `SetKVReadTimeout`).
    pub fn with_attempt_timeout(&self, timeout: Duration) -> Self {
        self.with(|call_options| call_options.reads.attempt_timeout = Some(timeout))
    }

    /// Returns the same snapshot with this isolation level.
    /// Default [`Isolation::Snapshot`] (client-go: `SetIsolationLevel`).
    pub fn with_isolation(&self, isolation: Isolation) -> Self {
        self.with(|call_options| call_options.set_isolation(isolation))
    }

    /// Returns the same snapshot, whose requests belong to this task. The more time the requests of a
    /// task have taken in TiKV, the later it executes the next ones, so that large tasks do not delay
    /// small ones (client-go: `SetTaskID`).
    pub fn with_task_id(&self, task: u64) -> Self {
        self.with(|call_options| call_options.set_context(|context| context.task_id = task))
    }

    /// Returns the same snapshot, and sets whether its reads fill TiKV's block cache. Turn this off for large scans, so
    /// that they do not evict other data. Default on (client-go: `SetNotFillCache`).
    pub fn with_fill_cache(&self, on: bool) -> Self {
        self.with(|call_options| call_options.set_context(|context| context.not_fill_cache = !on))
    }

    fn with(&self, change: impl FnOnce(&mut CallOptions)) -> Self {
        let mut snapshot = self.clone();
        change(Arc::make_mut(&mut snapshot.call_options));
        snapshot
    }

    /// The value of a key, `None` if it has none.
    ///
    /// # Errors
    ///
    /// The region was not available within the budget, a lock could not be resolved, or the options
    /// of the snapshot can't work together. The timestamp is in the future, or below the GC safe point
    /// ([`SnapshotTooOld`](crate::Error::SnapshotTooOld)).
    ///
    /// # Dropping the future
    ///
    /// Harmless, as for every read.
    pub async fn get(&self, key: impl Into<Key>) -> Result<Option<Bytes>> {
        let found = self.get_key(key.into(), ValueRequest::Value).await?;
        Ok(found.map(|found| found.value))
    }

    /// The value of a key, and when it was committed (client-go: `WithReturnCommitTS`).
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
    /// As [`get`](Self::get); [`Error::Unsupported`](crate::Error::Unsupported) if TiKV is too old to return
    /// commit timestamps.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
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
        get(&self.driver, &self.reads, &self.call_options, key, wanted)
    }

    /// Whether a key has a value.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn key_exists(&self, key: impl Into<Key>) -> Result<bool> {
        Ok(self.get(key).await?.is_some())
    }

    /// The values of many keys, in the order asked; the same key may be asked for twice.
    ///
    /// The values of one region share a buffer, and each keeps all of it in memory. Copy those that you keep for long.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get); one failure fails all.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn batch_get<K: Into<Key>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Bytes>>> {
        let keys = keys.into_iter().map(K::into).collect();
        let found = self.get_keys(keys, ValueRequest::Value).await?;
        let value = |found: ReadValue| found.value;
        Ok(found.into_iter().map(|found| found.map(value)).collect())
    }

    /// The values of many keys, and when each was committed, in the order asked.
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
    /// As [`get_with_commit_ts`](Self::get_with_commit_ts); one failure fails all.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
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
        let io = Io::new(&self.driver, "batch_get");
        batch_get(io, &self.reads, &self.call_options, keys, wanted)
    }

    /// The rows of a range, in order: a stream that fetches page by page.
    pub fn scan(&self, range: impl Into<KeyRange>) -> Scan {
        let source = ScanSource::Snapshot(self.reads.clone());
        let call_options = self.call_options.clone();
        Scan::new(self.driver.clone(), source, range.into(), call_options)
    }
}

call_options!(clone Snapshot);

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Snapshot({})", self.reads.version())
    }
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb::{self, IsolationLevel};

    use super::*;
    use crate::api::TransactionClient;
    use crate::base::config::ProtocolConfig;
    use crate::base::error::Error;
    use crate::driver::test_driver::{TestDriver, region_per_letter};
    use crate::wire::command::{Command, Response};

    #[test]
    fn options_go_along_with_each_request() {
        let driver = TestDriver::with_one_region();
        let connecting =
            TransactionClient::connect_on(driver.clone(), "pd:1", ProtocolConfig::default());
        let client = driver.block_on(connecting).unwrap();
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

    /// A snapshot of a cluster in which "k1" to "k3" have a value. It answers the first read with the lock
    /// of a transaction that was rolled back, instead of any row.
    fn locked_at_first() -> (Arc<TestDriver>, Snapshot) {
        let mut is_locked = true;
        let driver = TestDriver::new(move |command| {
            let mut error = || {
                let lock = kvrpcpb::LockInfo {
                    primary_lock: "k1".into(),
                    lock_version: 1,
                    key: "k1".into(),
                    ..Default::default()
                };
                let error = kvrpcpb::KeyError {
                    locked: Some(Box::new(lock)),
                    ..Default::default()
                };
                std::mem::take(&mut is_locked).then(|| Box::new(error))
            };
            let pair = |key: Bytes| kvrpcpb::KvPair {
                value: key.clone(),
                key,
                ..Default::default()
            };
            match command {
                Command::BatchGet(request) => Response::BatchGet(kvrpcpb::BatchGetResponse {
                    pairs: request.keys.iter().cloned().map(pair).collect(),
                    error: error(),
                    ..Default::default()
                }),
                Command::Scan(request) => {
                    let keys = ["k1", "k2", "k3"].map(Bytes::from).into_iter();
                    let found = keys.filter(|key| *key >= request.start_key);
                    Response::Scan(kvrpcpb::ScanResponse {
                        pairs: found.map(pair).collect(),
                        error: error(),
                        ..Default::default()
                    })
                }
                Command::CheckTxnStatus(_) => Response::CheckTxnStatus(Default::default()),
                Command::ResolveLock(_) => Response::ResolveLock(Default::default()),
                other => region_per_letter(other),
            }
        });
        let connecting =
            TransactionClient::connect_on(driver.clone(), "pd:1", ProtocolConfig::default());
        let client = driver.block_on(connecting).unwrap();
        let snapshot = driver.block_on(client.snapshot()).unwrap();
        (driver, snapshot)
    }

    #[test]
    fn batch_get_response_key_error() {
        let (driver, snapshot) = locked_at_first();
        let found = driver.block_on(snapshot.batch_get(["k1", "k2"]));
        assert_eq!(found, Ok(vec![Some("k1".into()), Some("k2".into())]));
    }

    #[test]
    fn scan_response_key_error() {
        for (start, expected) in [("k0", 3), ("k2", 2)] {
            let (driver, snapshot) = locked_at_first();
            let rows = driver.block_on(snapshot.scan(start.."l").into_vec());
            assert_eq!(rows.unwrap().len(), expected);
        }
    }

    /// Some builds of TiKV ignore the request for commit timestamps, although their version has it.
    #[test]
    fn commit_ts_required_assertion() {
        let driver = TestDriver::with_one_region();
        let connecting =
            TransactionClient::connect_on(driver.clone(), "pd:1", ProtocolConfig::default());
        let client = driver.block_on(connecting).unwrap();
        let snapshot = driver.block_on(client.snapshot()).unwrap();
        for _ in 0..2 {
            assert!(driver.block_on(snapshot.get("k")).unwrap().is_some());
            let error = driver.block_on(snapshot.get_with_commit_ts("k"));
            assert!(matches!(error, Err(Error::Unsupported(_))), "{error:?}");
        }
        let (driver, snapshot) = locked_at_first();
        let error = driver.block_on(snapshot.batch_get_with_commit_ts(["k1"]));
        assert!(matches!(error, Err(Error::Unsupported(_))), "{error:?}");
    }
}
