//! Decides the cause of a member's timeout. A member sends no write itself, and often has no group
//! when its time ends. So the cause is what has delayed its group, or the groups before it.

use super::rules::contended_key;
use super::slow_group::GroupStage;
use crate::base::Error;

/// The cause that the error of a timeout names.
#[derive(Debug, PartialEq)]
pub(crate) enum TimeoutCause {
    /// Other calls or another transaction use the member's key. The error, if any, is the conflict
    /// with the other transaction.
    Key(Option<Error>),
    /// A server has failed with this error.
    Failure(Error),
    /// PD has not responded.
    Pd,
    /// The store has not responded.
    Store,
}

/// The facts about a member's wait, from the most to the least certain.
#[derive(Debug, Default)]
pub(crate) struct WaitFacts {
    /// The error of the leader of the member's region, or of PD, if the client can't reach that
    /// server.
    pub(crate) lost_server: Option<Error>,
    /// The cause of the last backoff of the group that has its key.
    pub(super) backoff: Option<Error>,
    /// The last failure of the store in any group, unless the store has served a group since.
    pub(super) store_failure: Option<Error>,
    /// The last conflict or lock of its key since a commit.
    pub(super) conflict: Option<Error>,
    /// The cause of the last timeout among the calls that take turns on its key.
    pub(crate) turn_cause: Option<Error>,
    /// Whether other calls have committed its key in the second half of its wait.
    pub(super) is_overloaded: bool,
    /// The request for which a slow group has waited last, unless a group has had a result since.
    pub(super) slow_stage: Option<GroupStage>,
    /// Whether its key is stuck. Without any of the errors above, the member waits for a turn.
    pub(super) is_stuck: bool,
    /// The stage of the group for which the member waits now. That stage may have only just begun.
    pub(super) stage: Option<GroupStage>,
}

impl WaitFacts {
    pub(crate) fn cause(self) -> TimeoutCause {
        let errors = [
            self.lost_server,
            self.backoff,
            self.store_failure,
            self.conflict,
            self.turn_cause,
        ];
        match errors.into_iter().flatten().next() {
            Some(error) if contended_key(&error).is_some() => {
                return TimeoutCause::Key(Some(error));
            }
            Some(error) => return TimeoutCause::Failure(error),
            None => {}
        }
        if self.is_overloaded || (self.is_stuck && self.slow_stage.is_none()) {
            return TimeoutCause::Key(None);
        }
        match self.slow_stage.or(self.stage) {
            Some(GroupStage::Timestamp) => TimeoutCause::Pd,
            Some(GroupStage::LocalWait | GroupStage::Retry) => TimeoutCause::Key(None),
            // Without any group, the member was too late to join one because the store was slow.
            Some(GroupStage::Read | GroupStage::Commit) | None => TimeoutCause::Store,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::TimeoutCause::{Failure, Key, Pd, Store};
    use super::*;
    use crate::base::WriteConflict;

    #[test]
    fn a_timeout_names_an_error_first_then_contention_then_a_slow_server() {
        let lock = Error::WriteConflict(WriteConflict::new("k".into(), 1.into(), 2.into()).into());
        let failure = Error::protocol("busy");
        for (known, expected) in [
            ("lost, conflict", Failure(failure.clone())),
            ("lock backoff, store failure", Key(Some(lock.clone()))),
            ("store failure, conflict", Failure(failure.clone())),
            ("conflict, slow store", Key(Some(lock.clone()))),
            ("turn cause, stuck", Failure(failure.clone())),
            ("overloaded, slow store", Key(None)),
            ("stuck, slow store", Store),
            ("stuck, new group", Key(None)),
            ("slow store, new group", Store),
            ("new group", Pd),
            ("", Store),
        ] {
            let has = |fact| known.contains(fact);
            let facts = WaitFacts {
                lost_server: has("lost").then(|| failure.clone()),
                backoff: has("lock backoff").then(|| lock.clone()),
                store_failure: has("store failure").then(|| failure.clone()),
                conflict: has("conflict").then(|| lock.clone()),
                turn_cause: has("turn cause").then(|| failure.clone()),
                is_overloaded: has("overloaded"),
                slow_stage: has("slow store").then_some(GroupStage::Commit),
                is_stuck: has("stuck"),
                stage: has("new group").then_some(GroupStage::Timestamp),
            };
            assert_eq!(facts.cause(), expected, "{known}");
        }
    }
}
