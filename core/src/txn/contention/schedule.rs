//! The times at which a call on a busy key changes its behaviour. No I/O, no clock.
//!
//! Under overload, strict order would give each turn to a call that is about to time out, and a
//! commit that is in flight at the deadline is undetermined. So a call gives way before that:
//!
//! | time left | the call |
//! |---|---|
//! | a quarter of its spare time, plus one run | is late: it goes last, and takes no locks |
//! | a sixth of it, plus one run | leaves TiKV's queue, which ignores deadlines |
//! | a tenth of it | sends no commit |
//!
//! The spare time is the timeout less two runs of the closure, and at most 10 s. It depends on no
//! other call.

use std::cmp::Reverse;
use std::time::Duration;

use super::queue::Rank;
use super::tuning::{
    DELAY_AFTER_LOCKS_MAX, END_OF_LOCK_WAIT_DIVISOR, LATE_DIVISOR, NO_COMMIT_DIVISOR, OLD_AGE,
    OLD_DIVISOR, SPARE_MAX, UNKNOWN_RUN_DIVISOR,
};
use crate::base::Instant;

/// The times of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Schedule {
    pub(crate) since: Instant,
    pub(crate) deadline: Option<Instant>,
    /// The shortest time from the start of an attempt to that of its commit. Longer attempts may
    /// have waited for locks.
    shortest_run: Option<Duration>,
    /// For a group commit, the time at which the first of its calls is old.
    member_old_from: Option<Instant>,
}

impl Schedule {
    pub(crate) fn new(since: Instant, deadline: Option<Instant>) -> Self {
        Schedule {
            since,
            deadline,
            shortest_run: None,
            member_old_from: None,
        }
    }

    /// The schedule of a pessimistic call, whose closure has not run yet.
    pub(crate) fn before_first_lock(now: Instant, deadline: Instant) -> Self {
        Schedule {
            shortest_run: Some(deadline.since(now).min(SPARE_MAX) / UNKNOWN_RUN_DIVISOR),
            ..Schedule::new(now, Some(deadline))
        }
    }

    /// The schedule of calls that share their attempts; `None` without any. They are old as soon as
    /// one of them is. All other times are those of the call with the last deadline, since the
    /// group is of use until then. So a group that keeps admitting calls stays young in the queues
    /// for turns, and does not starve the calls that wait there alone.
    pub(crate) fn of_group(members: impl Iterator<Item = Schedule> + Clone) -> Option<Self> {
        let member_old_from = members.clone().map(|member| member.old_from()).min();
        let last = members.max_by_key(|member| member.deadline.unwrap_or(Instant::FAR_FUTURE))?;
        Some(Schedule {
            member_old_from,
            ..last
        })
    }

    pub(super) fn with_run_of(self, other: &Schedule) -> Self {
        Schedule {
            shortest_run: other.shortest_run,
            ..self
        }
    }

    pub(super) fn note_run(&mut self, took: Duration) {
        self.shortest_run = Some(self.shortest_run.unwrap_or(took).min(took));
    }

    /// The time that an attempt needs before its commit.
    pub(super) fn run(&self) -> Duration {
        self.shortest_run.unwrap_or_default()
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.time_left(self.since)
    }

    pub(super) fn time_left(&self, now: Instant) -> Duration {
        self.deadline
            .map_or(Duration::MAX, |deadline| deadline.since(now))
    }

    /// The time from which the call takes locks.
    pub(super) fn old_from(&self) -> Instant {
        let own = || self.since + OLD_AGE.min(self.timeout() / OLD_DIVISOR);
        self.member_old_from.unwrap_or_else(own)
    }

    /// Whether the call has waited long enough to use its client's priority in TiKV's queue.
    pub(super) fn may_use_priority(&self, now: Instant) -> bool {
        now >= self.since + OLD_AGE
    }

