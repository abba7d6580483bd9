//! Removes the locks of ended transactions, by key or by region.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb::{self, ResolveLockResponse};

use super::{CLEANUP_CONCURRENCY, LockResolver, resolve_request, rolled_back};
use crate::backoff::budget;
use crate::base::{Key, OnDrop, Result, Timestamp, Why, boxed, sorted_keys};
use crate::call::Call;
use crate::cluster::LookupKey;
use crate::dispatch::{concurrency, to_bytes};
use crate::driver::Io;
use crate::routing::{CachedRegion, RegionVerId};
use crate::task::unordered;
use crate::telemetry::metrics::{Measure, TxnMeasure};
use crate::txn::debug_info::check_outcome_applied;
use crate::txn::lock::TxnLock;
use crate::txn::lock::verdict::{LockCaller, LockCleanup, StatusSource, TxnOutcome};
use crate::txn::rollback_records::{complete_rollback, may_be_commit_ts};
use crate::txn::unattended::{self, copy_key};

/// The maximum number of background cleanups in flight. Further ones are left to later readers.
/// (client-go: `maxResolveLocksConcurrency`)
const IN_FLIGHT_MAX: usize = 10_000;

/// The scope of one cleanup.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CleanupTarget {
    Key(Key),
    /// All locks in a region; `None` for regions that are not cached.
    Region(Option<u64>),
}

/// The key under which callers share a request that resolves a region.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RegionResolution {
    txn: Timestamp,
    region: u64,
    is_async: bool,
}

/// Pending cleanups, grouped so that one request covers many locks.
#[derive(Default)]
pub(super) struct Cleanups {
    /// Keys to resolve, by transaction.
    keys: BTreeMap<Timestamp, KeyCleanup>,
    regions: Vec<RegionCleanup>,
    /// Pessimistic locks to remove, each with all pessimistic locks of its transaction in the same
    /// region.
    pessimistic: Vec<TxnLock>,
    /// Pessimistic locks to remove by key, by transaction and `for_update_ts`.
    pessimistic_keys: BTreeMap<(Timestamp, Option<Timestamp>), Vec<Key>>,
    /// The file-based transactions among the holders of these locks.
    pub(super) txn_files: BTreeSet<Timestamp>,
}

/// Keys of one transaction that are to be resolved.
struct KeyCleanup {
    outcome: TxnOutcome,
    keys: Vec<Key>,
}

/// A region in which all locks of a transaction are to be resolved.
struct RegionCleanup {
    txn: Timestamp,
    outcome: TxnOutcome,
    /// A locked key, which locates the region.
    key: Key,
}

impl Cleanups {
    /// Adds the cleanup of a lock. `source` is the origin of the lock holder's status.
    pub(super) fn add(
        &mut self,
        lock: &TxnLock,
        cleanup: LockCleanup,
        caller: LockCaller,
        source: StatusSource,
    ) {
        if lock.is_txn_file {
            self.txn_files.insert(lock.txn);
        }
        match cleanup {
            LockCleanup::Nothing | LockCleanup::CheckSecondaries => {}
            // The CheckTxnStatus request has already resolved the primary lock.
            LockCleanup::Key(_) | LockCleanup::PessimisticRollback
                if lock.key == lock.primary && source == StatusSource::Primary => {}
            LockCleanup::Key(outcome) => self.add_key(lock.txn, outcome, lock.key.clone()),
            LockCleanup::Region(outcome) => self.regions.push(RegionCleanup {
                txn: lock.txn,
                outcome,
                key: lock.key.clone(),
            }),
            LockCleanup::PessimisticRollback if caller.resolves_by_key() => {
                let keys = self.pessimistic_keys.entry((lock.txn, lock.for_update_ts));
                keys.or_default().push(lock.key.clone());
            }
            LockCleanup::PessimisticRollback => self.pessimistic.push(lock.clone()),
        }
    }

