//! The locks in a cluster: what there is, whose it is, and its removal.

use std::collections::VecDeque;
use std::fmt;
use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use super::regions::Regions;
use crate::backoff::budget;
use crate::base::boxed::boxed;
use crate::base::error::Result;
use crate::base::key::{Key, KeyRange};
use crate::base::time::Timestamp;
use crate::base::wait_reason::BackoffKind;
use crate::call::Call;
use crate::cluster::LookupKey;
use crate::dispatch::{Kind, ScanCursor, SendOptions, send_to};
use crate::routing::CachedRegion;
use crate::txn::key_error::KeyFailure;
use crate::txn::lock::LockKind;
use crate::txn::lock::status::LockHolderStatus;
use crate::txn::lock::verdict::LockCaller;
use crate::txn::resolver::LockResolver;
use crate::txn::{lock, resolver};

/// How many locks one request returns (client-go: `GCScanLockLimit`).
const PAGE_SIZE: u32 = 1024;

/// Lists and resolves locks, from [`TransactionClient::locks`](crate::api::TransactionClient::locks). For builders of
/// databases, and to find blocking transactions: transactions and snapshots resolve the locks that they meet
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
    regions: Regions,
    resolver: Arc<LockResolver>,
}

/// A lock of a transaction on a key, as it was when it was read (client-go: `txnlock.Lock`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock(lock::TxnLock);

/// The status of the transaction that holds a lock (client-go: `txnlock.TxnStatus`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TxnStatus {
    /// It is committed, at this timestamp.
    Committed(Timestamp),
    /// It is rolled back, and can't be committed.
    RolledBack,
    /// It may still be committed, or rolled back.
    Open,
}

/// A lock that a transaction or snapshot of this client waits for (client-go: `txnlock.ResolvingLock`).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResolvingLock {
    /// The start timestamp of the transaction that waits, or the version of the snapshot.
    pub waiting: Timestamp,
    /// The lock, as it was when it was met.
    pub lock: Lock,
}

/// The result of resolving the locks that blocked a read (client-go: `ResolveLockResult`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResolvedLocks {
    /// How long to wait at most before the request is sent again; `None`: it can be sent at once.
    pub wait: Option<Duration>,
    /// Transactions whose locks the read can ignore: for `resolved_locks` of its context.
    pub ignore: Vec<Timestamp>,
    /// Transactions that were committed before the read's version: for `committed_locks` of its context.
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

    /// The transaction, by its start timestamp.
    pub fn held_by(&self) -> Timestamp {
        self.0.txn
    }

    /// The time to live, counted from the start timestamp. After it, others may roll the transaction back.
    pub fn ttl(&self) -> Duration {
        Duration::from_millis(self.0.ttl_ms)
    }

    /// Whether it was taken before the commit. Such a lock never blocks a read.
    pub fn is_pessimistic(&self) -> bool {
        self.0.kind == LockKind::Pessimistic
    }

    /// The lowest commit timestamp that this lock allows.
    pub fn min_commit_ts(&self) -> Timestamp {
        self.0.min_commit_ts
    }
}

impl From<kvrpcpb::LockInfo> for Lock {
    /// A lock from the response to a request of your own. If it is a shared one, only the locks in its
    /// `shared_lock_infos` have an owner.
    fn from(info: kvrpcpb::LockInfo) -> Self {
        Lock(info.into())
    }
}

impl Locks {
    pub(crate) fn new(regions: Regions, resolver: Arc<LockResolver>) -> Self {
        Locks { regions, resolver }
    }

    /// The locks on a range of keys. See [`LockScan`].
    pub fn scan(&self, range: impl Into<KeyRange>) -> LockScan {
        LockScan {
            locks: self.clone(),
            cursor: ScanCursor::new(range.into(), false, true),
            started_before: None,
            found: VecDeque::new(),
        }
    }

    /// Resolves the locks on a range of keys. See [`ResolveLocks`].
    pub fn resolve(&self, range: impl Into<KeyRange>) -> ResolveLocks {
        ResolveLocks {
            scan: self.scan(range),
            rolls_back_open: false,
        }
    }

