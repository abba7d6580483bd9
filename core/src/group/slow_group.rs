//! The decisions about a group that takes long. Its task checks it at intervals.
//!
//! A group that is only slow is left alone. Any other way to its keys would be as slow, and would
//! add to the load of the store. The decisions are for groups that wait for something which other
//! calls do not need.

use std::time::Duration;

use super::rules::{GroupOrigin, RESPONSE_WAIT};

/// The longest time for which a group keeps its slot, so that a slow store does not double the
/// latency. Also the first interval between its checks.
const SLOT_TIME: Duration = Duration::from_millis(50);

/// The age of a group's task at which the group is checked next. The interval grows after a while,
/// so that the groups in a long outage cost little.
pub(crate) fn next_check(age: Duration) -> Duration {
    if age < RESPONSE_WAIT {
        age + SLOT_TIME
    } else {
        age + age / 8
    }
}

/// The step for which a group is waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroupStage {
    /// Its first timestamp.
    Timestamp,
    /// The values for its closures, or the closures.
    Read,
    /// The requests of its commit.
    Commit,
    /// Another call of its client, which has the turn or the latch.
    LocalWait,
    /// Its next attempt, after it has lost one to another transaction.
    Retry,
}

/// The reason for which a request backs off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BackoffCause {
    /// Another transaction has locked a key.
    Lock,
    /// The store is busy, full or unavailable.
    Store,
}

/// A group at one of its checks.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlowGroup {
    pub(super) stage: GroupStage,
    pub(super) origin: GroupOrigin,
    /// The time since the group got its keys. A restart does not reset this time.
    pub(super) age: Duration,
    /// The time since the group last started or restarted.
    pub(super) task_age: Duration,
    /// The time since its attempt has got its timestamp; zero without one.
    pub(super) attempt_age: Duration,
    /// The cause of the last backoff in its attempt.
    pub(super) backoff: Option<BackoffCause>,
    /// The shortest timeout of the calls that wait for its keys.
    pub(super) waiter_timeout: Duration,
    /// Whether another group has committed one of its keys since its attempt began.
    pub(super) is_overtaken: bool,
}

/// The decision about a slow group's attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlowVerdict {
    Continue,
    /// The attempt continues, but the puts and deletes of keys that it does not read get a group of
    /// their own. They need no read.
    SplitOffWrites,
    /// If the attempt can be stopped, its members wait for other groups.
    Dissolve,
    /// If the attempt can be stopped, the group starts again with the same members.
    Restart,
}

impl SlowGroup {
    /// Whether the group's keys are stuck: the group can't write them now, but they can be read.
    pub(super) fn is_stuck(&self) -> bool {
        match self.stage {
            GroupStage::Commit => self.backoff.is_some(),
            GroupStage::LocalWait => true,
            GroupStage::Timestamp | GroupStage::Read | GroupStage::Retry => false,
        }
    }

    /// Whether an update with this timeout reads its key itself although the key is not stuck. The
    /// update has too little time left for another group, and needs no group if it writes nothing.
    pub(super) fn is_too_slow_for(&self, timeout: Duration) -> bool {
        let has_read = !matches!(self.stage, GroupStage::Timestamp | GroupStage::Read);
        has_read && self.age >= RESPONSE_WAIT.min(timeout / 4 * 3)
    }

    /// Whether the store seems to be silent, given the shortest timeout of the group's members. The
    /// silence then explains timeouts better than an earlier error or conflict does.
    pub(super) fn is_silent(&self, member_timeout: Duration) -> bool {
        let has_request = matches!(self.stage, GroupStage::Read | GroupStage::Commit);
        let is_overdue = self.attempt_age >= RESPONSE_WAIT.min(member_timeout / 2);
        has_request && self.backoff.is_none() && is_overdue
    }

