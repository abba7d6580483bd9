//! The start of a lock call: finds the keys that need a request, and spawns the task for them.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::call::LockCall;
use super::locks::TxnLocks;
use super::plan::{LockOptions, LockedKey, Plan, plan};
use super::turn::Turn;
use crate::backoff::budget;
use crate::base::{Error, Feature, Key, Result, boxed};
use crate::call::{Call, CallOptions};
use crate::driver::Io;
use crate::task::detached;
use crate::telemetry::metrics::TxnMeasure;
use crate::telemetry::stats::LockStats;

impl TxnLocks {
    /// Locks keys, and returns the result for each.
    ///
    /// # Errors
    ///
    /// A lock wait timeout, a deadlock, a key that must not exist, an unavailable region, or a
    /// shared lock as the transaction's first. The locks that this call took are removed in the
    /// background.
    pub(crate) async fn lock(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
        keys: &[Key],
        options: LockOptions,
    ) -> Result<BTreeMap<Key, LockedKey>> {
        let planned = self.plan(keys, &options)?;
        if planned.to_lock.is_empty() {
            return Ok(planned.known);
        }
        if options.shared {
            // Before the call changes the transaction.
            let call = Call::new(io, call_options, budget::UNLIMITED);
            boxed(self.cluster.stores.require(&call, Feature::SharedLocks)).await?;
        }
        let all = planned.known.into_keys().chain(planned.to_lock).collect();
        let turn = self.enter_for_keys(io, call_options, all).await?;
        // Earlier calls may have locked some of the keys meanwhile.
        let Plan { to_lock, mut known } = self.plan(keys, &options)?;
        if to_lock.is_empty() {
            return Ok(known);
        }
        let keys: Vec<Key> = to_lock.into_iter().collect();
        let count = keys.len() as u64;
        let joined = match turn.is_shared() {
            // A statement that has begun since must not release locks beside other calls.
            true => ControlFlow::Continue((options, true)),
            false => self.join_statement(io, call_options, &keys, options)?,
        };
        match joined {
            ControlFlow::Break(locked) => {
                record_stats(io, call_options, count, |stats| stats.fair_derived += 1);
                known.insert(keys[0].clone(), locked);
            }
            ControlFlow::Continue((options, has_locks)) => {
                let locked = self
                    .lock_in_task(io, call_options, keys, options, has_locks, turn)
                    .await;
                record_stats(io, call_options, count, |stats| {
                    let fair = locked.iter().filter(|_| options.read_ts.is_some());
                    for key in fair.flat_map(BTreeMap::values) {
                        stats.fair_new += u64::from(key.exists || !options.only_if_exists);
                        stats.with_conflict += u64::from(key.conflict_ts.is_some());
                    }
                });
                known.extend(locked?);
            }
        }
        Ok(known)
    }

    /// Applies fair locking to `keys`, which are not empty. Breaks if the only key's lock is taken
    /// over from the previous attempt. Else returns the options for the requests, and whether the
    /// transaction has locks.
    fn join_statement(
        &self,
        io: &Io<'_>,
        call_options: &CallOptions,
        keys: &[Key],
        options: LockOptions,
    ) -> Result<ControlFlow<LockedKey, (LockOptions, bool)>> {
        let lock_ttl = call_options.config.txn.lock_ttl;
        let is_presumed_absent = self.buffer.lock().presumes_not_exists(&keys[0]);
        let mut state = self.state.lock();
        if let [key] = keys
            && !is_presumed_absent
            && let Some(locked) = state.take_over(key, &options, io.now(), lock_ttl)
        {
            io.note(TxnMeasure::FairLocks {
                kind: "derived",
                keys: 1,
            });
            return Ok(ControlFlow::Break(locked));
        }
        let options = state.for_statement(keys, options)?;
        Ok(ControlFlow::Continue((options, state.has_locks())))
    }

