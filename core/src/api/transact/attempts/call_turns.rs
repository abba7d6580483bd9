//! The positions of one call in the queues of its client.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use crate::base::{Error, Instant, Result};
use crate::driver::Io;
use crate::task::PollCheck;
use crate::txn::contention::{
    AttemptMachine, Claim, HeldPosition, KeyTurn, KeyTurns, Lane, LockPlan, Position, Rejoin,
    Retries, TurnKeys,
};

/// The turns that a call has, or waits for. Dropping it leaves all queues.
pub(super) struct CallTurns<'a> {
    key_turns: &'a KeyTurns,
    io: &'a Io<'a>,
    /// Its position in the exclusive or the shared lane.
    attempt_turn: Option<KeyTurn<'a>>,
    /// Its position in the lane of lock requests.
    lock_turn: Option<KeyTurn<'a>>,
    /// Created when the call first needs it.
    polls: Option<Arc<PollCheck>>,
}

impl<'a> CallTurns<'a> {
    pub(super) fn new(key_turns: &'a KeyTurns, io: &'a Io<'a>) -> Self {
        CallTurns {
            key_turns,
            io,
            attempt_turn: None,
            lock_turn: None,
            polls: None,
        }
    }

    /// The check by which the call loses its turns and its locks if it is not polled.
    pub(super) fn poll_check(&mut self) -> &Arc<PollCheck> {
        self.polls.get_or_insert_default()
    }

    /// The [check](Self::poll_check), if the call has needed it.
    pub(super) fn existing_poll_check(&self) -> Option<&PollCheck> {
        self.polls.as_deref()
    }

    /// Takes a new position in a lane. Returns whether the call has the turn.
    pub(super) fn enter(&mut self, lane: Lane, keys: TurnKeys, retries: &Retries) -> bool {
        // The call leaves its old position first, so that it does not queue behind itself.
        *self.turn_in(lane) = None;
        let now = self.io.now();
        let claim = self.new_claim(lane, keys, retries, now);
        let (turn, has_turn) = self.key_turns.enter(self.io, lane, claim, now);
        *self.turn_in(lane) = Some(turn.with_timeout(retries.schedule().timeout()));
        has_turn
    }

    /// Joins a lane, or keeps the call's position in it. Returns whether it has the turn.
    pub(super) fn join(&mut self, lane: Lane, machine: &AttemptMachine) -> bool {
        let keys = machine.keys().of_turn(lane);
        let rank = machine.retries().schedule().rank(self.io.now());
        match lane {
            Lane::LockRequest(_) => {
                // If the call has the exclusive turn on these keys, it keeps that turn for the
                // attempt with locks.
                let is_useful = |turn: &KeyTurn<'_>| {
                    turn.covers(Lane::Exclusive, &keys) && turn.position() == Position::InTurn
                };
                if !self.attempt_turn.as_ref().is_some_and(is_useful) {
                    self.attempt_turn = None;
                }
            }
            Lane::Exclusive | Lane::Shared => self.lock_turn = None,
        }

