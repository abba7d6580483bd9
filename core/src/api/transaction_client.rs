//! The client of transactional data: begins transactions and snapshots.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use super::admin::locks::Locks;
use super::admin::oracle::Oracle;
use super::admin::pd::Pd;
use super::admin::regions::Regions;
use super::connect::{close, connect, ready};
use super::gc::Gc;
use super::read::snapshot::Snapshot;
use super::runtime::Runtime;
use super::send::Request;
use super::shared::{Handles, Shared};
use super::transaction::{AssertionLevel, Begin, Mode, Transaction};
use super::{Closed, Endpoints};
use crate::backoff::budget;
use crate::base::boxed::boxed;
use crate::base::config::ProtocolConfig;
use crate::base::error::{Error, Feature, Result};
use crate::base::key::Key;
use crate::base::keyspace::KeyMode;
use crate::base::per_thread::PerThread;
use crate::base::planted_bug::{Bug, planted};
use crate::base::random::Random;
use crate::base::time::{Instant, Timestamp};
use crate::call::{Call, CallOptions};
use crate::commit::hooks::Hooks;
use crate::commit::pipelined::PipelineOptions;
use crate::driver::Driver;
use crate::driver::io::Io;
use crate::txn::buffer::KeyFlags;
use crate::wire::command::TikvRequest;

/// A client of TiKV's transactions (client-go: `txnkv.Client`, `KVStore`).
///
/// Cheap to clone; clones share everything but their `with_*` options. Background work stops when the last clone,
/// snapshot, scan and transaction, and the driver, are dropped; [`close`](Self::close) first waits for it.
///
/// ```
/// # use std::time::Duration;
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// client.ready(Duration::from_secs(30)).await?;
///
/// let txn = client.with_timeout(Duration::from_secs(2)).begin().await?;
/// txn.put("stock/7", "41").await?;
/// txn.commit().await?;
/// assert_eq!(client.snapshot().await?.get("stock/7").await?, Some("41".into()));
///
/// // Before the process exits, let background commits finish.
/// let closed = client.close(Duration::from_secs(5)).await;
/// println!("{} did not finish", closed.left);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct TransactionClient {
    driver: Arc<dyn Driver>,
    shared: Arc<Shared>,
    handles: Arc<PerThread<Handles>>,
    pub(super) call_options: Arc<CallOptions>,
}

/// How a transaction is begun and committed.
///
/// ```
/// # use std::time::Duration;
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// # use tikv_core::{Mode, TransactionOptions};
/// let options = TransactionOptions::pessimistic().lock_timeout(Duration::from_millis(200));
/// let txn = client.begin_with(options).await?;
/// assert_eq!(txn.mode(), Mode::Pessimistic);
/// // Fails if another transaction holds the lock for more than 200 ms.
/// txn.put("stock/7", "41").await?;
/// txn.commit().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TransactionOptions {
    pub(super) mode: Mode,
    pub(super) start_ts: Option<Timestamp>,
    pub(super) assertions: AssertionLevel,
    pub(super) async_commit: Option<bool>,
    pub(super) one_pc: Option<bool>,
    pub(super) causal_consistency: bool,
    pub(super) lock_timeout: Option<Duration>,
    pub(super) pipeline: PipelineOptions,
    /// Whether a lock that a commit meets is a conflict.
    pub(super) locks_conflict: bool,
    disk_full: DiskFullPolicy,
    txn_source: u64,
    pub(super) hooks: Hooks,
}

/// Whether a transaction may write while disks of TiKV are almost full (client-go: `kvrpcpb.DiskFullOpt`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DiskFullPolicy {
    /// No: the commit waits for room, and fails with [`Error::Unavailable`] if there is none in time.
    #[default]
    NotAllowedOnFull,
    /// Yes, up to the limit at which TiKV refuses all writes.
    AllowedOnAlmostFull,
}

impl TransactionOptions {
    /// Writes are checked for conflicts when the transaction commits.
    pub fn optimistic() -> Self {
        TransactionOptions::default()
    }

    /// Keys are locked when they are written or read for an update (client-go: `SetPessimistic`).
    pub fn pessimistic() -> Self {
        TransactionOptions {
            mode: Mode::Pessimistic,
            ..TransactionOptions::default()
        }
    }

