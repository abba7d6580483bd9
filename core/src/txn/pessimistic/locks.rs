//! `TxnLocks`: holds the [`LockTable`] of a transaction, orders the calls that change it, and sends
//! the resulting timestamp requests, heartbeats and rollbacks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use super::call_order::CallOrder;
use super::conflicts::ConflictCheck;
use super::releasing::{ReleaseClaim, ReleasingKeys};
use super::table::{HandedOver, LockTable, Release};
use crate::backoff::budget;
use crate::base::{
    BackoffKind, Error, Instant, Key, Mutex, MutexGuard, Result, Timestamp, Why, boxed, sorted_keys,
};
use crate::call::{Call, CallOptions};
use crate::cluster::Cluster;
use crate::dispatch::{
    FanOutPolicy, KeyRequest, KeyWork, RequestKind, SendOptions, fan_out, key_of, to_bytes,
};
use crate::driver::Io;
use crate::task::{KeyQueues, until};
use crate::txn::buffer::MemBuffer;
use crate::txn::lock::heartbeat::{Heartbeats, PrimaryLock, send_one};
use crate::txn::lock::ttl::millis;
use crate::txn::removals::{EARLY_REMOVAL_AFTER, PendingRemoval, Removals, Unlock};
use crate::txn::resolver::rolled_back;
use crate::txn::snapshot::ReadServices;

/// The longest wait for the timestamp that limits a rollback.
const ROLLBACK_TS_WAIT_MAX: Duration = Duration::from_secs(1);

/// The locks of one pessimistic transaction.
pub(crate) struct TxnLocks {
    pub(super) services: Arc<ReadServices>,
    pub(super) buffer: Arc<Mutex<MemBuffer>>,
    pub(super) start_ts: Timestamp,
    /// The start time of the transaction, on the driver's clock.
    pub(super) began: Instant,
    /// Orders the calls that take or remove locks, and the commit.
    pub(super) call_order: Arc<CallOrder>,
    pub(super) removals: Arc<Removals>,
    table: Mutex<LockTable>,
    /// The queue in which the locks of late requests wait for the commit to end. Set by the first
    /// late request.
    pub(super) after_commit: OnceLock<Arc<KeyQueues>>,
    pub(super) releasing: Arc<ReleasingKeys>,
    /// The lock calls that have a task.
    pub(super) calls: Mutex<Vec<Weak<dyn RunningCall>>>,
    pub(crate) conflict_check: OnceLock<Box<ConflictCheck>>,
}

/// The control that later calls have over a lock call that runs in a task.
pub(super) trait RunningCall: Send + Sync {
    /// Whether its caller still waits for it.
    fn is_awaited(&self) -> bool;

    /// Treats the call as dropped. Returns the keys that it has locked so far.
    fn give_up(&self) -> Vec<Key>;

    /// Stops the call if it was dropped and has had no response for `silence`, unless all its keys
    /// are among the sorted `needed` ones.
    fn stop_if_silent(&self, needed: &[Key], silence: Duration, now: Instant);
}

impl TxnLocks {
    /// Creates the state of a transaction that has no locks yet.
    pub(crate) fn new(
        services: Arc<ReadServices>,
        buffer: Arc<Mutex<MemBuffer>>,
        removals: Arc<Removals>,
        start_ts: Timestamp,
        began: Instant,
    ) -> Self {
        let mut table = LockTable::default();
        table.raise(start_ts);
        table.kept.owner = start_ts;
        TxnLocks {
            services,
            buffer,
            start_ts,
            began,
            call_order: Arc::default(),
            removals,
            table: Mutex::new(table),
            after_commit: OnceLock::new(),
            releasing: Arc::default(),
            calls: Mutex::default(),
            conflict_check: OnceLock::new(),
        }
    }

    pub(super) fn cluster(&self) -> &Arc<Cluster> {
        &self.services.cluster
    }

