//! The lock state of a pessimistic transaction, and the events that change it. No I/O.
//!
//! A locked key is among the [`KeptLocks`], or belongs to the running [`Statement`]. Only this
//! module changes either. An event that gives up locks returns a [`Release`].

mod invariants;
mod kept;
mod statements;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use self::kept::KeptLocks;
use super::call::{LockProgress, Wanted};
use super::plan::{LockOptions, Plan, classify_keys};
use super::statement::{Held, Statement};
use crate::base::invariants::CheckInterval;
use crate::base::{Error, Key, Result, Timestamp, sorted_keys};
use crate::task::QueuePermit;
use crate::txn::buffer::{FlagOp, MemBuffer};
use crate::txn::lock::heartbeat::Heartbeats;

/// The locks of one transaction.
#[derive(Default)]
pub(super) struct LockTable {
    /// The first key that was locked. All locks name this key as their primary, except for the
    /// locks of an earlier attempt of the statement.
    primary: Option<Key>,
    /// The heartbeats of the primary, or of the previous attempt's primary until a new attempt has
    /// one.
    heartbeats: Option<PrimaryHeartbeats>,
    /// An upper bound of the `for_update_ts` of all locks.
    for_update_ts: Timestamp,
    /// The highest `for_update_ts` of the rollbacks that may still arrive. Later locks need a
    /// higher one, or such a rollback would remove them.
    late_rollback_ts: Timestamp,
    /// The keys whose locks the commit checks, each with the `for_update_ts` that its lock must
    /// have. If a lock that was taken by `WakeUpModeForceLock` is lost, a late copy of its request
    /// could lock the key again, although others have written the key meanwhile. `on_batch` also
    /// adds the keys on which a failed call may have left a lock with a higher `for_update_ts`.
    forced: BTreeMap<Key, Timestamp>,
    /// Whether a forced request got no response. That request may lock its key at any timestamp.
    has_lost_forced_request: bool,
    pub(super) kept: KeptLocks,
    /// The statement with fair locking that is running.
    statement: Option<Statement>,
    /// Whether a call has sent requests. After a failure, its locks may still have to be removed.
    has_requested: bool,
    /// Whether a commit token names another primary, so that no call may keep a lock any more.
    pub(super) refuses_locks: bool,
    /// Whether a commit or a rollback has taken over.
    has_ended: bool,
    pub(super) is_rolled_back: bool,
    checks: CheckInterval,
}

/// The heartbeats of a primary lock, with its key.
struct PrimaryHeartbeats {
    key: Key,
    heartbeats: Heartbeats,
}

/// Locks that are to be removed.
#[derive(Debug, PartialEq)]
pub(super) struct Release {
    /// Sorted.
    pub(super) keys: Vec<Key>,
    /// At least the `for_update_ts` of each lock. `None` if the response with the timestamp of a
    /// lock was lost.
    pub(super) up_to: Option<Timestamp>,
}

/// The lock state that a commit takes over.
#[derive(Default)]
pub(crate) struct HandedOver {
    /// The largest `for_update_ts` of any lock.
    pub(crate) for_update_ts: Timestamp,
    /// The `for_update_ts` that some locks must have.
    pub(crate) locked_at: BTreeMap<Key, Timestamp>,
    /// The heartbeats that keep the locks alive until the commit does.
    pub(crate) heartbeats: Option<Heartbeats>,
    /// To be dropped when the commit has ended. Until then, the locks of late requests are not
    /// removed.
    pub(crate) late_rollback_permit: Option<QueuePermit>,
}

impl LockTable {
    pub(super) fn primary(&self) -> Option<&Key> {
        self.primary.as_ref()
    }

    pub(super) fn for_update_ts(&self) -> Timestamp {
        self.for_update_ts
    }

