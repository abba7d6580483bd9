//! The API that lists locks, checks their transactions and resolves them.

use std::collections::BTreeSet;
use std::fmt;
use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use crate::base::error::LockType;
use crate::base::{Key, KeyRange, Result, Timestamp, boxed};
use crate::call::counted;
use crate::dispatch::ClientHandle;
use crate::txn::lock::status::LockHolderStatus;
use crate::txn::lock::verdict::{LockCaller, ReadScope};
use crate::txn::lock::{LockKind, TxnLock};
use crate::txn::lock_scan::LockScanner;
use crate::txn::resolver::Resolved;
use crate::txn::snapshot::ReadServices;

/// Lists and resolves locks, from
/// [`TransactionClient::locks`](crate::api::TransactionClient::locks). For database builders, and
/// to find blocking transactions: transactions and snapshots resolve the locks that they meet
/// automatically. (client-go: `LockResolver`)
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// # use tikv_core::TxnStatus;
/// let locks = client.locks();
/// let mut scan = locks.scan("order/".."order0");
/// while let Some(lock) = scan.try_next().await? {
///     if locks.status(&lock).await? == TxnStatus::Open {
///         let left = client.oracle().time_left(&lock);
///         println!("{} is locked by {}, TTL left: {left:?}", lock.key(), lock.held_by());
///     }
/// }
/// // Removes the locks of transactions that have ended or expired.
/// let removed = locks.resolve("order/".."order0").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Locks {
    pub(crate) handle: ClientHandle,
    pub(crate) services: Arc<ReadServices>,
}

/// A lock of a transaction on a key, as it was when it was read (client-go: `txnlock.Lock`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock(TxnLock);

/// The status of the transaction that holds a lock (client-go: `txnlock.TxnStatus`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TxnStatus {
    /// Committed at this timestamp.
    Committed(Timestamp),
    /// Rolled back. The transaction can't commit.
    RolledBack,
    /// Undecided. The transaction may still commit or roll back.
    Open,
}

/// A lock that a transaction or snapshot of this client waits for (client-go:
/// `txnlock.ResolvingLock`).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResolvingLock {
    /// The start timestamp of the transaction that waits, or the version of the snapshot.
    pub waiting: Timestamp,
    /// The lock, as TiKV reported it.
    pub lock: Lock,
}

/// The result of resolving the locks that blocked a read (client-go: `ResolveLockResult`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResolvedLocks {
    /// The maximum time to wait before retrying the request; `None` if it can be retried at once.
    pub wait: Option<Duration>,
    /// Transactions whose locks the read can ignore: for `resolved_locks` of its context.
    pub ignore: Vec<Timestamp>,
    /// Transactions that were committed before the read's version: for `committed_locks` of its
    /// context.
    pub access: Vec<Timestamp>,
}

impl Lock {
    /// The locked key.
    pub fn key(&self) -> &Key {
        &self.0.key
    }

    /// The key whose lock or record determines the status of the transaction.
    pub fn primary(&self) -> &Key {
        &self.0.primary
    }

    /// The start timestamp of the lock holder.
    pub fn held_by(&self) -> Timestamp {
        self.0.txn
    }

    /// The time to live, counted from the start timestamp. After it, other transactions may roll
    /// the transaction back.
    pub fn ttl(&self) -> Duration {
        Duration::from_millis(self.0.ttl_ms)
    }

    /// The purpose of the lock.
    pub fn kind(&self) -> LockType {
        LockType::of(self.0.op)
    }

    /// TiKV's name for [`kind`](Self::kind), such as `Del` or `PessimisticLock`
    /// (client-go: `LockType`).
    pub fn lock_type(&self) -> tikv_proto::kvrpcpb::Op {
        self.0.op
    }

    /// Whether it was taken before the commit. Such a lock never blocks a read.
    pub fn is_pessimistic(&self) -> bool {
        self.0.kind == LockKind::Pessimistic
    }

    /// Whether several transactions share the lock on this key. It has no holder then: convert the
    /// `shared_lock_infos` of its message instead. [`Locks::scan`] returns only those.
    pub fn is_shared(&self) -> bool {
        self.0.is_shared
    }

    /// Whether its transaction uses async commit.
    pub fn is_async_commit(&self) -> bool {
        self.0.use_async_commit
    }

    /// Whether its transaction is file-based, as those of the next-generation engine can be. This
    /// client resolves such locks, but does not write them.
    pub fn is_txn_file(&self) -> bool {
        self.0.is_txn_file
    }

    /// The timestamp at which a pessimistic transaction locked the key; `None` for other
    /// transactions.
    pub fn for_update_ts(&self) -> Option<Timestamp> {
        self.0.for_update_ts
    }