    /// Writes are sent to TiKV while the transaction runs, so it can be larger than the memory of this process: for
    /// loads and changes of millions of rows. Writes wait when TiKV falls behind. The commit is atomic.
    ///
    /// Each key that was written is locked until the transaction ends. Other transactions that access these keys wait
    /// or fail. A pipelined transaction reads its own writes by key, but cannot [scan](Transaction::scan) them.
    /// (client-go: `WithDefaultPipelinedTxn`)
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::TransactionOptions;
    /// let txn = client.begin_with(TransactionOptions::pipelined()).await?;
    /// for row in 0..1_000_000_u32 {
    ///     txn.put(row.to_be_bytes(), "a row").await?;
    /// }
    /// txn.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn pipelined() -> Self {
        TransactionOptions {
            mode: Mode::Pipelined,
            ..TransactionOptions::default()
        }
    }

    /// How many requests a pipelined transaction may send at once to write its rows. Default 128
    /// (client-go: `WithPipelinedTxn`).
    pub fn flush_concurrency(mut self, requests: usize) -> Self {
        self.pipeline.flush_concurrency = requests;
        self
    }

    /// In how many regions the locks of a pipelined transaction are committed, or removed, at once. Default 8
    /// (client-go: `WithPipelinedTxn`).
    pub fn resolve_concurrency(mut self, regions: usize) -> Self {
        self.pipeline.resolve_concurrency = regions;
        self
    }

    /// The fraction of time in which a pipelined transaction flushes nothing, to limit the load on TiKV: from 0 to
    /// below 1. Default 0 (client-go: `WithPipelinedTxn`).
    pub fn write_throttle(mut self, ratio: f64) -> Self {
        self.pipeline.write_throttle = ratio;
        self
    }

    /// Checks that the options make sense together.
    fn check(&self) -> Result<()> {
        let (mode, pipeline) = (self.mode, self.pipeline);
        let problem = if self.start_ts == Some(Timestamp::ZERO) {
            "`start_ts` is zero: pass a timestamp from PD"
        } else if mode != Mode::Pessimistic && self.lock_timeout.is_some() {
            "`lock_timeout` has an effect in pessimistic transactions only"
        } else if mode != Mode::Pipelined && pipeline != PipelineOptions::default() {
            "`flush_concurrency`, `resolve_concurrency` and `write_throttle` have an effect in pipelined \
             transactions only"
        } else if mode == Mode::Pipelined && self.locks_conflict {
            "a pipelined transaction resolves the locks that it meets: `resolve_locks` can't be off"
        } else if mode == Mode::Pipelined && self.hooks.mutation_filter.is_some() {
            "a pipelined transaction can't have a `mutation_filter`: it may have sent an earlier value of the key"
        } else if pipeline.flush_concurrency == 0 || pipeline.resolve_concurrency == 0 {
            "`flush_concurrency` and `resolve_concurrency` must not be zero"
        } else if !(0.0..1.0).contains(&pipeline.write_throttle) {
            "`write_throttle` must be at least 0 and below 1"
        } else {
            return Ok(());
        };
        Err(Error::invalid_argument(problem))
    }

    /// How long each call may wait for locks of other transactions; zero does not wait. For pessimistic
    /// transactions. Default: [`TxnConfig::lock_timeout`](crate::config::TxnConfig::lock_timeout)
    /// (client-go: `LockWaitTime`).
    pub fn lock_timeout(mut self, wait: Duration) -> Self {
        self.lock_timeout = Some(wait);
        self
    }

    /// Begins at this timestamp instead of a new one. It must come from PD, and not be older than
    /// what garbage collection has left.
    ///
    /// TiKV identifies a transaction by this timestamp: if two writing transactions have the same one, a commit can
    /// succeed without writing its values.
    /// So a writer needs its own [`current_timestamp`](TransactionClient::current_timestamp).
    /// Timestamps of snapshots and of the [`oracle`](TransactionClient::oracle) are for reading only.
    pub fn start_ts(mut self, start_ts: Timestamp) -> Self {
        self.start_ts = Some(start_ts);
        self
    }

    /// How thoroughly the assertions that are set through [`Transaction::buffer`] are checked.
    /// Default [`AssertionLevel::Strict`] (client-go: `SetAssertionLevel`, off).
    pub fn assertions(mut self, level: AssertionLevel) -> Self {
        self.assertions = level;
        self
    }

    /// Whether a small transaction may use async commit, which saves its caller a round trip. Default [`TxnConfig::async_commit`](crate::config::TxnConfig::async_commit)
    /// (client-go: `SetEnableAsyncCommit`).
    pub fn async_commit(mut self, on: bool) -> Self {
        self.async_commit = Some(on);
        self
    }

    /// Whether the transaction uses one-phase commit (1PC) if it fits into one request. Default
    /// [`TxnConfig::one_pc`](crate::config::TxnConfig::one_pc) (client-go: `SetEnable1PC`).
    pub fn one_pc(mut self, on: bool) -> Self {
        self.one_pc = Some(on);
        self
    }

    /// Skips the timestamp request before an async or one-phase commit. Transactions that do not
    /// read or write what the other one wrote may then have commit timestamps in another order than they
    /// were committed in, so that a snapshot can contain the later one only. Default off: commits are
    /// ordered by real time (client-go: `SetCausalConsistency`).
    pub fn causal_consistency(mut self, only: bool) -> Self {
        self.causal_consistency = only;
        self
    }

    /// Whether the commit waits for other transactions whose locks it meets, and removes the locks of those that
    /// have ended. If not, each such lock is an [`Error::WriteConflict`]: the application can begin again without
    /// delay, for example with a pessimistic transaction. Default on. It can't be off for pipelined transactions,
    /// nor for [`transact`](TransactionClient::transact), which would meet the lock of a crashed client again and
    /// again (client-go: `SetPrewriteEncounterLockPolicy`).
    pub fn resolve_locks(mut self, on: bool) -> Self {
        self.locks_conflict = !on;
        self
    }

    /// Whether the transaction may write while disks of TiKV are almost full. For transactions that make room.
    /// Default [`DiskFullPolicy::NotAllowedOnFull`] (client-go: `SetDiskFullOpt`).
    pub fn disk_full(mut self, policy: DiskFullPolicy) -> Self {
        self.disk_full = policy;
        self
    }

    /// A number that TiKV stores with each write. TiCDC can filter writes by this number, so that writes replicated
    /// from another cluster are not sent back. Its bits are defined by TiKV. Default 0 (client-go: `SetTxnSource`).
    pub fn txn_source(mut self, source: u64) -> Self {
        self.txn_source = source;
        self
    }

    /// Calls `check` to validate the commit timestamp before the commit, for databases whose leases or schema versions
    /// expire. What it allows at one timestamp it must allow at every earlier one as well. The commit fails with the
    /// error that `check` returns; [`Error::Restart`] has [`transact`](TransactionClient::transact) begin again.
    ///
    /// An async or one-phase commit gets its timestamp from TiKV. So `check` is asked about the latest one that is
    /// possible, which is [`safe_window`](crate::config::TxnConfig::safe_window) ahead of PD's time. If that is
    /// refused, the transaction is committed in two phases, and `check` is asked again.
    /// (client-go: `SetSchemaLeaseChecker`, `SetCommitTSUpperBoundCheck`)
    ///
    /// ```
    /// # use tikv_core::{Error, Timestamp, TransactionOptions};
    /// # fn example(lease_until: Timestamp) -> TransactionOptions {
    /// TransactionOptions::optimistic().commit_check(move |commit_ts| match commit_ts < lease_until {
    ///     true => Ok(()),
    ///     false => Err(Error::Restart { message: "the lease has ended".into() }),
    /// })
    /// # }
    /// ```
    pub fn commit_check(
        mut self,
        check: impl Fn(Timestamp) -> Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.hooks.commit_check = Some(Arc::new(check));
        self
    }

    /// Asks `is_sent` for each write, when the transaction commits, whether it is sent to TiKV: for databases that
    /// know from the flags which writes change nothing. A deletion is passed as an empty value. Keys that are locked
    /// stay locked until the commit. `is_sent` must not use the transaction. Not for pipelined transactions
    /// (client-go: `SetKVFilter`, where `true` means that it is not sent).
    ///
    /// ```
    /// # use tikv_core::TransactionOptions;
    /// // The transaction can read its writes under `tmp/`, but does not commit them.
    /// let options = TransactionOptions::optimistic()
    ///     .mutation_filter(|key, _value, _flags| !key.starts_with(b"tmp/"));
    /// ```
    pub fn mutation_filter(
        self,
        is_sent: impl Fn(&Key, &[u8], KeyFlags) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.write_filter(move |key, value, flags| is_sent(key, value.unwrap_or_default(), flags))
    }

    /// As [`mutation_filter`](Self::mutation_filter), which it replaces, with `None` as the value of a deletion.
    pub fn write_filter(
        mut self,
        is_sent: impl Fn(&Key, Option<&[u8]>, KeyFlags) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.hooks.mutation_filter = Some(Arc::new(is_sent));
        self
    }

    /// Calls `hook` after each write call with the memory size of all buffered writes, in bytes. If it
    /// returns an error, the call fails with it. What the call has written is kept: roll back, or
    /// [go back to a savepoint](Transaction::rollback_to) (client-go: `SetMemoryFootprintChangeHook`).
    ///
    /// Writes through [`Transaction::buffer`] are not reported. Code that makes them can ask
    /// [`memory`](crate::txn::buffer::MemBuffer::memory) itself.
    ///
    /// ```
    /// # use tikv_core::{Error, TransactionOptions};
    /// let options = TransactionOptions::optimistic().memory_hook(|bytes| {
    ///     if bytes > 64 * 1024 * 1024 {
    ///         return Err(Error::invalid_argument("the writes use more than 64 MiB"));
    ///     }
    ///     Ok(())
    /// });
    /// ```
    pub fn memory_hook(
        mut self,
        hook: impl Fn(usize) -> Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.hooks.memory = Some(Arc::new(hook));
        self
    }

    /// What all requests of the transaction say of it.
    fn set_context(&self, call_options: &mut Arc<CallOptions>) {
        let disk_full = match self.disk_full {
            DiskFullPolicy::NotAllowedOnFull => kvrpcpb::DiskFullOpt::NotAllowedOnFull,
            DiskFullPolicy::AllowedOnAlmostFull => kvrpcpb::DiskFullOpt::AllowedOnAlmostFull,
        };
        if self.txn_source == 0 && disk_full == kvrpcpb::DiskFullOpt::default() {
            return;
        }
        Arc::make_mut(call_options).set_context(|context| {
            context.txn_source = self.txn_source;
            context.disk_full_opt = disk_full.into();
        });
    }
}

