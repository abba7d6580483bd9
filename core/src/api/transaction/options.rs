//! The options with which a transaction begins, and their validation.

use std::sync::Arc;
use std::time::Duration;

use tikv_proto::kvrpcpb;

use crate::base::{Error, Key, Result, Timestamp};
use crate::call::CallOptions;
use crate::commit::hooks::Hooks;
use crate::commit::pipelined::PipelineOptions;
use crate::txn::buffer::KeyFlags;

/// The options of a transaction: its mode, commit protocol, limits and hooks.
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
    pub(crate) mode: Mode,
    pub(super) is_serializable: bool,
    pub(crate) start_ts: Option<Timestamp>,
    pub(super) assertions: AssertionLevel,
    pub(super) async_commit: Option<bool>,
    pub(super) one_pc: Option<bool>,
    pub(super) causal_consistency: bool,
    pub(super) lock_timeout: Option<Duration>,
    pub(super) fail_on_expired_locks: bool,
    pub(super) pipeline: PipelineOptions,
    /// Whether a commit treats another transaction's lock as a write conflict.
    pub(super) locks_conflict: bool,
    pub(super) fail_on_locks: bool,
    commit_lock_timeout: Option<Duration>,
    omits_heartbeats: bool,
    pub(super) keeps_driver: bool,
    /// If this or `txn_source` is `None`, the client's setting applies.
    disk_full: Option<DiskFullPolicy>,
    txn_source: Option<u64>,
    pub(super) hooks: Hooks,
}

/// The policy for writes while TiKV's disks are almost full (client-go: `kvrpcpb.DiskFullOpt`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DiskFullPolicy {
    /// The commit waits for free space, and fails with [`Error::Unavailable`] if none comes.
    #[default]
    NotAllowedOnFull,
    /// Writes are allowed, up to the limit at which TiKV rejects all writes.
    AllowedOnAlmostFull,
}

impl DiskFullPolicy {
    pub(crate) fn to_wire(self) -> kvrpcpb::DiskFullOpt {
        match self {
            DiskFullPolicy::NotAllowedOnFull => kvrpcpb::DiskFullOpt::NotAllowedOnFull,
            DiskFullPolicy::AllowedOnAlmostFull => kvrpcpb::DiskFullOpt::AllowedOnAlmostFull,
        }
    }
}

/// The mode of a transaction, which determines when it locks the keys that it writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Mode {
    /// Locks keys during the commit.
    #[default]
    Optimistic,
    /// Locks each key before writing it.
    Pessimistic,
    /// Locks keys when it flushes buffered writes to TiKV, while the transaction runs.
    Pipelined,
}

/// The level at which a commit checks the transaction's [assertions](crate::txn::buffer::FlagOp)
/// about its keys. (client-go: `kvrpcpb.AssertionLevel`)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum AssertionLevel {
    /// Checks no assertions.
    Off,
    /// Checks assertions that cost no extra read: those on keys with a pessimistic lock, and on
    /// keys that TiKV reads anyway.
    Fast,
    /// Checks all assertions.
    #[default]
    Strict,
}

impl From<AssertionLevel> for kvrpcpb::AssertionLevel {
    fn from(level: AssertionLevel) -> Self {
        match level {
            AssertionLevel::Off => kvrpcpb::AssertionLevel::Off,
            AssertionLevel::Fast => kvrpcpb::AssertionLevel::Fast,
            AssertionLevel::Strict => kvrpcpb::AssertionLevel::Strict,
        }
    }
}

impl TransactionOptions {
    /// Selects an optimistic transaction, which checks for conflicts when it commits.
    pub fn optimistic() -> Self {
        TransactionOptions::default()
    }

