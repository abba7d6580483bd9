//! The wrong transitions of the planted bugs.

use super::{CommitEvent, Phase, Step};
use crate::base::Timestamp;
use crate::base::planted_bug::{Bug, planted};

pub(super) fn transition(
    phase: &Phase,
    event: &CommitEvent,
    start_ts: Timestamp,
) -> Option<(Phase, Step)> {
    use {CommitEvent::*, Phase::*, Step::*};
    let step = match (phase, event) {
        (Prewriting, Prewritten) if planted(Bug::CommitWithoutTimestamp) => {
            let ts = start_ts.next();
            return Some((CommittingPrimary(ts), CommitPrimary(ts)));
        }
        (_, CommitTs(ts)) if planted(Bug::AcknowledgeBeforeCommit) => Finish(*ts),
        (CommittingPrimary(ts), PrimaryCommitted) if planted(Bug::SecondariesAtAnotherTime) => {
            Finish(ts.next())
        }
        (_, PrewriteUncertain(e) | PrimaryUncertain(e)) if planted(Bug::FailAfterLostCommit) => {
            RollBack(e.clone())
        }
        (CommittingPrimary(ts), PrimaryUncertain(_)) if planted(Bug::SucceedAfterLostCommit) => {
            Finish(*ts)
        }
        _ => return None,
    };
    Some((Ended, step))
}