impl TransactionClient {
    /// Connects to a cluster through a driver. Applications mostly use `connect` of the driver's crate
    /// instead. Clients that are given the same driver share its connections.
    ///
    /// ```
    /// # async fn example(raw: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// # use tikv_core::{ProtocolConfig, TransactionClient};
    /// // Shares the connections of a raw client. Both kinds of data in one cluster need keyspaces.
    /// let mut config = ProtocolConfig::default();
    /// config.keyspace = Some("orders".into());
    /// let client = TransactionClient::connect_on(raw.driver(), "pd0:2379", config).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// No endpoint is valid, or PD did not answer within [`ProtocolConfig::connect_timeout`].
    ///
    /// # Dropping the future
    ///
    /// No client is left behind.
    pub async fn connect_on(
        driver: Arc<dyn Driver>,
        pd: impl Into<Endpoints>,
        config: ProtocolConfig,
    ) -> Result<Self> {
        let cluster = connect(&driver, pd.into(), KeyMode::Txn, config).await?;
        Ok(TransactionClient {
            driver,
            call_options: cluster.call_options.clone(),
            shared: Arc::new(Shared::new(cluster)),
            handles: Arc::default(),
        })
    }

    /// Returns a client whose calls fail if they take longer than `timeout`. For
    /// [`transact`](Self::transact) the timeout covers all attempts together. If it passes during a
    /// commit that may have taken effect, the call fails as [undetermined](Error::is_undetermined) and the commit
    /// continues in the background.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        let mut client = self.clone();
        Arc::make_mut(&mut client.call_options).timeout = Some(timeout);
        client
    }

    /// Sleeps, tasks and a clock, for applications that run under simulation, too.
    pub fn runtime(&self) -> Runtime {
        Runtime::new(self.driver.clone())
    }

    /// The driver. Another client that is connected on it shares the connections of this one.
    pub fn driver(&self) -> Arc<dyn Driver> {
        self.driver.clone()
    }

    pub(super) fn io(&self, label: &'static str) -> Io<'_> {
        Io::new(&self.driver, label)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.call_options.deadline(self.driver.now())
    }

    pub(super) fn random(&self) -> &Random {
        self.call_options.random()
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    fn handles(&self) -> &Handles {
        self.handles
            .get_or_init(|| Handles::new(&self.driver, &self.shared))
    }

    fn check_open(&self) -> Result<()> {
        match self.shared.cluster.background.is_closed() {
            true => Err(Error::Closed),
            false => Ok(()),
        }
    }

    /// Begins an optimistic transaction.
    ///
    /// # Errors
    ///
    /// PD gave no timestamp in time.
    ///
    /// # Dropping the future
    ///
    /// Nothing was begun.
    pub async fn begin(&self) -> Result<Transaction> {
        self.begin_with(TransactionOptions::optimistic()).await
    }

    /// Begins a pessimistic transaction: each write locks its key first, so that no other transaction can
    /// write it until this one ends. Use it where conflicts are frequent, or where a commit that fails is
    /// expensive. See [`Transaction`]. (client-go: `SetPessimistic`)
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let txn = client.begin_pessimistic().await?;
    /// // Locks both keys and swaps their values.
    /// let seats = txn.batch_get_for_update(["seat/1", "seat/2"]).await?;
    /// if let [Some(first), Some(second)] = seats.as_slice() {
    ///     txn.batch_put([("seat/1", second.clone()), ("seat/2", first.clone())]).await?;
    /// }
    /// txn.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD gave no timestamp in time.
    ///
    /// # Dropping the future
    ///
    /// Nothing was begun.
    pub async fn begin_pessimistic(&self) -> Result<Transaction> {
        self.begin_with(TransactionOptions::pessimistic()).await
    }

    /// Begins a transaction.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::TransactionOptions;
    /// // Always commits in two phases.
    /// let options = TransactionOptions::optimistic().async_commit(false).one_pc(false);
    /// let txn = client.begin_with(options).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD gave no timestamp in time, or the client is closed. [`Error::InvalidArgument`]: an option has no effect in this
    /// kind of transaction, or the start timestamp is zero or in the future. [`Error::Unsupported`]: it is pipelined,
    /// and a store is too old for that.
    ///
    /// # Dropping the future
    ///
    /// Nothing was begun.
    pub async fn begin_with(&self, options: TransactionOptions) -> Result<Transaction> {
        self.check_open()?;
        options.check()?;
        let start_ts = match options.start_ts {
            given if options.mode == Mode::Pipelined => self.start_of_pipelined(given).await?,
            Some(start_ts) => start_ts,
            None => self.current_timestamp().await?,
        };
        let oracle = &self.shared.cluster.oracle;
        // TiKV does not survive locks from the future.
        let only_reads = options.mode == Mode::Optimistic && start_ts == Timestamp::MAX;
        if !only_reads && !oracle.has_reached(start_ts) {
            let io = self.io("begin");
            let mut call = Call::new(&io, &self.call_options, budget::TSO_MS);
            boxed(oracle.check_reached(&mut call, start_ts)).await?;
        }
        let handles = self.handles();
        let mut call_options = handles.call_options(&self.call_options);
        options.set_context(&mut call_options);
        Ok(Transaction::new(
            handles.driver.clone(),
            Begin {
                shared: handles.shared.clone(),
                start_ts,
                call_options,
                options,
            },
        ))
    }

    /// The start timestamp of a pipelined transaction, if all stores support those.
    fn start_of_pipelined(&self, given: Option<Timestamp>) -> BoxFuture<'_, Result<Timestamp>> {
        boxed(async move {
            let (io, cluster) = (self.io("begin"), &self.shared.cluster);
            let mut call = Call::new(&io, &self.call_options, budget::TSO_MS);
            cluster
                .stores
                .require(&call, Feature::PipelinedTransactions)
                .await?;
            match given {
                Some(start_ts) => Ok(start_ts),
                None => cluster.oracle.timestamp(&mut call).await,
            }
        })
    }

    /// A view of the data as it is now.
    ///
    /// # Errors
    ///
    /// PD gave no timestamp in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn snapshot(&self) -> Result<Snapshot> {
        let version = self.current_timestamp().await?;
        Ok(self.snapshot_at(version))
    }

    /// A view of the data as it was at `version`; [`Timestamp::MAX`] reads whatever is newest,
    /// each key by itself. Reads of a version that PD's time has not reached are
    /// [invalid](Error::InvalidArgument): they could not be repeated.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let before = client.current_timestamp().await?;
    /// let txn = client.begin().await?;
    /// txn.insert("user/7", "Ada").await?;
    /// txn.commit().await?;
    /// assert_eq!(client.snapshot_at(before).get("user/7").await?, None);
    /// # Ok(())
    /// # }
    /// ```
    pub fn snapshot_at(&self, version: Timestamp) -> Snapshot {
        let reads = Arc::new(self.shared.reads(version));
        let handles = self.handles();
        Snapshot::new(
            handles.driver.clone(),
            reads,
            handles.call_options(&self.call_options),
        )
    }

    /// A view of the data as it was `age` ago, read from any replica that has it, without contacting the leader. This
    /// call usually sends no request: the timestamp is derived from a recent one from PD
    /// (client-go: `GetStaleTimestamp`, `SetIsStalenessReadOnly`).
    ///
    /// The safe timestamp of each replica advances every few seconds. An `age` of 5 s is enough in
    /// most clusters; if it is not, the leader answers.
    ///
    /// If the snapshot is newer than that, a replica that has just become leader can miss an async commit that is in progress and
    /// ends up below the snapshot. TiKV does not report this. Snapshots up to
    /// [`Oracle::safe_timestamp`](crate::Oracle::safe_timestamp) are not affected.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let near = client
    ///     .stale_snapshot(Duration::from_secs(5))
    ///     .await?
    ///     .with_labels([("zone", "eu-1")]);
    /// let price = near.get("price/7").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD gave no timestamp in time, or `age` goes back to before all timestamps.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn stale_snapshot(&self, age: Duration) -> Result<Snapshot> {
        self.check_open()?;
        let version = self.timestamp_of_past(age).await?;
        Ok(self.snapshot_at(version).with_stale_read(true))
    }

    /// A new timestamp from PD, greater than all that were given out before.
    ///
    /// # Errors
    ///
    /// PD did not answer in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn current_timestamp(&self) -> Result<Timestamp> {
        self.check_open()?;
        let (io, oracle) = (self.io("timestamp"), &self.shared.cluster.oracle);
        let mut call = Call::new(&io, &self.call_options, budget::TSO_MS);
        match planted(Bug::BeginInThePast) {
            true => boxed(oracle.low_resolution(&mut call)).await,
            false => oracle.timestamp(&mut call).await,
        }
    }

    /// The regions of the cluster.
    pub fn regions(&self) -> Regions {
        let cluster = self.shared.cluster.clone();
        Regions::new(self.driver.clone(), cluster, self.call_options.clone())
    }

    /// The timestamp oracle: low-resolution, safe and external timestamps.
    pub fn oracle(&self) -> Oracle {
        Oracle::new(self.regions())
    }

    /// PD, which manages the cluster.
    pub fn pd(&self) -> Pd {
        Pd::new(self.regions())
    }

    /// The locks in the cluster.
    pub fn locks(&self) -> Locks {
        Locks::new(self.regions(), self.shared.resolver.clone())
    }

    /// Garbage collection: the removal of old versions.
    pub fn gc(&self) -> Gc {
        Gc::new(self)
    }

    /// Prepares any request to TiKV or TiFlash, such as a coprocessor request. See [`Request`].
    /// (client-go: `SendReq`)
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # mod tikv { pub use tikv_core::wire as request; }
    /// use tikv::request::proto::kvrpcpb::MvccGetByKeyRequest;
    ///
    /// // Lists all versions of a key.
    /// let request = MvccGetByKeyRequest { key: "user/7".into(), ..Default::default() };
    /// let reply = client.send(request).to_key("user/7").await?;
    /// println!("store {} has {:?}", reply.store, reply.message.info);
    /// # Ok(())
    /// # }
    /// ```
    pub fn send<M: TikvRequest>(&self, message: M) -> Request<M> {
        let (resolver, safe_point) = (&self.shared.resolver, &self.shared.safe_point);
        Request::new(
            self.regions(),
            resolver.clone(),
            safe_point.clone(),
            message,
        )
    }

    /// Waits until PD returns timestamps and every TiKV store that sends heartbeats to PD responds.
    /// Stores without a heartbeat for more than 20 s are ignored.
    ///
    /// # Errors
    ///
    /// PD or a store did not respond within `timeout`; the error names the last failure. Or the client is closed.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn ready(&self, timeout: Duration) -> Result<()> {
        self.until_ready(timeout).await
    }

    /// Closes this client and all its clones: later reads and commits fail with [`Error::Closed`],
    /// also those of open transactions and snapshots. Waits up to `grace` for the commits, lock calls and
    /// rollbacks that are still running, and returns how many had not finished. A call of
    /// [`transact`](Self::transact) that is still running fails: let those end before.
    ///
    /// Open transactions are neither rolled back nor counted; [`Transaction::rollback`] still works. Requests in
    /// progress are not interrupted: during an outage they retry until their timeout or budget ends, unless they are
    /// dropped. Lock waits, scans and `ready` fail at their next step.
    ///
    /// # Dropping the future
    ///
    /// Once it was polled the client is closed. Background work goes on until the last client is dropped.
    pub async fn close(self, grace: Duration) -> Closed {
        close(&self.io("close"), &self.shared.cluster, grace).await
    }
}

