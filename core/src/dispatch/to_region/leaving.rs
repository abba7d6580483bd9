//! Decides whether a request without a response is sent to another store. No I/O and no clock.

use crate::plant;
use crate::wire::Command;

/// The conditions under which a request that may have been sent is also sent to another store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WhenOverdue {
    /// The request is never resent. The second execution of a raw write could overwrite a later
    /// one.
    Stays,
    /// The request is resent once another store leads. It is cheap, and a second execution changes
    /// nothing.
    FollowsLeader,
    /// As `FollowsLeader`, but the request is overdue only after the time for which TiKV lets it
    /// wait for a lock.
    FollowsLeaderAfterWait,
    /// The request is resent only if its store is out of service. The read may be expensive, and a
    /// former leader completes a read that it has begun.
    LeavesUnresponsive,
}

/// The results of the checks of a route.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RouteFacts {
    /// The request still waits for its connection.
    pub(super) is_unsent: bool,
    /// The store has a new address, or the request needs the leader and the leader is on another
    /// store.
    pub(super) is_outdated: bool,
    /// Its store is unresponsive or lost.
    pub(super) is_out_of_service: bool,
    /// The request is a read that another replica could serve, and such a replica is in service.
    pub(super) has_alternative: bool,
}

impl WhenOverdue {
    #[inline]
    pub(super) fn of(command: &Command) -> Self {
        match command {
            Command::PessimisticLock(_) => Self::FollowsLeaderAfterWait,
            Command::Get(_)
            | Command::RawGet(_)
            | Command::RawGetKeyTtl(_)
            | Command::Prewrite(_)
            | Command::Flush(_) => Self::FollowsLeader,
            _ if command.maintains_locks() => Self::FollowsLeader,
            _ if command.is_read() => Self::LeavesUnresponsive,
            _ => plant!(ResendRawWrites => Self::FollowsLeader, else Self::Stays),
        }
    }

    /// Whether the request has a better route. A request that [stays](Self::Stays) takes that route
    /// only if it can still be withdrawn.
    pub(super) fn has_better_route(self, facts: RouteFacts) -> bool {
        if facts.is_out_of_service {
            return facts.is_outdated || facts.has_alternative;
        }
        facts.is_outdated && (facts.is_unsent || self != Self::LeavesUnresponsive)
    }
}

#[cfg(test)]
mod tests {
    use super::WhenOverdue::*;
    use super::*;

    #[test]
    fn an_overdue_request_is_resent_only_if_it_may_be_executed_twice() {
        for (command, expected) in [
            (Command::Get(Default::default()), FollowsLeader),
            (Command::Prewrite(Default::default()), FollowsLeader),
            (Command::Commit(Default::default()), FollowsLeader),
            (
                Command::PessimisticLock(Default::default()),
                FollowsLeaderAfterWait,
            ),
            (Command::Scan(Default::default()), LeavesUnresponsive),
            (Command::Coprocessor(Default::default()), LeavesUnresponsive),
            (Command::RawPut(Default::default()), Stays),
            (Command::RawBatchDelete(Default::default()), Stays),
            (Command::RawCompareAndSwap(Default::default()), Stays),
            (Command::DeleteRange(Default::default()), Stays),
        ] {
            assert_eq!(WhenOverdue::of(&command), expected, "{}", command.label());
        }
    }

    #[test]
    fn a_scan_that_was_sent_leaves_only_a_store_that_is_out_of_service() {
        for (words, of_get, of_scan) in [
            ("", false, false),
            ("unsent alternative", false, false),
            ("out-of-service", false, false),
            ("outdated", true, false),
            ("outdated unsent", true, true),
            ("outdated out-of-service", true, true),
            ("alternative out-of-service", true, true),
        ] {
            let facts = RouteFacts {
                is_unsent: words.contains("unsent"),
                is_outdated: words.contains("outdated"),
                is_out_of_service: words.contains("out-of-service"),
                has_alternative: words.contains("alternative"),
            };
            assert_eq!(FollowsLeader.has_better_route(facts), of_get, "{words}");
            assert_eq!(
                LeavesUnresponsive.has_better_route(facts),
                of_scan,
                "{words}"
            );
        }
    }
}
