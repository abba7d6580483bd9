//! The queue of one key: decides which calls have the turn. No I/O, no clock.
//!
//! Writes that read nothing rarely conflict with each other, so they share a turn. They are short,
//! and so also go ahead of older calls, for at most half of the key's time or of its turns.
//!
//! A call that waits for the key's lock is its client's only request in TiKV's queue. If that queue
//! is slow, the next calls follow it there. Otherwise each would wait for a whole round of it.

use std::collections::BTreeMap;
use std::task::Waker;
use std::time::Duration;

use smallvec::SmallVec;

use crate::base::{Error, Instant};

/// The time for which any call may block others, in addition to twice its longest attempt.
pub(super) const HOLD_MIN: Duration = Duration::from_millis(500);

/// The most calls that run together in one turn. TiKV executes the writes of a key in
/// sequence, and one that times out in its queue there is undetermined.
const SHARED_MAX: usize = 16;

/// The time after its limit for which a [lone write](Claim::is_lone_write) keeps its share.
const LONE_WRITE_GRACE: Duration = Duration::from_secs(5);

/// Younger calls do not follow. Followers lengthen TiKV's queue for the calls of all other clients.
const FOLLOWER_AGE_MIN: Duration = Duration::from_secs(1);

/// A call's request for a turn.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    /// The start of the call, which is its position in the queue.
    pub(crate) since: Instant,
    pub(crate) deadline: Option<Instant>,
    /// The longest time for which its turn makes others wait.
    pub(crate) hold: Duration,
    /// Whether it can share its turn with other such calls.
    pub(crate) is_shared: bool,
    /// Whether it only writes this key. If it is slow, the key's queue in TiKV is probably long,
    /// and further writes must not be released into it.
    pub(crate) is_lone_write: bool,
    /// Whether it can follow another call into TiKV's queue, and commit after that call.
    pub(crate) can_follow: bool,
}

impl Claim {
    /// The time by which its turn should be over. A tenth of the timeout is left for a turn that
    /// is slower than the last one, and three tenths for a shared one, which also waits in TiKV.
    fn due(&self) -> Instant {
        let tenths = if self.is_shared { 7 } else { 9 };
        let due = |deadline: Instant| self.since + deadline.since(self.since) / 10 * tenths;
        self.deadline.map_or(Instant::FAR_FUTURE, due)
    }
}

/// The state of a call that has entered a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Position {
    Waiting,
    InTurn,
    /// It has joined the turn of a call that is waiting for the key's lock.
    Following,
    /// A turn has exceeded its limit: the call's own, or one that it was waiting for.
    Released,
}

/// The calls that write one key. Methods add the calls whose wait they end to `woken`.
#[derive(Default)]
pub(super) struct TurnQueue {
    /// The calls that have the turn. Without any, none is waiting.
    holders: SmallVec<[Holder; 1]>,
    /// Whether the current turn is shared.
    is_shared: bool,
    /// The start of the current turn.
    pub(super) began: Instant,
    /// The time from which a shared turn goes ahead of older calls.
    shared_from: Instant,
    /// The number of calls by which a shared turn stays below `SHARED_MAX`.
    unused_shares: usize,
    exclusive: Waiters,
    shared: Waiters,
    /// The duration of the last turn that committed, or of a longer one since.
    last_turn: Duration,
    /// The duration of the shortest turn that committed.
    shortest_turn: Option<Duration>,
    /// Whether the last lock of the key has found the commit of another client.
    pub(super) has_other_writers: bool,
    /// The cause of the last timeout, unless a call has committed since.
    pub(super) cause: Option<Error>,
}

struct Holder {
    id: u64,
    began: Instant,
    limit: Instant,
    /// The time after `limit` for which shared calls still wait for it.
    grace: Duration,
    position: Position,
}

