//! The state machine of a call's attempts. No I/O, no clock: the call passes in each event with its
//! time, and carries out the step that it gets back.
//!
//! A call starts in `Running`. Without contention it only passes `Claiming` and `Committing`. After
//! a loss it backs off, waits for its turn, takes locks if `retry` says so, and runs again.
//!
//! ```text
//! Running ─────Prepared────────► Claiming | Committing | Ended
//!         ─────NothingWritten──► Ended
//!         ─────Lost────────────► BackingOff
//! Claiming ────TurnTaken───────► Committing | Ended
//!          ────Yielded─────────► BackingOff
//! Committing ──Committed───────► Ended
//!            ──NothingWritten──► Ended
//!            ──Lost────────────► BackingOff | Ended
//! BackingOff ──BackedOff───────► Joining | Running
//! Joining ─────Joined──────────► Waiting | Running | Locking | Ended
//! Waiting ─────Waited──────────► Running | Locking | Joining | Leaving | Ended
//! Leaving ─────Left────────────► Running | Locking | Joining
//! Locking ─────LocksGranted────► Running | BackingOff
//!         ─────Lost────────────► BackingOff
//!         ─────LocksStalled────► BackingOff
//!         ─────LocksFailed─────► BackingOff | Ended
//! ```
//!
//! Two ways to `Ended` are not drawn. A step that fails with an error that can't be retried ends
//! the call without an event. And any loss with an error can be the last one of a blind write.

mod states;
#[cfg(test)]
mod tests;

use std::time::Duration;

use self::states::AttemptState;
pub(crate) use self::states::{
    AttemptEvent, AttemptLoss, AttemptStart, AttemptStep, AttemptWrites, CommitLocks, GrantedLocks,
    LostAttempt, PreparedAttempt, Retry, TurnAction, TurnClaim,
};
use super::keys::ContendedKeys;
use super::lock_plan::{AwaitedHolders, stall_time};
use super::queue::{Position, TurnKeys};
use super::retry::{Approach, KeyScope, LossReason, Retries};
use super::schedule::Schedule;
use super::tuning::{ARRIVAL_AGE_DIVISOR, ARRIVAL_AGE_MAX, EARLY_RUNS_MAX};
use super::turns::{CallKind, Lane};
use crate::base::error::Locked;
use crate::base::{Error, Instant, Key, Timestamp};

/// The attempts of one call.
#[derive(Debug)]
pub(crate) struct AttemptMachine {
    state: AttemptState,
    retries: Retries,
    keys: ContendedKeys,
    /// The start of the current attempt, or the time at which it got its locks.
    began: Instant,
    /// The start of the last commit.
    commit_began: Instant,
    /// Whether the closure has read its start timestamp.
    uses_start_ts: bool,
    /// Whether the call has made an attempt without its locks because their holder seemed stuck.
    has_met_stall: bool,
    /// Whether the call is a group, whose keys are those of its members.
    is_group: bool,
    /// The lock for which the closure is running again, to find out whether it still needs the key.
    doubted_wait: Option<Box<DoubtedWait>>,
    /// The holder of the last such lock.
    known_holder: Option<Timestamp>,
    /// The key and the length of the doubted wait that the next lock request continues.
    earlier_wait: Option<Box<(Key, Duration)>>,
    /// Whether the call has waited in a queue, in this client or in TiKV.
    has_queued: bool,
    /// The number of times that the call has left the queue of a range to run without the turn.
    early_runs: u32,
}

/// A wait for the lock of a key that the last attempt had, and that the next one may not have.
#[derive(Debug)]
struct DoubtedWait {
    key: Key,
    waited: Duration,
    /// The error of the call if it still needs the key. `None` if it has time to wait further.
    error: Option<Box<Error>>,
}

/// An event that can't happen in the current state.
#[derive(Debug, PartialEq)]
pub(crate) struct UnexpectedEvent;

type Transition = (AttemptState, AttemptStep);

