//! One batch of a lock call: builds its request, handles the response, and decides on a retry.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb::{self, PessimisticLockWakeUpMode};

use super::call::{LockProgress, Wanted};
use super::conflicts::MetConflicts;
use super::locks::{RunningCall, TxnLocks};
use super::plan::LockOptions;
use super::response::{Blocker, LockResponseVerdict, LockedValue, judge};
use super::wait::{LockWait, NO_WAIT};
use crate::backoff::budget;
use crate::base::{
    BackoffKind, Error, Instant, Key, Mutex, Result, Timestamp, WriteConflict, boxed, earliest,
};
use crate::call::{Call, CallOptions, LateRequests, TxnStage};
use crate::cluster::OVERDUE;
use crate::dispatch::{Batch, BatchOutcome, BatchWork, RequestKind, SendOptions, SentItems};
use crate::driver::Io;
use crate::txn::buffer::MemBuffer;
use crate::txn::lock::TxnLock;
use crate::txn::lock::abandoned::{AbandonedLocks, CHECK_TIME_MAX};
use crate::txn::lock::ttl::millis;
use crate::txn::lock::verdict::LockCaller;
use crate::txn::removals::PendingRemoval;
use crate::txn::unattended::Abandoned;

/// TiKV normally waits before it reports a blocker. If responses repeatedly arrive sooner than
/// this, the client backs off.
const EARLY: Duration = Duration::from_millis(10);
/// The number of write conflicts at which a call fails once its wait is over.
const NEWER_VERSIONS_MAX: u32 = 3;

/// The identity with which a lock request resolves the locks that it meets. Its timestamp is zero,
/// since a lock holder need not commit later because of a request that waits for it.
pub(super) const CALLER: LockCaller = LockCaller::Writer {
    start_ts: Timestamp::ZERO,
};

/// One lock call, shared by its caller, its task and its batches.
pub(super) struct LockCall {
    pub(super) locks: Arc<TxnLocks>,
    pub(super) call_options: Arc<CallOptions>,
    pub(super) wanted: Wanted,
    /// In the lock order, this mutex comes after those of the buffer and the table.
    pub(super) progress: Mutex<LockProgress>,
    pub(super) wait: LockWait,
    /// The caller's deadline.
    pub(super) deadline: Option<Instant>,
    /// Whether the transaction has no lock besides the requested one: then it can't be part of a
    /// deadlock.
    pub(super) is_only_lock: bool,
    /// Whether the caller has stopped waiting, or a part of the call has failed.
    pub(super) is_cancelled: AtomicBool,
    pub(super) abandoned: Abandoned,
    /// Set by a later call that does not wait for this call any longer.
    pub(super) stopped: Abandoned,
    /// The keys that the call's requests may have locked.
    pub(super) sent_keys: SentItems,
    pub(super) late_requests: LateRequests,
    pub(super) task: Mutex<LockTask>,
    /// Set if the transaction checks the conflicts of this call.
    pub(super) conflicts: Option<Box<Mutex<MetConflicts>>>,
}

/// The state of a call's task, for callers that wait for the removal of locks.
#[derive(Default)]
pub(super) enum LockTask {
    #[default]
    Awaited,
    /// The caller has left, so the task may still give up locks.
    Abandoned(PendingRemoval),
    Ended,
}

impl LockCall {
    /// Cancels the call once its caller has stopped waiting.
    pub(super) fn abandon(&self) {
        self.cancel();
        self.abandoned.set();
        let mut task = self.task.lock();
        if matches!(*task, LockTask::Awaited) {
            *task = LockTask::Abandoned(self.locks.removals.begin());
        }
    }

    /// Notes that the task has begun all removals that it needs.
    pub(super) fn on_task_ended(&self) {
        self.locks.remove_call(self);
        let previous = std::mem::replace(&mut *self.task.lock(), LockTask::Ended);
        if let LockTask::Abandoned(pending) = previous {
            pending.end();
        }
    }

    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Release);
    }

    /// Calls `access` if the conflicts of this call are checked.
    pub(super) fn with_conflicts<T>(
        &self,
        access: impl FnOnce(&mut MetConflicts) -> T,
    ) -> Option<T> {
        let conflicts = self.conflicts.as_ref()?;
        Some(access(&mut conflicts.lock()))
    }

    fn checks_before_lock(&self) -> bool {
        self.with_conflicts(|met| met.checks_before_lock) == Some(true)
    }

    /// Runs the transaction's check, if the call has met a conflict since the last check.
    pub(super) async fn check_conflicts(&self) -> Result<()> {
        let Some(conflicts) = &self.conflicts else {
            return Ok(());
        };
        let Some(mut conflict) = conflicts.lock().take(self.locks.start_ts) else {
            return Ok(());
        };
        let Some(check) = self.locks.conflict_check.get() else {
            return Ok(());
        };
        conflict.primary = self.wanted.primary.clone();
        check.run(conflict).await
    }

    /// Makes the next requests use the transaction's present `for_update_ts`.
    pub(super) async fn reach_for_update_ts(&self, call: &mut Call<'_>) -> Result<()> {
        let reached = self.locks.reach_for_update_ts(call).await?;
        let mut progress = self.progress.lock();
        progress.for_update_ts = progress.for_update_ts.max(reached);
        Ok(())
    }
}