impl TurnQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.holders.is_empty()
    }

    /// Whether one call has the turn, and none is waiting.
    pub(super) fn has_one_call(&self) -> bool {
        let is_empty = |it: &Waiters| it.by_age.is_empty() && it.late.is_empty();
        self.holders.len() == 1 && is_empty(&self.exclusive) && is_empty(&self.shared)
    }

    /// The time at which the current turn exceeds its limit.
    pub(super) fn limit(&self) -> Option<Instant> {
        self.holders.iter().map(|holder| holder.limit).max()
    }

    pub(super) fn enter(&mut self, id: u64, claim: Claim, now: Instant, woken: &mut Vec<Waker>) {
        self.expire(now, woken);
        if self.is_empty() {
            return self.grant(id, &claim, now, woken);
        }
        let waiter = Waiter {
            id,
            claim,
            waker: None,
        };
        let waiters = self.waiters(claim.is_shared);
        waiters.by_age.insert((claim.since, id), waiter);
        self.advance(now, woken);
    }

    /// Returns the position of a call. If it is waiting, a change wakes `waker`.
    pub(super) fn position(&mut self, id: u64, claim: &Claim, waker: &Waker) -> Position {
        if let Some(waiter) = self.waiters(claim.is_shared).find(id, claim) {
            waiter.waker = Some(waker.clone());
            return Position::Waiting;
        }
        let holder = self.holders.iter().find(|holder| holder.id == id);
        holder.map_or(Position::Released, |holder| holder.position)
    }

    /// Doubles the calls in the turn of call `id`, which is still waiting for the key's lock.
    ///
    /// TiKV ignores deadlines, so a call follows only if it has time for a whole turn of each call
    /// before it. Under overload, none has.
    pub(super) fn add_followers(&mut self, id: u64, now: Instant, woken: &mut Vec<Waker>) {
        let leads = |holder: &Holder| holder.id == id && holder.position == Position::InTurn;
        if !self.holders.iter().any(leads) {
            return;
        }
        let (calls, turn) = (
            self.holders.len(),
            self.last_turn.max(now.since(self.began)),
        );
        for before in calls..(calls * 2).min(SHARED_MAX) {
            let end = now + turn * (before as u32 + 1);
            match self.exclusive.first(now + self.last_turn) {
                Some((id, claim))
                    if claim.can_follow
                        && now >= claim.since + FOLLOWER_AGE_MIN
                        && claim.due() >= end =>
                {
                    self.grant(id, &claim, now, woken);
                }
                _ => return,
            }
        }
    }

    /// Moves the limit of a call's turn. Returns `false` if it does not have the turn.
    pub(super) fn renew(&mut self, id: u64, limit: Instant) -> bool {
        let holder = self.holders.iter_mut().find(|holder| holder.id == id);
        holder.map(|holder| holder.limit = limit).is_some()
    }

    pub(super) fn leave(
        &mut self,
        id: u64,
        claim: &Claim,
        has_succeeded: bool,
        now: Instant,
        woken: &mut Vec<Waker>,
    ) {
        if let Some(index) = self.holders.iter().position(|holder| holder.id == id) {
            let took = now.since(self.holders.remove(index).began);
            // A turn without a commit may have been cut short.
            if has_succeeded || took > self.last_turn {
                self.last_turn = took;
            }
            if has_succeeded {
                self.cause = None;
                self.shortest_turn = Some(self.shortest_turn.unwrap_or(took).min(took));
                // The later calls of the turn were waiting behind this one in TiKV.
                for later in &mut self.holders[index..] {
                    later.limit = later.limit.max(now + claim.hold + took);
                }
            }
            if self.is_shared {
                self.adjust_shares(claim, took);
                self.shared_from = now + now.since(self.began).max(HOLD_MIN);
            }
        } else {
            self.waiters(claim.is_shared).remove(id, claim);
        }
        self.advance(now, woken);
    }

    /// Keeps the wait of writes in TiKV near an eighth of their timeout, however many clients send
    /// them. A slower write is not replaced, and a quicker one makes room for one more.
    fn adjust_shares(&mut self, claim: &Claim, took: Duration) {
        let queued = took.saturating_sub(self.shortest_turn.unwrap_or_default());
        self.unused_shares = match claim.deadline {
            Some(deadline) if queued > deadline.since(claim.since) / 8 => {
                SHARED_MAX - self.holders.len().max(1)
            }
            _ => self.unused_shares.saturating_sub(1),
        };
    }

    /// Ends the turns that have exceeded their limit. If none is left, all waits end: the next
    /// calls may be stuck for the same reason, and their limits must not add up.
    pub(super) fn expire(&mut self, now: Instant, woken: &mut Vec<Waker>) {
        self.holders
            .retain(|holder| now < holder.limit + holder.grace);
        if self.limit() <= Some(now) {
            std::mem::take(&mut self.exclusive).release(woken);
        }
        match self.is_empty() {
            true => std::mem::take(self).shared.release(woken),
            false => self.advance(now, woken),
        }
    }

    fn advance(&mut self, now: Instant, woken: &mut Vec<Waker>) {
        while let Some((id, claim)) = self.next(now) {
            self.grant(id, &claim, now, woken);
        }
    }

    /// The call that gets the turn now, or joins it.
    fn next(&mut self, now: Instant) -> Option<(u64, Claim)> {
        let end = now + self.last_turn;
        let exclusive = self.exclusive.first(end);
        if self.is_empty() {
            return exclusive
                .into_iter()
                .chain(self.shared.first(end))
                .min_by_key(|(_, claim)| {
                    let is_last_chance = !self.is_shared && claim.due() < end + self.last_turn * 2;
                    let goes_ahead = claim.is_shared && (now >= self.shared_from || is_last_chance);
                    (claim.due() < end, !goes_ahead, claim.since)
                });
        }
        if !self.is_shared || self.holders.len() + self.unused_shares >= SHARED_MAX {
            return None;
        }
        // In TiKV, it may have to wait for each of the others.
        let end = end + self.shortest_turn.unwrap_or_default() * self.holders.len() as u32;
        let shared = self
            .shared
            .first(end)
            .filter(|(_, claim)| claim.due() >= end);
        // Newer calls would make a shared turn endless.
        shared.filter(|(_, claim)| exclusive.is_none() || claim.since <= self.began)
    }

    fn grant(&mut self, id: u64, claim: &Claim, now: Instant, woken: &mut Vec<Waker>) {
        if let Some(waiter) = self.waiters(claim.is_shared).remove(id, claim) {
            woken.extend(waiter.waker);
        }
        let position = match self.is_empty() || claim.is_shared {
            true => Position::InTurn,
            false => Position::Following,
        };
        if self.is_empty() {
            (self.is_shared, self.began) = (claim.is_shared, now);
        }
        self.holders.push(Holder {
            id,
            began: now,
            limit: now + claim.hold,
            grace: LONE_WRITE_GRACE * u32::from(claim.is_lone_write && claim.is_shared),
            position,
        });
    }

    fn waiters(&mut self, is_shared: bool) -> &mut Waiters {
        match is_shared {
            true => &mut self.shared,
            false => &mut self.exclusive,
        }
    }
}

