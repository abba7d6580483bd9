//! The keys for which a call of `transact` competes, and its turns. `txn::contention` makes the
//! decisions.

use std::slice;
use std::time::Duration;

use crate::api::shared::Shared;
use crate::api::transaction::Transaction;
use crate::base::{Error, Key, KeyRange, Result};
use crate::driver::Io;
use crate::txn::contention::{
    Claim, KeyTurn, Lane, LockPlan, Position, Retries, TURN_KEYS_MAX, TurnKeys, key_of_range,
};

/// One call among those of its client.
pub(super) struct Contender<'a> {
    shared: &'a Shared,
    io: &'a Io<'a>,
    pub(super) retries: Retries,
    /// The keys that the last attempt wrote or locked, sorted; or the key of a range.
    keys: Vec<Key>,
    pub(super) is_for_range: bool,
    /// The key that it has lost last.
    pub(super) busy_key: Option<Key>,
    /// Whether more than one of its keys is busy.
    pub(super) has_several_busy_keys: bool,
    /// Its position in the exclusive or the shared lane.
    turn: Option<KeyTurn<'a>>,
    /// Its position in the lane of lock requests.
    pub(super) lock_turn: Option<KeyTurn<'a>>,
}

impl<'a> Contender<'a> {
    pub(super) fn new(shared: &'a Shared, io: &'a Io<'a>, retries: Retries) -> Self {
        Contender {
            shared,
            io,
            retries,
            keys: Vec::new(),
            is_for_range: false,
            busy_key: None,
            has_several_busy_keys: false,
            turn: None,
            lock_turn: None,
        }
    }

    pub(super) fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Competes for these sorted keys from now on.
    pub(super) fn set_keys(&mut self, keys: Vec<Key>) {
        let regions = &self.shared.cluster.regions;
        self.retries.spans_regions = matches!(&keys[..], [first, .., last]
            if regions.cached(first).is_some_and(|region| !region.contains(last)));
        (self.keys, self.is_for_range, self.retries.must_lock) = (keys, false, false);
    }

    /// Competes for the [key of a range](key_of_range) from now on, unless it is too long.
    pub(super) fn set_range_key(&mut self, txn: &Transaction, key: Key) {
        if txn.buffer().check_key(&key).is_ok() {
            self.set_keys(vec![key]);
            self.is_for_range = true;
        }
    }

    /// Joins the queues for the commit of an attempt that has not waited, and that writes in the
    /// scanned `ranges`. Returns whether it may commit now.
    ///
    /// A transaction with several keys does so only if one of them has a queue. Most never meet
    /// another, and a queue for each key would cost them time.
    pub(super) fn try_turn(&mut self, txn: &Transaction, ranges: &[KeyRange]) -> bool {
        let turns = &self.shared.key_turns;
        self.is_for_range = false;
        let keys = Vec::from_iter(ranges.iter().map(key_of_range));
        if let Some(first) = keys.first() {
            let busy = turns.busy_keys(Lane::Exclusive, &keys).into_iter().next();
            let key = busy.unwrap_or_else(|| first.clone());
            let has_turn = self.enter(Lane::Exclusive, [key.clone()].into());
            if !has_turn {
                self.set_range_key(txn, key);
            }
            return has_turn;
        }
        let buffer = txn.buffer();
        if buffer.len() <= 1 {
            let key = buffer.iter_with_flags(..).next().map(|it| it.to_key());
            drop(buffer);
            self.retries.spans_regions = false;
            return key.is_none_or(|key| self.enter(self.retries.lane(), [key].into()));
        }
        drop(buffer);
        if turns.is_idle() {
            return true;
        }
        self.set_keys(txn.touched_keys());
        let lane = self.retries.lane();
        let busy = turns.busy_keys(lane, &self.keys);
        self.busy_key = busy.first().cloned();
        let may_commit = busy.is_empty() || self.enter(lane, self.turn_keys(lane));
        self.has_several_busy_keys |= !may_commit && busy.len() > 1;
        may_commit
    }

    /// Joins a lane, or keeps the call's position in it. Returns whether it has the turn.
    pub(super) fn queue_in(&mut self, lane: Lane) -> bool {
        let (keys, rank) = (
            self.turn_keys(lane),
            self.retries.schedule.rank(self.io.now()),
        );
        match lane {
            // A turn that it has is of use for the attempt with locks.
            Lane::LockRequest(_) => {
                _ = self.turn.take_if(|it| {
                    !it.covers(Lane::Exclusive, &keys) || it.position() != Position::InTurn
                })
            }
            Lane::Exclusive | Lane::Shared => self.lock_turn = None,
        }
        // A closure may write other keys beside the busy one in each attempt.
        let busy = self.busy_key.clone().filter(|key| keys.contains(key));
        let needed = busy.as_ref().map_or(&keys[..], slice::from_ref);
        match self.slot(lane) {
            Some(turn) if turn.covers(lane, needed) && turn.position() != Position::Released => {
                if turn.rank() != rank {
                    turn.requeue(rank);
                }
                turn.position() == Position::InTurn
            }
            _ => self.enter(lane, keys),
        }
    }

