//! Resolves locks: checks the status of their transactions, removes the locks of ended
//! transactions, and returns whether the caller can continue, can ignore the locks, or has to wait.
//!
//! The decisions are in `lock::verdict`. A reader's clean-up runs in the background, a writer waits
//! for its own. (client-go: `LockResolver`)
//!
//! | file | holds |
//! |---|---|
//! | `mod` | the resolver and its cleanups |
//! | `status` | status checks on the primary |
//! | `async_commit` | recovery of an async commit from its secondaries |
//! | `settle` | the decision of a transaction before its locks expire |
//! | `late_prewrites` | the wait before such a decision, if a prewrite can ignore it |
//! | `waits` | the list of locks that calls wait for |

mod async_commit;
mod late_prewrites;
mod settle;
mod status;
mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb::{self, ResolveLockResponse};

use crate::backoff::budget;
use crate::base::{
    BackoffKind, Instant, Key, Mutex, OnDrop, Result, Timestamp, Why, boxed, sorted_keys,
};
use crate::call::Call;
use crate::cluster::{Cluster, LookupKey};
use crate::dispatch::{
    FanOutPolicy, KeyRequest, KeyWork, RequestKind, SendOptions, concurrency, fan_out, key_of,
    send_to, to_bytes,
};
use crate::driver::Io;
use crate::routing::CachedRegion;
use crate::task::{Flights, Loads, unordered};
use crate::telemetry::metrics::{Measure, TxnMeasure};
use crate::telemetry::trace::{TraceCategories, TraceEvent};
use crate::txn::debug_info::check_outcome_applied;
use crate::txn::key_error::KeyFailure;
use crate::txn::lock::abandoned::{AbandonedLocks, RemovedLocks};
use crate::txn::lock::status::{LockHolderStatus, StatusCache};
use crate::txn::lock::ttl::millis;
use crate::txn::lock::verdict::{
    LockAction, LockCaller, LockCleanup, LowResolution, TxnOutcome, judge, lite_threshold,
};
use crate::txn::lock::{LockKind, TxnLock, locked};
use crate::txn::rollback_records::{complete_rollback, may_be_commit_ts};
use crate::txn::unattended::{self, copy_key};
use crate::wire::{RegionResponse, TikvRequest};

use self::waits::ResolvingCalls;

/// Resolves locks for all transactions and snapshots of a client.
pub(crate) struct LockResolver {
    cluster: Arc<Cluster>,
    ended: Mutex<StatusCache>,
    /// The background cleanups in flight, by transaction.
    in_flight: Mutex<BTreeSet<(Timestamp, CleanupTarget)>>,
    /// Requests that remove all locks of a transaction from a region, by transaction, region and
    /// `is_async`.
    regions: Arc<RegionsResolved>,
    /// Requests to the secondaries of a transaction with async commit, by transaction and
    /// interval. `None`: its primary decides after all.
    secondaries: Arc<SecondaryChecks>,
    waits: Arc<ResolvingCalls>,
    pub(crate) abandoned: AbandonedLocks,
}

type RegionsResolved = Loads<(Timestamp, u64, bool), Result<()>>;
type SecondaryChecks = Flights<(Timestamp, u64), Result<Option<LockHolderStatus>>>;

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
    /// Committed transactions whose locked values it reads (`committed_locks`).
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

/// The scope of one cleanup.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CleanupTarget {
    Key(Key),
    /// All locks in a region; `None` for regions that are not cached.
    Region(Option<u64>),
}

/// The results of status checks.
type Statuses = BTreeMap<StatusQuery, CheckedStatus>;

/// A status check: the transaction, lock kind and primary. Left-over pessimistic locks may name
/// another one.
type StatusQuery = (Timestamp, LockKind, Key);

struct CheckedStatus {
    status: LockHolderStatus,
    /// Whether no request was needed. A request also resolves the lock on the primary, if it can.
    is_known: bool,
}

fn status_query(lock: &TxnLock) -> StatusQuery {
    (lock.txn, lock.kind, lock.primary.clone())
}