    /// Selects a serializable transaction: an optimistic one whose commit also checks its reads.
    ///
    /// It takes effect at one instant between its begin and the return of its commit. All that it
    /// has read is true at that instant, also absent keys and the gaps between scanned rows. The
    /// instant is its commit timestamp, or its start if it writes nothing. Such transactions, new
    /// snapshots and writes that depend on no read are together strictly serializable.
    ///
    /// If a read has changed, the commit fails with an [`Error::WriteConflict`] that names the key
    /// and has the reason [`ReadChanged`](crate::error::ConflictReason::ReadChanged).
    /// [`transact_with`](crate::TransactionClient::transact_with) retries it. Values are compared,
    /// so one that was changed and restored is no conflict. A scan is validated up to the last row
    /// that it has returned; with `keys_only` or `count`, only its keys are.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::{KeyRange, Transaction, TransactionOptions};
    /// // No number of concurrent calls can overbook the flight.
    /// let book = async |txn: Transaction| {
    ///     let has_room = txn.scan(KeyRange::prefix("flight/7/")).count().await? < 180;
    ///     if has_room {
    ///         txn.put("flight/7/Ada", "booked").await?;
    ///     }
    ///     Ok::<_, tikv_core::Error>(has_room)
    /// };
    /// let is_booked = client.transact_with(TransactionOptions::serializable(), book).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cost
    ///
    /// If the transaction only reads, the commit sends nothing. If the transaction has no scan, and
    /// writes or locks each key that it has read, the commit has no extra cost. Otherwise the
    /// commit takes four round trips, and transfers the reads again; `async_commit`, `one_pc` and
    /// `causal_consistency` have no effect then. Readers of the written keys wait for such a
    /// commit. Its locks expire after a crash, and after twice `txn.lock_ttl` without progress. The
    /// reads are kept in memory, up to
    /// [`read_set_max_bytes`](crate::config::TxnConfig::read_set_max_bytes).
    ///
    /// **A wide scan of a busy range can starve**: every attempt may find a change. The same holds
    /// for a busy key that is only read, unless you read it with
    /// [`get_for_update`](crate::Transaction::get_for_update). Set a timeout. Calls of
    /// [`transact_with`](crate::TransactionClient::transact_with) that change the range that they
    /// scan take turns by themselves, if their ranges have the same start.
    ///
    /// # Limits
    ///
    /// Other transactions may use any mode, but their own reads stay unprotected: an invariant
    /// holds only if all its writers are serializable. The promise does not cover:
    ///
    /// - the client's [`get`](crate::TransactionClient::get) and `key_exists`, which are
    ///   linearizable only for each key; and reads through
    ///   [`snapshot`](crate::Transaction::snapshot) of the transaction;
    /// - pessimistic transactions that write keys which they have not locked, through
    ///   [`buffer`](crate::Transaction::buffer) or in client-go;
    /// - changes outside of transactions: the range deletions of [`Gc`](crate::Gc), flashback, and
    ///   imports of SST files.
    ///
    /// [`start_ts`](Self::start_ts), a [`write_filter`](Self::write_filter), `set_read_timestamp`,
    /// stale reads, `ReadCommitted` and sampled scans are refused with [`Error::InvalidArgument`].
    /// Reads from followers are allowed.
    pub fn serializable() -> Self {
        TransactionOptions {
            is_serializable: true,
            ..TransactionOptions::default()
        }
    }

    /// Selects a pessimistic transaction, which locks keys when it writes them or reads them for
    /// update (client-go: `SetPessimistic`).
    ///
    /// Read with [`get_for_update`](crate::Transaction::get_for_update) each value that a write
    /// depends on. A `put` after a plain `get` overwrites newer commits without a conflict.
    #[doc(alias = "SetPessimistic")]
    pub fn pessimistic() -> Self {
        TransactionOptions {
            mode: Mode::Pessimistic,
            ..TransactionOptions::default()
        }
    }

    /// Selects a pipelined transaction, which sends its writes to TiKV while it runs.
    ///
    /// The transaction can be larger than the memory of this process. Use it to load or change
    /// millions of rows. Writes wait when TiKV falls behind. The commit is atomic.
    ///
    /// Each written key is locked until the transaction ends. Other transactions that access these
    /// keys wait or fail. A pipelined transaction reads its own writes by key, but cannot
    /// [scan](crate::Transaction::scan) them. (client-go: `WithDefaultPipelinedTxn`)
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

    /// Sets the maximum number of concurrent flush requests of a pipelined transaction. Default 128
    /// (client-go: `WithPipelinedTxn`).
    pub fn flush_concurrency(mut self, requests: usize) -> Self {
        self.pipeline.flush_concurrency = requests;
        self
    }

    /// Sets the number of regions in which a pipelined transaction commits or removes its locks
    /// concurrently. Default 8 (client-go: `WithPipelinedTxn`).
    pub fn resolve_concurrency(mut self, regions: usize) -> Self {
        self.pipeline.resolve_concurrency = regions;
        self
    }

    /// Sets the fraction of time in which a pipelined transaction flushes nothing, to limit the
    /// load on TiKV: from 0 to below 1. Default 0 (client-go: `WithPipelinedTxn`).
    pub fn write_throttle(mut self, ratio: f64) -> Self {
        self.pipeline.write_throttle = ratio;
        self
    }

