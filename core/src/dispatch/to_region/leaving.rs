//! Decides which checks a request without a useful response starts, and when it is sent to another
//! store. No I/O and no clock.

use std::time::Duration;

use crate::cluster::{CHECK_INTERVAL, OVERDUE};
use crate::driver::perform::{DROPPED_LATE, OVERDUE_AFTER};
use crate::plant;
use crate::wire::Command;
use crate::wire::command::WhenOverdue;

/// Most connections open within this time, so that they cause no check.
const CONNECT_TIME: Duration = Duration::from_millis(200);
/// The time for which a read of many keys causes no check.
const SCAN_TIME: Duration = Duration::from_secs(1);
/// A check is awaited for this multiple of its expected time, plus [`CHECK_WAIT_MARGIN`].
const CHECK_WAIT_FACTOR: u32 = 10;
const CHECK_WAIT_MARGIN: Duration = Duration::from_millis(10);
/// If an attempt ends within this multiple of its wait for a check, the wait counts as the cause
/// of its timeout or cancellation.
const LOST_TIME_FACTOR: u32 = 10;

/// The state of the last attempt. It decides whether the end of the request starts a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LastAttempt {
    /// No check is needed: no attempt was sent, the attempt has shown no problem with its route, or
    /// the check has started already.
    Settled,
    /// The first attempt waits for the check of its route.
    AwaitsCheck,
    InFlight,
    TimedOut,
    /// The attempt has failed otherwise.
    Failed,
}

/// The state of an attempt and its route.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RouteFacts {
    /// The time since the attempt was sent.
    pub(super) waited: Duration,
    /// The time for which the attempt has waited for a check before it was sent to a suspected store.
    pub(super) check_wait: Duration,
    /// The request has had no connection so far.
    pub(super) is_unsent: bool,
    pub(super) is_at_suspect: bool,
    pub(super) needs_leader: bool,
    /// The request has tried a follower, since the cached leader has failed it. It often has little
    /// time left then, so a missing response says nothing about that store.
    pub(super) is_follower_fallback: bool,
    /// This read, or the next one with its options, could avoid an unresponsive store.
    pub(super) may_use_replicas: bool,
    pub(super) may_forward: bool,
    pub(super) has_new_address: bool,
    /// The request needs the leader, and the leader is on another store.
    pub(super) has_new_leader: bool,
    /// Its store is unresponsive or lost.
    pub(super) is_out_of_service: bool,
    /// The request is a read that another replica could serve, and such a replica is in service.
    pub(super) has_alternative: bool,
}

/// The checks to start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Checks {
    /// Whether the store has failed to respond as a leader, so that it is suspected.
    pub(super) is_missed: bool,
    /// Asks the other replicas, and PD, who leads.
    pub(super) leader: bool,
    /// Sends the store a test read.
    pub(super) reads: bool,
    /// Asks PD for the store's address. That of a deleted pod drops packets, so no error would show
    /// that it has changed.
    pub(super) address: bool,
    /// Sends a health check. Only its failure begins the forwarding, or changes the store for that.
    pub(super) health: bool,
}

/// The next step of an attempt that is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StallStep {
    /// A healthy store may need this much more time.
    Wait(Duration),
    /// Starts these checks, and decides again when one has ended.
    Check(Checks),
    /// Starts these checks for later requests, and takes the better route. A request that
    /// [stays](WhenOverdue::Stays) does so only if it can still be withdrawn.
    Leave(Checks),
}

/// The consequence of an attempt that has ended without a useful response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterAttempt {
    Check(Checks),
    /// Lets the next request go to the leader at once. Otherwise the checks themselves could make
    /// all calls with a tight limit fail, and no response would ever end the suspicion.
    ClearSuspicion,
}