impl AttemptMachine {
    /// Creates the machine of a call whose first attempt begins `now`.
    pub(crate) fn new(kind: CallKind, schedule: Schedule, now: Instant) -> Self {
        AttemptMachine {
            state: AttemptState::Running(Approach::First),
            retries: Retries::new(kind, schedule),
            keys: ContendedKeys::default(),
            began: now,
            commit_began: now,
            uses_start_ts: false,
            has_met_stall: false,
            is_group: false,
            doubted_wait: None,
            known_holder: None,
            earlier_wait: None,
            has_queued: false,
            early_runs: 0,
        }
    }

    /// Applies one event, and returns the next step.
    #[inline]
    pub(crate) fn on(
        &mut self,
        event: AttemptEvent,
        now: Instant,
    ) -> Result<AttemptStep, UnexpectedEvent> {
        let (state, step) = self.transition(event, now)?;
        self.state = state;
        Ok(step)
    }

    pub(crate) fn retries(&self) -> &Retries {
        &self.retries
    }

    pub(crate) fn keys(&self) -> &ContendedKeys {
        &self.keys
    }

    /// Takes the kind and the times of a group, which change with its members.
    pub(crate) fn follow_group(&mut self, kind: CallKind, schedule: Schedule) {
        self.is_group = true;
        self.retries.follow_group(kind, schedule);
    }

    /// Whether the call may lock with the timestamp of its arrival, which puts its requests ahead
    /// in TiKV's queue. `max_age` is the age up to which a transaction may write.
    pub(crate) fn may_lock_as_of_arrival(&self, max_age: Duration, now: Instant) -> bool {
        self.may_lock_in_past(max_age, now) && self.retries.schedule().may_use_priority(now)
    }

    /// Whether the call may lock with a timestamp that it has got earlier.
    pub(crate) fn may_lock_in_past(&self, max_age: Duration, now: Instant) -> bool {
        let since = self.retries.schedule().since;
        let is_recent = now < since + ARRIVAL_AGE_MAX.min(max_age / ARRIVAL_AGE_DIVISOR);
        is_recent && !self.uses_start_ts
    }

    /// The lock holders for which the call's next lock request waits even if they seem stuck.
    pub(crate) fn awaited_holders(&self) -> AwaitedHolders {
        if self.retries.kind() == CallKind::Blind || self.is_group || self.is_for_range() {
            return AwaitedHolders::All;
        }
        AwaitedHolders::Only(self.known_holder)
    }

    /// Takes the locked key that the closure still needs, with the time for which the call has
    /// waited for it. The closure's run does not start the limit of that wait again.
    pub(crate) fn take_earlier_wait(&mut self) -> Option<(Key, Duration)> {
        self.earlier_wait.take().map(|wait| *wait)
    }

    /// The locked key for which the closure is running again.
    pub(crate) fn doubted_key(&self) -> Option<&Key> {
        self.doubted_wait.as_ref().map(|wait| &wait.key)
    }

    #[inline]
    fn transition(
        &mut self,
        event: AttemptEvent,
        now: Instant,
    ) -> Result<Transition, UnexpectedEvent> {
        use {AttemptEvent::*, AttemptState::*};
        Ok(match (self.state, event) {
            (Running(approach), Prepared(attempt)) => self.on_prepared(approach, attempt, now),
            (Claiming(attempt), TurnTaken { busy }) => {
                self.note_busy_keys(busy);
                self.commit(Approach::First, attempt, now)
            }
            (Claiming(_), Yielded { busy, loss }) => {
                self.keys.has_several_busy |= busy.as_ref().is_some_and(|keys| keys.len() > 1);
                self.note_busy_keys(busy);
                self.on_lost(Approach::First, *loss, now)
            }
            (Committing(approach), Committed) => self.on_committed(approach, now),
            (Running(approach) | Committing(approach), NothingWritten) => {
                self.on_nothing_written(approach)
            }
            (Running(approach) | Committing(approach) | Locking(approach), Lost(loss)) => {
                self.on_lost(approach, *loss, now)
            }
            (BackingOff(LossReason::Stalled), BackedOff) => self.start(Approach::Unordered, now),
            (BackingOff(_), BackedOff) => self.join(now),
            (Joining(approach, lane), Joined { has_turn }) => {
                self.on_joined(approach, lane, has_turn, now)
            }
            (Waiting(approach, lane), Waited(position)) => {
                self.on_position(approach, lane, position, now)
            }
            (Leaving(approach, lane), Left) => self.on_released(approach, lane, now),
            (Locking(approach), LocksGranted(locks)) => self.on_locked(approach, *locks, now),
            (Locking(approach), LocksStalled(lock)) => self.doubt_wait(approach, &lock, None, now),
            (Locking(approach), LocksFailed(error)) => self.on_locks_failed(approach, error, now),
            _ => return Err(UnexpectedEvent),
        })
    }