    /// The number of keys that its transaction has reported to write in this region.
    pub fn txn_size(&self) -> u64 {
        self.0.txn_size
    }

    /// The lowest commit timestamp that this lock allows.
    pub fn min_commit_ts(&self) -> Timestamp {
        self.0.min_commit_ts
    }
}

impl From<kvrpcpb::LockInfo> for Lock {
    /// Converts a lock from the response to a custom request. For a shared lock, only the locks in
    /// its `shared_lock_infos` have an owner.
    fn from(info: kvrpcpb::LockInfo) -> Self {
        Lock(info.into())
    }
}

impl Locks {
    /// Scans the locks on a range of keys. See [`LockScan`].
    pub fn scan(&self, range: impl Into<KeyRange>) -> LockScan {
        let resolver = self.services.resolver.clone();
        let scanner = LockScanner::new(self.handle.clone(), resolver, range.into());
        LockScan { scanner }
    }

    /// Resolves the locks on a range of keys. See [`ResolveLocks`].
    pub fn resolve(&self, range: impl Into<KeyRange>) -> ResolveLocks {
        ResolveLocks {
            scan: self.scan(range),
            rolls_back_open: false,
        }
    }

    /// Returns the locks that calls of this client are waiting for or resolving. Use it to show
    /// lock waits. (client-go: `Resolving`)
    ///
    /// ```
    /// # fn example(client: tikv_core::TransactionClient) {
    /// for wait in client.locks().resolving() {
    ///     let key = wait.lock.key();
    ///     let held_by = wait.lock.held_by();
    ///     println!("{} waits for {held_by}, which has locked {key}", wait.waiting);
    /// }
    /// # }
    /// ```
    pub fn resolving(&self) -> Vec<ResolvingLock> {
        let waits = self.services.resolver.waits().into_iter();
        let resolving = |(waiting, lock)| ResolvingLock {
            waiting,
            lock: Lock(lock),
        };
        waits.map(resolving).collect()
    }

