//! Resolves locks: checks the status of their transactions, removes the locks of ended transactions, and
//! returns whether the caller can continue, can ignore the locks, or has to wait.
//!
//! What is decided stands in `verdict`. A reader's clean-up runs in the background, a writer waits
//! for its own. (client-go: `LockResolver`)

mod status;
mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream;
use tikv_proto::kvrpcpb;

use crate::backoff::budget;
use crate::boxed::boxed;
use crate::call::Call;
use crate::cluster::{Cluster, Place};
use crate::command::{RegionResponse, TikvRequest};
use crate::error::{Error, Result};
use crate::flight::{Flights, until};
use crate::io::Io;
use crate::key::Key;
use crate::region::Region;
use crate::request::{KeyWork, Kind, Options, Policy, fan_out, key_of, send_to, to_bytes};
use crate::stats::measure::Measure;
use crate::sync::{Mutex, MutexGuard};
use crate::time::Timestamp;
use crate::txn::key_error::KeyFailure;
use crate::txn::lock::status::{StatusCache, TxnStatus};
use crate::txn::lock::verdict::{Caller, Cleanup, LockAction, LowResolution, TxnOutcome, judge};
use crate::txn::lock::{Lock, LockKind, locked};
use crate::why::{BackoffKind, Why};

use self::waits::LockWaits;

/// Resolves locks for all transactions and snapshots of a client.
pub(crate) struct LockResolver {
    cluster: Arc<Cluster>,
    ended: Mutex<StatusCache>,
    /// What is being cleaned up in the background, of which transaction.
    under_way: Mutex<BTreeSet<(Timestamp, Target)>>,
    /// Requests that remove all locks of a transaction from a region, by transaction, region and `is_async`.
    regions: Arc<RegionsResolved>,
    /// Requests to the secondaries of a transaction with async commit, by transaction and
    /// [interval](SHARED_MS). `None`: its primary decides after all.
    secondaries: Arc<SecondariesAsked>,
    waits: Arc<LockWaits>,
}

type RegionsResolved = Flights<(Timestamp, u64, bool), Result<()>>;
type SecondariesAsked = Flights<(Timestamp, u64), Result<Option<TxnStatus>>>;

/// The result of resolving the locks that a request met.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Resolved {
    /// How many milliseconds to wait before trying again; `None`: try at once.
    pub(crate) wait_ms: Option<u64>,
    /// Transactions whose locks the read ignores (`resolved_locks`).
    pub(crate) ignore: Vec<Timestamp>,
    /// Committed transactions whose locked values it reads (`committed_locks`).
    pub(crate) access: Vec<Timestamp>,
}

impl Resolved {
    fn add(&mut self, txn: Timestamp, passage: LockAction) {
        match passage {
            LockAction::Cleared => {}
            LockAction::Ignore => self.ignore.push(txn),
            LockAction::Access => self.access.push(txn),
            LockAction::Wait(ms) => {
                let ms = ms.min(LOOK_AGAIN_MS);
                self.wait_ms = Some(self.wait_ms.map_or(ms, |least| least.min(ms)));
            }
        }
    }
}

/// What is cleaned up at once.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Key(Key),
    /// All that a region has; `None` for regions that are not cached.
    Region(Option<u64>),
}

/// What one background task cleans up.
struct Claimed {
    resolver: Arc<LockResolver>,
    items: BTreeSet<(Timestamp, Target)>,
}

impl Drop for Claimed {
    fn drop(&mut self) {
        let mut under_way = self.resolver.under_way.lock();
        for item in &self.items {
            under_way.remove(item);
        }
    }
}

/// What was found out about transactions.
type Statuses = BTreeMap<Question, Asked>;

/// What is asked: how a transaction stands, by this primary. Left-over pessimistic locks may name another one.
type Question = (Timestamp, LockKind, Key);

struct Asked {
    status: TxnStatus,
    /// Whether no request was needed. One also ends the lock on the primary, if it can.
    is_known: bool,
}

fn question(lock: &Lock) -> Question {
    (lock.txn, lock.kind, lock.primary.clone())
}