    fn on_prepared(
        &mut self,
        approach: Approach,
        attempt: PreparedAttempt,
        now: Instant,
    ) -> Transition {
        let began = attempt.locked_at.unwrap_or(self.began);
        self.retries.note_run(now.since(began));
        self.commit_began = now;
        if attempt.has_doubted_key {
            return self.on_key_needed(approach);
        }
        let kind = self.retries.kind();
        // A transaction that takes its own locks already holds them, and others wait for those.
        if approach != Approach::First || kind == CallKind::SelfLocking {
            return self.commit(approach, attempt, now);
        }
        let claim = match attempt.writes {
            AttemptWrites::None => return self.commit(approach, attempt, now),
            AttemptWrites::OneKey => TurnClaim::OnlyKey(kind.lane(false)),
            AttemptWrites::SeveralKeys => TurnClaim::BusyKeys,
            AttemptWrites::InRange => TurnClaim::Range,
        };
        (AttemptState::Claiming(attempt), AttemptStep::TryTurn(claim))
    }

    /// Ends an attempt that still needs the locked key. Its commit would only wait for that lock,
    /// without a position in TiKV's queue.
    #[cold]
    fn on_key_needed(&mut self, approach: Approach) -> Transition {
        if let Some(wait) = self.doubted_wait.take() {
            if let Some(error) = wait.error {
                return (AttemptState::Ended, AttemptStep::ReleaseAndFail(error));
            }
            self.earlier_wait = Some(Box::new((wait.key, wait.waited)));
        }
        (AttemptState::Committing(approach), AttemptStep::Discard)
    }

    fn note_busy_keys(&mut self, busy: Option<Box<TurnKeys>>) {
        if let Some(busy) = busy {
            self.keys.busy = busy.first().cloned();
        }
    }

    /// Commits an attempt that has the turn, or needs none.
    fn commit(&mut self, approach: Approach, attempt: PreparedAttempt, now: Instant) -> Transition {
        self.has_queued |= attempt.locked_at.is_some();
        if self.is_too_late(now) && attempt.writes != AttemptWrites::None {
            return (AttemptState::Ended, AttemptStep::TimeOut);
        }
        let has_locks = self.commits_with_locks(approach);
        let must_wait = self.retries.kind() == CallKind::SelfLocking
            || approach == Approach::Unordered
            || attempt.has_own_limits;
        let step = if has_locks && attempt.has_wrong_start_ts {
            AttemptStep::Discard
        } else if has_locks {
            AttemptStep::Commit(CommitLocks::Own)
        } else if must_wait {
            AttemptStep::Commit(CommitLocks::Wait)
        } else {
            AttemptStep::Commit(CommitLocks::FailIfBusy)
        };
        (AttemptState::Committing(approach), step)
    }

    fn on_committed(&self, approach: Approach, now: Instant) -> Transition {
        if self.commits_with_locks(approach) {
            let delay = self.retries.schedule().delay_after_locks(now);
            return (AttemptState::Ended, AttemptStep::ReturnAfter(delay));
        }
        // The calls that wait behind this one probably do not need the locked key either.
        if self.doubted_wait.is_some() {
            return (AttemptState::Ended, AttemptStep::ReleaseAndReturn);
        }
        (AttemptState::Ended, AttemptStep::Return)
    }

    fn on_nothing_written(&self, approach: Approach) -> Transition {
        // The calls that wait for the same range probably have nothing to write either, since they
        // would scan the same rows. So they all run at once.
        if (self.is_for_range() && approach != Approach::First) || self.doubted_wait.is_some() {
            return (AttemptState::Ended, AttemptStep::ReleaseAndReturn);
        }
        (AttemptState::Ended, AttemptStep::Return)
    }

