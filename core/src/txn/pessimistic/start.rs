//! The start of a lock call: finds the keys that need a request, and spawns the task for them.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;

use super::batch::LockCall;
use super::call::{LockProgress, Wanted};
use super::call_order::CallPermit;
use super::conflicts::MetConflicts;
use super::locks::TxnLocks;
use super::plan::{LockOptions, LockedKey, Plan};
use super::wait::LockWait;
use crate::backoff::budget;
use crate::base::{Error, Feature, Instant, Key, Mutex, Result, boxed, sorted_keys};
use crate::call::{Call, CallOptions, LateRequests};
use crate::dispatch::SentItems;
use crate::driver::Io;
use crate::task::{Detached, OnClose, attached, detached};
use crate::telemetry::metrics::TxnMeasure;

/// The plan of a call that holds its permit.
struct FinalPlan {
    plan: Plan,
    /// Whether the call has taken over its only new lock from the statement's previous attempt, and
    /// so needs no request.
    is_derived: bool,
}

/// A call that may need requests, before its wait for the transaction's earlier calls.
struct QueuedLockCall {
    locks: Arc<TxnLocks>,
    call_options: Arc<CallOptions>,
    /// Sorted and distinct, with the keys that are locked already.
    keys: Vec<Key>,
    options: LockOptions,
    is_in_statement: bool,
    began: Instant,
}

/// A call that has had its permit.
struct StartedLockCall {
    planned: FinalPlan,
    /// The call's options, as its statement has adapted them.
    options: LockOptions,
    /// `None` if the call needs no request.
    task: Result<Option<LockCallTask>>,
}

/// The task of a call, which holds the permit.
struct LockCallTask {
    caller: AbandonOnDrop,
    task: Detached<Result<()>>,
}

/// The caller's reference to a call, which abandons the call when it is dropped.
struct AbandonOnDrop(Arc<LockCall>);

impl QueuedLockCall {
    /// Takes the permit if it is free. Returns whether [`start`](Self::start) can follow without
    /// any wait.
    fn may_start_at_once(&self, permit: &mut CallPermit) -> bool {
        // A call with a read timestamp may have to wait for PD. Each call of a statement has one.
        if self.is_in_statement || self.options.read_at().is_some() {
            return false;
        }
        let locks = &self.locks;
        let acquire = locks.permit_for_keys(permit, &self.call_options, &self.keys);
        acquire.now_or_never().is_some() && !locks.is_releasing()
    }

    async fn wait_and_start(self, io: &Io<'_>, mut permit: CallPermit) -> Result<StartedLockCall> {
        self.locks
            .wait_for_keys(io, &self.call_options, &mut permit, &self.keys)
            .await?;
        self.start(io, permit).await
    }

    /// Plans the call, and passes its permit to its task.
    async fn start(self, io: &Io<'_>, permit: CallPermit) -> Result<StartedLockCall> {
        let locks = &self.locks;
        let call_options = &self.call_options;
        locks.check_open()?;
        if let Some(check) = locks.conflict_check.get() {
            check.fail_if_unreported()?;
        }

        // Earlier calls may have locked some of the keys meanwhile.
        let joins_statement = self.is_in_statement && !permit.is_shared();
        let mut options = self.options;
        let planned =
            locks.plan_with_permit(io, call_options, &self.keys, &mut options, joins_statement)?;
        let task = if planned.plan.to_lock.is_empty() || planned.is_derived {
            Ok(None)
        } else {
            let call = Call::new(io, call_options, budget::TSO_MS);
            let plan = &planned.plan;
            let spawned = locks.spawn(call, call_options, plan, options, self.began, permit);
            spawned.await.map(Some)
        };
        Ok(StartedLockCall {
            planned,
            options,
            task,
        })
    }
}

impl LockCallTask {
    /// Waits for the task, and returns the result for each key that it has requested.
    async fn results(self, io: &Io<'_>) -> Result<BTreeMap<Key, LockedKey>> {
        // The wait itself fails only if the driver has dropped the task.
        let locked = self.task.result(io).await?;
        locked?;

        let AbandonOnDrop(lock_call) = &self.caller;
        let wanted = &lock_call.wanted;
        let results = lock_call.progress.lock().take_results(wanted);
        let conflicts = results.values().filter(|key| key.conflict_ts.is_some());
        note_fair_locks(
            io,
            &wanted.options,
            "locked_with_conflict",
            conflicts.count(),
        );
        let unforced_count = wanted.keys.len() - usize::from(wanted.is_forced);
        note_fair_locks(io, &wanted.options, "non_force_lock", unforced_count);
        Ok(results)
    }
}