    /// Returns the status of the transaction that holds a lock. If its lock has expired, this rolls
    /// the transaction back, or commits it if all its keys are prewritten for async commit.
    /// (client-go: `GetTxnStatus`)
    ///
    /// An expired pessimistic lock on the primary is only removed. That leaves no record, so the
    /// status stays [`Open`](TxnStatus::Open), even if the lock holder has crashed or rolled back.
    /// Below the GC safe point, TiKV also reports a rollback for a commit that GC has removed.
    ///
    /// # Errors
    ///
    /// The region of the primary was not available in time.
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument): the lock is a shared one; pass
    /// the locks in its `shared_lock_infos`.
    ///
    /// # Dropping the future
    ///
    /// Expired locks may still be removed.
    pub async fn status(&self, lock: &Lock) -> Result<TxnStatus> {
        let (status, _ttl) = self.holder_status(&lock.0).await?;
        Ok(status)
    }

    /// Returns the [`status`](Self::status) of a transaction, and its time to live if it still has
    /// a lock that others must wait for. Like [`Lock::ttl`], the time to live counts from the start
    /// timestamp. It comes from the primary lock, which is the only lock that heartbeats extend.
    /// (client-go: `TxnStatus.TTL`)
    ///
    /// # Errors
    ///
    /// As [`status`](Self::status).
    ///
    /// # Dropping the future
    ///
    /// Expired locks may still be removed.
    pub async fn status_with_ttl(&self, lock: &Lock) -> Result<(TxnStatus, Option<Duration>)> {
        self.holder_status(&lock.0).await
    }

    /// Resolves the locks that a write of the transaction `start_ts` has met: removes those of
    /// transactions that have ended or expired. Returns `None` if all are removed, or else the time
    /// until the first of the other transactions expires. (client-go: `ResolveLocks`)
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use tikv_core::{Lock, Result, Timestamp, TransactionClient as Client};
    /// # async fn example(client: Client, start_ts: Timestamp, met: Lock) -> Result<()> {
    /// while let Some(left) = client.locks().resolve_for_write(start_ts, [met.clone()]).await? {
    ///     // Most locks are gone long before they expire.
    ///     client.runtime().sleep(left.min(Duration::from_millis(100))).await;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`resolve_for_read`](Self::resolve_for_read).
    ///
    /// # Dropping the future
    ///
    /// Some of the locks may have been removed.
    pub async fn resolve_for_write(
        &self,
        start_ts: Timestamp,
        locks: impl IntoIterator<Item = Lock>,
    ) -> Result<Option<Duration>> {
        let locks = locks.into_iter().map(|lock| lock.0).collect();
        let caller = LockCaller::Writer { start_ts };
        let resolved = self.resolve_blocking(caller, locks).await?;
        Ok(resolved.expiry_ms.map(Duration::from_millis))
    }

    /// Removes each of these locks whose transaction has ended or expired, and returns the start
    /// timestamps of the other transactions. Up to 32 transactions are checked at once.
    ///
    /// # Errors
    ///
    /// As [`resolve_for_read`](Self::resolve_for_read).
    ///
    /// # Dropping the future
    ///
    /// Some of the locks may have been removed.
    pub async fn try_resolve(
        &self,
        locks: impl IntoIterator<Item = Lock>,
    ) -> Result<BTreeSet<Timestamp>> {
        let locks = locks.into_iter().map(|lock| lock.0).collect();
        let resolved = self.resolve_blocking(LockCaller::Inspector, locks).await?;
        Ok(resolved.live)
    }

    /// Resolves the locks that a read at `version` has met, so that you can retry the read.
    /// [`send`](crate::TransactionClient::send) does this by itself for coprocessor requests.
    /// (client-go: `ResolveLocksForRead`)
    ///
    /// ```
    /// # mod tikv { pub use tikv_core::wire as request; }
    /// use tikv::request::proto::kvrpcpb::{Context, LockInfo};
    /// # use tikv_core::{Lock, Result, Timestamp, TransactionClient};
    /// /// Prepares the retry of a read that a lock has blocked.
    /// async fn before_retry(
    ///     client: &TransactionClient,
    ///     version: Timestamp,
    ///     lock: LockInfo,
    ///     context: &mut Context,
    /// ) -> Result<()> {
    ///     // TiKV may report a lock that the context lists. Without a wait, the read would spin.
    ///     let mut listed = context.resolved_locks.iter().chain(&context.committed_locks);
    ///     let was_listed = listed.any(|txn| *txn == lock.lock_version);
    ///     let resolved = client.locks().resolve_for_read(version, [Lock::from(lock)]).await?;
    ///     context.resolved_locks.extend(resolved.ignore.iter().map(|txn| txn.as_u64()));
    ///     context.committed_locks.extend(resolved.access.iter().map(|txn| txn.as_u64()));
    ///     // Most locks are gone long before they expire.
    ///     let longest = std::time::Duration::from_millis(20);
    ///     if let Some(wait) = resolved.wait.or(was_listed.then_some(longest)) {
    ///         client.runtime().sleep(wait.min(longest)).await;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// A region was not available in time, the version is in the future, or a lock is a
    /// shared one, as for [`status`](Self::status).
    ///
    /// # Dropping the future
    ///
    /// Expired locks may still be removed.
    pub async fn resolve_for_read(
        &self,
        version: Timestamp,
        locks: impl IntoIterator<Item = Lock>,
    ) -> Result<ResolvedLocks> {
        let locks = locks.into_iter().map(|lock| lock.0).collect();
        let caller = LockCaller::Reader {
            ts: version,
            scope: ReadScope::ManyKeys,
        };
        let resolved = self.resolve_blocking(caller, locks).await?;
        Ok(ResolvedLocks {
            wait: resolved.wait_ms.map(Duration::from_millis),
            ignore: resolved.ignore,
            access: resolved.access,
        })
    }
}

/// Implementations without type parameters, so that they are compiled once.
impl Locks {
    fn holder_status<'a>(
        &'a self,
        lock: &'a TxnLock,
    ) -> BoxFuture<'a, Result<(TxnStatus, Option<Duration>)>> {
        boxed(counted!(self.handle, "txn_status", CLEANUP_MS, |call| {
            let resolver = &self.services.resolver;
            Ok(match resolver.current_status(call, lock).await? {
                LockHolderStatus::Committed(commit_ts) => (TxnStatus::Committed(commit_ts), None),
                LockHolderStatus::RolledBack => (TxnStatus::RolledBack, None),
                LockHolderStatus::Alive { ttl_ms, .. } => {
                    (TxnStatus::Open, Some(Duration::from_millis(ttl_ms)))
                }
                LockHolderStatus::Unknown => (TxnStatus::Open, None),
            })
        }))
    }

    fn resolve_blocking(
        &self,
        caller: LockCaller,
        locks: Vec<TxnLock>,
    ) -> BoxFuture<'_, Result<Resolved>> {
        boxed(counted!(self.handle, "resolve_locks", CLEANUP_MS, |call| {
            let ts = caller.start_ts();
            if ts != Timestamp::MAX {
                self.services.check_reached(call, ts).await?;
            }
            let resolver = &self.services.resolver;
            resolver.resolve(call, caller, locks).await
        }))
    }
}