    /// The locks that calls of this client have met and wait for, or are removing. To show who waits for whom.
    /// (client-go: `Resolving`)
    ///
    /// ```
    /// # fn example(client: tikv_core::TransactionClient) {
    /// for wait in client.locks().resolving() {
    ///     let (key, held_by) = (wait.lock.key(), wait.lock.held_by());
    ///     println!("{} waits for {held_by}, which has locked {key}", wait.waiting);
    /// }
    /// # }
    /// ```
    pub fn resolving(&self) -> Vec<ResolvingLock> {
        let waits = self.resolver.waits().into_iter();
        let resolving = |(waiting, lock)| ResolvingLock {
            waiting,
            lock: Lock(lock),
        };
        waits.map(resolving).collect()
    }

    /// The status of the transaction that holds a lock. If its lock has expired, this rolls the transaction back, or
    /// commits it if all its keys are prewritten for async commit. (client-go: `GetTxnStatus`)
    ///
    /// An expired pessimistic lock on the primary is only removed. That leaves no record, so the status stays
    /// [`Open`](TxnStatus::Open), even if the lock holder has crashed or rolled back.
    ///
    /// # Errors
    ///
    /// The region of the primary was not available within the budget. [`Error::InvalidArgument`](crate::Error::InvalidArgument):
    /// the lock is a shared one; pass the locks in its `shared_lock_infos`.
    ///
    /// # Dropping the future
    ///
    /// Expired locks may be removed all the same.
    pub async fn status(&self, lock: &Lock) -> Result<TxnStatus> {
        self.status_of(&lock.0).await
    }

    /// Resolves the locks that a read at `version` has met: a request of your own, such as one of a coprocessor,
    /// that was not sent by [`send`](crate::api::TransactionClient::send). (client-go: `ResolveLocksForRead`)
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
    ///     let resolved = client.locks().resolve_for_read(version, [Lock::from(lock)]).await?;
    ///     context.resolved_locks.extend(resolved.ignore.iter().map(|txn| txn.as_u64()));
    ///     context.committed_locks.extend(resolved.access.iter().map(|txn| txn.as_u64()));
    ///     if let Some(wait) = resolved.wait {
    ///         // Most locks are gone long before they expire.
    ///         client.runtime().sleep(wait.min(std::time::Duration::from_millis(20))).await;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// A region was not available within the budget, the version is in the future, or a lock is a shared one, as
    /// for [`status`](Self::status).
    ///
    /// # Dropping the future
    ///
    /// Expired locks may be removed all the same.
    pub async fn resolve_for_read(
        &self,
        version: Timestamp,
        locks: impl IntoIterator<Item = Lock>,
    ) -> Result<ResolvedLocks> {
        let locks = locks.into_iter().map(|lock| lock.0).collect();
        self.resolve_met(version, locks).await
    }
}

/// The calls themselves, without type parameters: compiled once.
impl Locks {
    fn status_of<'a>(&'a self, lock: &'a lock::TxnLock) -> BoxFuture<'a, Result<TxnStatus>> {
        boxed(async move {
            let io = self.regions.io("txn_status")?;
            let mut call = Call::new(&io, &self.regions.call_options, budget::CLEANUP_MS);
            Ok(match self.resolver.current_status(&mut call, lock).await? {
                LockHolderStatus::Committed(commit_ts) => TxnStatus::Committed(commit_ts),
                LockHolderStatus::RolledBack => TxnStatus::RolledBack,
                LockHolderStatus::Alive { .. } | LockHolderStatus::Unknown => TxnStatus::Open,
            })
        })
    }

    fn resolve_met(
        &self,
        ts: Timestamp,
        locks: Vec<lock::TxnLock>,
    ) -> BoxFuture<'_, Result<ResolvedLocks>> {
        boxed(async move {
            let io = self.regions.io("resolve_locks")?;
            let mut call = Call::new(&io, &self.regions.call_options, budget::CLEANUP_MS);
            let oracle = &self.regions.cluster.oracle;
            if ts != Timestamp::MAX && !oracle.has_reached(ts) {
                oracle.check_reached(&mut call, ts).await?;
            }
            let caller = LockCaller::Reader { ts, lite: false };
            let resolver::Resolved {
                wait_ms,
                ignore,
                access,
            } = self.resolver.resolve(&mut call, caller, locks).await?;
            Ok(ResolvedLocks {
                wait: wait_ms.map(Duration::from_millis),
                ignore,
                access,
            })
        })
    }
}

