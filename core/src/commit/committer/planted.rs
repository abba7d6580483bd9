//! The wrong outcomes and validations of the planted bugs.

use std::sync::Arc;

use super::Committer;
use crate::backoff::budget;
use crate::base::planted_bug::{Bug, planted};
use crate::base::{CommitMode, Result, Timestamp};
use crate::call::Call;
use crate::commit::phase::CommitEvent;
use crate::replica::Isolation;

pub(super) fn definite(ended: (CommitEvent, CommitMode)) -> (CommitEvent, CommitMode) {
    match ended {
        (CommitEvent::PrewriteUncertain(error), mode @ CommitMode::OnePhase) => {
            (CommitEvent::PrewriteFailed(error), mode)
        }
        other => other,
    }
}

pub(super) async fn validate(
    committer: &Arc<Committer>,
    call: &Call<'_>,
    at: Timestamp,
) -> Option<Result<()>> {
    let reads = &committer.input.reads;
    let mut options = call.options().clone();
    let mut reader = reads.for_validation(at, committer.start_ts, committer.clone());
    if planted(Bug::InheritResolvedLocks) {
        reader = reader.bypassing_like(reads);
    } else if planted(Bug::BypassForeignLocks) {
        options.set_reads(|reads| reads.isolation = Isolation::ReadCommitted);
    } else if planted(Bug::ValidateAtStart) {
        options.set_reads(|reads| reads.isolation = Isolation::ReadCommittedCheck);
        reader = reads.for_validation(reads.version(), committer.start_ts, committer.clone());
    } else {
        return None;
    }
    Some(
        committer
            .reread(&call.step_with(&options, budget::UNLIMITED), &reader)
            .await,
    )
}

pub(super) async fn next_commit_ts(
    committer: &Committer,
    call: &Call<'_>,
    above: Timestamp,
) -> Option<Result<CommitEvent>> {
    committer.validation.as_ref()?;
    if planted(Bug::TimestampBeforePrewrite) {
        // The lowest timestamp that a request before the prewrites could have returned.
        let early = committer.start_ts.max(committer.input.for_update_ts).next();
        return Some(Ok(CommitEvent::CommitTsToValidate(early)));
    }
    let is_pushed = planted(Bug::PushedWithoutValidation) && above > committer.start_ts;
    if !is_pushed {
        return None;
    }
    let commit_ts = committer.commit_ts(call, above).await;
    Some(commit_ts.map(CommitEvent::CommitTs))
}