impl Drop for AbandonOnDrop {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

impl TxnLocks {
    /// Locks keys, and returns the result for each. Fails at a lock wait timeout, a deadlock, a key
    /// that must not exist, an unavailable region, or a shared lock as the transaction's first.
    /// After a failure, the locks that this call took are removed in the background.
    pub(crate) async fn lock(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
        keys: &[Key],
        mut options: LockOptions,
    ) -> Result<BTreeMap<Key, LockedKey>> {
        // Read before the wait for the permit: the call does not belong to a statement that begins
        // during that wait.
        let is_in_statement = self.table().has_statement();
        options.is_permanent |= !is_in_statement;
        let plan = self.with(|table, buffer| table.plan(buffer, keys, &options, false))?;
        if plan.to_lock.is_empty() {
            return Ok(plan.already_locked);
        }

        let began = io.now();
        if options.shared {
            // Checked first, so that a refusal leaves the transaction unchanged.
            let call = Call::new(io, call_options, budget::UNLIMITED);
            boxed(self.cluster().stores.require(&call, Feature::SharedLocks)).await?;
        }

        let all_keys = plan.already_locked.into_keys().chain(plan.to_lock);
        let queued = QueuedLockCall {
            locks: self.clone(),
            call_options: call_options.clone(),
            keys: sorted_keys(all_keys.collect()),
            options,
            is_in_statement,
            began,
        };
        // Later calls of the transaction wait for this one until its task has ended.
        let mut permit = self.call_order.enter();
        let started = if queued.may_start_at_once(&mut permit) {
            io.expect_wait(true);
            queued.start(io, permit).await
        } else {
            boxed(attached(io, OnClose::Resume, async move |io| {
                queued.wait_and_start(&io, permit).await
            }))
            .await
        };
        let StartedLockCall {
            planned,
            options,
            task,
        } = started?;

        let locked = match task {
            Ok(Some(task)) => task.results(io).await,
            Ok(None) if planned.is_derived => {
                note_fair_locks(io, &options, "derived", planned.plan.to_lock.len());
                Ok(BTreeMap::new())
            }
            Ok(None) => return Ok(planned.plan.already_locked),
            Err(error) => Err(error),
        };
        record_stats(io, call_options, &planned, &options, began, &locked);

        let mut results = planned.plan.already_locked;
        results.append(&mut locked?);
        Ok(results)
    }

    /// Plans a call that holds its permit. If the call `joins_statement`, adapts `options` to the
    /// statement, and tries to take over a lock of the previous attempt.
    fn plan_with_permit(
        &self,
        io: &Io<'_>,
        call_options: &CallOptions,
        keys: &[Key],
        options: &mut LockOptions,
        joins_statement: bool,
    ) -> Result<FinalPlan> {
        let lock_ttl = call_options.config.txn.lock_ttl;
        self.with(|table, buffer| {
            let mut plan = table.plan(buffer, keys, options, true)?;
            let mut is_derived = false;
            if joins_statement && !plan.to_lock.is_empty() {
                *options = table.for_statement(&plan, *options)?;
                let derived = table.take_over(buffer, &plan, options, io.now(), lock_ttl);
                is_derived = derived.is_some();
                plan.already_locked.extend(derived);
            }
            Ok(FinalPlan { plan, is_derived })
        })
    }

    /// The record for a call whose conflicts are checked. Calls with options that `tikv-client`
    /// lacks keep their native meaning.
    fn watch_conflicts(&self, options: &LockOptions) -> Option<Box<Mutex<MetConflicts>>> {
        let check = self.conflict_check.get()?;
        let has_native_option = options.shared || options.only_if_exists || options.skips_held;
        if has_native_option || options.read_at().is_some() {
            return None;
        }
        let mut met = MetConflicts::default();
        met.earlier_commits = options.earlier_commits;
        met.checks_before_lock = options.must_not_exist || (check.may_fail)();
        Some(Box::new(Mutex::new(met)))
    }