/// The calls that wait for one kind of turn.
#[derive(Default)]
struct Waiters {
    by_age: BTreeMap<(Instant, u64), Waiter>,
    /// Those that were too close to their deadline when they were next, by their due time.
    late: BTreeMap<(Instant, u64), Waiter>,
}

struct Waiter {
    id: u64,
    claim: Claim,
    waker: Option<Waker>,
}

impl Waiters {
    /// The oldest call that has time for a turn until `end`, or else the one with the most time.
    ///
    /// Under overload, strict order would give each turn to a call that is about to time out.
    fn first(&mut self, end: Instant) -> Option<(u64, Claim)> {
        while let Some(oldest) = self.by_age.first_entry()
            && oldest.get().claim.due() < end
        {
            let waiter = oldest.remove();
            self.late.insert((waiter.claim.due(), waiter.id), waiter);
        }
        // Turns may have become shorter since a call was found late.
        let in_time = self.late.range((end, 0)..).chain(&self.by_age).next();
        let (_, first) = in_time.or(self.late.last_key_value())?;
        Some((first.id, first.claim))
    }

    fn release(self, woken: &mut Vec<Waker>) {
        let all = self.by_age.into_values().chain(self.late.into_values());
        woken.extend(all.filter_map(|waiter| waiter.waker));
    }

    fn find(&mut self, id: u64, claim: &Claim) -> Option<&mut Waiter> {
        let by_age = self.by_age.get_mut(&(claim.since, id));
        by_age.or_else(|| self.late.get_mut(&(claim.due(), id)))
    }

