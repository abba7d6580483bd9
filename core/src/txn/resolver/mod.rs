//! Resolves locks: checks the status of their transactions, removes the locks of ended
//! transactions, and returns whether the caller can continue, can ignore the locks, or has to wait.
//!
//! The decisions are in `lock::verdict`. A reader's clean-up runs in the background, a writer waits
//! for its own. (client-go: `LockResolver`)
//!
//! | file | holds |
//! |---|---|
//! | `mod` | the resolver, and its handling of each lock |
//! | `cleanup` | the requests that remove the locks of ended transactions |
//! | `status` | status checks on the primary |
//! | `async_commit` | recovery of an async commit from its secondaries |
//! | `settle` | the decision of a transaction before its locks expire |
//! | `late_prewrites` | the wait before such a decision, if a prewrite can ignore it |
//! | `waits` | the list of locks that calls wait for |
//!
//! Tests: `cargo test --workspace --lib --test client txn::resolver::`

mod async_commit;
mod cleanup;
mod late_prewrites;
mod settle;
mod status;
mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_proto::kvrpcpb;

use self::cleanup::{CleanupTarget, Cleanups, RegionResolution};
use self::waits::ResolvingCalls;
use crate::base::{BackoffKind, Instant, Key, Mutex, Result, Timestamp, boxed};
use crate::call::{Call, KeptRowLimit};
use crate::cluster::{Cluster, LookupKey};
use crate::dispatch::{
    FanOutPolicy, KeyRequest, KeyWork, RequestKind, SendOptions, fan_out, key_of, send_to,
};
use crate::routing::CachedRegion;
use crate::task::{Flights, Loads};
use crate::telemetry::metrics::{Measure, TxnMeasure};
use crate::telemetry::trace::{TraceCategories, TraceEvent};
use crate::txn::key_error::KeyFailure;
use crate::txn::lock::abandoned::{AbandonedLocks, RemovedLocks};
use crate::txn::lock::status::{LockHolderStatus, StatusCache};
use crate::txn::lock::ttl::millis;
use crate::txn::lock::verdict::{
    LockAction, LockCaller, LockCleanup, LowResolution, StatusSource, TxnOutcome, judge,
    lite_threshold,
};
use crate::txn::lock::{LockKind, TxnLock, locked};
use crate::wire::{RegionResponse, TikvRequest};

/// A live transaction may end long before its locks expire, so its status is checked again at this
/// interval. (client-go: the backoff grows to 3 s)
const RECHECK_MS: u64 = 1_000;
/// The maximum bytes of keys in one request. TiKV writes them in one Raft entry.
const BATCH_BYTES: usize = 64 * 1024;
/// The maximum number of concurrent requests of one cleanup.
const CLEANUP_CONCURRENCY: usize = 32;

/// Resolves locks for all transactions and snapshots of a client.
pub(crate) struct LockResolver {
    cluster: Arc<Cluster>,
    ended: Mutex<StatusCache>,
    /// The background cleanups in flight, by transaction.
    in_flight: Mutex<BTreeSet<(Timestamp, CleanupTarget)>>,
    /// The shared requests that remove all locks of a transaction from a region.
    regions: Arc<Loads<RegionResolution, Result<()>>>,
    /// The shared checks of the secondaries of async commits. `None`: the primary decides.
    secondaries: Arc<SecondaryChecks>,
    waits: Arc<ResolvingCalls>,
    pub(crate) abandoned: AbandonedLocks,
    /// The limit of a page of locks. A call that resolves locks can't be continued, but the next
    /// one begins with this limit, and finds only the remaining locks.
    pub(crate) page_limit: KeptRowLimit,
}

type SecondaryChecks = Flights<SecondaryCheckKey, Result<Option<LockHolderStatus>>>;

/// The key under which callers share a check of secondaries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SecondaryCheckKey {
    txn: Timestamp,
    /// The number of the time interval in which the callers have arrived.
    interval: u64,
}

