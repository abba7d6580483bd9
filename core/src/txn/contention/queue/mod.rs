//! The queues of one lane: decides which calls have the turn of their keys. No I/O, no clock.
//!
//! A call gets the turn of all its keys at once, so calls never wait for each other in a cycle. It
//! may overtake a blocked call, unless that one is the first in the queues of all its keys.

mod invariants;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use smallvec::SmallVec;

use super::tuning::{OVERTAKEN_MAX, PRIORITY_TIME, SHARED_WAIT_DIVISOR};
use crate::base::invariants::CheckInterval;
use crate::base::{Error, Instant, Key, sorted_keys};
use crate::task::PollCheck;

/// The distinct keys of a turn.
pub(crate) type TurnKeys = SmallVec<[Key; 1]>;

/// The order of waiting calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// A call that is not late, with its start. The oldest call is first.
    InTime(Instant),
    /// A call that is close to its deadline, with that deadline. The latest deadline is first.
    Late(Reverse<Instant>),
}

/// A call's request for a turn.
#[derive(Clone, Debug)]
pub(crate) struct Claim {
    pub(crate) keys: TurnKeys,
    pub(crate) rank: Rank,
    /// The longest time for which its turn makes others wait.
    pub(crate) hold: Duration,
    /// The turn ends sooner if the call is not polled.
    pub(crate) polls: Arc<PollCheck>,
}

/// The state of a call that has entered a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Position {
    Waiting,
    InTurn,
    /// The call has no turn, and is no longer in the queues. A turn has exceeded its hold, another
    /// call has ended all waits for the key, or this call was not polled in its turn.
    Released,
}

/// A call that has just entered the queues of its keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct EnteredCall {
    pub(super) id: u64,
    /// Whether the call has the turn without a wait.
    pub(super) has_turn: bool,
}

/// The times of the turns that calls have on some keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct CurrentTurn {
    /// The start of the latest turn.
    pub(super) began: Instant,
    /// The earliest end of a hold.
    pub(super) limit: Instant,
}

/// The calls of one lane. A key has a queue only while a call has its turn or waits for it.
pub(super) struct TurnQueues {
    /// The most calls that share the turn of a key.
    width: usize,
    last_id: u64,
    queues: HashMap<Key, KeyQueue, FixedState>,
    waiters: BTreeMap<u64, TurnWaiter>,
    /// The calls whose wait has ended. The owner wakes them.
    pub(super) woken: Vec<Waker>,
    checks: CheckInterval,
}

#[derive(Default)]
struct KeyQueue {
    holders: SmallVec<[Holder; 1]>,
    waiting: BTreeSet<(Rank, u64)>,
    /// The number of calls by which a shared turn stays below the width.
    unused_shares: usize,
    /// The duration of the shortest shared turn that committed.
    shortest_turn: Option<Duration>,
    /// See [`TurnQueues::note_lock_wait`].
    priority_until: Instant,
    /// The cause of the last timeout, unless a call has succeeded since.
    cause: Option<Box<Error>>,
}

struct TurnWaiter {
    claim: Claim,
    /// `None` until the call polls its position.
    waker: Option<Waker>,
}

struct Holder {
    id: u64,
    rank: Rank,
    began: Instant,
    /// The end of its hold.
    limit: Instant,
    polls: Arc<PollCheck>,
}