    /// Whether later calls on the group's keys go ahead. While the group backs off, those calls
    /// might succeed. Otherwise they would only conflict with the group, or wait for the same turn.
    pub(super) fn releases_keys(&self) -> bool {
        let backs_off = self.backoff.is_some() || self.stage == GroupStage::Retry;
        self.age >= RESPONSE_WAIT || (backs_off && self.age >= self.waiter_timeout / 4)
    }

    pub(super) fn verdict(&self) -> SlowVerdict {
        let has_restarted = self.origin == GroupOrigin::RestartAfterStop;
        match self.backoff {
            // After its backoff, the attempt would only conflict.
            Some(_) if self.is_overtaken => SlowVerdict::Dissolve,
            // The timeout of another call has made its members begin their backoff again.
            Some(BackoffCause::Store) if has_restarted && self.task_age >= RESPONSE_WAIT => {
                SlowVerdict::Restart
            }
            _ => match self.stage {
                GroupStage::Read => SlowVerdict::SplitOffWrites,
                _ => SlowVerdict::Continue,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::BackoffCause::{Lock, Store};
    use super::GroupStage::{Commit, LocalWait, Read, Retry, Timestamp};
    use super::SlowVerdict::{Continue, Dissolve, Restart, SplitOffWrites};
    use super::*;

    /// The timeout of all calls.
    const TIMEOUT: Duration = Duration::from_millis(400);

    fn group(stage: GroupStage, age_ms: u64, backoff: Option<BackoffCause>) -> SlowGroup {
        SlowGroup {
            stage,
            origin: GroupOrigin::Queue,
            age: Duration::from_millis(age_ms),
            task_age: Duration::from_millis(age_ms),
            attempt_age: Duration::from_millis(age_ms),
            backoff,
            waiter_timeout: TIMEOUT,
            is_overtaken: false,
        }
    }

    #[test]
    fn a_group_that_is_only_slow_keeps_its_keys_and_its_updates() {
        for (stage, age_ms, backoff, expected) in [
            (Commit, 199, None, ""),
            (Commit, 200, None, "silent"),
            (Commit, 300, None, "too slow, silent"),
            (Commit, 1_000, None, "too slow, silent, releases"),
            (Commit, 99, Some(Lock), "stuck"),
            (Commit, 100, Some(Store), "stuck, releases"),
            (Timestamp, 999, None, ""),
            (Read, 999, None, "silent"),
            (Read, 999, Some(Store), "releases"),
            (LocalWait, 299, None, "stuck"),
            (Retry, 99, None, ""),
            (Retry, 300, None, "too slow, releases"),
        ] {
            let slow = group(stage, age_ms, backoff);
            let decisions = [
                slow.is_stuck().then_some("stuck"),
                slow.is_too_slow_for(TIMEOUT).then_some("too slow"),
                slow.is_silent(TIMEOUT).then_some("silent"),
                slow.releases_keys().then_some("releases"),
            ];
            let found = Vec::from_iter(decisions.into_iter().flatten()).join(", ");
            assert_eq!(found, expected, "{slow:?}");
        }
    }

    #[test]
    fn only_a_group_that_backs_off_is_stopped() {
        for (history, stage, age_ms, backoff, expected) in [
            ("", Commit, 9_000, Some(Store), Continue),
            ("", Read, 50, None, SplitOffWrites),
            ("overtaken", Commit, 50, None, Continue),
            ("overtaken", Commit, 50, Some(Lock), Dissolve),
            ("restarted", Commit, 950, Some(Store), Continue),
            ("restarted", Commit, 1_000, Some(Store), Restart),
            ("restarted", Commit, 1_000, Some(Lock), Continue),
        ] {
            let mut slow = group(stage, age_ms, backoff);
            slow.is_overtaken = history == "overtaken";
            if history == "restarted" {
                slow.origin = GroupOrigin::RestartAfterStop;
            }
            assert_eq!(slow.verdict(), expected, "{slow:?}");
        }
    }
}