    /// Sets how long each call may wait for locks of other transactions; zero does not wait. For
    /// pessimistic transactions. Default:
    /// [`TxnConfig::lock_timeout`](crate::config::TxnConfig::lock_timeout)
    /// (client-go: `LockWaitTime`).
    pub fn lock_timeout(mut self, wait: Duration) -> Self {
        self.lock_timeout = Some(wait);
        self
    }

    /// Sets whether writes and locking reads fail with [`Error::Restart`] once the transaction's
    /// [locks have expired](crate::Transaction::locks_expired). For pessimistic transactions.
    /// Default off: the transaction continues, and its commit succeeds if no other transaction has
    /// written or locked its keys (client-go: `LockCtx.LockExpired`).
    pub fn fail_on_expired_locks(mut self, on: bool) -> Self {
        self.fail_on_expired_locks = on;
        self
    }

    /// Sets the start timestamp instead of fetching a new one. It must come from PD, and must not
    /// be below the GC safe point.
    ///
    /// TiKV identifies a transaction by this timestamp: if two writing transactions have the same
    /// one, a commit can succeed without writing its values. So a writer needs its own
    /// [`current_timestamp`](crate::TransactionClient::current_timestamp). Timestamps of snapshots
    /// and of the [`oracle`](crate::TransactionClient::oracle) are for reading only.
    pub fn start_ts(mut self, start_ts: Timestamp) -> Self {
        self.start_ts = Some(start_ts);
        self
    }

    /// Sets the level of checks for the assertions that are set through
    /// [`Transaction::buffer`](crate::Transaction::buffer). Default [`AssertionLevel::Strict`]
    /// (client-go: `SetAssertionLevel`, off).
    pub fn assertions(mut self, level: AssertionLevel) -> Self {
        self.assertions = level;
        self
    }

    /// Sets whether a small transaction may use async commit, which saves its caller a round trip.
    /// Default [`TxnConfig::async_commit`](crate::config::TxnConfig::async_commit)
    /// (client-go: `SetEnableAsyncCommit`). A pipelined transaction ignores it once it has flushed.
    pub fn async_commit(mut self, on: bool) -> Self {
        self.async_commit = Some(on);
        self
    }

    /// Sets whether the transaction uses one-phase commit (1PC) if it fits into one request.
    /// Default [`TxnConfig::one_pc`](crate::config::TxnConfig::one_pc) (client-go: `SetEnable1PC`).
    /// A pipelined transaction ignores it once it has flushed.
    pub fn one_pc(mut self, on: bool) -> Self {
        self.one_pc = Some(on);
        self
    }

    /// Skips the timestamp request before an async or one-phase commit. Two transactions of which
    /// neither reads or writes what the other wrote may then get commit timestamps in the opposite
    /// order of their commits, so a snapshot may contain the later one without the earlier one.
    /// Default off: commits are ordered by real time (client-go: `SetCausalConsistency`).
    ///
    /// The commit is still ordered after all commits that were acknowledged before the transaction
    /// began. So this is safe for a [`transact`](crate::TransactionClient::transact) closure that
    /// learns of other commits only through its own transaction: not through another transaction,
    /// [`TransactionClient::get`](crate::TransactionClient::get), a channel or shared memory. A
    /// read-modify-write then takes three round trips instead of four.
    pub fn causal_consistency(mut self, only: bool) -> Self {
        self.causal_consistency = only;
        self
    }

    /// Sets whether the commit waits for the locks of other transactions, and resolves those of
    /// transactions that have ended.
    ///
    /// If off, each such lock is an [`Error::WriteConflict`]: the application can retry without
    /// delay, for example with a pessimistic transaction that reads with `get_for_update`.
    /// Default on. It cannot be off for
    /// pipelined transactions, nor for [`transact`](crate::TransactionClient::transact), which
    /// would meet the lock of a crashed client in every attempt
    /// (client-go: `SetPrewriteEncounterLockPolicy`).
    pub fn resolve_locks(mut self, on: bool) -> Self {
        self.locks_conflict = !on;
        self
    }

    /// Sets whether reads, lock calls and the commit fail with [`Error::Locked`] at the lock of
    /// another transaction, without checking whether the lock holder has ended. A lock that is a
    /// write conflict remains one, and a scan with `skip_locked` fails too. Default off. It cannot
    /// be on for [`transact`](crate::TransactionClient::transact).
    pub fn fail_on_locks(mut self, on: bool) -> Self {
        self.fail_on_locks = on;
        self
    }