impl RunningCall for LockCall {
    fn is_awaited(&self) -> bool {
        matches!(*self.task.lock(), LockTask::Awaited)
    }

    fn give_up(&self) -> Vec<Key> {
        self.abandon();
        let progress = self.progress.lock();
        let keys = self.wanted.keys.iter().zip(&progress.locked_values);
        keys.filter(|(_, value)| value.is_some())
            .map(|(key, _)| key.clone())
            .collect()
    }

    fn stop_if_silent(&self, needed: &[Key], silence: Duration, now: Instant) {
        let is_needed = |key: &Key| needed.binary_search(key).is_ok();
        let is_silent = now.since(self.progress.lock().served_at) >= silence;
        if self.abandoned.is_set() && is_silent && !self.wanted.keys.iter().all(is_needed) {
            self.stopped.set();
        }
    }
}

/// The work of a lock call, which `fan_out` splits into batches.
pub(super) struct Locking<'a> {
    pub(super) lock_call: &'a LockCall,
    pub(super) io: &'a Io<'a>,
}

/// The state of a batch across its attempts.
#[derive(Default)]
pub(super) struct LockAttempts {
    /// The send time of the last request.
    sent_at: Instant,
    /// The `for_update_ts` of the last request.
    for_update_ts: AtomicU64,
    /// The number of consecutive responses that came [early](EARLY).
    early_responses: u32,
    /// The number of write conflicts so far.
    write_conflicts: u32,
    /// The locks that were resolved after the last request.
    cleared: Vec<TxnLock>,
    /// Whether the last request did not wait in TiKV, because it expected an abandoned lock.
    skips_wait: AtomicBool,
    /// The number of requests that have skipped the wait and have met locks.
    skipped_waits: usize,
    /// Whether the last locks that a request has met have a holder that is alive.
    has_met_live_lock: bool,
    /// Whether the last request was a [probe](super::conflicts). Never set with `skips_wait`.
    is_probe: AtomicBool,
    /// Whether the lock for which the next request waits is recorded as a conflict. If so, the
    /// request needs no probe.
    has_noted_lock: bool,
}

impl LockAttempts {
    /// Counts a response with a blocker. Returns a backoff if several in a row came [early](EARLY).
    fn on_blocked(&mut self, call: &Call<'_>, has_skipped_wait: bool) -> Option<BackoffKind> {
        self.skipped_waits += usize::from(has_skipped_wait);
        if !has_skipped_wait && call.now() - self.sent_at < EARLY {
            self.early_responses += 1;
        } else {
            self.early_responses = 0;
        }
        (self.early_responses > 1).then_some(BackoffKind::LockTaken)
    }

    /// Records that the locks which blocked the last request were removed.
    fn on_locks_removed(
        &mut self,
        locks: Vec<TxnLock>,
        cause: Error,
        mut backoff: Option<BackoffKind>,
    ) -> BatchRetry {
        // Locks that reappear were not removed, although the store reported success.
        if locks == self.cleared {
            backoff = Some(BackoffKind::TxnLockFast);
        }
        self.cleared = locks;
        self.has_noted_lock = false;
        BatchRetry { cause, backoff }
    }
}

/// The state of the locks that a request has met, after an attempt to resolve them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MetLocks {
    /// The holder of at least one lock is alive, or is presumed to be alive.
    StillHeld,
    /// The locks whose status was checked are removed.
    Removed,
}

/// The decision to send a blocked request again.
struct BatchRetry {
    /// The blocker, as an error.
    cause: Error,
    /// `None` if the request is sent at once.
    backoff: Option<BackoffKind>,
}