/// The locks on a range, in the order of their keys, from [`Locks::scan`]. It sees what each region had when it was
/// read.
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
    locks: Locks,
    cursor: ScanCursor,
    started_before: Option<Timestamp>,
    found: VecDeque<lock::TxnLock>,
}

impl LockScan {
    /// Only locks of transactions that began before this. Default: all transactions.
    pub fn started_before(mut self, at: Timestamp) -> Self {
        self.started_before = Some(at);
        self
    }

    /// The next lock; `None` after the last one.
    ///
    /// # Errors
    ///
    /// A region was not available within the budget. The call may be made again. The client's timeout applies to each
    /// page of locks.
    ///
    /// # Dropping the future
    ///
    /// Loses no lock.
    pub async fn try_next(&mut self) -> Result<Option<Lock>> {
        while self.found.is_empty() && !self.cursor.done {
            self.read_page().await?;
        }
        Ok(self.found.pop_front().map(Lock))
    }

    fn read_page(&mut self) -> BoxFuture<'_, Result<()>> {
        boxed(async move {
            let regions = &self.locks.regions;
            let io = regions.io("scan_locks")?;
            let mut call = Call::new(&io, &regions.call_options, budget::READ_MS);
            let oracle = &regions.cluster.oracle;
            let before = match self.started_before {
                Some(before) if oracle.has_reached(before) => before,
                before => {
                    // TiKV crashes if it is sent a timestamp that PD has not granted yet.
                    let now = oracle.timestamp(&mut call).await?;
                    before.map_or(now, |before| before.min(now))
                }
            };
            let max_version = before.as_u64().saturating_sub(1);
            let rest = &self.cursor.rest;
            let (region, mut locks) =
                read_locks(regions, &mut call, rest, max_version, PAGE_SIZE).await?;
            // TiKV counts each transaction that shares a lock.
            let count = locks.iter().map(|lock| lock.shared_lock_infos.len().max(1));
            let is_full = count.sum::<usize>() >= PAGE_SIZE as usize;
            let last = locks.last().map(|lock| Key::from(lock.key.clone()));
            let is_shared = |lock: &mut kvrpcpb::LockInfo| !lock.shared_lock_infos.is_empty();
            if is_full
                && let Some(key) = &last
                && locks.pop_if(is_shared).is_some()
            {
                // The page may have no room for all that share the last lock.
                let all = KeyRange::new(key.clone(), Some(key.next()));
                let (_, all) = read_locks(regions, &mut call, &all, max_version, 0).await?;
                locks.extend(all);
            }
            remove_repeated(&mut locks);
            let part = self.cursor.part(region.range());
            let found = locks.into_iter().flat_map(lock::TxnLock::expand);
            self.found.extend(found);
            self.cursor.advance(&part, last, is_full);
            Ok(())
        })
    }
}

/// Some stores list a key twice while they move its pessimistic lock from memory to disk. If the transaction has
/// prewritten the key meanwhile, that lock is the one to resolve.
fn remove_repeated(locks: &mut Vec<kvrpcpb::LockInfo>) {
    locks.dedup_by(|next, kept| {
        let is_repeated = (&next.key, next.lock_version) == (&kept.key, kept.lock_version);
        if is_repeated && kept.lock_type() == kvrpcpb::Op::PessimisticLock {
            std::mem::swap(next, kept);
        }
        is_repeated
    });
}