    /// Sets how long each request of the commit, or of a flush, may back off for the locks of live
    /// transactions. It then fails with [`Error::Locked`]. Locks of transactions that have ended or
    /// expired are resolved in any case. Default: until the timeout, or the end of the backoff
    /// budget.
    ///
    /// If an async commit has rolled back early because its own locks blocked readers, it waits
    /// this long again before it reports the other transaction's lock.
    pub fn commit_lock_timeout(mut self, wait: Duration) -> Self {
        self.commit_lock_timeout = Some(wait);
        self
    }

    /// Sets whether heartbeats keep the transaction's locks alive. If off, others may roll it back
    /// once its locks have expired; [`send_heartbeat`](crate::Transaction::send_heartbeat) extends
    /// them. Default on. It cannot be off for pipelined transactions.
    pub fn heartbeats(mut self, on: bool) -> Self {
        self.omits_heartbeats = !on;
        self
    }

    /// Sets whether the transaction's background work keeps the driver running after the last
    /// client is dropped: the commit of its secondary keys, and the removal of its locks. Default
    /// off: that work stops, and other transactions have to resolve the locks.
    ///
    /// The work still stops after `txn.lock_ttl` without progress, and when the driver is closed or
    /// its runtime ends. Before a process exits, use [`close`](crate::TransactionClient::close).
    pub fn keep_driver(mut self, on: bool) -> Self {
        self.keeps_driver = on;
        self
    }

    /// Sets whether the transaction may write while TiKV's disks are almost full. For transactions
    /// that free space. Default [`DiskFullPolicy::NotAllowedOnFull`] (client-go: `SetDiskFullOpt`).
    pub fn disk_full(mut self, policy: DiskFullPolicy) -> Self {
        self.disk_full = Some(policy);
        self
    }

    /// Sets a number that TiKV stores with each write. TiCDC can filter writes by this number, so
    /// that writes replicated from another cluster are not sent back. Its bits are defined by TiKV.
    /// Default 0 (client-go: `SetTxnSource`). **From 256 on, [change feeds](crate::ChangeFeed) miss
    /// the writes.**
    pub fn txn_source(mut self, source: u64) -> Self {
        self.txn_source = Some(source);
        self
    }

    /// Calls `check` to validate the commit timestamp before the commit, for databases whose leases
    /// or schema versions expire. If it accepts a timestamp, it must also accept every earlier one.
    /// The commit fails with the error that `check` returns; [`Error::Restart`] makes
    /// [`transact`](crate::TransactionClient::transact) retry.
    ///
    /// An async or one-phase commit gets its timestamp from TiKV. So `check` is called with the
    /// latest possible one, which is at most [`safe_window`](crate::config::TxnConfig::safe_window)
    /// ahead of an estimate of PD's time. If it rejects that, the transaction uses two-phase
    /// commit, and `check` is called again.
    /// (client-go: `SetSchemaLeaseChecker`, `SetCommitTSUpperBoundCheck`)
    ///
    /// ```
    /// # use tikv_core::{Error, Timestamp, TransactionOptions};
    /// # fn example(lease_until: Timestamp) -> TransactionOptions {
    /// TransactionOptions::optimistic().commit_check(move |ts| {
    ///     if ts >= lease_until {
    ///         return Err(Error::Restart { message: "the lease has ended".into() });
    ///     }
    ///     Ok(())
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

    /// Calls `is_sent` during the commit to decide whether each write is sent to TiKV.
    ///
    /// For databases that know from the flags which writes change nothing. A deletion is passed as
    /// `None`. Locked keys stay locked until the commit. `is_sent` must not use the transaction.
    /// Not for pipelined or serializable transactions (client-go: `SetKVFilter`, where `true` means
    /// that the write is not sent).
    ///
    /// ```
    /// # use tikv_core::TransactionOptions;
    /// // The transaction can read its writes under `tmp/`, but does not commit them.
    /// let options = TransactionOptions::optimistic()
    ///     .write_filter(|key, _value, _flags| !key.starts_with(b"tmp/"));
    /// ```
    pub fn write_filter(
        mut self,
        is_sent: impl Fn(&Key, Option<&[u8]>, KeyFlags) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.hooks.mutation_filter = Some(Arc::new(is_sent));
        self
    }

    /// Sets a [`write_filter`](Self::write_filter) that gets a deletion as an empty value.
    #[deprecated(note = "can't tell an empty value from a deletion; use `write_filter`")]
    pub fn mutation_filter(
        self,
        is_sent: impl Fn(&Key, &[u8], KeyFlags) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.write_filter(move |key, value, flags| is_sent(key, value.unwrap_or_default(), flags))
    }