        // A closure may write other keys beside the busy one in each attempt.
        let needed = match &machine.keys().busy {
            Some(busy) if keys.contains(busy) => slice::from_ref(busy),
            _ => &keys[..],
        };
        let Some(turn) = self.turn_in(lane) else {
            return self.enter(lane, keys, machine.retries());
        };
        let held = HeldPosition {
            position: turn.position(),
            covers_keys: turn.covers(lane, needed),
            has_new_rank: turn.rank() != rank,
        };
        match held.rejoin() {
            Rejoin::Stay => {}
            Rejoin::Requeue => turn.requeue(rank),
            Rejoin::Enter => return self.enter(lane, keys, machine.retries()),
        }
        turn.position() == Position::InTurn
    }

    /// Waits in a lane that it has [joined](Self::join), as [`KeyTurn::wait`] does.
    pub(super) async fn wait(
        &mut self,
        lane: Lane,
        end: Option<Instant>,
        lock_timeout: Option<Duration>,
    ) -> Result<Position> {
        match self.turn_in(lane) {
            Some(turn) => turn.wait(end, lock_timeout).await,
            None => Ok(Position::Released),
        }
    }

    /// Keeps the turns while `locked` carries out the plan. Returns [`Position::Released`] if the
    /// call has lost them meanwhile, because the previous holder of its first key was stuck.
    pub(super) async fn keep_until(
        &mut self,
        locked: impl Future<Output = Result<()>>,
        plan: &LockPlan,
        machine: &AttemptMachine,
    ) -> Result<Position> {
        let Some(first) = plan.first_key() else {
            return Ok(Position::InTurn);
        };
        self.take_exclusive_turn(machine);
        let turns = [self.attempt_turn.as_ref(), self.lock_turn.as_ref()];
        KeyTurn::keep_until(self.io, &turns, first, locked).await?;
        // The wait may have been long, so the hold of the turn starts again with the locks.
        self.take_exclusive_turn(machine);
        // A turn that the call has lost by a missed poll says nothing about the previous holder.
        if self.poll_check().extend_after_miss() {
            return Ok(Position::InTurn);
        }
        let lock_turn = self.lock_turn.as_ref();
        Ok(lock_turn.map_or(Position::InTurn, KeyTurn::position))
    }

    /// Keeps the exclusive turn of only the first key to be locked, whose holder is stuck. The calls
    /// on the other keys have waited for a whole hold already.
    pub(super) fn keep_first_key(&mut self, machine: &AttemptMachine) {
        let plan = machine.keys().lock_plan();
        let keys = plan.first_key().cloned().into_iter().collect();
        let claim = self.new_claim(Lane::Exclusive, keys, machine.retries(), self.io.now());
        self.attempt_turn = Some(self.key_turns.take_at_once(self.io, claim));
    }

    /// Notes that a lock request without priority has `waited` in TiKV.
    pub(super) fn note_lock_wait(&self, waited: Duration) {
        if let Some(turn) = &self.lock_turn {
            turn.note_lock_wait(waited);
        }
    }

    /// Whether the lock requests of this client have priority for the call's key.
    pub(super) fn has_priority(&self) -> bool {
        self.lock_turn.as_ref().is_some_and(KeyTurn::has_priority)
    }

    /// Lets the next call request the lock, so that TiKV can pass it on at the commit.
    pub(super) fn end_lock_request(&mut self) {
        if let Some(mut turn) = self.lock_turn.take() {
            turn.note_success();
        }
    }

    /// Ends the waits of all calls for the first key of the plan.
    pub(super) fn release_waiters(&self, plan: &LockPlan) {
        if let Some(key) = plan.first_key() {
            self.key_turns.release(key, self.io.now());
        }
    }

    /// Keeps the turns that it has for another attempt, which begins after `backoff`.
    pub(super) fn renew(&self, backoff: Duration, retries: &Retries) {
        for turn in self.attempt_turn.iter().chain(&self.lock_turn) {
            turn.renew(backoff + retries.hold(turn.lane()));
        }
    }

    pub(super) fn note_commit(&mut self) {
        if let Some(turn) = &mut self.attempt_turn {
            turn.note_success();
        }
    }

    pub(super) fn leave(&mut self) {
        self.attempt_turn = None;
        self.lock_turn = None;
    }

    /// Shares the cause of this call's timeout with the other calls in its queues. If `own` is
    /// `None`, returns a cause that another call has shared.
    pub(super) fn share_cause(&self, own: Option<Error>) -> Option<Error> {
        let mut cause = own;
        for turn in self.attempt_turn.iter().chain(&self.lock_turn) {
            cause = turn.share_cause(cause);
        }
        cause
    }

    /// Renews the turn of its attempt, or takes the exclusive one without waiting.
    fn take_exclusive_turn(&mut self, machine: &AttemptMachine) {
        let hold = machine.retries().hold(Lane::Exclusive);
        let is_renewed = match &self.attempt_turn {
            Some(turn) => turn.renew(hold),
            None => false,
        };
        if !is_renewed {
            let keys = machine.keys().of_turn(Lane::Exclusive);
            let claim = self.new_claim(Lane::Exclusive, keys, machine.retries(), self.io.now());
            self.attempt_turn = Some(self.key_turns.take_at_once(self.io, claim));
        }
    }

    fn turn_in(&mut self, lane: Lane) -> &mut Option<KeyTurn<'a>> {
        match lane {
            Lane::Exclusive | Lane::Shared => &mut self.attempt_turn,
            Lane::LockRequest(_) => &mut self.lock_turn,
        }
    }

    #[inline]
    fn new_claim(&mut self, lane: Lane, keys: TurnKeys, retries: &Retries, now: Instant) -> Claim {
        Claim {
            keys,
            rank: retries.schedule().rank(now),
            hold: retries.hold(lane),
            polls: self.poll_check().clone(),
        }
    }
}