    #[cold]
    fn on_lost(&mut self, last: Approach, mut loss: AttemptLoss, now: Instant) -> Transition {
        if let Some(attempt) = loss.attempt.take() {
            self.compete_for_keys_of(attempt, loss.reason);
        }
        self.doubted_wait = None;
        if loss.have_locks_expired {
            loss.reason = LossReason::Stalled;
        }
        let turns = match loss.reason {
            LossReason::Yielded => TurnAction::Keep,
            LossReason::Conflict | LossReason::Locked => {
                if let Some(key) = loss.key() {
                    self.keys.busy = Some(key.clone());
                }
                TurnAction::Keep
            }
            LossReason::Stalled | LossReason::ReadChanged | LossReason::Other => TurnAction::Leave,
        };
        // An attempt that locks waits for its busy key. So if it has lost to a lock, that lock was
        // probably on a second busy key.
        self.keys.has_several_busy |= last.takes_locks() && loss.reason == LossReason::Locked;
        self.retry(last, loss.reason, loss.error, turns, now)
    }

    fn compete_for_keys_of(&mut self, attempt: LostAttempt, reason: LossReason) {
        self.uses_start_ts |= attempt.uses_start_ts;
        let (keys, scope) = match attempt.range_key {
            Some(key) => (vec![key], KeyScope::Range),
            None if attempt.spans_regions => (attempt.keys, KeyScope::Regions),
            None => (attempt.keys, KeyScope::Region),
        };
        let must_lock = match reason {
            // The calls on a range write different rows, so only a lock orders those of all
            // clients.
            LossReason::ReadChanged => scope == KeyScope::Range,
            // The application's lock timeout can only apply to a lock request that waits in TiKV.
            LossReason::Locked => attempt.has_lock_timeout,
            _ => false,
        };
        self.keys.all = keys;
        self.retries.set_scope(scope, must_lock);
    }

    /// Counts a loss, and backs off unless the call has made its last attempt.
    #[cold]
    fn retry(
        &mut self,
        last: Approach,
        reason: LossReason,
        cause: Option<Error>,
        turns: TurnAction,
        now: Instant,
    ) -> Transition {
        self.retries
            .note_loss(last, reason, now.since(self.began), now);
        let took = now.since(self.commit_began.max(self.began));
        match cause {
            Some(cause) if self.retries.is_exhausted() => {
                (AttemptState::Ended, AttemptStep::Fail(Box::new(cause)))
            }
            cause => {
                let retry = Retry {
                    cause,
                    turns,
                    backoff: self.retries.backoff(last, reason, took, now),
                };
                (
                    AttemptState::BackingOff(reason),
                    AttemptStep::BackOff(Box::new(retry)),
                )
            }
        }
    }

    /// Chooses the approach of the next attempt, and joins its lane.
    #[cold]
    fn join(&mut self, now: Instant) -> Transition {
        let approach = self.retries.approach(now);
        match approach {
            Approach::Racing(lane) | Approach::Locking(lane) if !self.keys.all.is_empty() => (
                AttemptState::Joining(approach, lane),
                AttemptStep::Join(lane),
            ),
            _ => self.start(Approach::First, now),
        }
    }

    fn on_joined(
        &mut self,
        approach: Approach,
        lane: Lane,
        has_turn: bool,
        now: Instant,
    ) -> Transition {
        self.has_queued |= !has_turn || approach.takes_locks();
        if has_turn {
            return self.on_position(approach, lane, Position::InTurn, now);
        }
        (
            AttemptState::Waiting(approach, lane),
            AttemptStep::Wait(lane),
        )
    }

    #[cold]
    fn on_position(
        &mut self,
        approach: Approach,
        lane: Lane,
        position: Position,
        now: Instant,
    ) -> Transition {
        if self.is_too_late(now) {
            return (AttemptState::Ended, AttemptStep::TimeOut);
        }
        match position {
            Position::InTurn => self.start(approach, now),
            // The call has become old or late, which may change its lane and its rank.
            Position::Waiting => self.join(now),
            Position::Released => (AttemptState::Leaving(approach, lane), AttemptStep::Leave),
        }
    }