    /// Admits the call, and starts its task.
    async fn spawn(
        self: &Arc<Self>,
        mut call: Call<'_>,
        call_options: &Arc<CallOptions>,
        plan: &Plan,
        options: LockOptions,
        began: Instant,
        permit: CallPermit,
    ) -> Result<LockCallTask> {
        let io = call.io();
        let config = call.config();
        let cluster = self.cluster();
        let key_count = plan.to_lock.len();
        // Read before `begin_requests`, which may choose a primary.
        let had_locks = self.table().has_locks();
        if !had_locks {
            cluster.background.admit_transaction()?;
        }
        let running = cluster.background.begin().ok_or(Error::Closed)?;
        let bytes = plan.to_lock.iter().map(|key| key.len()).sum();
        let queued = cluster.background.queue(bytes);

        // This wait precedes the choice of a primary, since the caller may be cancelled during it.
        if let Some(read_at) = options.read_at() {
            self.services.check_reached(&mut call, read_at).await?;
            self.table().raise(read_at);
        }

        let mut wanted = self.table().begin_requests(plan, options)?;
        wanted.is_forced &= !config.next_gen;
        let lock_call = self.new_lock_call(&call, call_options, wanted, began, had_locks);
        self.add_call(&lock_call);
        note_fair_locks(io, &options, "new", key_count);

        let task_call = lock_call.clone();
        let task = detached(io, "lock_keys", move |io| async move {
            let _running = running;
            let _queued = queued;
            let result = task_call.run(&io, permit).await;
            task_call.on_task_ended();
            result
        });
        Ok(LockCallTask {
            caller: AbandonOnDrop(lock_call),
            task,
        })
    }

    /// Creates the state that the caller shares with the task. `had_locks` is whether the
    /// transaction had any lock before this call.
    fn new_lock_call(
        self: &Arc<Self>,
        call: &Call<'_>,
        call_options: &Arc<CallOptions>,
        wanted: Wanted,
        began: Instant,
        had_locks: bool,
    ) -> Arc<LockCall> {
        let options = wanted.options;
        let key_count = wanted.keys.len();
        let lock_ttl = call.config().txn.lock_ttl;
        Arc::new(LockCall {
            locks: self.clone(),
            call_options: call_options.clone(),
            wanted,
            progress: Mutex::new(LockProgress {
                served_at: call.io().now(),
                ..Default::default()
            }),
            wait: LockWait::new(began, options.timeout, call.deadline()),
            deadline: call.deadline(),
            is_only_lock: !had_locks && key_count == 1,
            is_cancelled: false.into(),
            abandoned: Default::default(),
            stopped: Default::default(),
            sent_keys: SentItems::none_of(key_count),
            late_requests: LateRequests::new(lock_ttl, self.cluster().late_requests.clone()),
            task: Mutex::default(),
            conflicts: self.watch_conflicts(&options),
        })
    }
}

/// Adds a call that has ended with `locked` to the caller's statistics.
fn record_stats(
    io: &Io<'_>,
    call_options: &CallOptions,
    planned: &FinalPlan,
    options: &LockOptions,
    began: Instant,
    locked: &Result<BTreeMap<Key, LockedKey>>,
) {
    call_options.update_stats(|report| {
        let stats = &mut report.locking;
        stats.calls.add(1, io.now().since(began));
        stats.keys += planned.plan.to_lock.len() as u64;
        stats.fair_derived += u64::from(planned.is_derived);
        if options.read_ts.is_some()
            && let Ok(results) = locked
        {
            for result in results.values() {
                stats.fair_new += u64::from(options.locks(result.exists));
                stats.with_conflict += u64::from(result.conflict_ts.is_some());
            }
        }
    });
}

/// Counts keys in the metrics of fair locking, if their call belongs to a statement.
fn note_fair_locks(io: &Io<'_>, options: &LockOptions, kind: &'static str, keys: usize) {
    // Only a statement sets `read_ts`.
    if options.read_ts.is_some() && keys > 0 {
        io.note(TxnMeasure::FairLocks { kind, keys });
    }
}
