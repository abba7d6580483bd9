//! The planted bug in the check that a region overlaps the range.

use std::collections::VecDeque;

use super::state::FeedStep;
use crate::base::Timestamp;
use crate::base::planted_bug::{Bug, planted};
use crate::feed::scope::{FeedScope, RegionLeader};

pub(super) fn register_beside(
    scope: &FeedScope,
    leader: &RegionLeader,
    steps: &mut VecDeque<FeedStep>,
) -> Option<()> {
    (planted(Bug::FeedRegistersBesideRange) && scope.piece_in(leader).is_none()).then(|| {
        let request = scope.register(leader.region, 1, Timestamp::ZERO);
        steps.push_back(FeedStep::Send(
            leader.store,
            leader.endpoint.clone(),
            request,
        ));
    })
}