/// Pending cleanups, grouped so that one request covers many locks.
#[derive(Default)]
struct Cleanups {
    /// Keys to resolve, by transaction.
    keys: BTreeMap<Timestamp, (TxnOutcome, Vec<Key>)>,
    /// Whole regions to resolve, each by a key in it.
    regions: Vec<(Timestamp, TxnOutcome, Key)>,
    /// Pessimistic locks to remove, with the others of their transactions in the same regions.
    pessimistic: Vec<TxnLock>,
    /// Pessimistic locks to remove by key, by transaction and `for_update_ts`.
    pessimistic_keys: BTreeMap<(Timestamp, Option<Timestamp>), Vec<Key>>,
    /// The transactions among these that are file-based.
    txn_files: BTreeSet<Timestamp>,
}

/// A live transaction may end long before its locks expire, so its status is checked again at this
/// interval. (client-go: the backoff grows to 3 s)
const RECHECK_MS: u64 = 1_000;
/// The maximum bytes of keys in one request. TiKV writes them in one Raft entry.
const BATCH_BYTES: usize = 64 * 1024;
/// The maximum number of concurrent requests of one cleanup.
const CLEANUP_CONCURRENCY: usize = 32;
/// The maximum number of background cleanups in flight. Further ones are left to later readers.
/// (client-go: `maxResolveLocksConcurrency`)
const IN_FLIGHT_MAX: usize = 10_000;

impl Cleanups {
    /// The known keys of each transaction whose rollback may write no record.
    fn possibly_unrecorded(&self) -> BTreeMap<Timestamp, Vec<Key>> {
        let by_key = self
            .keys
            .iter()
            .map(|(txn, (ending, keys))| (txn, ending, &keys[..]));
        let by_region = self
            .regions
            .iter()
            .map(|(txn, ending, key)| (txn, ending, std::slice::from_ref(key)));
        let mut found = BTreeMap::<_, Vec<_>>::new();
        for (txn, ending, keys) in by_key.chain(by_region) {
            if *ending == TxnOutcome::RolledBack
                && may_be_commit_ts(*txn)
                && !self.txn_files.contains(txn)
            {
                found.entry(*txn).or_default().extend_from_slice(keys);
            }
        }
        found
    }

    fn is_empty(&self) -> bool {
        self.keys.is_empty()
            && self.regions.is_empty()
            && self.pessimistic.is_empty()
            && self.pessimistic_keys.is_empty()
    }

    /// Replaces slices of responses by copies.
    fn copy_keys(&mut self) {
        let keys = self.keys.values_mut().map(|(_, keys)| keys);
        let keys = keys.chain(self.pessimistic_keys.values_mut()).flatten();
        let keys = keys.chain(self.regions.iter_mut().map(|(_, _, key)| key));
        keys.for_each(|key| *key = copy_key(key));
        self.pessimistic.iter_mut().for_each(copy_keys);
    }