impl BatchWork for Locking<'_> {
    type Request = kvrpcpb::PessimisticLockRequest;
    type Blocker = Blocker;
    type State = LockAttempts;

    fn key(&self, item: usize) -> &[u8] {
        &self.lock_call.wanted.keys[item]
    }

    fn weight(&self, item: usize) -> usize {
        self.lock_call.wanted.keys[item].len()
    }

    /// Always checks whether the keys exist, which costs TiKV nothing and serves a later insert.
    fn request(&self, batch: &Batch<LockAttempts>) -> kvrpcpb::PessimisticLockRequest {
        let lock_call = self.lock_call;
        let now = self.io.now();
        let locks = &lock_call.locks;
        let wanted = &lock_call.wanted;
        let options = &wanted.options;
        let for_update_ts = lock_call.progress.lock().on_send(now);
        batch
            .state
            .for_update_ts
            .store(for_update_ts.as_u64(), Ordering::Relaxed);

        // The TTL counts from the start timestamp, so it grows with each request.
        let oracle = &locks.cluster().oracle;
        let age = oracle.txn_age(locks.start_ts, locks.began, now);
        let ttl = age.at_most + lock_call.call_options.config.txn.lock_ttl;

        let buffer = locks.buffer.lock();
        let mutation = |item: &usize| lock_mutation(&wanted.keys[*item], options, &buffer);
        let waits_without_locking = batch.state.has_noted_lock && lock_call.checks_before_lock();
        let wake_up_mode = if wanted.is_forced && !waits_without_locking {
            PessimisticLockWakeUpMode::WakeUpModeForceLock
        } else {
            PessimisticLockWakeUpMode::WakeUpModeNormal
        };
        let wait_timeout = self.choose_wait_timeout(&batch.state, now);
        kvrpcpb::PessimisticLockRequest {
            mutations: batch.items.iter().map(mutation).collect(),
            primary_lock: wanted.primary.as_bytes().clone(),
            start_version: locks.start_ts.as_u64(),
            lock_ttl: millis(ttl),
            for_update_ts: for_update_ts.as_u64(),
            is_first_lock: lock_call.is_only_lock,
            wait_timeout,
            return_values: options.return_values,
            check_existence: !options.return_values,
            lock_only_if_exists: options.only_if_exists,
            wake_up_mode: wake_up_mode.into(),
            min_commit_ts: if options.is_unpushable {
                0
            } else {
                for_update_ts.next().as_u64()
            },
            ..Default::default()
        }
    }

    fn options(&self, batch: &mut Batch<LockAttempts>) -> SendOptions {
        batch.state.sent_at = self.io.now();
        SendOptions {
            is_retry: batch.is_retry,
            ..SendOptions::new(RequestKind::Write)
        }
    }

    fn on_locks_sent(&self, items: &[usize]) {
        self.lock_call.sent_keys.add(items);
    }

    fn on_response(
        &self,
        batch: &mut Batch<LockAttempts>,
        response: kvrpcpb::PessimisticLockResponse,
    ) -> Result<BatchOutcome<Blocker>> {
        let lock_call = self.lock_call;
        let wanted = &lock_call.wanted;
        lock_call.progress.lock().served_at = self.io.now();
        if batch.is_retry && wanted.is_forced {
            lock_call.locks.table().on_lost_request();
        }
        match judge(response, batch.items.len(), &wanted.options) {
            LockResponseVerdict::Locked(values) => self.on_locked(batch, values),
            LockResponseVerdict::Blocked(blocker) => Ok(BatchOutcome::Blocked(blocker)),
            LockResponseVerdict::Fail(mut error) => {
                lock_call.cancel();
                if let Error::Deadlock(deadlock) = &mut error {
                    deadlock.is_call_retryable = deadlock.cycle.iter().any(|wait| {
                        wait.held_by == lock_call.locks.start_ts
                            && wanted.keys.binary_search(&wait.key).is_ok()
                    });
                }
                Err(error)
            }
        }
    }

    /// Cancels the call, and waits for the requests of the other batches, so that the rollback does
    /// not overtake them. A request that takes longer than [`OVERDUE`] is handled as a late
    /// request.
    fn on_failure(&self, _: &Error) -> Option<Duration> {
        self.lock_call.cancel();
        Some(OVERDUE)
    }

    fn wait_for_blocker<'a>(
        &'a self,
        call: &'a mut Call<'_>,
        attempts: &'a mut LockAttempts,
        blocker: Blocker,
    ) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let result = self.prepare_retry(call, attempts, blocker).await;
            if result.is_err() {
                self.lock_call.cancel();
            }
            result
        })
    }
}