    /// The `for_update_ts` that each new lock has to exceed.
    pub(super) fn late_rollback_ts(&self) -> Timestamp {
        self.late_rollback_ts
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Whether any key is locked, or about to be.
    pub(super) fn has_locks(&self) -> bool {
        // Between two attempts of a statement there is no primary.
        self.primary.is_some() || self.statement_keys().next().is_some()
    }

    /// Whether the primary stays locked until the transaction ends. Otherwise the call that has
    /// chosen it may still fail, or the statement may release it.
    pub(super) fn keeps_primary(&self) -> bool {
        let of_statement = self.primary().and_then(|key| self.of_attempt(key, true));
        !self.kept.is_empty() || of_statement.is_some_and(|held| held.is_permanent)
    }

    /// Whether lock calls may run together: the primary is locked, and no statement may release it.
    pub(super) fn allows_joined_calls(&self) -> bool {
        self.primary.is_some() && self.statement.is_none()
    }

    /// The heartbeats of the primary. Those of an earlier attempt's primary do not count: the
    /// statement locks its keys again.
    pub(super) fn heartbeats(&self) -> Option<&Heartbeats> {
        let PrimaryHeartbeats { key, heartbeats } = self.heartbeats.as_ref()?;
        (self.primary() == Some(key)).then_some(heartbeats)
    }

    /// Raises the `for_update_ts` of later locks to at least `to`.
    pub(super) fn raise(&mut self, to: Timestamp) {
        self.for_update_ts = self.for_update_ts.max(to);
    }

    /// Finds the keys of a call that need a request. A call that needs none is complete. Fails as
    /// [`classify_keys`], or if a locked key has a value although it is presumed absent. The latter
    /// failure also calls [`clear_presumption`] for `keys`.
    pub(super) fn plan(
        &mut self,
        buffer: &mut MemBuffer,
        keys: &[Key],
        options: &LockOptions,
        has_permit: bool,
    ) -> Result<Plan> {
        let statement = self.statement.as_ref();
        let lock_of = |key: &Key| statement?.lock_for_call(key, has_permit);
        let kept = self.kept.flags(buffer);
        let flags = |key: &Key| lock_of(key).map_or_else(|| kept.of(key), Held::flags);
        let mut plan = classify_keys(keys, flags, options)?;
        let is_refuted =
            |key: &&Key| plan.already_locked[*key].exists && buffer.presumes_not_exists(key);
        if let Some(key) = plan.already_locked.keys().rfind(is_refuted).cloned() {
            clear_presumption(buffer, keys);
            return Err(Error::KeyExists { key });
        }

        let statement_conflict = match &self.statement {
            Some(statement) if options.reports_conflicts && !statement.is_dropped() => {
                Some(statement.conflict_ts).filter(|ts| !ts.is_zero())
            }
            _ => None,
        };
        for (key, result) in &mut plan.already_locked {
            let key_conflict = lock_of(key).and_then(|held| held.locked.conflict());
            result.conflict_ts = key_conflict.max(statement_conflict);
        }
        if plan.to_lock.is_empty() {
            self.kept.restore(buffer, keys);
            if options.is_permanent {
                self.keep(plan.already_locked.keys());
            }
        }
        Ok(plan)
    }

    /// Begins the requests of a plan. If there is no primary, the first key becomes the primary.
    /// Fails if no key can be the primary. Also fails if the transaction has ended, because the
    /// locks would never be removed.
    pub(super) fn begin_requests(&mut self, plan: &Plan, options: LockOptions) -> Result<Wanted> {
        let keys = plan.to_lock.clone();
        let is_first = self.primary.is_none();
        if self.has_ended {
            return Err(Error::TransactionEnded);
        }
        if is_first && options.shared {
            return Err(Error::invalid_argument(
                "the first lock of a transaction can't be shared: write a key or lock one exclusively first",
            ));
        }
        if is_first && options.only_if_exists && keys.len() > 1 {
            return Err(Error::invalid_argument(
                "`only_if_exists` takes one key, as long as the transaction has locked none",
            ));
        }

        self.has_requested = true;
        let primary = self.primary.get_or_insert_with(|| keys[0].clone());
        Ok(Wanted {
            primary: primary.clone(),
            already_locked: plan.already_locked.keys().cloned().collect(),
            // Not for shared locks: after a wait, TiKV would lock the key exclusively.
            is_forced: keys.len() == 1 && options.for_update_ts.is_none() && !options.shared,
            keys,
            options,
            is_first,
        })
    }

    /// Notes a forced request that got no response.
    pub(super) fn on_lost_request(&mut self) {
        self.has_lost_forced_request = true;
    }

    /// Notes that a request has locked these keys at `locked_at`. Returns whether the commit has to
    /// check that timestamp: the request was forced, or a failed call may have left a lock with a
    /// higher `for_update_ts`. If a key has such a lock, TiKV responds with the value at
    /// `locked_at`, and reports no conflict.
    pub(super) fn on_batch<'k>(
        &mut self,
        keys: impl Iterator<Item = &'k Key>,
        locked_at: Timestamp,
        is_forced: bool,
    ) -> bool {
        self.raise(locked_at);
        if matches!(&self.statement, Some(statement) if statement.is_cancelling()) {
            self.on_late_rollback(self.for_update_ts);
        }
        let needs_commit_check =
            is_forced || self.has_lost_forced_request || locked_at < self.for_update_ts;
        for key in keys {
            if needs_commit_check {
                self.forced.insert(key.clone(), locked_at);
            } else {
                self.forced.remove(key);
            }
        }
        needs_commit_check
    }