    /// Admits the call, runs it in a task of its own, and waits for the result.
    async fn lock_in_task(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
        keys: Vec<Key>,
        options: LockOptions,
        has_locks: bool,
        turn: Turn,
    ) -> Result<BTreeMap<Key, LockedKey>> {
        let background = &self.cluster.background;
        if !has_locks {
            background.admit_transaction()?;
        }
        let running = background.begin().ok_or(Error::Closed)?;
        let queued = background.queue(keys.iter().map(|key| key.len()).sum());
        if options.shared && self.primary().is_none() {
            return Err(Error::invalid_argument(
                "the first lock of a transaction can't be shared: write a key or lock one exclusively first",
            ));
        }
        // Before a primary is chosen: the caller may be cancelled meanwhile.
        if let Some(for_update_ts) = options.for_update_ts.or(options.read_ts) {
            let oracle = &self.cluster.oracle;
            if !oracle.has_reached(for_update_ts) {
                let mut call = Call::new(io, call_options, budget::TSO_MS);
                oracle.check_reached(&mut call, for_update_ts).await?;
            }
            self.raise_for_update_ts(for_update_ts);
        }
        let call = LockCall::new(self, call_options, keys, options, has_locks, io.began());
        let call = Arc::new(call?);
        // Only a statement sets `read_ts`.
        let note = |kind, keys| {
            if options.read_ts.is_some() && keys > 0 {
                io.note(TxnMeasure::FairLocks { kind, keys });
            }
        };
        note("new", call.keys.len());
        let caller = CancelOnDrop(call.clone());
        let locked = detached(io, "lock_keys", move |io| async move {
            let (_running, _queued) = (running, queued);
            call.run(&io, turn).await
        });
        locked.await??;
        let (keys, results) = (caller.0.keys.len(), caller.0.results());
        let conflicts = results.values().filter(|key| key.conflict_ts.is_some());
        note("locked_with_conflict", conflicts.count());
        note(
            "non_force_lock",
            if caller.0.is_forced() { 0 } else { keys },
        );
        Ok(results)
    }

    fn plan(&self, keys: &[Key], options: &LockOptions) -> Result<Plan> {
        let of_attempt = self
            .state
            .lock()
            .locked_by_attempt(keys, options.is_permanent);
        let buffer = self.buffer.lock();
        let flags = |key: &Key| match of_attempt.get(key) {
            Some(held) => held.flags(),
            None => buffer.flags(key).unwrap_or_default(),
        };
        let mut plan = plan(keys, flags, options)?;
        let existing = plan.known.iter().filter(|(_, known)| known.exists);
        let mut existing = existing.map(|(key, _)| key);
        let refuted = existing
            .rfind(|key| buffer.presumes_not_exists(key))
            .cloned();
        drop(buffer);
        // After the flags: a call on another thread notes its conflict before it sets them.
        let conflict_ts = self.state.lock().conflict_of_attempt();
        let conflict_ts = conflict_ts.filter(|_| !options.is_permanent || options.shared);
        for (key, known) in &mut plan.known {
            let own = of_attempt.get(key).and_then(|held| held.found.conflict());
            known.conflict_ts = own.max(conflict_ts);
        }
        match refuted {
            Some(key) => {
                self.presume_nothing(keys);
                Err(Error::KeyExists { key })
            }
            None => Ok(plan),
        }
    }
}

/// Adds a call for so many keys to the caller's statistics, if it has any.
fn record_stats(
    io: &Io<'_>,
    call_options: &CallOptions,
    keys: u64,
    more: impl FnOnce(&mut LockStats),
) {
    call_options.update_stats(|report| {
        report.locking.calls.add(1, io.now().since(io.began()));
        report.locking.keys += keys;
        more(&mut report.locking);
    });
}

/// Cancels a call when its caller stops waiting.
struct CancelOnDrop(Arc<LockCall>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
        self.0.abandoned.set();
    }
}