    /// Locks the table without the buffer, whose mutex the application may hold.
    pub(super) fn table(&self) -> MutexGuard<'_, LockTable> {
        let mut table = self.table.lock();
        table.check_if_due();
        table
    }

    /// Applies an event to the table and the buffer at once.
    pub(super) fn with<T>(&self, event: impl FnOnce(&mut LockTable, &mut MemBuffer) -> T) -> T {
        let mut buffer = self.buffer.lock();
        event(&mut self.table(), &mut buffer)
    }

    pub(crate) fn primary(&self) -> Option<Key> {
        self.table().primary().cloned()
    }

    /// Whether the primary is only held or requested for dropped calls and statements. Nobody
    /// relies on those locks, and they may be about to be released.
    pub(crate) fn is_primary_abandoned(&self) -> bool {
        let is_provisional = {
            let table = self.table();
            table.primary().is_some() && !table.keeps_primary()
        };
        is_provisional && !self.running_calls().iter().any(|call| call.is_awaited())
    }

    /// Whether the task of a call is still running, although its caller has left.
    pub(crate) fn has_dropped_call(&self) -> bool {
        self.running_calls().iter().any(|call| !call.is_awaited())
    }

    /// Makes all lock calls that end from now on fail, and release their locks. With an
    /// [abandoned](Self::is_primary_abandoned) primary, the commit then has no locks.
    pub(crate) fn refuse_locks(&self) {
        self.table().refuses_locks = true;
    }

    /// Flags all locks in the transaction's `buffer`, even those that the application has erased.
    pub(crate) fn restore_flags(&self, buffer: &mut MemBuffer) {
        self.table().kept.restore_all(buffer);
    }

    pub(crate) fn is_rolled_back(&self) -> bool {
        self.table().is_rolled_back
    }

    pub(crate) fn for_update_ts(&self) -> Timestamp {
        self.table().for_update_ts()
    }

    /// Whether the primary lock is not kept alive, although the transaction has not ended.
    pub(crate) fn have_expired(&self, now: Instant) -> bool {
        matches!(self.table().heartbeats(), Some(it) if it.have_expired(now))
    }

    /// Gives the locks to the commit. The caller must hold a [permit](Self::enter).
    pub(crate) fn hand_over(&self) -> HandedOver {
        let queue = self.after_commit.get();
        let late_rollback_permit = queue.map(|queue| queue.enter(Key::EMPTY));
        HandedOver {
            late_rollback_permit,
            ..self.table().hand_over()
        }
    }

    /// Ends the transaction. The returned future removes its locks, and waits for the running calls
    /// and removals. Returns `None` if there is nothing to remove or to wait for, or if the
    /// transaction has already ended.
    pub(crate) fn roll_back(
        self: &Arc<Self>,
        call_options: Arc<CallOptions>,
    ) -> Option<impl FnOnce(Io<'static>) -> BoxFuture<'static, ()> + Send + use<>> {
        let needs_release = self.table().roll_back();
        if !needs_release {
            return None;
        }
        let locks = self.clone();
        let running = self.cluster().background.enter();
        let permit = self.call_order.enter();
        let pending = self.removals.begin();
        Some(move |io: Io<'static>| -> BoxFuture<'static, ()> {
            boxed(async move {
                let _running = running;
                let deadline = Some(io.now() + EARLY_REMOVAL_AFTER);
                let has_permit = until(&io, deadline, Why::Response, permit.wait_exclusive())
                    .await
                    .is_ok();
                if !has_permit {
                    locks.remove_early(&io, &call_options);
                    permit.wait_exclusive().await;
                }

                let release = locks.with(|table, buffer| table.release_all(buffer));
                // `remove_late` needs a permit, and should not wait for the removal below.
                drop(permit);
                locks
                    .remove(&io, &call_options, release, Weak::new(), pending)
                    .await;
                locks.releasing.wait_for_all().await;
            })
        })
    }

    /// Starts to remove the locks of a transaction that is rolled back while calls are running.
    fn remove_early(self: &Arc<Self>, io: &Io<'_>, call_options: &Arc<CallOptions>) {
        let calls = self.running_calls();
        // The results of these calls are discarded, so the calls continue only while they make
        // progress.
        let mut keys_of_calls = Vec::new();
        for call in &calls {
            keys_of_calls.extend(call.give_up());
        }
        let release = self.with(|table, buffer| table.all_locks(buffer, keys_of_calls));
        self.remove_later(io, call_options, release);
    }

    /// Spawns a [`removal`](Self::removal).
    pub(super) fn remove_later(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
        release: Release,
    ) {
        if !release.keys.is_empty() {
            io.spawn("pessimistic_rollback", self.removal(call_options, release));
        }
    }

    /// Claims the keys of `release`, and returns a background task that removes their locks. Unless
    /// the transaction has ended, the caller must hold a permit for the keys during this call. The
    /// task itself needs no permit.
    pub(super) fn removal(
        self: &Arc<Self>,
        call_options: &Arc<CallOptions>,
        release: Release,
    ) -> impl FnOnce(Io<'static>) -> BoxFuture<'static, ()> + Send + use<> {
        let locks = self.clone();
        let call_options = call_options.clone();
        let running = self.cluster().background.enter();
        let pending = self.removals.begin();
        let claim = self.releasing.claim(&release.keys);
        move |io: Io<'static>| {
            boxed(async move {
                let _running = running;
                // The task owns the claim, so its keys are freed when the task ends.
                let claim = Arc::downgrade(&claim);
                locks
                    .remove(&io, &call_options, release, claim, pending)
                    .await;
            })
        }
    }

    /// Removes locks. After a failure, other transactions resolve them once they have expired.
    async fn remove(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &CallOptions,
        release: Release,
        claim: Weak<ReleaseClaim>,
        pending: PendingRemoval,
    ) {
        let keys = release.keys;
        let has_ended = self.table().has_ended();
        if keys.is_empty() {
            return pending.end();
        }

        let up_to = match release.up_to {
            Some(up_to) => up_to,
            None if has_ended => Timestamp::MAX,
            None => boxed(self.ts_above_all_locks(io, call_options)).await,
        };
        let rollback = Arc::new(LockRollback {
            cluster: self.cluster().clone(),
            start_ts: self.start_ts,
            locks: if has_ended {
                Weak::new()
            } else {
                Arc::downgrade(self)
            },
            claim,
            is_removed: Mutex::new(vec![false; keys.len()]),
            keys,
            up_to,
            is_repeated: AtomicBool::new(false),
        });

        let removal = pending.run(io, self.cluster(), call_options, rollback.clone());
        let removed = removal.await;
        let may_still_arrive = removed.is_err() || rollback.is_repeated.load(Ordering::Relaxed);
        if may_still_arrive && !has_ended {
            self.table().on_late_rollback(up_to);
        }
        io.report_cleanup(self.start_ts, removed);
    }

    /// A `for_update_ts` that covers all present locks, even forced ones whose response was lost,
    /// and that later locks can exceed. If PD does not respond in time, the result is an estimate
    /// of PD's time.
    async fn ts_above_all_locks(&self, io: &Io<'_>, call_options: &CallOptions) -> Timestamp {
        let mut call = Call::new(io, call_options, budget::TSO_MS).in_background();
        let oracle = &self.cluster().oracle;
        let deadline = Some(io.now() + ROLLBACK_TS_WAIT_MAX);
        let pd_ts = match until(io, deadline, Why::Response, oracle.timestamp(&mut call)).await {
            Ok(Ok(granted)) => granted,
            // The age of timestamp zero is the estimate of PD's clock.
            _ => Timestamp::new(millis(oracle.age_of(Timestamp::ZERO, io.now())), 0),
        };
        pd_ts.max(self.for_update_ts())
    }

    /// Starts to remove the locks that a late request may have taken on these keys, unless the
    /// transaction has locked them since and still needs them.
    pub(super) async fn remove_late(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
        keys: Vec<Key>,
    ) {
        let mut permit = self.call_order.enter();
        let keys = sorted_keys(keys);
        self.permit_for_keys(&mut permit, call_options, &keys).await;
        if self.table().has_ended() {
            drop(permit);
            // A commit may still need the locks on these keys. It stays at the head of this queue
            // until it has ended: see `hand_over`.
            let queue = self.after_commit.get_or_init(Arc::default);
            queue.enter(Key::EMPTY).wait().await;
        }
        let release = self.with(|table, buffer| table.on_late_response(buffer, keys));
        self.remove_later(io, call_options, release);
    }

    /// Raises the `for_update_ts` above the rollbacks that may still arrive, without a request.
    /// Does nothing if the new value could be above PD's next timestamp, where reads are refused.
    pub(super) fn pass_late_rollbacks(&self) {
        let mut table = self.table();
        let rollback_ts = table.late_rollback_ts();
        if self.cluster().oracle.has_reached(rollback_ts) {
            table.raise(rollback_ts.next());
        }
    }

    /// Returns the `for_update_ts` for requests, which is above that of each rollback that may
    /// still arrive. A concurrent call may raise the transaction's `for_update_ts` again at any
    /// time.
    ///
    /// If a store has calculated the `for_update_ts`, it may be ahead of PD, and is then replaced.
    /// Otherwise requests would push later commits ahead of PD too, where a transaction that begins
    /// next does not see them.
    pub(super) async fn reach_for_update_ts(&self, call: &mut Call<'_>) -> Result<Timestamp> {
        let for_update_ts = self.for_update_ts();
        if for_update_ts <= self.table().late_rollback_ts() {
            return boxed(self.renew_for_update_ts(call)).await;
        }
        if self.cluster().oracle.has_reached(for_update_ts) {
            return Ok(for_update_ts);
        }
        Ok(self.raise_to_now(call).await?.max(for_update_ts))
    }

    /// Raises the `for_update_ts` to a timestamp that PD has granted.
    pub(crate) fn raise_to(&self, granted: Timestamp) {
        self.table().raise(granted);
    }

    /// Raises the `for_update_ts` to a new timestamp of PD, and returns that.
    pub(crate) async fn raise_to_now(&self, call: &mut Call<'_>) -> Result<Timestamp> {
        let granted = self.cluster().oracle.timestamp(call).await?;
        self.table().raise(granted);
        Ok(granted)
    }

    /// As [`raise_to_now`](Self::raise_to_now), for a read that must see every commit that the
    /// locks have met. It waits for PD if a store has calculated a commit timestamp ahead of it.
    pub(crate) async fn newest_version(&self, call: &mut Call<'_>) -> Result<Timestamp> {
        let for_update_ts = self.for_update_ts();
        match self.raise_to_now(call).await? {
            granted if granted >= for_update_ts => Ok(granted),
            _ => boxed(self.renew_for_update_ts(call)).await,
        }
    }

    /// As [`raise_to_now`](Self::raise_to_now), and waits until the new timestamp is above every
    /// commit that the locks have met, and every rollback that may still arrive.
    pub(super) async fn renew_for_update_ts(&self, call: &mut Call<'_>) -> Result<Timestamp> {
        loop {
            // Read first: a concurrent call may store a later timestamp of PD meanwhile.
            let for_update_ts = self.for_update_ts();
            let to_exceed = for_update_ts.max(self.table().late_rollback_ts());
            let granted = self.raise_to_now(call).await?;
            if granted > to_exceed {
                return Ok(granted);
            }
            let cause = Error::CommitTsLag {
                commit_ts: granted,
                wanted: to_exceed,
            };
            call.back_off(BackoffKind::CommitTsLag, cause).await?;
        }
    }

    /// Extends the lock of the primary from now on, until the transaction ends.
    pub(super) fn start_heartbeats(
        &self,
        io: &Io<'_>,
        call_options: Arc<CallOptions>,
        key: &Key,
        sent_at: Instant,
    ) {
        let lock = self.primary_lock(key.clone(), &call_options);
        // The TTL counts from when the request was sent, which may have waited for another lock
        // since.
        let due = sent_at + call_options.config.txn.lock_ttl / 2;
        let heartbeats = Heartbeats::start(io, call_options, self.cluster().clone(), lock, due);
        self.table().on_primary_locked(key.clone(), heartbeats);
    }

    /// Extends the lock of the primary once. Returns its TTL, or `None` if there is none to extend.
    pub(crate) async fn send_heartbeat(&self, call: &Call<'_>) -> Result<Option<Duration>> {
        let Some(key) = self.primary() else {
            return Ok(None);
        };
        let lock = self.primary_lock(key, call.options());
        let alive_until = call.now() + call.config().txn.lock_ttl;
        let step = || call.step(budget::HEARTBEAT_MS);
        let ttl = send_one(call, step, self.cluster(), &lock).await?;
        let table = self.table();
        let is_primary = table.primary() == Some(&lock.key);
        if is_primary && let Some(heartbeats) = table.heartbeats() {
            heartbeats.record(ttl.map(|_| alive_until));
        }
        Ok(ttl)
    }

    fn primary_lock(&self, key: Key, call_options: &CallOptions) -> PrimaryLock {
        PrimaryLock {
            key,
            start_ts: self.start_ts,
            is_locked: true,
            raises_min_commit_ts: false,
            max_life: call_options.config.txn.max_lock_ttl,
            margin: call_options.config.txn.lock_ttl / 2,
        }
    }
}