    pub(super) fn add_key(&mut self, txn: Timestamp, outcome: TxnOutcome, key: Key) {
        let cleanup = self.keys.entry(txn).or_insert(KeyCleanup {
            outcome,
            keys: Vec::new(),
        });
        cleanup.keys.push(key);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
            && self.regions.is_empty()
            && self.pessimistic.is_empty()
            && self.pessimistic_keys.is_empty()
    }

    /// The known keys of each transaction whose rollback may write no record: see
    /// `txn::rollback_records`.
    fn possibly_unrecorded(&self) -> BTreeMap<Timestamp, Vec<Key>> {
        let mut unrecorded = BTreeMap::<_, Vec<_>>::new();
        let mut add = |txn, outcome, keys: &[Key]| {
            if outcome == TxnOutcome::RolledBack
                && may_be_commit_ts(txn)
                && !self.txn_files.contains(&txn)
            {
                unrecorded.entry(txn).or_default().extend_from_slice(keys);
            }
        };
        for (txn, cleanup) in &self.keys {
            add(*txn, cleanup.outcome, &cleanup.keys);
        }
        for cleanup in &self.regions {
            add(
                cleanup.txn,
                cleanup.outcome,
                std::slice::from_ref(&cleanup.key),
            );
        }
        unrecorded
    }

    /// Replaces slices of responses by copies.
    fn copy_keys(&mut self) {
        let by_key = self.keys.values_mut().flat_map(|cleanup| &mut cleanup.keys);
        let pessimistic = self.pessimistic_keys.values_mut().flatten();
        let by_region = self.regions.iter_mut().map(|cleanup| &mut cleanup.key);
        for key in by_key.chain(pessimistic).chain(by_region) {
            *key = copy_key(key);
        }
        self.pessimistic.iter_mut().for_each(copy_keys);
    }
}

impl LockResolver {
    /// Starts background cleanups, except for those in flight.
    pub(super) fn clean_up_later(
        self: &Arc<Self>,
        call: &Call<'_>,
        task: &'static str,
        mut cleanups: Cleanups,
    ) {
        let resolver = self.clone();
        let claimed = self.claim(&mut cleanups);
        if cleanups.is_empty() {
            return;
        }
        cleanups.copy_keys();
        let call_options = call.options().clone();
        call.io().spawn("resolve_locks", move |io| async move {
            let _claimed = claimed;
            let _counted = count_task(&io, task);
            let call = Call::new(&io, &call_options, budget::ASYNC_RESOLVE_MS);
            let mut call = call.in_background();
            // Best effort: the next request that meets these locks repeats the cleanup.
            let work = boxed(resolver.clean_up(&mut call, cleanups));
            let ended = unattended::limit(&io, &resolver.cluster, work).await;
            if ended.is_err() {
                // The cleanup's requests may still be queued at the store, so the claim keeps other
                // readers from repeating them.
                let until = io.began() + unattended::progress_timeout(&call_options.config);
                io.sleep_until(until, Why::Response).await;
            }
        });
    }

    /// Filters out the cleanups that are in flight: many readers may meet the same locks. The
    /// remaining cleanups count as in flight until the returned guard is dropped.
    fn claim(self: &Arc<Self>, cleanups: &mut Cleanups) -> impl Send + use<> {
        let mut in_flight = self.in_flight.lock();
        let mut claimed = BTreeSet::new();
        let region_of = |key: &Key| {
            CleanupTarget::Region(self.cluster.regions.cached(key).map(|region| region.id()))
        };
        // Registers a target as in flight, and returns whether this call has to clean it up.
        let mut try_claim = |txn: Timestamp, target: CleanupTarget| {
            let item = (txn, target);
            if in_flight.len() >= IN_FLIGHT_MAX || in_flight.contains(&item) {
                // This call may have claimed the same target for an earlier lock.
                return claimed.contains(&item);
            }
            // The key is a slice of a response, which the set must not keep in memory.
            let item = match item {
                (txn, CleanupTarget::Key(key)) => (txn, CleanupTarget::Key(copy_key(&key))),
                item => item,
            };
            in_flight.insert(item.clone());
            claimed.insert(item);
            true
        };

        cleanups.keys.retain(|txn, KeyCleanup { keys, .. }| {
            keys.retain(|key| try_claim(*txn, CleanupTarget::Key(key.clone())));
            !keys.is_empty()
        });
        cleanups
            .regions
            .retain(|cleanup| try_claim(cleanup.txn, region_of(&cleanup.key)));
        cleanups
            .pessimistic
            .retain(|lock| try_claim(lock.txn, region_of(&lock.key)));
        drop(in_flight);

        let resolver = self.clone();
        OnDrop(move || {
            let mut in_flight = resolver.in_flight.lock();
            for item in &claimed {
                in_flight.remove(item);
            }
        })
    }

