//! The times at which a call on a busy key changes its behaviour. No I/O, no clock.
//!
//! Under overload, strict order would give each turn to a call that is about to time out, and a
//! commit that is in flight at the deadline is undetermined. So a call gives way before that:
//!
//! | time left | the call |
//! |---|---|
//! | a quarter of its spare time, plus one run | is late: it goes last, and reserves no keys |
//! | a sixth of it, plus one run | leaves TiKV's queue, which ignores deadlines |
//! | a tenth of it | sends no commit |
//!
//! The spare time is the timeout less two runs of the closure. It depends on no other call.

use std::time::Duration;

use super::queue::Rank;
use crate::base::Instant;

/// The age at which every call is old.
const OLD_AGE: Duration = Duration::from_secs(1);
/// Longer timeouts get the margins of this one, since a commit takes no longer for them.
const SPARE_MAX: Duration = Duration::from_secs(10);
/// See [`Schedule::delay_after_locks`].
const DELAY_MAX: Duration = Duration::from_millis(20);

/// The times of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Schedule {
    pub(crate) since: Instant,
    pub(crate) deadline: Option<Instant>,
    /// The time from the start of an attempt to that of its commit.
    pub(crate) run: Duration,
    /// For a group commit, the time at which the first of its calls is old.
    pub(crate) member_old_from: Option<Instant>,
}

impl Schedule {
    pub(crate) fn new(since: Instant, deadline: Option<Instant>) -> Self {
        Schedule {
            since,
            deadline,
            run: Duration::ZERO,
            member_old_from: None,
        }
    }

    /// The schedule of a pessimistic call, whose closure has not run yet. It gets a fifth of the
    /// time.
    pub(crate) fn before_first_lock(now: Instant, deadline: Instant) -> Self {
        Schedule {
            run: deadline.since(now).min(SPARE_MAX) / 5,
            ..Schedule::new(now, Some(deadline))
        }
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.deadline
            .map_or(Duration::MAX, |at| at.since(self.since))
    }

    /// The time from which the call takes locks.
    pub(crate) fn old_from(&self) -> Instant {
        let own = || self.since + OLD_AGE.min(self.timeout() / 4);
        self.member_old_from.unwrap_or_else(own)
    }

    /// Whether the call has waited long enough to use its client's priority in TiKV's queue.
    pub(crate) fn may_use_priority(&self, now: Instant) -> bool {
        now >= self.since + OLD_AGE
    }

    /// The delay before an old call returns from a commit under locks. Its caller is the first to
    /// learn of that commit. If it began again at once, it would win every race from then on, and
    /// writers without locks would never commit.
    pub(crate) fn delay_after_locks(&self, now: Instant) -> Duration {
        match now >= self.since + OLD_AGE && !self.is_late(now) {
            true => self.run.min(DELAY_MAX),
            false => Duration::ZERO,
        }
    }

    pub(crate) fn late_from(&self) -> Option<Instant> {
        self.before_deadline(self.run, 4)
    }

    pub(crate) fn is_late(&self, now: Instant) -> bool {
        self.late_from().is_some_and(|at| now >= at)
    }

    pub(crate) fn rank(&self, now: Instant) -> Rank {
        match self.deadline {
            Some(deadline) if self.is_late(now) => Rank::Late(std::cmp::Reverse(deadline)),
            _ => Rank::InTime(self.since),
        }
    }

    pub(crate) fn end_of_lock_wait(&self) -> Option<Instant> {
        self.before_deadline(self.run, 6)
    }

    pub(crate) fn may_commit(&self, now: Instant) -> bool {
        self.before_deadline(Duration::ZERO, 10)
            .is_none_or(|at| now < at)
    }

    /// The time at which `run` and one of so many `shares` are left.
    fn before_deadline(&self, run: Duration, shares: u32) -> Option<Instant> {
        let timeout = self.deadline?.since(self.since);
        let spare = timeout.saturating_sub(self.run * 2).min(SPARE_MAX);
        Some(self.since + timeout.saturating_sub(run + spare / shares))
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
            let schedule = Schedule {
                since: Instant::ZERO,
                deadline: Some(Instant::from_millis(timeout)),
                run: Duration::from_millis(run),
                member_old_from: None,
            };
            let no_commit = (0..)
                .map(Instant::from_millis)
                .find(|at| !schedule.may_commit(*at));
            let times = [
                Some(schedule.old_from()),
                schedule.late_from(),
                schedule.end_of_lock_wait(),
                no_commit,
            ];
            assert_eq!(times.map(|it| it.unwrap().as_millis()), expected);
        }
    }
}