/// The time for which a request waits for the check of a suspected store before it is sent. The
/// store may well serve the request. So it waits only for a check that is `expected` to end soon, and
/// for at most half a round or a quarter of the time that its call has `left`.
pub(super) fn time_for_check(expected: Duration, left: Duration) -> Option<Duration> {
    let limit = (CHECK_INTERVAL / 2).min(left / 4);
    (expected < limit).then(|| limit.min(expected * CHECK_WAIT_FACTOR + CHECK_WAIT_MARGIN))
}

impl WhenOverdue {
    #[inline]
    pub(super) fn of(command: &Command) -> Self {
        match command.when_overdue() {
            Self::Stays => plant!(ResendRawWrites => Self::FollowsLeader, else Self::Stays),
            other => other,
        }
    }

    pub(super) fn next_step(self, facts: RouteFacts) -> StallStep {
        let usual_time = match self {
            _ if facts.is_unsent => CONNECT_TIME,
            // This is longer than the time for which a store lets a request wait for a lock.
            Self::FollowsLeaderAfterWait => OVERDUE,
            Self::LeavesUnresponsive => SCAN_TIME,
            Self::Stays | Self::FollowsLeader => OVERDUE_AFTER,
        };
        let is_delayed = facts.waited >= usual_time;
        if !is_delayed && !facts.is_at_suspect {
            return StallStep::Wait(usual_time - facts.waited);
        }

        // The delay of a scan alone is no sign of a fault: it may be expensive.
        let may_be_running =
            self == Self::LeavesUnresponsive && !facts.is_unsent && !facts.is_out_of_service;
        let of_store = Checks {
            is_missed: is_delayed
                && facts.needs_leader
                && !facts.is_follower_fallback
                && !may_be_running,
            reads: is_delayed && facts.may_use_replicas,
            ..Checks::default()
        };
        let is_outdated = facts.has_new_address || facts.has_new_leader;
        let has_better_replica = is_delayed && facts.is_out_of_service && facts.has_alternative;
        if (is_outdated && !may_be_running) || has_better_replica {
            return StallStep::Leave(of_store);
        }
        StallStep::Check(Checks {
            leader: facts.needs_leader && !facts.has_new_leader,
            // A scan leaves a former leader only if that fails the test.
            reads: of_store.reads || (is_delayed && facts.has_new_leader),
            address: facts.is_unsent,
            ..of_store
        })
    }
}

impl LastAttempt {
    /// The consequence of a timeout, or of the end of the request in this state. The request has
    /// not tried all replicas, so the next one would take the same route.
    pub(super) fn consequence(self, facts: RouteFacts) -> AfterAttempt {
        let missed = Checks {
            is_missed: facts.needs_leader && !facts.is_follower_fallback,
            leader: facts.needs_leader,
            ..Checks::default()
        };
        let checks = match self {
            Self::Settled => Checks::default(),
            Self::AwaitsCheck => return AfterAttempt::ClearSuspicion,
            _ if facts.waited < facts.check_wait * LOST_TIME_FACTOR => {
                return AfterAttempt::ClearSuspicion;
            }
            Self::InFlight if facts.waited < DROPPED_LATE => Checks::default(),
            Self::InFlight => Checks {
                reads: facts.may_use_replicas,
                health: facts.may_forward,
                ..missed
            },
            Self::TimedOut => Checks {
                reads: facts.may_use_replicas,
                address: facts.is_unsent,
                ..missed
            },
            Self::Failed => missed,
        };
        AfterAttempt::Check(checks)
    }
}

#[cfg(test)]
mod tests {
    use super::WhenOverdue::*;
    use super::*;

    #[test]
    fn a_request_waits_only_for_a_check_that_ends_soon() {
        let ms = Duration::from_millis;
        for (expected, left, wait) in [
            (1, 9_000, Some(20)),
            (100, 9_000, Some(250)),
            (250, 9_000, None),
            (5, 100, Some(25)),
            (25, 100, None),
        ] {
            let time = time_for_check(ms(expected), ms(left));
            assert_eq!(time, wait.map(ms), "{expected} {left}");
        }
    }