/// The locks at the start of a range, of one region. No more than `limit`, unless that is zero.
async fn read_locks(
    regions: &Regions,
    call: &mut Call<'_>,
    range: &KeyRange,
    max_version: u64,
    limit: u32,
) -> Result<(Arc<CachedRegion>, Vec<kvrpcpb::LockInfo>)> {
    let request = |region: &CachedRegion| {
        let (start_key, end_key) = range.intersect(region.range()).wire_bounds(false);
        kvrpcpb::ScanLockRequest {
            max_version,
            start_key,
            end_key,
            limit,
            ..Default::default()
        }
    };
    let options = SendOptions::new(Kind::Scan);
    loop {
        let place = LookupKey::At(range.start());
        let sent = send_to(&regions.cluster, call, place, &options, request);
        let (region, reply) = sent.await?;
        match reply.error.map(|error| KeyFailure::from(*error)) {
            None => return Ok((region, reply.locks)),
            // A commit that TiKV is about to write. Later ones are above `max_version`.
            Some(KeyFailure::Locked(locks)) => {
                let cause = lock::locked(&locks);
                call.back_off(BackoffKind::TxnLockFast, cause).await?;
            }
            Some(failure) => return Err(failure.into_error()),
        }
    }
}

/// Removes the locks on a range, from [`Locks::resolve`]: commits those of committed transactions, and rolls back those
/// of transactions that have expired. It begins when it is awaited, and returns how many locks it has removed.
/// (client-go: `ResolveLocksForRange`)
///
/// Garbage collection needs this for all transactions that began before its safe point. Large ranges can be done in
/// parts, with [`Regions::for_each`].
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// # use tikv_core::{KeyRange, Timestamp};
/// // Removes the locks of transactions that began more than an hour ago, even if they are still running.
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
/// A region was not available within the budget. The client's timeout applies to each page of locks, not to the
/// whole range.
///
/// # Dropping the future
///
/// Some locks are removed.
#[must_use = "nothing is resolved until this is awaited"]
pub struct ResolveLocks {
    scan: LockScan,
    rolls_back_open: bool,
}

impl ResolveLocks {
    /// Only locks of transactions that began before this. Default: all transactions.
    pub fn started_before(mut self, at: Timestamp) -> Self {
        self.scan = self.scan.started_before(at);
        self
    }

    /// Also rolls back transactions that have **not** expired. One with async commit whose keys are all locked is
    /// committed already, and stays so.
    ///
    /// A pessimistic transaction that has not begun its commit only loses its locks. It can still commit, unless another
    /// transaction writes one of those keys first or the GC safe point passes its start.
    ///
    /// Prewrites of these transactions may still arrive. So before garbage is collected up to their start, wait for
    /// as long as `Config::txn.safe_window` says.
    pub fn roll_back_open(mut self) -> Self {
        self.rolls_back_open = true;
        self
    }

    async fn run(mut self) -> Result<u64> {
        let regions = self.scan.locks.regions.clone();
        let _call = regions.io("resolve_locks")?;
        let mut count = 0;
        while !self.scan.cursor.done {
            self.scan.read_page().await?;
            count += self.resolve_found().await?;
        }
        Ok(count)
    }

    /// Removes the locks that were read; how many.
    async fn resolve_found(&mut self) -> Result<u64> {
        let (regions, resolver) = (&self.scan.locks.regions, &self.scan.locks.resolver);
        let io = regions.unmeasured_io("resolve_locks")?;
        let mut call = Call::new(&io, &regions.call_options, budget::GC_RESOLVE_MS);
        let mut locks = Vec::from(std::mem::take(&mut self.scan.found));
        match self.rolls_back_open {
            // They count as expired.
            true => locks.iter_mut().for_each(|lock| lock.ttl_ms = 0),
            false => locks = resolver.without_open(&mut call, locks).await?,
        }
        let caller = match self.rolls_back_open {
            true => LockCaller::RollBackOpen,
            false => LockCaller::Inspector,
        };
        let mut cleared = Vec::new();
        while !locks.is_empty() && cleared.is_empty() {
            let pending = locks.clone();
            let waiting = resolver.wait_for_locks(&mut call, caller, pending, &mut cleared);
            waiting.await?;
        }
        Ok(locks.len() as u64)
    }
}

impl IntoFuture for ResolveLocks {
    type Output = Result<u64>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        boxed(self.run())
    }
}

impl fmt::Debug for ResolveLocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResolveLocks")
            .field("scan", &self.scan)
            .field("rolls_back_open", &self.rolls_back_open)
            .finish()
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
            .field("rest", &self.cursor.rest)
            .field("started_before", &self.started_before)
            .finish_non_exhaustive()
    }
}