    /// Continues a call whose wait has ended without a turn.
    #[cold]
    fn on_released(&mut self, approach: Approach, lane: Lane, now: Instant) -> Transition {
        if self.is_for_range() {
            if self.early_runs == EARLY_RUNS_MAX {
                return self.join(now);
            }
            self.early_runs += 1;
            return self.start(Approach::First, now);
        }
        if matches!(lane, Lane::LockRequest(_)) {
            // Stalls that recur must not keep an old call from its locks.
            if self.has_met_stall {
                return self.start(approach, now);
            }
            self.has_met_stall = true;
        }
        self.start(Approach::Unordered, now)
    }

    /// Begins an attempt, with its locks if it takes any.
    fn start(&mut self, approach: Approach, now: Instant) -> Transition {
        self.began = now;
        if approach.takes_locks() {
            return (AttemptState::Locking(approach), AttemptStep::Lock);
        }
        let step = AttemptStep::Run(AttemptStart::Plain);
        (AttemptState::Running(approach), step)
    }

    #[cold]
    fn on_locked(&mut self, approach: Approach, locks: GrantedLocks, now: Instant) -> Transition {
        self.began = now;
        let running = AttemptState::Running(approach);
        if self.is_for_range() {
            return (running, AttemptStep::Run(AttemptStart::UnderRangeLock));
        }
        // In a stall, the previous holder has kept the keys without a commit for nearly the whole
        // hold of this call. This call may get stuck in the same way, and so may every other client
        // that waits for the keys.
        let hold = self.retries.hold(Lane::Exclusive);
        let was_stuck = locks.was_released || locks.idle >= stall_time(hold);
        if was_stuck && self.retries.kind() != CallKind::Blind && !self.has_met_stall {
            self.has_met_stall = true;
            let turns = TurnAction::ReleaseAll;
            return self.retry(approach, LossReason::Stalled, None, turns, now);
        }
        if self.uses_start_ts && locks.has_newer_commit {
            // The call keeps its turn, so that no other call of this client commits before the next
            // lock request.
            let mut loss = AttemptLoss::new(LossReason::Conflict);
            loss.error = locks.last_conflict;
            return self.on_lost(approach, *loss, now);
        }
        (running, AttemptStep::Run(AttemptStart::UnderLocks))
    }

    #[cold]
    fn on_locks_failed(
        &mut self,
        approach: Approach,
        error: Box<Error>,
        now: Instant,
    ) -> Transition {
        match *error {
            // The transaction itself does not need the lock of a range's key, so a failed wait for
            // that lock must not fail the call.
            Error::Locked(_) if self.is_for_range() => self.retry(
                approach,
                LossReason::Stalled,
                None,
                TurnAction::ReleaseAll,
                now,
            ),
            Error::Locked(ref lock) if self.awaited_holders() != AwaitedHolders::All => {
                self.doubt_wait(approach, lock, Some(error.clone()), now)
            }
            // Releases the waiting calls, which are likely to meet the same error. In their turns,
            // they would use up their budgets one after the other.
            Error::Locked(_) | Error::Unavailable(_) => {
                (AttemptState::Ended, AttemptStep::ReleaseAndFail(error))
            }
            _ => (AttemptState::Ended, AttemptStep::Fail(error)),
        }
    }

    /// Runs the closure again without locks, since it may no longer need the key of `lock`. The call
    /// keeps its turns meanwhile.
    #[cold]
    fn doubt_wait(
        &mut self,
        approach: Approach,
        lock: &Locked,
        error: Option<Box<Error>>,
        now: Instant,
    ) -> Transition {
        self.doubted_wait = Some(Box::new(DoubtedWait {
            key: lock.key.clone(),
            waited: lock.waited,
            error,
        }));
        self.known_holder = Some(lock.held_by);
        self.retry(approach, LossReason::Stalled, None, TurnAction::Keep, now)
    }

    fn is_for_range(&self) -> bool {
        self.retries.scope() == KeyScope::Range
    }

    /// Whether an attempt has locked the keys that it writes.
    fn commits_with_locks(&self, approach: Approach) -> bool {
        approach.takes_locks() && !self.is_for_range()
    }

    /// Whether the call is too close to its deadline to send a commit. A call that has not queued
    /// has seen no overload, and tries until its deadline.
    fn is_too_late(&self, now: Instant) -> bool {
        self.has_queued && !self.retries.schedule().may_commit(now)
    }
}