/// A scan of the locks on a range, in key order, from [`Locks::scan`]. It returns the locks that
/// each region had when it was read.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// # use tikv_core::{KeyRange, Timestamp};
/// // Who has locked rows for more than a minute?
/// let now = client.current_timestamp().await?;
/// let minute_ago = Timestamp::new(now.physical_ms() - 60_000, 0);
/// let mut locks = client.locks().scan(KeyRange::all()).started_before(minute_ago);
/// while let Some(lock) = locks.try_next().await? {
///     println!("{} is locked by {}", lock.key(), lock.held_by());
/// }
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is read before locks are taken from it"]
pub struct LockScan {
    scanner: LockScanner,
}

impl LockScan {
    /// Selects only the locks of transactions that began before `at`. Default: all transactions.
    pub fn started_before(mut self, at: Timestamp) -> Self {
        self.scanner.started_before = Some(at);
        self
    }

    /// Returns the next lock, or `None` after the last one.
    ///
    /// # Errors
    ///
    /// A region was not available in time. The call can be retried. The client's timeout
    /// applies to each page of locks.
    ///
    /// # Dropping the future
    ///
    /// Loses no lock.
    pub async fn try_next(&mut self) -> Result<Option<Lock>> {
        Ok(self.scanner.next().await?.map(Lock))
    }

    /// Collects all locks. It reads up to 16 regions at once, even if they have locks.
    ///
    /// # Errors
    ///
    /// As [`try_next`](Self::try_next).
    ///
    /// # Dropping the future
    ///
    /// Ends the scan.
    pub async fn into_vec(self) -> Result<Vec<Lock>> {
        let locks = self.scanner.collect().await?;
        Ok(locks.into_iter().map(Lock).collect())
    }
}

/// Removes the locks on a range, from [`Locks::resolve`]: commits those of committed transactions,
/// and rolls back those of transactions that have expired. It begins when it is awaited, and
/// returns how many locks it has removed. (client-go: `ResolveLocksForRange`)
///
/// Garbage collection needs this for all transactions that began before its safe point. Large
/// ranges can be done in parts, with [`Regions::for_each`](crate::Regions::for_each).
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// # use tikv_core::{KeyRange, Timestamp};
/// // Removes the locks of transactions that began over an hour ago, even of running ones.
/// let now = client.current_timestamp().await?;
/// let hour_ago = Timestamp::new(now.physical_ms() - 3_600_000, 0);
/// let resolve = client.locks().resolve(KeyRange::prefix("order/")).started_before(hour_ago);
/// let removed = resolve.roll_back_open().await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// A region was not available in time. The client's timeout applies to each page of
/// locks, not to the whole range.
///
/// # Dropping the future
///
/// Some of the locks may have been removed.
#[must_use = "nothing is resolved until this is awaited"]
#[derive(Debug)]
pub struct ResolveLocks {
    scan: LockScan,
    rolls_back_open: bool,
}

impl ResolveLocks {
    /// Selects only the locks of transactions that began before `at`. Default: all transactions.
    pub fn started_before(mut self, at: Timestamp) -> Self {
        self.scan = self.scan.started_before(at);
        self
    }

    /// Selects only the locks of [async commits](Lock::is_async_commit). Default: all locks.
    pub fn only_async_commits(mut self) -> Self {
        self.scan.scanner.only_async_commits = true;
        self
    }

    /// Also rolls back transactions that have **not** expired. An async commit that has locked all
    /// its keys is already committed, and is not rolled back.
    ///
    /// A pessimistic transaction that has not begun its commit only loses its locks. It can still
    /// commit, unless another transaction writes one of those keys first or the GC safe point
    /// passes its start.
    ///
    /// A pessimistic transaction that is in an async commit gets `Config::txn.safe_window` (2 s) to
    /// finish it. That option must be at least as long as in the transaction's own client.
    ///
    /// Prewrites of these transactions may still arrive. So before garbage is collected up to their
    /// start, wait for `Config::txn.safe_window`.
    pub fn roll_back_open(mut self) -> Self {
        self.rolls_back_open = true;
        self
    }
}

impl IntoFuture for ResolveLocks {
    type Output = Result<u64>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        boxed(self.scan.scanner.resolve_all(self.rolls_back_open))
    }
}

impl fmt::Debug for Locks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Locks").finish_non_exhaustive()
    }
}

impl fmt::Debug for LockScan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockScan")
            .field("rest", &self.scanner.cursor.rest)
            .field("started_before", &self.scanner.started_before)
            .finish_non_exhaustive()
    }
}