call_options!(clone TransactionClient);

/// The calls themselves, without type parameters: compiled once.
impl TransactionClient {
    /// The timestamp of `age` ago by PD's clock, which is estimated if that is certain to be in the past.
    fn timestamp_of_past(&self, age: Duration) -> BoxFuture<'_, Result<Timestamp>> {
        boxed(async move {
            let (io, oracle) = (self.io("timestamp"), &self.shared.cluster.oracle);
            let mut call = Call::new(&io, &self.call_options, budget::TSO_MS);
            let known = oracle.low_resolution(&mut call).await?;
            let since = oracle.age_of(known, call.now()).as_millis();
            let since = u64::try_from(since).unwrap_or(u64::MAX);
            let now = Timestamp::new(known.physical_ms().saturating_add(since), 0);
            let estimate = before(now, age)?;
            match oracle.has_reached(estimate) {
                true => Ok(estimate),
                // After a change of its leader, PD's clock may stand still for seconds.
                false => before(oracle.timestamp(&mut call).await?, age),
            }
        })
    }

    fn until_ready(&self, timeout: Duration) -> BoxFuture<'_, Result<()>> {
        boxed(async move {
            let io = self.io("ready");
            ready(&io, &self.shared.cluster, io.now() + timeout).await
        })
    }
}

/// The timestamp of `age` ago.
pub(super) fn before(now: Timestamp, age: Duration) -> Result<Timestamp> {
    let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    match now.physical_ms().checked_sub(age_ms) {
        None | Some(0) => Err(Error::invalid_argument(format!(
            "{age:?} ago is before the first timestamp"
        ))),
        Some(ms) => Ok(Timestamp::new(ms, 0)),
    }
}

impl fmt::Debug for TransactionClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster = self.shared.cluster.pd.cluster_id();
        f.debug_struct("TransactionClient")
            .field("cluster_id", &cluster)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pd_oracle_get_stale_timestamp() {
        let now = Timestamp::new(10_000, 7);
        let ago = |ms| before(now, Duration::from_millis(ms));
        assert_eq!(ago(0), Ok(Timestamp::new(10_000, 0)));
        assert_eq!(ago(9_000), Ok(Timestamp::new(1_000, 0)));
        assert!(ago(10_000).is_err() && ago(10_001).is_err());
        assert!(before(now, Duration::MAX).is_err());
    }
}