/// The result of resolving the locks that a request met.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Resolved {
    /// The milliseconds to wait before a retry; `None` to retry at once.
    pub(crate) wait_ms: Option<u64>,
    /// The milliseconds until the first of the live transactions expires.
    pub(crate) expiry_ms: Option<u64>,
    /// The live transactions that the caller has to wait for.
    pub(crate) live: BTreeSet<Timestamp>,
    /// Transactions whose locks the read ignores (`resolved_locks`).
    pub(crate) ignore: Vec<Timestamp>,
    /// Committed transactions whose locked values the read returns (`committed_locks`).
    pub(crate) access: Vec<Timestamp>,
}

impl Resolved {
    fn add(&mut self, txn: Timestamp, lock_action: LockAction) {
        match lock_action {
            LockAction::Cleared => {}
            LockAction::Ignore => self.ignore.push(txn),
            LockAction::Access => self.access.push(txn),
            LockAction::Wait(ms) => {
                self.live.insert(txn);
                let least = self.expiry_ms.map_or(ms, |least| least.min(ms));
                self.expiry_ms = Some(least);
                self.wait_ms = Some(least.min(RECHECK_MS));
            }
        }
    }
}

/// The results of status checks.
type Statuses = BTreeMap<StatusQuery, CheckedStatus>;

/// The subject of a status check.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StatusQuery {
    txn: Timestamp,
    kind: LockKind,
    /// Left-over pessimistic locks may name another primary than the transaction's other locks.
    primary: Key,
}

struct CheckedStatus {
    status: LockHolderStatus,
    source: StatusSource,
}

fn status_query(lock: &TxnLock) -> StatusQuery {
    StatusQuery {
        txn: lock.txn,
        kind: lock.kind,
        primary: lock.primary.clone(),
    }
}