    fn facts(waited_ms: u64, words: &str) -> RouteFacts {
        let has = |word| words.split(' ').any(|it| it == word);
        RouteFacts {
            waited: Duration::from_millis(waited_ms),
            check_wait: Duration::from_millis(if has("after-check") { 20 } else { 0 }),
            is_unsent: has("unsent"),
            is_at_suspect: has("suspect"),
            needs_leader: !has("replica"),
            is_follower_fallback: has("fallback"),
            may_use_replicas: has("replica") || has("mixed"),
            may_forward: has("forward"),
            has_new_address: has("new-address"),
            has_new_leader: has("new-leader"),
            is_out_of_service: has("out-of-service"),
            has_alternative: has("replica"),
        }
    }

    fn checks(words: &str) -> Checks {
        Checks {
            is_missed: words.contains("missed"),
            leader: words.contains("leader"),
            reads: words.contains("reads"),
            address: words.contains("address"),
            health: words.contains("health"),
        }
    }

    #[test]
    fn a_stalled_attempt_waits_is_checked_and_leaves_only_for_a_better_route() {
        let wait = |ms| StallStep::Wait(Duration::from_millis(ms));
        let check = |words| StallStep::Check(checks(words));
        let leave = |words| StallStep::Leave(checks(words));
        let get = FollowsLeader;
        let lock = FollowsLeaderAfterWait;
        let scan = LeavesUnresponsive;
        for (request, waited_ms, words, expected) in [
            (get, 0, "unsent", wait(200)),
            (get, 200, "unsent", check("missed leader address")),
            (Stays, 200, "unsent new-address", leave("missed")),
            (get, 700, "new-leader", wait(50)),
            (get, 0, "suspect", check("leader")),
            (get, 0, "suspect new-leader", leave("")),
            (get, 750, "", check("missed leader")),
            (get, 750, "out-of-service", check("missed leader")),
            (get, 750, "fallback", check("leader")),
            (get, 750, "new-leader", leave("missed")),
            (get, 750, "new-leader mixed", leave("missed reads")),
            (get, 750, "replica", check("reads")),
            (get, 750, "replica out-of-service", leave("reads")),
            (lock, 750, "", StallStep::Wait(OVERDUE - OVERDUE_AFTER)),
            (scan, 750, "", wait(250)),
            (scan, 1_000, "", check("leader")),
            (scan, 1_000, "new-leader", check("reads")),
            (scan, 200, "new-leader unsent", leave("missed")),
            (scan, 1_000, "new-leader out-of-service", leave("missed")),
            (scan, 1_000, "replica out-of-service", leave("reads")),
        ] {
            let step = request.next_step(facts(waited_ms, words));
            assert_eq!(step, expected, "{request:?} {waited_ms} {words}");
        }
    }

    #[test]
    fn an_attempt_that_has_had_enough_time_starts_checks_when_it_ends() {
        use LastAttempt::*;

        let check = |words| AfterAttempt::Check(checks(words));
        for (state, waited_ms, words, expected) in [
            (Settled, 900, "after-check", check("")),
            (AwaitsCheck, 0, "", AfterAttempt::ClearSuspicion),
            (InFlight, 49, "", check("")),
            (InFlight, 50, "", check("missed leader")),
            (InFlight, 50, "forward", check("missed leader health")),
            (InFlight, 50, "replica", check("reads")),
            (InFlight, 199, "after-check", AfterAttempt::ClearSuspicion),
            (TimedOut, 199, "after-check", AfterAttempt::ClearSuspicion),
            (TimedOut, 200, "after-check", check("missed leader")),
            (TimedOut, 10, "unsent", check("missed leader address")),
            (TimedOut, 10, "fallback", check("leader")),
            (TimedOut, 10, "replica forward", check("reads")),
            (Failed, 10, "", check("missed leader")),
            (Failed, 10, "replica", check("")),
        ] {
            let consequence = state.consequence(facts(waited_ms, words));
            assert_eq!(consequence, expected, "{state:?} {waited_ms} {words}");
        }
    }
}