    /// Runs the cleanups of all transactions and regions concurrently.
    pub(super) async fn clean_up(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        cleanups: Cleanups,
    ) -> Result<()> {
        let unrecorded = cleanups.possibly_unrecorded();
        let mut work: Vec<BoxFuture<'_, Result<()>>> = Vec::new();
        for (txn, cleanup) in cleanups.keys {
            let is_txn_file = cleanups.txn_files.contains(&txn);
            work.push(self.resolve_keys(call.split(), txn, cleanup, is_txn_file));
        }
        for ((txn, for_update_ts), keys) in cleanups.pessimistic_keys {
            work.push(self.roll_back_keys(call.split(), txn, for_update_ts, keys));
        }

        // One request per transaction and region is enough.
        let regions = &self.cluster.regions;
        let mut seen = BTreeSet::new();
        for cleanup in cleanups.regions {
            let region = regions.locate(call, LookupKey::At(&cleanup.key)).await?;
            let is_new = seen.insert((cleanup.txn, region.ver_id()));
            if is_new {
                let call = call.split();
                let is_txn_file = cleanups.txn_files.contains(&cleanup.txn);
                work.push(boxed(async move {
                    self.resolve_region(&call, region.id(), cleanup, is_txn_file)
                        .await
                }));
            }
        }

        let newest = self.newest_per_region(call, cleanups.pessimistic).await?;
        for lock in newest.into_values() {
            work.push(self.roll_back_region(call.split(), lock));
        }

        let io = call.io();
        let at_once = concurrency(call.config(), CLEANUP_CONCURRENCY);
        let mut running = unordered(work, at_once);
        while let Some(ended) = running.next().await {
            ended?;
            io.advance();
        }

        // This comes last, because a key that is still locked gets no rollback record.
        let complete =
            |(txn, keys)| complete_rollback(&self.cluster, call.split(), txn, sorted_keys(keys));
        let mut rollbacks = unordered(unrecorded.into_iter().map(complete), at_once);
        while rollbacks.next().await.is_some() {}
        Ok(())
    }

    /// Keeps the pessimistic lock with the highest `for_update_ts` of each transaction and region.
    /// Its rollback also covers the other locks.
    async fn newest_per_region(
        &self,
        call: &mut Call<'_>,
        locks: Vec<TxnLock>,
    ) -> Result<BTreeMap<(Timestamp, RegionVerId), TxnLock>> {
        let regions = &self.cluster.regions;
        let mut newest: BTreeMap<_, TxnLock> = BTreeMap::new();
        for lock in locks {
            let region = regions.locate(call, LookupKey::At(&lock.key)).await?;
            let kept = newest
                .entry((lock.txn, region.ver_id()))
                .or_insert_with(|| lock.clone());
            if lock.for_update_ts > kept.for_update_ts {
                *kept = lock;
            }
        }
        Ok(newest)
    }