/// What there is to clean up, gathered so that one request does for many locks.
#[derive(Default)]
struct Cleanups {
    /// Keys to end, by transaction.
    keys: BTreeMap<Timestamp, (TxnOutcome, Vec<Key>)>,
    /// Whole regions to end, each by a key in it.
    regions: Vec<(Timestamp, TxnOutcome, Key)>,
    /// Pessimistic locks to remove, with the others of their transactions in the same regions.
    pessimistic: Vec<Lock>,
    /// Pessimistic locks to remove by key, by transaction and `for_update_ts`.
    pessimistic_keys: BTreeMap<(Timestamp, Timestamp), Vec<Key>>,
}

/// A live transaction may end long before its locks expire, so it is looked at again after so long.
/// (client-go: the pause grows to 3 s)
const LOOK_AGAIN_MS: u64 = 1_000;
/// Callers share requests if they come in the same interval of so many milliseconds, and wait no longer for them:
/// one lost response does not hold up everybody.
const SHARED_MS: u64 = 2_000;
/// How many bytes of keys one request names. TiKV writes them in one Raft entry.
const BATCH_BYTES: usize = 64 * 1024;
/// How many requests of one clean-up may be under way at once.
const CLEANUP_CONCURRENCY: usize = 32;
/// How much may be cleaned up in the background at once. What is beyond is left to later readers.
/// (client-go: `maxResolveLocksConcurrency`)
const UNDER_WAY_MAX: usize = 10_000;

impl Cleanups {
    fn is_empty(&self) -> bool {
        self.keys.is_empty()
            && self.regions.is_empty()
            && self.pessimistic.is_empty()
            && self.pessimistic_keys.is_empty()
    }

    fn add_key(&mut self, txn: Timestamp, ending: TxnOutcome, key: Key) {
        self.keys
            .entry(txn)
            .or_insert_with(|| (ending, Vec::new()))
            .1
            .push(key);
    }
}

