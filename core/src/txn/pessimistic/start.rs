//! The start of a lock call: finds the keys that need a request, and spawns the task for them.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::batch::LockCall;
use super::call::LockProgress;
use super::call_order::CallPermit;
use super::conflicts::MetConflicts;
use super::locks::TxnLocks;
use super::plan::{LockOptions, LockedKey, Plan};
use super::wait::LockWait;
use crate::backoff::budget;
use crate::base::{Error, Feature, Instant, Key, Mutex, OnDrop, Result, boxed, sorted_keys};
use crate::call::{Call, CallOptions, LateRequests};
use crate::dispatch::SentItems;
use crate::driver::Io;
use crate::task::detached;
use crate::telemetry::metrics::TxnMeasure;

impl TxnLocks {
    /// Locks keys, and returns the result for each. Fails at a lock wait timeout, a deadlock, a key
    /// that must not exist, an unavailable region, or a shared lock as the transaction's first. The
    /// locks that this call took are removed in the background.
    pub(crate) async fn lock(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
        keys: &[Key],
        mut options: LockOptions,
    ) -> Result<BTreeMap<Key, LockedKey>> {
        // The call is no part of a statement that begins while it waits for its permit.
        let is_in_statement = self.table().has_statement();
        options.is_permanent |= !is_in_statement;
        let plan = self.with(|table, buffer| table.plan(buffer, keys, &options, false))?;
        if plan.to_lock.is_empty() {
            return Ok(plan.known);
        }

        let began = io.now();
        let call = Call::new(io, call_options, budget::TSO_MS);
        if options.shared {
            // Checked first, so that a refusal leaves the transaction unchanged.
            let call = call.step(budget::UNLIMITED);
            boxed(self.cluster().stores.require(&call, Feature::SharedLocks)).await?;
        }

        let all = sorted_keys(plan.known.into_keys().chain(plan.to_lock).collect());
        let permit = self.enter_for_keys(io, call_options, &all).await?;

        // Earlier calls may have locked some of the keys meanwhile.
        let lock_ttl = call_options.config.txn.lock_ttl;
        let mut is_derived = false;
        let mut plan = self.with(|table, buffer| {
            let mut plan = table.plan(buffer, keys, &options, true)?;
            if !is_in_statement || permit.is_shared() || plan.to_lock.is_empty() {
                return Ok(plan);
            }
            options = table.for_statement(&plan, options)?;
            let derived = table.take_over(buffer, &plan, &options, io.now(), lock_ttl);
            is_derived = derived.is_some();
            plan.known.extend(derived);
            Result::<_>::Ok(plan)
        })?;
        if plan.to_lock.is_empty() {
            return Ok(plan.known);
        }

        let locked = if is_derived {
            io.note(TxnMeasure::FairLocks {
                kind: "derived",
                keys: plan.to_lock.len(),
            });
            Ok(BTreeMap::new())
        } else {
            self.run(call, call_options, &plan, options, began, permit)
                .await
        };

        call_options.update_stats(|report| {
            let stats = &mut report.locking;
            stats.calls.add(1, io.now().since(began));
            stats.keys += plan.to_lock.len() as u64;
            stats.fair_derived += u64::from(is_derived);
            if options.read_ts.is_some()
                && let Ok(locked) = &locked
            {
                for key in locked.values() {
                    stats.fair_new += u64::from(options.locks(key.exists));
                    stats.with_conflict += u64::from(key.conflict_ts.is_some());
                }
            }
        });
        plan.known.append(&mut locked?);
        Ok(plan.known)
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
        met.follows_bypass = options.follows_bypass;
        met.checks_before_lock = (check.may_fail)();
        Some(Box::new(Mutex::new(met)))
    }

    /// Admits the call, runs it in a task of its own, and waits for the result.
    async fn run(
        self: &Arc<Self>,
        mut call: Call<'_>,
        call_options: &Arc<CallOptions>,
        plan: &Plan,
        options: LockOptions,
        began: Instant,
        permit: CallPermit,
    ) -> Result<BTreeMap<Key, LockedKey>> {
        let io = call.io();
        let config = call.config();
        let cluster = self.cluster();
        let count = plan.to_lock.len();
        let has_locks = self.table().has_locks();
        if !has_locks {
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
        let call = Arc::new(LockCall {
            locks: self.clone(),
            call_options: call_options.clone(),
            wanted,
            progress: Mutex::new(LockProgress {
                served_at: io.now(),
                ..Default::default()
            }),
            wait: LockWait::new(began, options.timeout, call.deadline()),
            deadline: call.deadline(),
            is_only_lock: !has_locks && count == 1,
            is_cancelled: false.into(),
            abandoned: Default::default(),
            stopped: Default::default(),
            sent_keys: SentItems::none_of(count),
            late: LateRequests::new(config.txn.lock_ttl, cluster.late_requests.clone()),
            task: Mutex::default(),
            conflicts: self.watch_conflicts(&options),
        });
        self.add_call(&call);
        note_fair_locks(io, &options, "new", count);

        let caller = call.clone();
        let _abandon = OnDrop(|| caller.abandon());
        let locked = detached(io, "lock_keys", move |io| async move {
            let _running = running;
            let _queued = queued;
            let result = call.run(&io, permit).await;
            call.on_task_ended();
            result
        });
        locked.await??;

        let results = caller.progress.lock().results(&caller.wanted);
        let conflicts = results.values().filter(|key| key.conflict_ts.is_some());
        note_fair_locks(io, &options, "locked_with_conflict", conflicts.count());
        let forced = usize::from(caller.wanted.is_forced);
        note_fair_locks(io, &options, "non_force_lock", count - forced);
        Ok(results)
    }
}

/// Counts keys in the metrics of fair locking, if their call belongs to a statement.
fn note_fair_locks(io: &Io<'_>, options: &LockOptions, kind: &'static str, keys: usize) {
    // Only a statement sets `read_ts`.
    if options.read_ts.is_some() && keys > 0 {
        io.note(TxnMeasure::FairLocks { kind, keys });
    }
}