    fn add_key(&mut self, txn: Timestamp, ending: TxnOutcome, key: Key) {
        let (_, keys) = self.keys.entry(txn).or_insert((ending, Vec::new()));
        keys.push(key);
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
        }
    }

    /// Lists a call as waiting for these locks, until it ends or meets others.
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

    /// Resolves the locks that `caller` met. Fails with `fail_on_locks`, if statuses could not be
    /// checked within the budget, or if a writer's clean-up failed.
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
        let (count, timer) = (locks.len() as u64, call.timer());
        let (io, caller_ts) = (call.io(), caller.start_ts());
        io.trace(TraceCategories::LOCK_RESOLUTION, || {
            TraceEvent::ResolveBegan {
                caller_ts,
                locks: count,
                for_read: caller.is_reader(),
                is_lite: matches!(caller, LockCaller::Reader { lite: true, .. }),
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

    /// Waits until the locks that a writer met are gone, or may be. `cleared` are those that were
    /// resolved after its last request.
    pub(crate) async fn wait_for_locks(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        caller: LockCaller,
        locks: Vec<TxnLock>,
        cleared: &mut Vec<TxnLock>,
    ) -> Result<()> {
        let cause = locked(&locks);
        let resolved = self.resolve(call, caller, locks.clone()).await?;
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
        match cap.is_some() || is_stuck {
            true => call.back_off_at_most(cap, kind, cause).await,
            false => Ok(()),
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

    /// Starts background cleanups, except for those in flight.
    fn clean_up_later(
        self: &Arc<Self>,
        call: &Call<'_>,
        task: &'static str,
        mut cleanups: Cleanups,
    ) {
        let (resolver, claimed) = (self.clone(), self.claim(&mut cleanups));
        if cleanups.is_empty() {
            return;
        }
        cleanups.copy_keys();
        let call_options = call.options().clone();
        call.io().spawn("resolve_locks", move |io| async move {
            let (_claimed, _counted) = (claimed, count_task(&io, task));
            let call = Call::new(&io, &call_options, budget::ASYNC_RESOLVE_MS);
            let mut call = call.in_background();
            // Best effort: the next request that meets these locks does it again.
            let work = boxed(resolver.clean_up(&mut call, cleanups));
            let ended = unattended::limit(&io, &resolver.cluster, work).await;
            if ended.is_err() {
                // Its requests may still be queued at the store, so the claim keeps other readers
                // from repeating them.
                let until = io.began() + unattended::progress_timeout(&call_options.config);
                io.sleep_until(until, Why::Response).await;
            }
        });
    }

    /// Filters out the cleanups that are in flight: many readers may meet the same locks. The rest
    /// count as in flight until the result is dropped.
    fn claim(self: &Arc<Self>, cleanups: &mut Cleanups) -> impl Send + use<> {
        let mut in_flight = self.in_flight.lock();
        let mut items = BTreeSet::new();
        let region_of = |key: &Key| {
            CleanupTarget::Region(self.cluster.regions.cached(key).map(|region| region.id()))
        };
        let mut claim = |txn: Timestamp, target: CleanupTarget| {
            let item = (txn, target);
            if in_flight.len() >= IN_FLIGHT_MAX || in_flight.contains(&item) {
                return items.contains(&item);
            }
            let item = match item {
                (txn, CleanupTarget::Key(key)) => (txn, CleanupTarget::Key(copy_key(&key))),
                item => item,
            };
            in_flight.insert(item.clone());
            items.insert(item)
        };
        cleanups.keys.retain(|txn, (_, keys)| {
            keys.retain(|key| claim(*txn, CleanupTarget::Key(key.clone())));
            !keys.is_empty()
        });
        let regions = &mut cleanups.regions;
        regions.retain(|(txn, _, key)| claim(*txn, region_of(key)));
        let pessimistic = &mut cleanups.pessimistic;
        pessimistic.retain(|lock| claim(lock.txn, region_of(&lock.key)));
        drop(in_flight);
        let resolver = self.clone();
        OnDrop(move || {
            let mut in_flight = resolver.in_flight.lock();
            for item in &items {
                in_flight.remove(item);
            }
        })
    }

    async fn judge_one(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        caller: LockCaller,
        lock: &TxnLock,
        cleanups: &mut Cleanups,
        checked: &CheckedStatus,
    ) -> Result<LockAction> {
        let now = self.time_for(call, caller).await?;
        let (mut is_known, mut status) = (checked.is_known, checked.status.clone());
        let low = LowResolution(now.physical_ms());
        let configured = call.config().txn.resolve_lock_lite_threshold;
        let lite_threshold = lite_threshold(configured, lock, caller, low, is_known);
        let mut judged = judge(lock, &status, caller, low, false, lite_threshold);
        if judged.0 == LockCleanup::CheckSecondaries {
            status = self.end_async_commit(call, lock, &status, caller).await?;
            is_known = true;
            judged = judge(lock, &status, caller, low, true, lite_threshold);
        }
        let (cleanup, mut lock_action) = judged;
        if let LockAction::Wait(ms) = &mut lock_action {
            // The lock's age was judged by a timestamp that lags behind PD's clock.
            *ms = ms.saturating_sub(millis(self.cluster.oracle.lag(call.now())));
            if *ms == 0 {
                // It has probably expired, which only a recent timestamp can show.
                self.cluster.oracle.low_resolution(call).await?;
            }
        }
        if lock.is_txn_file {
            cleanups.txn_files.insert(lock.txn);
        }
        match (&status, &lock_action) {
            (_, LockAction::Wait(_)) => call.note(TxnMeasure::Resolver("not_expired")),
            (LockHolderStatus::Alive { .. }, _) => {}
            _ => call.note(TxnMeasure::Resolver("expired")),
        }
        match cleanup {
            LockCleanup::Nothing | LockCleanup::CheckSecondaries => {}
            // CheckTxnStatus has already resolved the primary lock, unless the status was cached.
            LockCleanup::Key(_) | LockCleanup::PessimisticRollback
                if lock.key == lock.primary && !is_known => {}
            LockCleanup::Key(ending) => cleanups.add_key(lock.txn, ending, lock.key.clone()),
            LockCleanup::Region(ending) => {
                cleanups.regions.push((lock.txn, ending, lock.key.clone()))
            }
            LockCleanup::PessimisticRollback if caller.resolves_by_key() => {
                let keys = cleanups
                    .pessimistic_keys
                    .entry((lock.txn, lock.for_update_ts));
                keys.or_default().push(lock.key.clone());
            }
            LockCleanup::PessimisticRollback => cleanups.pessimistic.push(lock.clone()),
        }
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
        let sent = send_to(&self.cluster, call, LookupKey::At(key), &options, request).await;
        Ok(sent?.1)
    }

    /// Cleans everything up, all transactions and regions at once.
    async fn clean_up(self: &Arc<Self>, call: &mut Call<'_>, cleanups: Cleanups) -> Result<()> {
        let unrecorded = cleanups.possibly_unrecorded();
        let mut work: Vec<BoxFuture<'_, Result<()>>> = Vec::new();
        for (txn, (ending, keys)) in cleanups.keys {
            let keys = sorted_keys(keys);
            let (mut call, is_txn_file) = (call.split(), cleanups.txn_files.contains(&txn));
            work.push(boxed(async move {
                let request = |keys: Vec<&Key>| kvrpcpb::ResolveLockRequest {
                    is_txn_file,
                    ..resolve_request(txn, ending, to_bytes(keys))
                };
                let io = call.io();
                let on_response = |_, reply: ResolveLockResponse| {
                    check_outcome_applied(io, txn, ending, reply.error)
                };
                self.for_each_region(&mut call, &keys, request, on_response)
                    .await
            }));
        }
        for ((txn, for_update_ts), mut keys) in cleanups.pessimistic_keys {
            keys.sort();
            let mut call = call.split();
            work.push(boxed(async move {
                let request =
                    |keys: Vec<&Key>| rollback_request(txn, for_update_ts, to_bytes(keys));
                self.for_each_region(&mut call, &keys, request, |_, reply| rolled_back(reply))
                    .await
            }));
        }
        let regions = &self.cluster.regions;
        // One request per transaction and region is enough.
        let mut done = BTreeSet::new();
        for (txn, ending, key) in cleanups.regions {
            let region = regions.locate(call, LookupKey::At(&key)).await?;
            if done.insert((txn, region.ver_id())) {
                let (call, is_txn_file) = (call.split(), cleanups.txn_files.contains(&txn));
                work.push(boxed(async move {
                    self.end_in_region(&call, region.id(), txn, ending, key, is_txn_file)
                        .await
                }));
            }
        }
        let mut newest: BTreeMap<_, TxnLock> = BTreeMap::new();
        for lock in cleanups.pessimistic {
            let region = regions.locate(call, LookupKey::At(&lock.key)).await?;
            let newest = newest
                .entry((lock.txn, region.ver_id()))
                .or_insert_with(|| lock.clone());
            if lock.for_update_ts > newest.for_update_ts {
                *newest = lock;
            }
        }
        for lock in newest.into_values() {
            let mut call = call.split();
            work.push(boxed(async move {
                let request =
                    |_: &CachedRegion| rollback_request(lock.txn, lock.for_update_ts, Vec::new());
                rolled_back(self.send(&mut call, &lock.key, request).await?)
            }));
        }
        let (io, at_once) = (call.io(), concurrency(call.config(), CLEANUP_CONCURRENCY));
        let mut work = unordered(work, at_once);
        while let Some(ended) = work.next().await {
            ended?;
            io.advance();
        }
        let complete =
            |(txn, keys)| complete_rollback(&self.cluster, call.split(), txn, sorted_keys(keys));
        let mut rollbacks = unordered(unrecorded.into_iter().map(complete), at_once);
        while rollbacks.next().await.is_some() {}
        Ok(())
    }

    /// Removes all locks of a transaction from the region that holds `key`. Concurrent callers
    /// share one request, which ends with the last of them. (client-go: `reqCollapse`)
    async fn end_in_region(
        self: &Arc<Self>,
        call: &Call<'_>,
        region: u64,
        txn: Timestamp,
        ending: TxnOutcome,
        key: Key,
        is_txn_file: bool,
    ) -> Result<()> {
        let resolver = self.clone();
        // Such a store can respond at once, and remove the locks later.
        let is_async = call.config().next_gen && call.is_background();
        let (at, key) = (&key, copy_key(&key));
        let shared = (txn, region, is_async);
        let work = move |io: Arc<Io<'static>>| async move {
            let call_options = &resolver.cluster.call_options;
            let mut call = Call::new(&io, call_options, budget::ASYNC_RESOLVE_MS)
                .sharing_causes(resolver.regions.last_cause(&shared));
            let request = |_: &CachedRegion| kvrpcpb::ResolveLockRequest {
                is_async,
                is_txn_file,
                ..resolve_request(txn, ending, Vec::new())
            };
            let reply = resolver.send(&mut call, &key, request).await?;
            check_outcome_applied(&io, txn, ending, reply.error)
        };
        let no_response = || self.cluster.no_response_at(Some(LookupKey::At(at)));
        let join = || {
            let ended = self
                .regions
                .join(call.io(), "resolve_region", shared, work.clone());
            let last = self.regions.last_cause(&shared);
            (async { ended.await? }, move || {
                last.get().unwrap_or_else(no_response)
            })
        };
        let mut step = call.step(budget::ASYNC_RESOLVE_MS);
        step.wait_for_shared(Why::Response, join).await
    }
}

/// Counts a background task in the metrics until the result is dropped.
fn count_task<'a>(io: &'a Io<'a>, task: &'static str) -> impl Sized + 'a {
    let measure = move |is_running| Measure::Txn(TxnMeasure::ResolverTask { task, is_running });
    io.note(measure(true));
    io.note_on_drop(move |_| measure(false))
}

/// Replaces the keys of a lock, which are slices of a response, by copies.
fn copy_keys(lock: &mut TxnLock) {
    let keys = [&mut lock.key, &mut lock.primary].into_iter();
    keys.chain(&mut lock.secondaries)
        .for_each(|key| *key = copy_key(key));
}

/// Removes these pessimistic locks of a transaction, up to a `for_update_ts`; without keys, all in
/// the region.
fn rollback_request(
    txn: Timestamp,
    up_to: Option<Timestamp>,
    keys: Vec<Bytes>,
) -> kvrpcpb::PessimisticRollbackRequest {
    kvrpcpb::PessimisticRollbackRequest {
        start_version: txn.as_u64(),
        for_update_ts: up_to.map_or(u64::MAX, Timestamp::as_u64),
        keys,
        ..Default::default()
    }
}

pub(super) fn rolled_back(reply: kvrpcpb::PessimisticRollbackResponse) -> Result<()> {
    match reply.errors.into_iter().next() {
        Some(error) => Err(KeyFailure::from(error).into_error()),
        None => Ok(()),
    }
}

/// Resolves these keys of a transaction; without keys, all in the region.
pub(crate) fn resolve_request(
    txn: Timestamp,
    ending: TxnOutcome,
    keys: Vec<Bytes>,
) -> kvrpcpb::ResolveLockRequest {
    kvrpcpb::ResolveLockRequest {
        start_version: txn.as_u64(),
        commit_version: ending.commit_version(),
        keys,
        ..Default::default()
    }
}