impl LockResolver {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        LockResolver {
            cluster,
            ended: Mutex::new(StatusCache::default()),
            under_way: Mutex::default(),
            regions: Arc::default(),
            secondaries: Arc::default(),
            waits: Arc::default(),
        }
    }

    /// Lists a call as waiting for these locks, until it ends or meets others.
    pub(crate) fn list_wait(&self, call: &mut Call<'_>, waiting: Timestamp, locks: &[Lock]) {
        if !waiting.is_zero() && !locks.is_empty() {
            call.keep(self.waits.enter(waiting, locks.to_vec()));
        }
    }

    /// The locks that calls wait for, each with the timestamp of the transaction or snapshot that waits.
    pub(crate) fn waits(&self) -> Vec<(Timestamp, Lock)> {
        self.waits.all()
    }

    fn ended(&self) -> MutexGuard<'_, StatusCache> {
        self.ended.lock()
    }

    /// Resolves the locks that `caller` met.
    ///
    /// # Errors
    ///
    /// Statuses could not be asked within the budget; for writers also: clean-up failed.
    pub(crate) async fn resolve(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        caller: Caller,
        locks: Vec<Lock>,
    ) -> Result<Resolved> {
        if locks.is_empty() {
            return Ok(Resolved::default());
        }
        self.list_wait(call, caller.start_ts(), &locks);
        let (count, timer) = (locks.len() as u64, call.timer());
        let resolved = boxed(self.resolve_all(call, caller, locks)).await;
        timer.stop(call, |time| Measure::ResolvedLocks { count, time });
        resolved
    }

    /// Waits until the locks that a writer met are gone, or may be. `cleared` are those that were said to be
    /// gone after its last request.
    pub(crate) async fn wait_for_locks(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        caller: Caller,
        locks: Vec<Lock>,
        cleared: &mut Vec<Lock>,
    ) -> Result<()> {
        let cause = locked(&locks);
        let resolved = self.resolve(call, caller, locks.clone()).await?;
        let cap = resolved.wait_ms.map(Duration::from_millis);
        // Locks that were cleared and are there again did not go, whatever the store said.
        let is_stuck = cap.is_none() && locks == *cleared;
        *cleared = if cap.is_none() { locks } else { Vec::new() };
        match cap.is_some() || is_stuck {
            true => {
                let kind = BackoffKind::TxnLockFast;
                call.back_off_at_most(cap, kind, cause).await
            }
            false => Ok(()),
        }
    }

    async fn resolve_all(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        caller: Caller,
        locks: Vec<Lock>,
    ) -> Result<Resolved> {
        let mut resolved = Resolved::default();
        let mut cleanups = Cleanups::default();
        let statuses = self.ask_primaries(call, caller, &locks).await?;
        for lock in locks {
            let Some(asked) = statuses.get(&question(&lock)) else {
                continue;
            };
            let judged = self.judge_one(call, caller, &lock, &mut cleanups, asked);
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
            self.clean_up_later(call, cleanups);
        } else {
            boxed(self.clean_up(call, cleanups)).await?;
        }
        Ok(resolved)
    }

    /// Cleans up in the background what is not being cleaned up already.
    fn clean_up_later(self: &Arc<Self>, call: &Call<'_>, mut cleanups: Cleanups) {
        let (resolver, claimed) = (self.clone(), self.claim(&mut cleanups));
        if cleanups.is_empty() {
            return;
        }
        let profile = call.profile().clone();
        call.io().spawn("resolve_locks", move |io| async move {
            let _claimed = claimed;
            let call = Call::new(&io, &profile, budget::ASYNC_RESOLVE_MS);
            let mut call = call.in_background();
            // Best effort: the next request that meets these locks does it again.
            let _ = boxed(resolver.clean_up(&mut call, cleanups)).await;
        });
    }

    /// Leaves out what is being cleaned up already: many readers may meet the same locks. The rest is
    /// under way until the result is dropped.
    fn claim(self: &Arc<Self>, cleanups: &mut Cleanups) -> Claimed {
        let mut under_way = self.under_way.lock();
        let mut items = BTreeSet::new();
        let region_of =
            |key: &Key| Target::Region(self.cluster.regions.cached(key).map(|region| region.id()));
        let mut claim = |txn: Timestamp, target: Target| {
            let item = (txn, target);
            let is_new = under_way.len() < UNDER_WAY_MAX && under_way.insert(item.clone());
            is_new && items.insert(item.clone()) || items.contains(&item)
        };
        cleanups.keys.retain(|txn, (_, keys)| {
            keys.retain(|key| claim(*txn, Target::Key(key.clone())));
            !keys.is_empty()
        });
        let regions = &mut cleanups.regions;
        regions.retain(|(txn, _, key)| claim(*txn, region_of(key)));
        let pessimistic = &mut cleanups.pessimistic;
        pessimistic.retain(|lock| claim(lock.txn, region_of(&lock.key)));
        drop(under_way);
        Claimed {
            resolver: self.clone(),
            items,
        }
    }

    async fn judge_one(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        caller: Caller,
        lock: &Lock,
        cleanups: &mut Cleanups,
        asked: &Asked,
    ) -> Result<LockAction> {
        let now = self.cluster.oracle.low_resolution(call).await?;
        let (mut is_known, mut status) = (asked.is_known, asked.status.clone());
        let low = LowResolution(now.physical_ms());
        let mut judged = judge(lock, &status, caller, low, false);
        if judged.0 == Cleanup::AskSecondaries {
            status = self.end_async_commit(call, lock, &status, caller).await?;
            is_known = true;
            judged = judge(lock, &status, caller, low, true);
        }
        let (cleanup, mut passage) = judged;
        if let LockAction::Wait(ms) = &mut passage {
            // The lock's age was judged by a timestamp that lags; PD's clock has gone on.
            let lag_ms = self.cluster.oracle.lag(call.now()).as_millis();
            *ms = ms.saturating_sub(u64::try_from(lag_ms).unwrap_or(u64::MAX));
        }
        match cleanup {
            Cleanup::Nothing | Cleanup::AskSecondaries => {}
            // CheckTxnStatus has already resolved the primary lock, unless the status was cached.
            Cleanup::Key(_) | Cleanup::PessimisticRollback
                if lock.key == lock.primary && !is_known => {}
            Cleanup::Key(ending) => cleanups.add_key(lock.txn, ending, lock.key.clone()),
            Cleanup::Region(ending) => cleanups.regions.push((lock.txn, ending, lock.key.clone())),
            Cleanup::PessimisticRollback if caller.resolves_by_key() => {
                let keys = cleanups
                    .pessimistic_keys
                    .entry((lock.txn, lock.for_update_ts));
                keys.or_default().push(lock.key.clone());
            }
            Cleanup::PessimisticRollback => cleanups.pessimistic.push(lock.clone()),
        }
        Ok(passage)
    }

    /// Finds out how a transaction with async commit ended whose primary has expired: by its secondaries.
    /// Callers that ask at the same time share the requests. All its keys are cleaned up in the background.
    async fn end_async_commit(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        lock: &Lock,
        status: &TxnStatus,
        caller: Caller,
    ) -> Result<TxnStatus> {
        let TxnStatus::Alive {
            primary: Some(primary),
            ..
        } = status
        else {
            return Ok(status.clone());
        };
        // The timeout grows: a fallback to two-phase commit is not cached, so a slow check could always time out.
        let mut timeout = Duration::from_millis(SHARED_MS);
        loop {
            if let Some(status) = self.ended().get(lock.txn) {
                return Ok(status.clone());
            }
            let (resolver, primary) = (self.clone(), primary.clone());
            let work = move |io| async move { resolver.end_by_secondaries(&io, &primary).await };
            let (io, now) = (call.io(), call.now());
            let key = (lock.txn, now.as_millis() / SHARED_MS);
            let asked = self.secondaries.join(io, "check_secondaries", key, work);
            let limit = Some(now + timeout);
            timeout = (timeout * 2).min(Duration::from_millis(4 * SHARED_MS));
            let asked = until(io, limit, Why::Response, asked);
            return match call.wait(Why::Response, asked).await? {
                Err(Error::DeadlineExceeded(_)) => {
                    let cause = locked(std::slice::from_ref(lock));
                    call.back_off(BackoffKind::TxnLock, cause).await?;
                    continue;
                }
                Err(error) => Err(error),
                Ok(asked) => match asked?? {
                    Some(status) => Ok(status),
                    // A secondary was prewritten without async commit, so the primary decides after all.
                    None => self.status_of(call, lock, caller, true).await,
                },
            };
        }
    }

    /// Asks the secondaries of `primary` how their transaction ended, and cleans up all its keys in the
    /// background. `None`: the primary decides after all.
    async fn end_by_secondaries(
        self: &Arc<Self>,
        io: &Io<'_>,
        primary: &Lock,
    ) -> Result<Option<TxnStatus>> {
        let mut call = Call::new(io, &self.cluster.profile, budget::ASYNC_RESOLVE_MS);
        let Some((ending, keys)) = self.ask_secondaries(&mut call, primary).await? else {
            return Ok(None);
        };
        let status = ending.status();
        self.ended().put(primary.txn, &status)?;
        let mut cleanups = Cleanups::default();
        for key in keys.into_iter().chain([primary.key.clone()]) {
            cleanups.add_key(primary.txn, ending, key);
        }
        self.clean_up_later(&call, cleanups);
        Ok(Some(status))
    }

    /// How the secondaries of `primary` say that their transaction ended, with the keys that are
    /// still locked. `None` if one of them knows nothing of async commit.
    async fn ask_secondaries(
        &self,
        call: &mut Call<'_>,
        primary: &Lock,
    ) -> Result<Option<(TxnOutcome, Vec<Key>)>> {
        let secondaries = Mutex::new(Some(Secondaries::new(primary.min_commit_ts)));
        let mut keys = primary.secondaries.clone();
        keys.sort();
        let request = |keys: Vec<&Key>| kvrpcpb::CheckSecondaryLocksRequest {
            keys: to_bytes(keys),
            start_version: primary.txn.as_u64(),
            ..Default::default()
        };
        let on_answer = |asked, reply: kvrpcpb::CheckSecondaryLocksResponse| {
            if let Some(error) = reply.error {
                return Err(KeyFailure::from(*error).into_error());
            }
            let locks = reply.locks.into_iter().map(Lock::from).collect();
            let mut secondaries = secondaries.lock();
            if let Some(known) = &mut *secondaries
                && !known.add(primary.txn, asked, locks, reply.commit_ts.into())?
            {
                *secondaries = None;
            }
            Ok(())
        };
        self.for_each_region(call, &keys, request, on_answer)
            .await?;
        Ok(secondaries.into_inner().map(Secondaries::end))
    }

    /// Sends a request to each region that holds some of the keys, which are sorted.
    async fn for_each_region<C>(
        &self,
        call: &mut Call<'_>,
        keys: &[Key],
        request: impl Fn(Vec<&Key>) -> C + Sync,
        on_answer: impl Fn(usize, C::Response) -> Result<()> + Sync,
    ) -> Result<()>
    where
        C: TikvRequest<Response: RegionResponse + Send>,
    {
        let work = KeyWork {
            items: keys,
            key: key_of,
            weight: |key: &Key| key.len(),
            options: Options::new(Kind::Write),
            request,
            on_answer,
        };
        let policy = Policy {
            batch_limit: BATCH_BYTES,
            concurrency: CLEANUP_CONCURRENCY,
            first: None,
            continue_on_error: false,
        };
        let items = (0..keys.len()).collect();
        Ok(fan_out(&self.cluster, call, &work, items, policy).await?)
    }

    /// Sends a request to the region that holds a key.
    async fn send<C>(
        &self,
        call: &mut Call<'_>,
        key: &Key,
        request: impl Fn(&Region) -> C + Send,
    ) -> Result<C::Response>
    where
        C: TikvRequest<Response: RegionResponse>,
    {
        let options = Options::new(Kind::Write);
        let sent = send_to(&self.cluster, call, Place::At(key), &options, request).await;
        Ok(sent?.1)
    }

    /// Cleans everything up, all transactions and regions at once.
    async fn clean_up(self: &Arc<Self>, call: &mut Call<'_>, cleanups: Cleanups) -> Result<()> {
        let mut work: Vec<BoxFuture<'_, Result<()>>> = Vec::new();
        for (txn, (ending, mut keys)) in cleanups.keys {
            keys.sort();
            keys.dedup();
            let mut call = call.split();
            work.push(boxed(async move {
                let request = |keys: Vec<&Key>| resolve_request(txn, ending, to_bytes(keys));
                let on_answer = |_, reply| resolved(reply);
                self.for_each_region(&mut call, &keys, request, on_answer)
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
        // Of each transaction one request for a region is enough.
        let mut done = BTreeSet::new();
        for (txn, ending, key) in cleanups.regions {
            let region = self.cluster.regions.locate(call, Place::At(&key)).await?;
            if done.insert((txn, region.ver_id())) {
                let call = call.split();
                work.push(boxed(async move {
                    self.end_in_region(&call, region.id(), txn, ending, key)
                        .await
                }));
            }
        }
        let mut newest: BTreeMap<_, Lock> = BTreeMap::new();
        for lock in cleanups.pessimistic {
            let place = Place::At(&lock.key);
            let region = self.cluster.regions.locate(call, place).await?;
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
                    |_: &Region| rollback_request(lock.txn, lock.for_update_ts, Vec::new());
                rolled_back(self.send(&mut call, &lock.key, request).await?)
            }));
        }
        let mut work = stream::iter(work).buffer_unordered(CLEANUP_CONCURRENCY);
        while let Some(ended) = work.next().await {
            ended?;
        }
        Ok(())
    }

    /// Removes all locks of a transaction from the region that holds `key`. Callers that want this at the
    /// same time share one request, which does not end with any of them. (client-go: `reqCollapse`)
    async fn end_in_region(
        self: &Arc<Self>,
        call: &Call<'_>,
        region: u64,
        txn: Timestamp,
        ending: TxnOutcome,
        key: Key,
    ) -> Result<()> {
        let resolver = self.clone();
        // Such a store can answer at once, and remove the locks later.
        let is_async = call.config().next_gen && call.is_background();
        let work = move |io: Io<'static>| async move {
            let profile = &resolver.cluster.profile;
            let mut call = Call::new(&io, profile, budget::ASYNC_RESOLVE_MS);
            let request = |_: &Region| kvrpcpb::ResolveLockRequest {
                is_async,
                ..resolve_request(txn, ending, Vec::new())
            };
            resolved(resolver.send(&mut call, &key, request).await?)
        };
        let key = (txn, region, is_async);
        let ended = self.regions.join(call.io(), "resolve_region", key, work);
        call.wait(Why::Response, ended).await??
    }
}