    /// Calls `hook` after each write call with the memory size of all buffered writes, in bytes. If
    /// it returns an error, the call fails with it. The call's writes stay in the buffer: roll
    /// back, or [roll back to a savepoint](crate::Transaction::rollback_to)
    /// (client-go: `SetMemoryFootprintChangeHook`).
    ///
    /// Writes through [`Transaction::buffer`](crate::Transaction::buffer) are not reported. Code
    /// that makes them can call [`memory`](crate::txn::buffer::MemBuffer::memory) itself.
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

    /// Checks that the options are valid and compatible.
    pub(crate) fn check(&self) -> Result<()> {
        let mode = self.mode;
        let pipeline = self.pipeline;
        let problem = if self.start_ts == Some(Timestamp::ZERO) {
            "`start_ts` is zero: pass a timestamp from PD"
        } else if mode != Mode::Pessimistic && self.lock_timeout.is_some() {
            "`lock_timeout` has an effect in pessimistic transactions only"
        } else if mode != Mode::Pessimistic && self.fail_on_expired_locks {
            "`fail_on_expired_locks` has an effect in pessimistic transactions only"
        } else if mode != Mode::Pipelined && pipeline != PipelineOptions::default() {
            "`flush_concurrency`, `resolve_concurrency` and `write_throttle` have an effect in pipelined \
             transactions only"
        } else if mode == Mode::Pipelined && self.locks_conflict {
            "a pipelined transaction resolves the locks that it meets: `resolve_locks` can't be off"
        } else if mode == Mode::Pipelined && self.omits_heartbeats {
            "a pipelined transaction keeps its locks alive: `heartbeats` can't be off"
        } else if mode == Mode::Pipelined && self.hooks.mutation_filter.is_some() {
            "a pipelined transaction can't have a `write_filter` or a `mutation_filter`: it may have sent an earlier value of the key"
        } else if self.is_serializable && self.start_ts.is_some() {
            "a serializable transaction needs a new timestamp: `start_ts` can't be set"
        } else if self.is_serializable && self.hooks.mutation_filter.is_some() {
            "a serializable transaction can't have a `write_filter` or a `mutation_filter`"
        } else if pipeline.flush_concurrency == 0 || pipeline.resolve_concurrency == 0 {
            "`flush_concurrency` and `resolve_concurrency` must not be zero"
        } else if !(0.0..1.0).contains(&pipeline.write_throttle) {
            "`write_throttle` must be at least 0 and below 1"
        } else {
            return Ok(());
        };
        Err(Error::invalid_argument(problem))
    }

    /// The limit that the program has set for an optimistic commit's wait for a lock, if any.
    pub(crate) fn lock_wait_limit(&self, call_options: &CallOptions) -> Option<Duration> {
        let no_wait = (!call_options.retries).then_some(Duration::ZERO);
        let limits = [
            no_wait,
            self.commit_lock_timeout,
            call_options.retry_timeout,
        ];
        limits.into_iter().flatten().min()
    }

    /// Checks that the options allow several attempts.
    pub(crate) fn check_for_transact(&self) -> Result<()> {
        let problem = if self.locks_conflict {
            // Every attempt would meet the lock of a crashed client.
            "`transact` resolves the locks that it meets: `resolve_locks` can't be off"
        } else if self.fail_on_locks {
            "`transact` resolves the locks that it meets: `fail_on_locks` can't be on"
        } else if self.start_ts.is_some() {
            // TiKV would treat all attempts as one transaction.
            "each attempt of `transact` needs a new timestamp: `start_ts` can't be set"
        } else {
            return Ok(());
        };
        Err(Error::invalid_argument(problem))
    }

    /// Sets the call options that concern locks. Most transactions share those of their client.
    pub(super) fn set_lock_options(&self, call_options: &mut Arc<CallOptions>) {
        if self.fail_on_locks || self.commit_lock_timeout.is_some() || self.omits_heartbeats {
            let own = Arc::make_mut(call_options);
            own.fails_on_locks = self.fail_on_locks;
            own.commit_lock_timeout = self.commit_lock_timeout;
            own.heartbeats = !self.omits_heartbeats;
        }
    }

    /// Sets the context fields that all requests of the transaction carry.
    pub(crate) fn set_context(&self, call_options: &mut Arc<CallOptions>) {
        if self.txn_source.is_none() && self.disk_full.is_none() {
            return;
        }
        Arc::make_mut(call_options).set_context(|context| {
            context.txn_source = self.txn_source.unwrap_or(context.txn_source);
            if let Some(policy) = self.disk_full {
                context.set_disk_full_opt(policy.to_wire());
            }
        });
    }
}