impl Locking<'_> {
    /// Returns the `wait_timeout` of a request that is sent `now`. Records in `attempts` whether
    /// the request skips the wait, and whether it is a probe.
    fn choose_wait_timeout(&self, attempts: &LockAttempts, now: Instant) -> i64 {
        let abandoned = &self.lock_call.locks.services.resolver.abandoned;
        let timeout = self.lock_call.wait.timeout_ms(now);
        let may_wait = timeout != NO_WAIT;
        // Each key may have an abandoned lock. After more skipped waits than keys, requests wait
        // again, so that a store can't cause endless requests without a wait.
        let has_skips_left = attempts.skipped_waits <= self.lock_call.wanted.keys.len();
        let expects_abandoned_lock = abandoned.are_expected(now) && !attempts.has_met_live_lock;
        let skips_wait = may_wait && expects_abandoned_lock && has_skips_left;
        attempts.skips_wait.store(skips_wait, Ordering::Relaxed);

        let needs_probe = self.lock_call.conflicts.is_some() && !attempts.has_noted_lock;
        let is_probe = may_wait && needs_probe && !skips_wait;
        attempts.is_probe.store(is_probe, Ordering::Relaxed);
        if skips_wait || is_probe {
            NO_WAIT
        } else {
            timeout
        }
    }

    /// Resolves the locks that a request has met. Afterwards, `locks` has only the locks whose
    /// status was checked.
    async fn resolve(
        &self,
        call: &mut Call<'_>,
        attempts: &LockAttempts,
        locks: &mut Vec<TxnLock>,
    ) -> Result<MetLocks> {
        let txn = &self.lock_call.locks;
        let now = call.now();
        let age = |lock: &TxnLock| txn.cluster().oracle.age_of(lock.txn, now);
        let has_skipped_wait = attempts.skips_wait.load(Ordering::Relaxed);
        if self.lock_call.wanted.options.skips_held {
            locks.retain(|lock| !txn.is_held(lock, now));
        } else if has_skipped_wait {
            locks.retain(|lock| AbandonedLocks::is_worth_a_check(age(lock)));
        }
        if locks.is_empty() {
            return Ok(MetLocks::StillHeld);
        }

        let resolver = &txn.services.resolver;
        resolver.list_wait(call, txn.start_ts, locks);
        let is_alive = if has_skipped_wait {
            let are_removed = self.try_to_remove(call, locks).await;
            !are_removed
        } else {
            let resolved = resolver.resolve(call, CALLER, locks.clone()).await?;
            resolved.wait_ms.is_some()
        };
        if is_alive {
            return Ok(MetLocks::StillHeld);
        }
        resolver.on_removed(locks, now.since(attempts.sent_at), call.now());
        Ok(MetLocks::Removed)
    }

    /// Returns whether one quick attempt has removed all of these locks. After a failure, the next
    /// request waits for them, and they are resolved with retries.
    async fn try_to_remove(&self, call: &Call<'_>, locks: &[TxnLock]) -> bool {
        let mut without_retries = call.options().clone();
        without_retries.retries = false;
        // The holder may release its lock meanwhile, and only a later request can take it then.
        let now = call.now();
        let timeout = CHECK_TIME_MAX.min(self.lock_call.wait.remaining(now) / 2);
        let deadline = earliest(call.deadline(), Some(now + timeout));
        let mut step = Call::new(call.io(), &without_retries, budget::UNLIMITED)
            .with_deadline(deadline)
            .in_stage(TxnStage::Locking);
        let resolver = &self.lock_call.locks.services.resolver;
        let result = resolver.resolve(&mut step, CALLER, locks.to_vec()).await;
        result.is_ok_and(|resolved| resolved.wait_ms.is_none())
    }

    /// Records the locks of a batch in the table, and their values in the progress of the call.
    /// Starts the heartbeats if the batch has locked the primary.
    fn on_locked(
        &self,
        batch: &Batch<LockAttempts>,
        values: Vec<LockedValue>,
    ) -> Result<BatchOutcome<Blocker>> {
        let lock_call = self.lock_call;
        let locks = &lock_call.locks;
        let wanted = &lock_call.wanted;
        let sent_ts = Timestamp::from(batch.state.for_update_ts.load(Ordering::Relaxed));
        // A forced lock has the timestamp of the commit that it has met.
        let locked_at = match values.first().and_then(LockedValue::conflict) {
            Some(newer) if newer <= sent_ts => {
                return Err(Error::protocol(format!(
                    "a key was locked at {sent_ts}, in conflict with a commit at {newer}"
                )));
            }
            newer => newer.unwrap_or(sent_ts),
        };
        if locked_at > sent_ts {
            lock_call.with_conflicts(|met| met.on_commit(&wanted.keys[0], locked_at));
        }

        let locked_keys = batch
            .items
            .iter()
            .zip(&values)
            .filter(|(_, value)| wanted.options.locks(value.exists))
            .map(|(item, _)| &wanted.keys[*item]);
        let needs_commit_check = locks
            .table()
            .on_batch(locked_keys, locked_at, wanted.is_forced);
        let mut progress = lock_call.progress.lock();
        progress.may_have_missed_commit |= needs_commit_check && !wanted.is_forced;
        for (item, mut value) in batch.items.iter().zip(values) {
            value.conflict_ts = value.conflict_ts.max(progress.newest_commit_ts);
            progress.locked_values[*item] = Some(value);
        }
        // `start_heartbeats` locks the table, which comes before `progress` in the lock order.
        drop(progress);

        if wanted.is_first && batch.items.first() == Some(&0) {
            locks.start_heartbeats(
                self.io,
                lock_call.call_options.clone(),
                &wanted.primary,
                batch.state.sent_at,
            );
        }
        Ok(BatchOutcome::Done)
    }

    /// Decides whether to retry, and backs off if needed. The wait for a lock happens in TiKV.
    async fn prepare_retry(
        &self,
        call: &mut Call<'_>,
        attempts: &mut LockAttempts,
        blocker: Blocker,
    ) -> Result<()> {
        self.note_conflict(attempts, &blocker).await?;
        // A probe has not waited for the lock, so the request that waits follows at once.
        if *attempts.is_probe.get_mut()
            && let Blocker::Locks { held, .. } = blocker
        {
            return self.check_still_wanted(&held);
        }

        let has_skipped_wait =
            *attempts.skips_wait.get_mut() && matches!(blocker, Blocker::Locks { .. });
        let backoff = attempts.on_blocked(call, has_skipped_wait);
        let retry = match blocker {
            // TiKV also reports a conflict, with commit timestamp 0, when the awaited lock was
            // rolled back. The next request is sent at once, or the restarted owner would lock the
            // key first.
            Blocker::NewerVersion(conflict) => {
                let commit_ts = conflict.conflict_commit_ts;
                self.lock_call.locks.table().raise(commit_ts);
                if attempts.write_conflicts == 1 && self.skips_newer_versions() {
                    let locks = &self.lock_call.locks;
                    locks.raise_to(locks.cluster().oracle.newest());
                }
                self.lock_call.reach_for_update_ts(call).await?;
                self.on_write_conflict(call, attempts, conflict, backoff)?
            }
            Blocker::Locks {
                held,
                mut to_resolve,
            } => {
                // The wait was in TiKV, so no backoff has recorded the lock. It is the cause if the
                // deadline cuts its check or the next request short.
                call.record_cause(held.clone());
                let met_locks = self.resolve(call, attempts, &mut to_resolve).await?;
                attempts.has_met_live_lock = met_locks == MetLocks::StillHeld;
                if attempts.has_met_live_lock {
                    attempts.cleared.clear();
                    self.on_live_lock(held, call.now(), backoff)?
                } else {
                    if !has_skipped_wait && let Error::Locked(lock) = &held {
                        self.lock_call.with_conflicts(|met| met.on_wait_ended(lock));
                    }
                    attempts.on_locks_removed(to_resolve, held, backoff)
                }
            }
        };

        self.check_still_wanted(&retry.cause)?;
        if let Some(progress) = self.io.progress() {
            progress.on_failure(&retry.cause);
        }
        match retry.backoff {
            Some(kind) => call.back_off(kind, retry.cause).await,
            None => Ok(()),
        }
    }

    /// Whether the call continues with the client's newest timestamp after its second conflict. A
    /// response names only one newer version, so each of the other keys could need a request. A
    /// call with a read timestamp sends those requests, since it reports the newest of the commits.
    fn skips_newer_versions(&self) -> bool {
        let wanted = &self.lock_call.wanted;
        wanted.keys.len() > 1 && wanted.options.read_at().is_none()
    }

    /// Records a write conflict. Fails if the wait is over, and the batch has had
    /// [`NEWER_VERSIONS_MAX`] conflicts.
    fn on_write_conflict(
        &self,
        call: &Call<'_>,
        attempts: &mut LockAttempts,
        conflict: Box<WriteConflict>,
        mut backoff: Option<BackoffKind>,
    ) -> Result<BatchRetry> {
        let wait = self.lock_call.wait;
        if self.lock_call.wanted.options.has_read(&conflict) {
            // The next request has the same timestamp. Requests after the end of the wait get no
            // such conflict from TiKV, but the call must end with any store.
            attempts.write_conflicts += u32::from(wait.is_over(call.now()));
        } else {
            attempts.write_conflicts += 1;
            let mut progress = self.lock_call.progress.lock();
            progress.newest_commit_ts = progress.newest_commit_ts.max(conflict.conflict_commit_ts);
        }

        let cause = Error::WriteConflict(conflict);
        // The third conflict of several keys can still be with a commit from before the call.
        let conflicts_max = NEWER_VERSIONS_MAX + u32::from(self.skips_newer_versions());
        if wait.is_over(call.now()) && attempts.write_conflicts >= conflicts_max {
            return Err(cause);
        }
        // The responses to a call that does not wait are always early. Such a call needs no
        // backoff, because `NEWER_VERSIONS_MAX` limits its retries.
        if backoff.is_some() && wait.is_over(call.now()) {
            backoff = None;
        }
        Ok(BatchRetry { cause, backoff })
    }

    /// Retries after a lock whose holder is alive. Fails with `cause` if the wait is over, or if the
    /// call [does not wait for that lock](super::LockOptions::stuck_locks).
    fn on_live_lock(
        &self,
        cause: Error,
        now: Instant,
        backoff: Option<BackoffKind>,
    ) -> Result<BatchRetry> {
        let wait = self.lock_call.wait;
        let age_of = |ts| self.lock_call.locks.cluster().oracle.age_of(ts, now);
        let is_stuck = match (&cause, self.lock_call.wanted.options.stuck_locks) {
            (Error::Locked(lock), Some(stuck)) => stuck.contains(lock, wait.waited(now), age_of),
            _ => false,
        };
        if wait.is_over(now) || is_stuck {
            return Err(cause.after_waiting(wait.waited(now)));
        }
        Ok(BatchRetry { cause, backoff })
    }

    /// Records a blocker if the call's conflicts are checked, and runs the check if it is due.
    async fn note_conflict(&self, attempts: &mut LockAttempts, blocker: &Blocker) -> Result<()> {
        let lock_call = self.lock_call;
        match blocker {
            Blocker::Locks { held, .. } => {
                attempts.has_noted_lock = true;
                if let Error::Locked(lock) = held {
                    lock_call.with_conflicts(|met| met.on_lock(&lock.key, lock.held_by));
                }
            }
            Blocker::NewerVersion(newer) => {
                lock_call.with_conflicts(|met| {
                    met.on_commit(&newer.key, newer.conflict_commit_ts);
                    // The check of another batch may have taken this batch's recorded lock during
                    // the wait.
                    if attempts.has_noted_lock {
                        met.on_lock(&newer.key, newer.conflict_start_ts);
                    }
                });
                if lock_call.checks_before_lock() {
                    // The check does not cover a later wait.
                    attempts.has_noted_lock = false;
                    boxed(lock_call.check_conflicts()).await?;
                }
            }
        }
        Ok(())
    }

    /// Fails with `cause` if the call or its transaction has ended, and with [`Error::Closed`] if
    /// the client is closed.
    fn check_still_wanted(&self, cause: &Error) -> Result<()> {
        let locks = &self.lock_call.locks;
        if locks.cluster().background.is_closed() {
            return Err(Error::Closed);
        }
        let has_ended =
            locks.with(|table, buffer| table.has_ended() || buffer.check_open().is_err());
        if self.lock_call.is_cancelled.load(Ordering::Acquire) || has_ended {
            return Err(cause.clone());
        }
        Ok(())
    }
}

/// The mutation that locks `key`.
fn lock_mutation(key: &Key, options: &LockOptions, buffer: &MemBuffer) -> kvrpcpb::Mutation {
    let op = if options.shared {
        kvrpcpb::Op::SharedPessimisticLock
    } else {
        kvrpcpb::Op::PessimisticLock
    };
    let assertion = if buffer.presumes_not_exists(key) || options.must_not_exist {
        kvrpcpb::Assertion::NotExist
    } else {
        kvrpcpb::Assertion::None
    };
    kvrpcpb::Mutation {
        op: op.into(),
        key: key.as_bytes().clone(),
        assertion: assertion.into(),
        ..Default::default()
    }
}