impl LockResolver {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        let config = &cluster.call_options.config;
        LockResolver {
            regions: Loads::new(config, config.txn.max_stalled_tasks),
            cluster,
            ended: Mutex::default(),
            in_flight: Mutex::default(),
            secondaries: Arc::default(),
            waits: Arc::default(),
            abandoned: AbandonedLocks::default(),
            page_limit: KeptRowLimit::default(),
        }
    }

    /// Lists a call as waiting for these locks, until the call ends or meets other locks.
    pub(crate) fn list_wait(&self, call: &mut Call<'_>, waiting: Timestamp, locks: &[TxnLock]) {
        if !waiting.is_zero() && !locks.is_empty() {
            call.keep(self.waits.enter(waiting, locks.to_vec()));
        }
    }

    /// The locks that calls wait for, each with the timestamp of the transaction or snapshot that
    /// waits.
    pub(crate) fn waits(&self) -> Vec<(Timestamp, TxnLock)> {
        self.waits.all()
    }

    /// Records that a lock request has removed these locks after it has `waited` for them in TiKV.
    pub(crate) fn on_removed(&self, locks: &[TxnLock], waited: Duration, now: Instant) {
        let age = |ts| self.cluster.oracle.age_of(ts, now);
        let ended = self.ended.lock();
        let since_commit = locks.iter().filter_map(|lock| match ended.get(lock.txn) {
            Some(LockHolderStatus::Committed(commit_ts)) => Some(age(*commit_ts)),
            _ => None,
        });
        let removed = RemovedLocks {
            waited,
            had_expired: locks.iter().any(|lock| millis(age(lock.txn)) > lock.ttl_ms),
            since_commit: since_commit.max().unwrap_or_default(),
        };
        self.abandoned.on_removed(removed, now);
    }

    /// Resolves the locks that `caller` met.
    ///
    /// # Errors
    ///
    /// The call has the option `fail_on_locks`, a status could not be checked, or a cleanup has
    /// failed. The cleanup of a reader runs in the background, and does not fail the call.
    pub(crate) async fn resolve(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        caller: LockCaller,
        locks: Vec<TxnLock>,
    ) -> Result<Resolved> {
        if locks.is_empty() {
            return Ok(Resolved::default());
        }
        if call.options().fails_on_locks {
            return Err(locked(&locks));
        }

        self.list_wait(call, caller.start_ts(), &locks);
        let count = locks.len() as u64;
        let timer = call.timer();
        let io = call.io();
        let caller_ts = caller.start_ts();
        io.trace(TraceCategories::LOCK_RESOLUTION, || {
            TraceEvent::ResolveBegan {
                caller_ts,
                locks: count,
                for_read: caller.is_reader(),
                is_lite: caller.is_point_reader(),
            }
        });
        call.note(TxnMeasure::Resolver("resolve"));
        if matches!(caller, LockCaller::Writer { .. }) {
            call.note(TxnMeasure::Resolver("resolve_for_write"));
        }

        let resolved = boxed(self.resolve_all(call, caller, locks)).await;
        if resolved.as_ref().is_ok_and(|it| it.wait_ms > Some(0)) {
            call.note(TxnMeasure::Resolver("wait_expired"));
        }

        io.trace(TraceCategories::LOCK_RESOLUTION, || {
            let done = resolved.as_ref().ok();
            TraceEvent::ResolveEnded {
                caller_ts,
                wait: done.and_then(|it| it.wait_ms).map(Duration::from_millis),
                ignored: done.map_or(0, |it| it.ignore.len()),
                accessible: done.map_or(0, |it| it.access.len()),
                error: resolved.as_ref().err().cloned(),
            }
        });
        timer.stop(call, |time| Measure::ResolvedLocks { count, time });
        resolved
    }

    /// Waits until the locks that a writer met are gone, or may be gone. On entry, `cleared` holds
    /// the locks that were resolved after the writer's previous request. It is set to `locks` if
    /// all of them are resolved now, and is emptied otherwise.
    pub(crate) async fn wait_for_locks(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        caller: LockCaller,
        locks: Vec<TxnLock>,
        cleared: &mut Vec<TxnLock>,
    ) -> Result<()> {
        let cause = locked(&locks);
        let resolved = self.resolve(call, caller, locks.clone()).await?;
        // `None` if no lock holder is alive, so that all locks are resolved.
        let mut cap = resolved.wait_ms.map(Duration::from_millis);
        let kind = BackoffKind::TxnLockFast;
        if let Some(limit) = call.options().commit_lock_timeout
            && let Some(live) = locks.iter().find(|lock| resolved.live.contains(&lock.txn))
        {
            let waited = call.backed_off(kind);
            if waited >= limit {
                return Err(locked(std::slice::from_ref(live)).after_waiting(waited));
            }
            cap = cap.min(Some(limit - waited));
        }

        // Locks that reappear were not removed, although the store reported success.
        let is_stuck = cap.is_none() && locks == *cleared;
        *cleared = if cap.is_none() { locks } else { Vec::new() };
        if cap.is_some() || is_stuck {
            call.back_off_at_most(cap, kind, cause).await
        } else {
            Ok(())
        }
    }

    /// Repeats [`wait_for_locks`](Self::wait_for_locks) until it has cleared the locks.
    pub(crate) async fn wait_until_cleared(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        caller: LockCaller,
        locks: &[TxnLock],
    ) -> Result<()> {
        let mut cleared = Vec::new();
        while !locks.is_empty() && cleared.is_empty() {
            self.wait_for_locks(call, caller, locks.to_vec(), &mut cleared)
                .await?;
        }
        Ok(())
    }

    async fn resolve_all(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        caller: LockCaller,
        locks: Vec<TxnLock>,
    ) -> Result<Resolved> {
        let mut resolved = Resolved::default();
        let mut cleanups = Cleanups::default();
        let statuses = self.check_primaries(call, caller, &locks).await?;
        if caller == LockCaller::RollBackOpen {
            boxed(self.wait_for_open_commits(call, &statuses)).await?;
        }
        for lock in locks {
            let Some(checked) = statuses.get(&status_query(&lock)) else {
                continue;
            };
            let judged = self.judge_one(call, caller, &lock, &mut cleanups, checked);
            resolved.add(lock.txn, judged.await?);
        }

        if resolved.wait_ms == Some(0) {
            // A lock should have expired by now. The next check needs a timestamp that shows it.
            self.cluster.oracle.timestamp(call).await?;
        }
        if cleanups.is_empty() {
            return Ok(resolved);
        }
        if caller.is_reader() {
            self.clean_up_later(call, "read_resolve", cleanups);
        } else {
            boxed(self.clean_up(call, cleanups)).await?;
        }
        Ok(resolved)
    }

    /// Decides on one lock, and adds its cleanup to `cleanups`.
    async fn judge_one(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        caller: LockCaller,
        lock: &TxnLock,
        cleanups: &mut Cleanups,
        checked: &CheckedStatus,
    ) -> Result<LockAction> {
        let now = self.time_for(call, caller).await?;
        let mut source = checked.source;
        let mut status = checked.status.clone();
        let clock = LowResolution(now.physical_ms());
        let configured = call.config().txn.resolve_lock_lite_threshold;
        let threshold = lite_threshold(configured, lock, caller, clock, source);
        let (mut cleanup, mut lock_action) = judge(lock, &status, caller, clock, source, threshold);
        if cleanup == LockCleanup::CheckSecondaries {
            status = self.end_async_commit(call, lock, &status, caller).await?;
            source = StatusSource::Recovery;
            (cleanup, lock_action) = judge(lock, &status, caller, clock, source, threshold);
        }

        if let LockAction::Wait(ms) = &mut lock_action {
            // The lock's age was judged by a timestamp that lags behind PD's clock.
            *ms = ms.saturating_sub(millis(self.cluster.oracle.lag(call.now())));
            if *ms == 0 {
                // The lock has probably expired, which only a recent timestamp can show.
                self.cluster.oracle.low_resolution(call).await?;
            }
        }

        match (&status, &lock_action) {
            (_, LockAction::Wait(_)) => call.note(TxnMeasure::Resolver("not_expired")),
            (LockHolderStatus::Alive { .. }, _) => {}
            _ => call.note(TxnMeasure::Resolver("expired")),
        }
        cleanups.add(lock, cleanup, caller, source);
        Ok(lock_action)
    }

    /// Sends a request to each region that holds some of the keys, which are sorted.
    async fn for_each_region<C>(
        &self,
        call: &mut Call<'_>,
        keys: &[Key],
        request: impl Fn(Vec<&Key>) -> C + Sync,
        on_response: impl Fn(KeyRequest, C::Response) -> Result<()> + Sync,
    ) -> Result<()>
    where
        C: TikvRequest<Response: RegionResponse + Send>,
    {
        let work = KeyWork {
            items: keys,
            key: key_of,
            weight: |key: &Key| key.len(),
            options: SendOptions::new(RequestKind::Write),
            request,
            on_response,
        };
        let policy = FanOutPolicy::new(BATCH_BYTES, CLEANUP_CONCURRENCY);
        let items = (0..keys.len()).collect();
        Ok(fan_out(&self.cluster, call, &work, items, policy).await?)
    }

    /// Sends a request to the region that holds a key.
    async fn send<C>(
        &self,
        call: &mut Call<'_>,
        key: &Key,
        request: impl Fn(&CachedRegion) -> C + Send,
    ) -> Result<C::Response>
    where
        C: TikvRequest<Response: RegionResponse>,
    {
        let options = SendOptions::new(RequestKind::Write);
        let (_, response) =
            send_to(&self.cluster, call, LookupKey::At(key), &options, request).await?;
        Ok(response)
    }
}

/// Fails with the first key error of a pessimistic rollback, if it has one.
pub(super) fn rolled_back(reply: kvrpcpb::PessimisticRollbackResponse) -> Result<()> {
    match reply.errors.into_iter().next() {
        Some(error) => Err(KeyFailure::from(error).into_error()),
        None => Ok(()),
    }
}

/// The request that resolves these keys of a transaction; without keys, all in the region.
pub(crate) fn resolve_request(
    txn: Timestamp,
    outcome: TxnOutcome,
    keys: Vec<Bytes>,
) -> kvrpcpb::ResolveLockRequest {
    kvrpcpb::ResolveLockRequest {
        start_version: txn.as_u64(),
        commit_version: outcome.commit_version(),
        keys,
        ..Default::default()
    }
}
