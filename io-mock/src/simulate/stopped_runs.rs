//! Decides whether a run has failed only because its test does not allow for
//! [`Fault::UndeterminedCommit`].
//!
//! Without a timeout, no other fault lasts long enough to make a commit fail. So the test of a
//! correct program may expect every call to succeed. Such a test fails whether or not the commit was
//! applied. A program that mishandles the error guesses the outcome, and fails only if that guess is
//! wrong. Repeating the run with each outcome distinguishes the two cases.

use crate::sim::state::faults::state::CommitEffect;
use crate::sim::{Failure, FailureKind, Fault};

/// Whether a failure needs an undetermined commit, but does not depend on its outcome.
/// `fails_with` repeats the run with one effect on all commits that the fault hits.
pub(super) fn is_stopped_by_undetermined_commit(
    failure: &Failure,
    fails_with: impl Fn(CommitEffect) -> bool,
) -> bool {
    let mut events = failure.fault_events.iter();
    events.any(|(_, event)| event.fault == Fault::UndeterminedCommit)
        && may_be_expectation(&failure.kind)
        && needs_only_the_fault(fails_with)
}

/// Whether an expectation of the test can cause this failure. It may also wait for ever for a task
/// that the error has ended.
fn may_be_expectation(kind: &FailureKind) -> bool {
    kind.is_from_application() || matches!(kind, FailureKind::Timeout | FailureKind::Deadlock)
}

fn needs_only_the_fault(fails_with: impl Fn(CommitEffect) -> bool) -> bool {
    fails_with(CommitEffect::NotApplied)
        && fails_with(CommitEffect::Applied)
        && !fails_with(CommitEffect::Unaffected)
}

#[cfg(test)]
mod tests {
    use super::CommitEffect::{Applied, NotApplied, Unaffected};
    use super::*;

    #[test]
    fn a_failure_is_a_bug_if_it_depends_on_the_outcome_or_does_not_need_the_fault() {
        for (test, failing, expected) in [
            ("expects success", &[Applied, NotApplied][..], true),
            ("retries blindly", &[Applied], false),
            ("assumes success", &[NotApplied], false),
            ("has another bug", &[Applied, NotApplied, Unaffected], false),
        ] {
            let found = needs_only_the_fault(|outcome| failing.contains(&outcome));
            assert_eq!(found, expected, "{test}");
        }
    }
}