    fn remove(&mut self, id: u64, claim: &Claim) -> Option<Waiter> {
        let by_age = self.by_age.remove(&(claim.since, id));
        by_age.or_else(|| self.late.remove(&(claim.due(), id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER: u64 = 1_000_000;

    /// A call: its start and its deadline in milliseconds, and whether it shares its turn.
    type Caller = (u64, u64, bool);

    fn claim((since, deadline, is_shared): Caller) -> Claim {
        Claim {
            since: Instant::from_millis(since),
            deadline: Some(Instant::from_millis(deadline)),
            hold: Duration::from_secs(1),
            is_shared,
            is_lone_write: false,
            can_follow: true,
        }
    }

    /// The calls enter at 100 ms, with their index as the id.
    fn queue_of(calls: &[Caller]) -> TurnQueue {
        let mut queue = TurnQueue::default();
        for (call, id) in calls.iter().zip(0..) {
            queue.enter(id, claim(*call), Instant::from_millis(100), &mut Vec::new());
        }
        queue
    }

    /// The calls that run together, in order. Each takes 10 ms.
    fn order(calls: &[Caller]) -> Vec<Vec<u64>> {
        let (mut queue, mut turns) = (queue_of(calls), Vec::new());
        while !queue.is_empty() {
            let ids = Vec::from_iter(queue.holders.iter().map(|holder| holder.id));
            let now = Instant::from_millis(110 + 10 * turns.len() as u64);
            for id in &ids {
                queue.leave(*id, &claim(calls[*id as usize]), true, now, &mut Vec::new());
            }
            turns.push(ids);
        }
        turns
    }

    #[test]
    fn the_oldest_call_with_enough_time_is_next() {
        for (waiting, expected) in [
            ([(3, NEVER), (1, NEVER), (2, NEVER)], [0, 2, 3, 1]),
            ([(0, 134), (1, NEVER), (2, NEVER)], [0, 1, 2, 3]),
            ([(0, 133), (1, NEVER), (2, NEVER)], [0, 2, 3, 1]),
            ([(0, 121), (0, 123), (0, 122)], [0, 2, 3, 1]),
        ] {
            let calls = [(0, NEVER)].into_iter().chain(waiting);
            let calls = Vec::from_iter(calls.map(|(since, deadline)| (since, deadline, false)));
            assert_eq!(order(&calls).concat(), expected, "{waiting:?}");
        }
    }

    #[test]
    fn shared_turns_go_ahead_but_not_each_time() {
        let (reader, blind, newer) = ((0, NEVER, false), (0, NEVER, true), (101, NEVER, true));
        let turns = order(&[reader, reader, blind, blind]);
        assert_eq!(turns, [&[0][..], &[2, 3], &[1]]);
        let turns = order(&[blind, newer, reader, newer, reader]);
        assert_eq!(turns, [&[0, 1][..], &[2], &[4], &[3]]);
        let sizes = Vec::from_iter(order(&[blind; 40]).iter().map(Vec::len));
        assert_eq!(sizes, [16, 16, 8]);
    }

    #[test]
    fn followers_double_while_they_have_time() {
        for (deadline, leader, expected) in [
            (NEVER, 0, [1, 2, 4, 8, 16, 16]),
            (4_500, 0, [1, 2, 3, 3, 3, 3]),
            (3_000, 0, [1; 6]),
            (NEVER, 1, [1; 6]),
        ] {
            let mut queue = queue_of(&[(0, deadline, false); 40]);
            let sizes = [950, 1_000, 1_050, 1_100, 1_150, 1_200].map(|now| {
                queue.add_followers(leader, Instant::from_millis(now), &mut Vec::new());
                queue.holders.len()
            });
            assert_eq!(sizes, expected, "{deadline}");
        }
    }

    #[test]
    fn a_commit_extends_the_limits_of_the_calls_behind_it() {
        let call = (0, NEVER, true);
        let mut queue = queue_of(&[call; 3]);
        queue.leave(
            1,
            &claim(call),
            true,
            Instant::from_millis(600),
            &mut Vec::new(),
        );
        let limits = queue.holders.iter().map(|it| it.limit.as_millis());
        assert_eq!(Vec::from_iter(limits), [1_100, 2_100]);
    }

    #[test]
    fn slow_lone_writes_release_other_writes_later() {
        let lone = Claim {
            is_lone_write: true,
            ..claim((0, NEVER, true))
        };
        let (mut queue, reader) = (TurnQueue::default(), claim((0, NEVER, false)));
        for (id, claim) in (0..17).map(|id| (id, lone)).chain([(17, reader)]) {
            queue.enter(id, claim, Instant::ZERO, &mut Vec::new());
        }
        for (now, expected) in [
            (999, [Position::Waiting; 2]),
            (1_000, [Position::Waiting, Position::Released]),
            (6_000, [Position::Released; 2]),
        ] {
            queue.expire(Instant::from_millis(now), &mut Vec::new());
            let position = |(id, claim)| queue.position(id, claim, Waker::noop());
            assert_eq!([(16, &lone), (17, &reader)].map(position), expected);
        }
    }

    #[test]
    fn a_write_that_has_queued_for_long_is_not_replaced() {
        let call = (0, 1_600, true);
        let mut queue = queue_of(&[call; 40]);
        for (id, now, calls) in [
            (0, 110, 16),
            (1, 310, 16),
            (2, 311, 15),
            (3, 312, 14),
            (17, 320, 15),
        ] {
            queue.leave(
                id,
                &claim(call),
                true,
                Instant::from_millis(now),
                &mut Vec::new(),
            );
            assert_eq!(queue.holders.len(), calls, "{now} ms");
        }
    }

    #[test]
    fn a_turn_over_its_limit_ends_all_waits() {
        let calls = [(0, NEVER, false), (1, NEVER, false), (2, NEVER, true)];
        let (mut queue, mut woken) = (queue_of(&calls), Vec::new());
        assert!(queue.renew(0, Instant::from_millis(2_000)));
        assert!(!queue.renew(1, Instant::from_millis(9_000)));
        let waiting = [Position::InTurn, Position::Waiting, Position::Waiting];
        for (now, expected) in [(1_999, waiting), (2_000, [Position::Released; 3])] {
            queue.expire(Instant::from_millis(now), &mut woken);
            let position = |id| queue.position(id, &claim(calls[id as usize]), Waker::noop());
            assert_eq!([0, 1, 2].map(position), expected);
        }
        assert!(queue.is_empty() && woken.len() == 2);
    }
}
