//! The [planted bugs](crate::planted_bug) of the execution of requests.
//!
//! In a build without planted bugs, this function has no effect.

use tikv_core::wire::Response;

use crate::planted_bug::{Bug, planted};

/// Drops the error of a leader that steps down, so that it acknowledges an unapplied write.
pub(super) fn step_down_error(error: Option<Response>) -> Option<Response> {
    error.filter(|_| !planted(Bug::AnswerBeforeApply))
}