/// The removal of pessimistic locks up to a `for_update_ts`. After a failure, later locks have a
/// higher `for_update_ts`, so it is safe to send the rollback again.
struct LockRollback {
    cluster: Arc<Cluster>,
    start_ts: Timestamp,
    /// Sorted.
    keys: Vec<Key>,
    up_to: Timestamp,
    /// Whether a copy of a request may still arrive.
    is_repeated: AtomicBool,
    /// Whether each key is unlocked. An unlocked key is never sent again, since it may have a new
    /// lock.
    is_removed: Mutex<Vec<bool>>,
    /// The transaction, if it may take more locks.
    locks: Weak<TxnLocks>,
    claim: Weak<ReleaseClaim>,
}

impl LockRollback {
    /// Lets the transaction lock the keys of a request again.
    fn on_removed(&self, sent: KeyRequest) {
        let may_still_arrive = sent.is_retry || self.is_repeated.load(Ordering::Relaxed);
        if may_still_arrive && let Some(locks) = self.locks.upgrade() {
            locks.table().on_late_rollback(self.up_to);
        }
        // A key in this range that was not in the request was unlocked by an earlier request.
        let (first, last) = sent.bounds;
        self.is_removed.lock()[first..=last].fill(true);
        if let Some(claim) = self.claim.upgrade() {
            claim.free(first..=last);
        }
    }
}

impl Unlock for LockRollback {
    fn unlock<'a>(&'a self, mut call: Call<'a>) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let mut policy = FanOutPolicy::of_writes(&call.config().txn, 0);
            policy.continue_on_error = true;
            let work = KeyWork {
                items: &self.keys,
                key: key_of,
                weight: |key| key.len(),
                options: SendOptions::new(RequestKind::Write),
                request: |keys: Vec<&Key>| kvrpcpb::PessimisticRollbackRequest {
                    start_version: self.start_ts.as_u64(),
                    for_update_ts: self.up_to.as_u64(),
                    keys: to_bytes(keys),
                    ..Default::default()
                },
                on_response: |sent: KeyRequest, response| {
                    self.is_repeated.fetch_or(sent.is_retry, Ordering::Relaxed);
                    rolled_back(response)?;
                    self.on_removed(sent);
                    Ok(())
                },
            };
            let still_locked = (0..self.keys.len())
                .filter(|index| !self.is_removed.lock()[*index])
                .collect();
            let removed = fan_out(&self.cluster, &mut call, &work, still_locked, policy).await;
            self.is_repeated
                .fetch_or(removed.is_err(), Ordering::Relaxed);
            Ok(removed?)
        })
    }
}