    /// Notes that the primary is locked, and kept alive until the transaction ends.
    pub(super) fn on_primary_locked(&mut self, key: Key, heartbeats: Heartbeats) {
        self.heartbeats = Some(PrimaryHeartbeats { key, heartbeats });
    }

    /// Records a call whose requests have all succeeded.
    pub(super) fn on_locked(
        &mut self,
        buffer: &mut MemBuffer,
        wanted: &Wanted,
        progress: &LockProgress,
    ) {
        let options = &wanted.options;
        let values = progress.locked_values.iter().flatten();
        let results = wanted.keys.iter().zip(values);
        let locked = results.filter(|(_, value)| options.locks(value.exists));
        let has_locked_any = locked.clone().next().is_some();
        if wanted.is_first && !has_locked_any {
            self.unset_primary();
        }
        buffer.on_locked(locked.clone().map(|(key, _)| key));
        self.kept.restore(buffer, &wanted.already_locked);

        if let Some(statement) = &mut self.statement {
            if options.only_if_exists {
                for key in &wanted.keys {
                    statement.note_rewritten(key);
                }
            }
            if options.read_ts.is_some() && !options.is_permanent {
                for (key, value) in locked {
                    let held = Held::new(value.clone(), wanted.primary.clone(), progress.sent_at);
                    statement.add(key.clone(), held);
                }
                return;
            }
            record_conflicts(statement, options, progress);
        }

        for (key, value) in locked.clone() {
            self.kept.add(buffer, key, value.exists, options.shared);
        }
        self.keep(locked.map(|(key, _)| key).chain(&wanted.already_locked));
    }

    /// Records a call that has failed after requests for the keys in `sent`.
    pub(super) fn on_failed(
        &mut self,
        buffer: &mut MemBuffer,
        wanted: &Wanted,
        sent: Vec<Key>,
        may_be_applied: bool,
    ) -> Release {
        self.has_lost_forced_request |= may_be_applied && wanted.is_forced;
        if wanted.is_first {
            self.unset_primary();
        }
        clear_presumption(buffer, &wanted.keys);

        // A request may have rewritten a lock of the previous attempt, so that is removed too.
        let mut keys = Vec::new();
        if let Some(statement) = &mut self.statement {
            for key in &wanted.keys {
                let was_locked = statement.remove_previous(key);
                if was_locked {
                    keys.push(key.clone());
                }
            }
        }
        // If TiKV has refused the only key, it is not locked.
        if wanted.keys.len() > 1 || may_be_applied {
            keys = sorted_keys([keys, sent].concat());
            // These locks name a primary that is abandoned now.
            if wanted.is_first && !keys.is_empty() {
                self.on_late_rollback(self.for_update_ts);
            }
        }

        // A forced lock has the timestamp of the commit that it has met, which may be unknown.
        let up_to = (!wanted.is_forced).then_some(self.for_update_ts);
        Release { keys, up_to }
    }