impl TurnQueues {
    pub(super) fn new(width: usize) -> Self {
        TurnQueues {
            width,
            last_id: 0,
            queues: HashMap::default(),
            waiters: BTreeMap::new(),
            woken: Vec::new(),
            checks: CheckInterval::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.waiters.is_empty()
    }

    pub(super) fn has_queue(&self, key: &Key) -> bool {
        self.queues.contains_key(key)
    }

    /// Adds a call to the queues of its keys, and gives it the turn if it can run.
    pub(super) fn enter(&mut self, claim: &Claim, now: Instant) -> EnteredCall {
        if !claim.keys.iter().any(|key| self.has_queue(key)) {
            let id = self.take_at_once(claim, now);
            return EnteredCall { id, has_turn: true };
        }
        self.expire(&claim.keys, now);
        self.last_id += 1;
        let id = self.last_id;
        self.requeue(id, claim, now);
        let has_turn = !self.waiters.contains_key(&id);
        EnteredCall { id, has_turn }
    }

    /// Gives a new call the turn, beside any calls that have it. Returns its id.
    pub(super) fn take_at_once(&mut self, claim: &Claim, now: Instant) -> u64 {
        self.last_id += 1;
        self.add_holder(self.last_id, claim, now);
        self.after_change();
        self.last_id
    }

    /// Makes a call wait with the rank of `claim`, even if it has the turn.
    pub(super) fn requeue(&mut self, id: u64, claim: &Claim, now: Instant) {
        self.remove_waiter(id);
        for key in &claim.keys {
            let queue = self.queues.entry(key.clone()).or_default();
            queue.holders.retain(|holder| holder.id != id);
            queue.waiting.insert((claim.rank, id));
        }
        let waiter = TurnWaiter {
            claim: claim.clone(),
            waker: None,
        };
        self.waiters.insert(id, waiter);
        claim.keys.iter().for_each(|key| self.advance(key, now));
        self.after_change();
    }

    /// Returns the position of a call. If the call is waiting, stores `waker` in place of its
    /// previous waker, to be woken when the wait ends.
    pub(super) fn poll_position(&mut self, id: u64, keys: &[Key], waker: &Waker) -> Position {
        if let Some(waiter) = self.waiters.get_mut(&id) {
            waiter.waker = Some(waker.clone());
            return Position::Waiting;
        }
        if self.holders(keys).any(|holder| holder.id == id) {
            Position::InTurn
        } else {
            Position::Released
        }
    }

    /// Brings back a call that has missed its turn, and is being polled now. Returns whether it is
    /// the oldest call on its keys.
    ///
    /// The oldest call gets the turn at once, beside any calls that have it. If it waited, calls that
    /// are polled slowly could take the turn from each other for ever. Any other call waits again.
    pub(super) fn resume(&mut self, id: u64, claim: &Claim, now: Instant) -> bool {
        let queues = claim.keys.iter().filter_map(|key| self.queues.get(key));
        let waiting = queues.filter_map(|queue| queue.waiting.first().copied());
        let in_turn = self.holders(&claim.keys).map(|it| (it.rank, it.id));
        let is_oldest = waiting.chain(in_turn).all(|other| (claim.rank, id) < other);
        if is_oldest {
            self.add_holder(id, claim, now);
            self.after_change();
        } else {
            self.requeue(id, claim, now);
        }
        is_oldest
    }

    /// The times of the turns of these keys; `None` if all keys are free.
    pub(super) fn current_turn(&self, keys: &[Key]) -> Option<CurrentTurn> {
        let began = self.holders(keys).map(|holder| holder.began).max()?;
        let limit = self.holders(keys).map(|holder| holder.limit).min()?;
        Some(CurrentTurn { began, limit })
    }

    /// Moves the limit of a call's turn of one key. Returns `false` if it does not have that turn.
    pub(super) fn renew(&mut self, id: u64, key: &Key, limit: Instant) -> bool {
        let Some(queue) = self.queues.get_mut(key) else {
            return false;
        };
        let Some(holder) = queue.holders.iter_mut().find(|holder| holder.id == id) else {
            return false;
        };
        holder.limit = limit;
        true
    }

    /// Notes that a lock request without priority has `waited` in TiKV.
    ///
    /// If TiKV's queue is slow, each call of a long local queue would wait for a whole round of it.
    /// So the next calls get priority: they lock with the timestamp of their arrival, and TiKV
    /// serves the oldest first.
    pub(super) fn note_lock_wait(&mut self, keys: &[Key], waited: Duration, now: Instant) {
        if waited >= PRIORITY_TIME
            && let Some(queue) = keys.first().and_then(|key| self.queues.get_mut(key))
        {
            queue.priority_until = now + PRIORITY_TIME;
        }
    }

    pub(super) fn has_priority(&self, keys: &[Key], now: Instant) -> bool {
        let queue = keys.first().and_then(|key| self.queues.get(key));
        queue.is_some_and(|queue| now < queue.priority_until)
    }

    /// The cause of the last timeout in the queue of `key`, unless a call has succeeded since.
    pub(super) fn last_cause(&self, key: &Key) -> Option<Error> {
        self.queues.get(key)?.cause.as_deref().cloned()
    }

    /// Stores the cause of a call's timeout if it has one, and returns the latest.
    pub(super) fn share_cause(&mut self, key: &Key, own: Option<Error>) -> Option<Error> {
        let Some(queue) = self.queues.get_mut(key) else {
            return own;
        };
        if let Some(own) = own {
            queue.cause = Some(Box::new(own));
        }
        queue.cause.as_deref().cloned()
    }

    /// Removes a call from the queues of its keys.
    ///
    /// `has_succeeded` is whether the call's turn has led to a commit or a lock. The call's
    /// `timeout` decides whether a shared turn was too slow.
    pub(super) fn leave(
        &mut self,
        id: u64,
        keys: &[Key],
        has_succeeded: bool,
        timeout: Duration,
        now: Instant,
    ) {
        self.remove_waiter(id);
        for key in keys {
            if let Some(queue) = self.queues.get_mut(key)
                && let Some(index) = queue.holders.iter().position(|holder| holder.id == id)
            {
                let took = now.since(queue.holders.remove(index).began);
                if has_succeeded {
                    queue.cause = None;
                    queue.shortest_turn = Some(queue.shortest_turn.unwrap_or(took).min(took));
                }
                queue.adjust_shares(self.width, took, timeout);
            }
        }
        keys.iter().for_each(|key| self.advance(key, now));
        self.after_change();
    }

    /// Ends the turns of these keys that have exceeded their limit.
    pub(super) fn expire(&mut self, keys: &[Key], now: Instant) {
        for key in keys {
            if let Some(queue) = self.queues.get_mut(key)
                && queue.holders.iter().any(|holder| now >= holder.limit)
            {
                queue.holders.retain(|holder| now < holder.limit);
                if queue.holders.is_empty() {
                    self.release(key, now);
                } else {
                    self.advance(key, now);
                }
                self.after_change();
            }
        }
    }

    /// Checks whether the calls that others wait for are polled, and ends the turns of those that
    /// have [missed a poll](PollCheck::check).
    pub(super) fn check_polls(&mut self, now: Instant) {
        let awaited = self.queues.iter().filter(|(_, it)| !it.waiting.is_empty());
        // Sorted, since the order decides which call with several keys goes first.
        let keys = sorted_keys(awaited.map(|(key, _)| key.clone()).collect());
        for key in &keys {
            let mut has_removed = false;
            while self.remove_unpolled(key, now) {
                has_removed = true;
                self.advance(key, now);
            }
            // A stream that is not polled usually has more calls in the queue. They are all woken
            // now, so that the next check can pass them at once, and the waits do not add up.
            if has_removed && let Some(queue) = self.queues.get(key) {
                for (_, id) in &queue.waiting {
                    if let Some(waiter) = self.waiters.get(id) {
                        waiter.claim.polls.check(now, &mut self.woken);
                    }
                }
            }
        }
        self.after_change();
    }

    /// Removes the calls that have missed a poll from the turn of `key`.
    /// Returns whether there were any.
    fn remove_unpolled(&mut self, key: &Key, now: Instant) -> bool {
        let Some(queue) = self.queues.get_mut(key) else {
            return false;
        };
        let count = queue.holders.len();
        let woken = &mut self.woken;
        queue.holders.retain(|it| !it.polls.check(now, woken));
        queue.holders.len() < count
    }

    /// Ends the turn of a key, and all waits for it: the next calls may be stuck for the same
    /// reason, and their limits must not add up.
    pub(super) fn release(&mut self, key: &Key, now: Instant) {
        let waiting = self.queues.remove(key).unwrap_or_default().waiting;

        // All waiters are removed before any queue advances. The queue of `key` is gone, so
        // `advance` could otherwise give the turn to a call that is to be released.
        let mut released = Vec::new();
        for (_, id) in waiting {
            if let Some(claim) = self.wake(id) {
                released.push(claim);
            }
        }
        for claimed_key in released.iter().flat_map(|claim| &claim.keys) {
            self.advance(claimed_key, now);
        }
        self.after_change();
    }

    /// Gives the turn of `key` to the next calls that can run.
    fn advance(&mut self, key: &Key, now: Instant) {
        while let Some(queue) = self.queues.get(key).filter(|queue| self.has_room(queue)) {
            if queue.holders.is_empty() && queue.waiting.is_empty() {
                self.queues.remove(key);
                return;
            }
            // A call that is close to its deadline does not join a turn that others have. TiKV
            // executes the writes of a key in sequence, so its write would time out behind theirs.
            let may_join =
                |rank: &Rank| matches!(rank, Rank::InTime(_)) || queue.holders.is_empty();
            let mut next = queue.waiting.iter().take(OVERTAKEN_MAX + 1);
            let Some(&(_, id)) = next.find(|(rank, id)| may_join(rank) && self.can_run(*id)) else {
                return;
            };
            if let Some(claim) = self.wake(id) {
                self.add_holder(id, &claim, now);
            }
        }
    }

    fn has_room(&self, queue: &KeyQueue) -> bool {
        queue.holders.len() + queue.unused_shares < self.width
    }

    /// Whether all keys of a waiting call have room for it, and no call that is ahead must go
    /// first.
    fn can_run(&self, id: u64) -> bool {
        self.queues_of(id).all(|queue| {
            let is_next = queue
                .first()
                .is_none_or(|first| first == id || !self.is_first_for_all_keys(first));
            self.has_room(queue) && is_next
        })
    }

    fn is_first_for_all_keys(&self, id: u64) -> bool {
        self.queues_of(id).all(|queue| queue.first() == Some(id))
    }

    /// The queues in which a call waits.
    fn queues_of(&self, id: u64) -> impl Iterator<Item = &KeyQueue> {
        let keys = self
            .waiters
            .get(&id)
            .into_iter()
            .flat_map(|waiter| &waiter.claim.keys);
        keys.filter_map(|key| self.queues.get(key))
    }

    fn holders(&self, keys: &[Key]) -> impl Iterator<Item = &Holder> {
        let queues = keys.iter().filter_map(|key| self.queues.get(key));
        queues.flat_map(|queue| &queue.holders)
    }

    fn add_holder(&mut self, id: u64, claim: &Claim, now: Instant) {
        for key in &claim.keys {
            let queue = self.queues.entry(key.clone()).or_default();
            queue.holders.push(Holder {
                id,
                rank: claim.rank,
                began: now,
                limit: now + claim.hold,
                polls: claim.polls.clone(),
            });
        }
    }

    /// Ends the wait of a call, and adds its waker to `woken`. `None` if it is not waiting.
    fn wake(&mut self, id: u64) -> Option<Claim> {
        let TurnWaiter { claim, waker } = self.remove_waiter(id)?;
        self.woken.extend(waker);
        Some(claim)
    }

    fn remove_waiter(&mut self, id: u64) -> Option<TurnWaiter> {
        let waiter = self.waiters.remove(&id)?;
        for key in &waiter.claim.keys {
            if let Some(queue) = self.queues.get_mut(key) {
                queue.waiting.remove(&(waiter.claim.rank, id));
            }
        }
        Some(waiter)
    }
}

impl KeyQueue {
    fn first(&self) -> Option<u64> {
        self.waiting.first().map(|(_, id)| *id)
    }

    /// Adjusts the number of calls that may share the turn, after the end of a turn that `took`
    /// this long. The aim is that writes wait in TiKV for at most `timeout / SHARED_WAIT_DIVISOR`.
    ///
    /// The time beyond the shortest turn counts as that wait. If it was too long, the number drops
    /// to that of the remaining holders, but not below one. Otherwise it grows by one, up to
    /// `width`.
    fn adjust_shares(&mut self, width: usize, took: Duration, timeout: Duration) {
        let queued = took.saturating_sub(self.shortest_turn.unwrap_or_default());
        self.unused_shares = if queued > timeout / SHARED_WAIT_DIVISOR {
            width.saturating_sub(self.holders.len().max(1))
        } else {
            self.unused_shares.saturating_sub(1)
        };
    }
}