    /// Commits or rolls back some keys of a transaction.
    fn resolve_keys<'a>(
        &'a self,
        mut call: Call<'a>,
        txn: Timestamp,
        cleanup: KeyCleanup,
        is_txn_file: bool,
    ) -> BoxFuture<'a, Result<()>> {
        let outcome = cleanup.outcome;
        let keys = sorted_keys(cleanup.keys);
        boxed(async move {
            let request = |keys: Vec<&Key>| kvrpcpb::ResolveLockRequest {
                is_txn_file,
                ..resolve_request(txn, outcome, to_bytes(keys))
            };
            let io = call.io();
            let on_response = |_, reply: ResolveLockResponse| {
                check_outcome_applied(io, txn, outcome, reply.error)
            };
            self.for_each_region(&mut call, &keys, request, on_response)
                .await
        })
    }

    /// Removes the pessimistic locks of a transaction from these keys.
    fn roll_back_keys<'a>(
        &'a self,
        mut call: Call<'a>,
        txn: Timestamp,
        for_update_ts: Option<Timestamp>,
        mut keys: Vec<Key>,
    ) -> BoxFuture<'a, Result<()>> {
        keys.sort();
        boxed(async move {
            let request = |keys: Vec<&Key>| rollback_request(txn, for_update_ts, to_bytes(keys));
            self.for_each_region(&mut call, &keys, request, |_, reply| rolled_back(reply))
                .await
        })
    }

    /// Removes the pessimistic locks of a transaction from the region of `lock`, up to its
    /// `for_update_ts`.
    fn roll_back_region<'a>(
        &'a self,
        mut call: Call<'a>,
        lock: TxnLock,
    ) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let request =
                |_: &CachedRegion| rollback_request(lock.txn, lock.for_update_ts, Vec::new());
            rolled_back(self.send(&mut call, &lock.key, request).await?)
        })
    }

    /// Removes all locks of a transaction from a region. Concurrent callers share one request,
    /// which may run for a grace period without a caller. (client-go: `reqCollapse`)
    async fn resolve_region(
        self: &Arc<Self>,
        call: &Call<'_>,
        region: u64,
        cleanup: RegionCleanup,
        is_txn_file: bool,
    ) -> Result<()> {
        let RegionCleanup { txn, outcome, .. } = cleanup;
        let resolver = self.clone();
        // A next-generation store can respond at once, and remove the locks later.
        let is_async = call.config().next_gen && call.is_background();
        let key = copy_key(&cleanup.key);
        let shared = RegionResolution {
            txn,
            region,
            is_async,
        };
        let work = move |io: Arc<Io<'static>>| async move {
            let call_options = &resolver.cluster.call_options;
            let mut call = Call::new(&io, call_options, budget::ASYNC_RESOLVE_MS)
                .sharing_causes(resolver.regions.last_cause(&shared));
            let request = |_: &CachedRegion| kvrpcpb::ResolveLockRequest {
                is_async,
                is_txn_file,
                ..resolve_request(txn, outcome, Vec::new())
            };
            let reply = resolver.send(&mut call, &key, request).await?;
            check_outcome_applied(&io, txn, outcome, reply.error)
        };

        let no_response = || {
            self.cluster
                .no_response_at(Some(LookupKey::At(&cleanup.key)))
        };
        let join = || {
            let ended = self
                .regions
                .join(call.io(), "resolve_region", shared, work.clone());
            let last = self.regions.last_cause(&shared);
            let cause = move || last.get().unwrap_or_else(no_response);
            (async { ended.await? }, cause)
        };
        let mut step = call.step(budget::ASYNC_RESOLVE_MS);
        step.wait_for_shared(Why::Response, join).await
    }
}

/// Counts a background task in the metrics until the result is dropped.
pub(super) fn count_task<'a>(io: &'a Io<'a>, task: &'static str) -> impl Sized + 'a {
    let measure = move |is_running| Measure::Txn(TxnMeasure::ResolverTask { task, is_running });
    io.note(measure(true));
    io.note_on_drop(move |_| measure(false))
}

/// Replaces the keys of a lock, which are slices of a response, by copies.
pub(super) fn copy_keys(lock: &mut TxnLock) {
    lock.key = copy_key(&lock.key);
    lock.primary = copy_key(&lock.primary);
    for key in &mut lock.secondaries {
        *key = copy_key(key);
    }
}

/// The request that removes these pessimistic locks of a transaction, up to a `for_update_ts`;
/// without keys, all in the region.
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