    /// Handles the response to a request that had timed out. Releases the keys that the transaction
    /// does not need.
    pub(super) fn on_late_response(&mut self, buffer: &MemBuffer, mut keys: Vec<Key>) -> Release {
        let kept = self.kept.flags(buffer);
        let is_needed = |key: &Key| {
            let statement = self.statement.as_ref();
            statement.is_some_and(|it| it.current(key).is_some() || it.was_locked(key))
                || kept.of(key).is_locked()
        };
        keys.retain(|key| self.has_ended || !is_needed(key));
        let keys = sorted_keys(keys);
        Release { keys, up_to: None }
    }

    /// Notes a rollback up to this timestamp that may still arrive. If another client finds a lock
    /// with an abandoned primary, that client also sends such a rollback, for all of this
    /// transaction's locks in the region.
    pub(super) fn on_late_rollback(&mut self, up_to: Timestamp) {
        self.late_rollback_ts = self.late_rollback_ts.max(up_to);
    }

    /// Gives the locks to the commit, which ends them whatever its outcome is.
    pub(super) fn hand_over(&mut self) -> HandedOver {
        self.has_ended = true;
        HandedOver {
            for_update_ts: self.for_update_ts,
            locked_at: std::mem::take(&mut self.forced),
            heartbeats: self.heartbeats.take().map(|primary| primary.heartbeats),
            late_rollback_permit: None,
        }
    }

    /// Ends the transaction without a commit. Returns whether [`release_all`](Self::release_all)
    /// has to follow, after the running calls.
    pub(super) fn roll_back(&mut self) -> bool {
        if self.has_ended {
            return false;
        }
        self.has_ended = true;
        self.is_rolled_back = true;
        self.has_requested
    }

    pub(super) fn release_all(&mut self, buffer: &MemBuffer) -> Release {
        let release = self.all_locks(buffer, Vec::new());
        self.primary = None;
        self.heartbeats = None;
        self.statement = None;
        release
    }

    /// The recorded locks, and the locks on `keys_of_calls`, which running calls have taken.
    pub(super) fn all_locks(&mut self, buffer: &MemBuffer, keys_of_calls: Vec<Key>) -> Release {
        let mut keys = keys_of_calls;
        keys.extend(self.kept.flags(buffer).locked_keys());
        keys.extend(self.statement_keys().cloned());
        let keys = sorted_keys(keys);
        let up_to = Some(self.for_update_ts);
        Release { keys, up_to }
    }

    /// Clears a primary that its call has not locked.
    fn unset_primary(&mut self) {
        let primary = self.primary.take();
        // Heartbeats of another key stay: they belong to the statement's previous attempt.
        self.heartbeats
            .take_if(|it| Some(&it.key) == primary.as_ref());
    }
}

/// Records in the statement the newest commit that a call with permanent locks has met.
///
/// A later call for the same keys sends no request, and reports this commit instead. That matters
/// in two cases: the first caller was cancelled before it got its result, or the first call does
/// not report conflicts, as with a write.
fn record_conflicts(statement: &mut Statement, options: &LockOptions, progress: &LockProgress) {
    let values = progress.locked_values.iter().flatten();
    let conflicts = values.map(|value| value.conflict_ts);
    let mut newest = conflicts.fold(progress.newest_commit_ts, Timestamp::max);
    // A call that began before the statement has not noticed the commits up to its own
    // `for_update_ts`. Another such call may have raised that timestamp above the statement's read
    // timestamp, so the statement may have missed a commit in between.
    if options.read_ts.is_none() && statement.read_ts < progress.sent_ts {
        newest = newest.max(progress.sent_ts);
    }
    statement.conflict_ts = statement.conflict_ts.max(newest);
}

/// Clears the flag of keys that were presumed absent, and could not be locked. With the flag, a
/// later write would be an insertion. A value that was inserted already keeps the flag, and is
/// checked by the commit.
fn clear_presumption(buffer: &mut MemBuffer, keys: &[Key]) {
    for key in keys {
        if buffer.presumes_not_exists(key) && matches!(buffer.get(key), Ok(None)) {
            buffer.set_flags(key, &[FlagOp::DelPresumeKeyNotExists]);
        }
    }
}
