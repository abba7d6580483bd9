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
    it: &Arc<Committer>,
    call: &Call<'_>,
    at: Timestamp,
) -> Option<Result<()>> {
    let (reads, mut options) = (&it.input.reads, call.options().clone());
    let mut reader = reads.for_validation(at, it.start_ts, it.clone());
    if planted(Bug::InheritResolvedLocks) {
        reader = reader.bypassing_like(reads);
    } else if planted(Bug::BypassForeignLocks) {
        options.set_reads(|reads| reads.isolation = Isolation::ReadCommitted);
    } else if planted(Bug::ValidateAtStart) {
        options.set_reads(|reads| reads.isolation = Isolation::ReadCommittedCheck);
        reader = reads.for_validation(reads.version(), it.start_ts, it.clone());
    } else {
        return None;
    }
    Some(
        it.reread(&call.step_with(&options, budget::UNLIMITED), &reader)
            .await,
    )
}

pub(super) async fn next_commit_ts(
    it: &Committer,
    call: &Call<'_>,
    above: Timestamp,
) -> Option<Result<CommitEvent>> {
    it.validation.as_ref()?;
    if planted(Bug::TimestampBeforePrewrite) {
        // The lowest timestamp that a request before the prewrites could have returned.
        let early = it.start_ts.max(it.input.for_update_ts).next();
        return Some(Ok(CommitEvent::CommitTsToValidate(early)));
    }
    let is_pushed = planted(Bug::PushedWithoutValidation) && above > it.start_ts;
    Some(
        is_pushed
            .then(|| it.commit_ts(call, above))?
            .await
            .map(CommitEvent::CommitTs),
    )
}