    /// Waits in a lane that it has [joined](Self::queue_in), until its approach may change.
    pub(super) async fn wait_in(
        &mut self,
        lane: Lane,
        lock_timeout: Option<Duration>,
    ) -> Result<Position> {
        let end = self.retries.next_change(self.io.now());
        match self.slot(lane) {
            Some(turn) => turn.wait(end, lock_timeout).await,
            None => Ok(Position::Released),
        }
    }

    pub(super) fn lock_plan(&self) -> LockPlan {
        let busy = self.busy_key.as_ref().or(self.keys.first());
        LockPlan::new(&self.keys, busy.filter(|_| !self.has_several_busy_keys))
    }

    /// Keeps the turns while `locked` carries out the plan. Returns [`Position::Released`] if the
    /// call has lost them meanwhile, because the previous holder of its first key was stuck.
    pub(super) async fn lock(
        &mut self,
        plan: &LockPlan,
        locked: impl Future<Output = Result<()>>,
    ) -> Result<Position> {
        let Some(first) = plan.first_key() else {
            return Ok(Position::InTurn);
        };
        self.take_exclusive_turn();
        let turns = [self.turn.as_ref(), self.lock_turn.as_ref()];
        let locked = KeyTurn::keep_until(self.io, &turns, first, locked).await;
        if matches!(locked, Err(Error::Locked(_) | Error::Unavailable(_))) {
            // Otherwise each waiting call would use up its own budget, one after the other.
            self.release(plan);
        }
        locked?;
        self.take_exclusive_turn();
        Ok(self
            .lock_turn
            .as_ref()
            .map_or(Position::InTurn, KeyTurn::position))
    }

    /// Lets the next call request the lock, so that TiKV can pass it on at the commit.
    pub(super) fn end_lock_request(&mut self) {
        if let Some(mut turn) = self.lock_turn.take() {
            turn.has_succeeded = true;
        }
    }

    /// Ends the waits of all calls for the first key of the plan.
    pub(super) fn release(&self, plan: &LockPlan) {
        if let Some(key) = plan.first_key() {
            self.shared.key_turns.release(key, self.io.now());
        }
    }

    /// Keeps the turns that it has for another attempt, which begins after `backoff`.
    pub(super) fn renew(&self, backoff: Duration) {
        for turn in self.turn.iter().chain(&self.lock_turn) {
            turn.renew(backoff + self.retries.hold(turn.lane));
        }
    }

    pub(super) fn note_commit(&mut self) {
        if let Some(turn) = &mut self.turn {
            turn.has_succeeded = true;
        }
    }

    pub(super) fn leave(&mut self) {
        (self.turn, self.lock_turn) = (None, None);
    }

    /// Leaves the cause of this call's timeout to the others, or returns theirs if it has none.
    pub(super) fn share_cause(&self, own: Option<Error>) -> Option<Error> {
        let turns = self.turn.iter().chain(&self.lock_turn);
        turns.fold(own, |cause, turn| turn.share_cause(cause))
    }

    /// The error of an unreachable store that has one of its keys.
    pub(super) fn store_loss(&self) -> Option<Error> {
        let regions = &self.shared.cluster.regions;
        self.keys
            .iter()
            .take(TURN_KEYS_MAX)
            .find_map(|key| regions.cached(key)?.leader_loss())
    }

    fn take_exclusive_turn(&mut self) {
        let hold = self.retries.hold(Lane::Exclusive);
        if !self.turn.as_ref().is_some_and(|turn| turn.renew(hold)) {
            let claim = self.claim(Lane::Exclusive, self.turn_keys(Lane::Exclusive));
            self.turn = Some(self.shared.key_turns.take_at_once(self.io, claim));
        }
    }

    /// The keys of its turn in a lane.
    fn turn_keys(&self, lane: Lane) -> TurnKeys {
        match lane {
            Lane::Exclusive | Lane::Shared if self.keys.len() <= TURN_KEYS_MAX => {
                self.keys.iter().cloned().collect()
            }
            Lane::LockRequest(_) => self.lock_plan().first_key().cloned().into_iter().collect(),
            Lane::Exclusive | Lane::Shared => {
                let busy = self
                    .busy_key
                    .as_ref()
                    .filter(|it| self.keys.binary_search(it).is_ok());
                busy.or(self.keys.first()).cloned().into_iter().collect()
            }
        }
    }

    /// Takes a new position in a lane. Returns whether the call has the turn.
    fn enter(&mut self, lane: Lane, keys: TurnKeys) -> bool {
        // It must not wait for its own turn.
        *self.slot(lane) = None;
        let (mut turn, has_turn) =
            self.shared
                .key_turns
                .enter(self.io, lane, self.claim(lane, keys));
        turn.timeout = self.retries.schedule.timeout();
        *self.slot(lane) = Some(turn);
        has_turn
    }

    fn claim(&self, lane: Lane, keys: TurnKeys) -> Claim {
        Claim {
            keys,
            rank: self.retries.schedule.rank(self.io.now()),
            hold: self.retries.hold(lane),
        }
    }

    fn slot(&mut self, lane: Lane) -> &mut Option<KeyTurn<'a>> {
        match lane {
            Lane::Exclusive | Lane::Shared => &mut self.turn,
            Lane::LockRequest(_) => &mut self.lock_turn,
        }
    }
}