/// Removes these pessimistic locks of a transaction, up to a `for_update_ts`; without keys, all that the region has.
fn rollback_request(
    txn: Timestamp,
    up_to: Timestamp,
    keys: Vec<Bytes>,
) -> kvrpcpb::PessimisticRollbackRequest {
    kvrpcpb::PessimisticRollbackRequest {
        start_version: txn.as_u64(),
        for_update_ts: if up_to.is_zero() {
            u64::MAX
        } else {
            up_to.as_u64()
        },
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

/// Ends these keys of a transaction; without any, all that the region has.
pub(super) fn resolve_request(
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

pub(super) fn resolved(reply: kvrpcpb::ResolveLockResponse) -> Result<()> {
    match reply.error {
        Some(error) => Err(KeyFailure::from(*error).into_error()),
        None => Ok(()),
    }
}

/// What the secondaries of an async commit have said so far.
/// (client-go: `asyncResolveData`)
struct Secondaries {
    commit_ts: Timestamp,
    /// Set once a lock was missing: from then on the answer is settled, and all must agree.
    missing: bool,
    locked: Vec<Key>,
}

impl Secondaries {
    fn new(min_commit_ts: Timestamp) -> Self {
        Secondaries {
            commit_ts: min_commit_ts,
            missing: false,
            locked: Vec::new(),
        }
    }

    /// Takes in the answer about `asked` keys. `false`: a lock is not of an async commit.
    fn add(
        &mut self,
        txn: Timestamp,
        asked: usize,
        locks: Vec<Lock>,
        commit_ts: Timestamp,
    ) -> Result<bool> {
        if locks.len() < asked {
            if self.missing && self.commit_ts != commit_ts {
                return Err(Error::protocol(format!(
                    "secondaries of transaction {txn} disagree: committed at {} and at {commit_ts}",
                    self.commit_ts
                )));
            }
            if !commit_ts.is_zero() && commit_ts < self.commit_ts && !self.missing {
                return Err(Error::protocol(format!(
                    "transaction {txn} committed at {commit_ts}, below its lowest possible {}",
                    self.commit_ts
                )));
            }
            self.missing = true;
            self.commit_ts = commit_ts;
            return Ok(true);
        }
        for lock in locks {
            if lock.txn != txn {
                return Err(Error::protocol(format!(
                    "asked for the locks of transaction {txn}, got one of {}",
                    lock.txn
                )));
            }
            if !lock.use_async_commit {
                return Ok(false);
            }
            if !self.missing {
                self.commit_ts = self.commit_ts.max(lock.min_commit_ts);
            }
            self.locked.push(lock.key);
        }
        Ok(true)
    }

    fn end(self) -> (TxnOutcome, Vec<Key>) {
        let ending = if self.commit_ts.is_zero() {
            TxnOutcome::RolledBack
        } else {
            TxnOutcome::Committed(self.commit_ts)
        };
        (ending, self.locked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(key: &str, min_commit_ts: u64, use_async_commit: bool) -> Lock {
        Lock {
            key: key.into(),
            primary: "p".into(),
            txn: 5.into(),
            ttl_ms: 1,
            txn_size: 1,
            kind: LockKind::Prewrite,
            use_async_commit,
            for_update_ts: Timestamp::ZERO,
            min_commit_ts: min_commit_ts.into(),
            secondaries: vec![],
        }
    }

    #[test]
    fn all_locks_there_commit_at_the_highest_minimum() {
        let mut said = Secondaries::new(7.into());
        let locks = vec![lock("a", 6, true), lock("b", 9, true)];
        assert_eq!(said.add(5.into(), 2, locks, Timestamp::ZERO), Ok(true));
        assert_eq!(
            said.end(),
            (
                TxnOutcome::Committed(9.into()),
                vec!["a".into(), "b".into()]
            )
        );
    }

    #[test]
    fn a_missing_lock_settles_it_and_the_others_must_agree() {
        for (commit_ts, ending) in [
            (8, TxnOutcome::Committed(8.into())),
            (0, TxnOutcome::RolledBack),
        ] {
            let mut said = Secondaries::new(7.into());
            assert_eq!(
                said.add(5.into(), 2, vec![lock("a", 99, true)], commit_ts.into()),
                Ok(true)
            );
            assert_eq!(
                said.add(5.into(), 1, vec![lock("b", 99, true)], 0.into()),
                Ok(true)
            );
            assert!(said.add(5.into(), 1, vec![], 77.into()).is_err());
            assert_eq!(said.end(), (ending, vec!["b".into()]));
        }
        let mut said = Secondaries::new(7.into());
        assert!(said.add(5.into(), 1, vec![], 6.into()).is_err());
    }

    #[test]
    fn a_plain_lock_among_them_leaves_it_to_the_primary() {
        let mut said = Secondaries::new(7.into());
        assert_eq!(
            said.add(5.into(), 1, vec![lock("a", 0, false)], 0.into()),
            Ok(false)
        );
        let mut other = lock("a", 0, true);
        other.txn = 6.into();
        assert!(said.add(5.into(), 1, vec![other], 0.into()).is_err());
    }
}