    /// The delay before a call that has needed a second returns from a commit under locks. Its
    /// caller is the first to learn of that commit. If it began again at once, it would win every
    /// race from then on, and writers without locks would never commit.
    pub(super) fn delay_after_locks(&self, now: Instant) -> Duration {
        if now < self.since + OLD_AGE || self.is_late(now) {
            return Duration::ZERO;
        }
        self.run().min(DELAY_AFTER_LOCKS_MAX)
    }

    pub(crate) fn late_from(&self) -> Option<Instant> {
        self.before_deadline(self.run(), LATE_DIVISOR)
    }

    pub(super) fn is_late(&self, now: Instant) -> bool {
        self.late_from().is_some_and(|late_from| now >= late_from)
    }

    /// The next time at which the call becomes old or late, or else its deadline.
    pub(crate) fn next_change(&self, now: Instant) -> Option<Instant> {
        let changes = self.late_from().into_iter().chain([self.old_from()]);
        changes.filter(|at| now < *at).min().or(self.deadline)
    }

    pub(crate) fn rank(&self, now: Instant) -> Rank {
        match self.deadline {
            Some(deadline) if self.is_late(now) => Rank::Late(Reverse(deadline)),
            _ => Rank::InTime(self.since),
        }
    }

    pub(crate) fn end_of_lock_wait(&self) -> Option<Instant> {
        self.before_deadline(self.run(), END_OF_LOCK_WAIT_DIVISOR)
    }

    pub(crate) fn may_commit(&self, now: Instant) -> bool {
        self.before_deadline(Duration::ZERO, NO_COMMIT_DIVISOR)
            .is_none_or(|end| now < end)
    }

    /// The time at which `run` and the spare time divided by `divisor` are left.
    fn before_deadline(&self, run: Duration, divisor: u32) -> Option<Instant> {
        let timeout = self.deadline?.since(self.since);
        let spare = timeout.saturating_sub(self.run() * 2).min(SPARE_MAX);
        Some(self.since + timeout.saturating_sub(run + spare / divisor))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_margins_are_shares_of_the_time_that_a_call_can_wait() {
        // The times at which it is old, is late, leaves TiKV's queue, and sends no commit.
        for (timeout, run, expected) in [
            (600, 0, [150, 450, 500, 540]),
            (1_000, 200, [250, 650, 700, 940]),
            (1_000, 600, [250, 400, 400, 1_000]),
            (60_000, 0, [1_000, 57_500, 58_333, 59_000]),
        ] {
            let mut schedule = Schedule::new(Instant::ZERO, Some(Instant::from_millis(timeout)));
            schedule.note_run(Duration::from_millis(run));
            let no_commit = (0..)
                .map(Instant::from_millis)
                .find(|at| !schedule.may_commit(*at));
            let times = [
                Some(schedule.old_from()),
                schedule.late_from(),
                schedule.end_of_lock_wait(),
                no_commit,
            ];
            assert_eq!(times.map(|time| time.unwrap().as_millis()), expected);
        }
    }

    #[test]
    fn a_group_is_old_with_its_first_call_and_ends_with_its_last() {
        let at = Instant::from_millis;
        for (calls, old_from, deadline) in [
            ([(0, Some(2_000)), (100, Some(500))], 200, Some(2_000)),
            ([(0, Some(400)), (100, None)], 100, None),
        ] {
            let calls = calls.map(|(since, deadline)| Schedule::new(at(since), deadline.map(at)));
            let group = Schedule::of_group(calls.into_iter()).unwrap();
            assert_eq!(group.old_from(), at(old_from));
            assert_eq!(group.deadline, deadline.map(at));
        }
    }

    #[test]
    fn only_a_call_that_has_needed_a_second_and_has_time_is_delayed_after_its_locks() {
        for (run, now, expected) in [(5, 999, 0), (5, 1_000, 5), (90, 1_000, 20), (5, 3_500, 0)] {
            let mut schedule = Schedule::new(Instant::ZERO, Some(Instant::from_millis(4_000)));
            schedule.note_run(Duration::from_millis(run));
            let delay = schedule.delay_after_locks(Instant::from_millis(now));
            assert_eq!(delay.as_millis(), expected, "{run}, {now}");
        }
    }
}
