//! Where a two-phase commit stands, and what follows from each thing that can happen.
//!
//! A table without I/O: the committer feeds it events and does what it answers. What a later phase
//! knows does not exist in an earlier one.
//!
//! ```text
//!  Prewriting ──all prewritten──► FetchingCommitTs ──timestamp──► CommittingPrimary ──ok──► Done
//!      │                                │  ▲                         │    │
//!      │ a prewrite failed              │  └── commit ts too low ────┘    │ answer lost
//!      ▼                                ▼                                ▼
//!    Failed  ◄───────────────────── no timestamp                   Undetermined
//! ```
//!
//! Prewrites that [commit by themselves](super::mode) go from the first phase straight to the end.
//!
//! (client-go: `twoPhaseCommitter.execute`, `setUndeterminedErr`)

use tikv_proto::kvrpcpb;

use crate::base::error::{Error, Undetermined};
use crate::base::key::Key;
use crate::base::planted_bug::{Bug, planted};
use crate::base::time::{LOGICAL_BITS, Timestamp};
use crate::txn::key_error::{KeyFailure, is_lock_not_found};

/// By how much the lowest commit timestamp that TiKV demands may lie above the one it refused.
/// More is no clock's doing.
const MAX_COMMIT_TS_GAP: u64 = 3_600_000 << LOGICAL_BITS;

/// The state of one commit.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Phase {
    /// Locks are being written.
    Prewriting,
    /// Every key is locked; a commit timestamp is being fetched.
    FetchingCommitTs,
    /// The primary is being committed: the moment of decision.
    CommittingPrimary {
        /// The timestamp in the request that is under way.
        commit_ts: Timestamp,
    },
    /// Nothing more can change.
    Ended,
}

/// What can happen to a commit.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum CommitEvent {
    /// All locks are written.
    Prewritten,
    /// The prewrites have committed the transaction.
    CommittedByPrewrites(Timestamp),
    /// Some lock could not be written.
    PrewriteFailed {
        /// Why.
        error: Error,
        /// Whether the prewrites may have committed the transaction all the same.
        may_be_committed: bool,
    },
    /// A timestamp has come.
    CommitTs(Timestamp),
    /// No timestamp, or no permission to use it.
    NoCommitTs(Error),
    /// The primary is committed.
    PrimaryCommitted,
    /// The primary's store refused: a definite answer.
    PrimaryRefused(KeyFailure),
    /// The request to commit the primary ended without an answer.
    PrimaryUnanswered {
        /// Why.
        error: Error,
        /// Whether a store may have executed it.
        may_be_applied: bool,
    },
}

/// What to do now.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    /// Fetch a commit timestamp that is above this one.
    FetchTimestamp(Timestamp),
    /// Commit the primary with it.
    CommitPrimary(Timestamp),
    /// Answer the caller that it is committed, and commit the other keys in the background.
    Finish(Timestamp),
    /// Answer the caller, and remove the locks in the background.
    RollBack(Error),
    /// Answer the caller that the outcome is not known, and touch nothing.
    LeaveUndetermined(Error),
}

/// An event that can't happen in a phase.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct InvalidTransition;

impl Phase {
    /// Goes on by one event. `primary` and `start_ts` are those of the transaction.
    pub(crate) fn on(
        &mut self,
        event: CommitEvent,
        primary: &Key,
        start_ts: Timestamp,
    ) -> Result<Step, InvalidTransition> {
        let (next, step) = match (&*self, event) {
            (Phase::Prewriting, CommitEvent::Prewritten)
                if planted(Bug::CommitWithoutTimestamp) =>
            {
                let commit_ts = start_ts.next();
                let next = Phase::CommittingPrimary { commit_ts };
                (next, Step::CommitPrimary(commit_ts))
            }
            (Phase::Prewriting, CommitEvent::Prewritten) => {
                (Phase::FetchingCommitTs, Step::FetchTimestamp(start_ts))
            }
            (Phase::Prewriting, CommitEvent::CommittedByPrewrites(commit_ts)) => {
                (Phase::Ended, Step::Finish(commit_ts))
            }
            (
                Phase::Prewriting,
                CommitEvent::PrewriteFailed {
                    error,
                    may_be_committed,
                },
            ) => {
                let commit_ts = Timestamp::ZERO;
                let step = unanswered(start_ts, commit_ts, error, may_be_committed);
                (Phase::Ended, step)
            }
            (Phase::FetchingCommitTs, CommitEvent::NoCommitTs(error)) => {
                (Phase::Ended, Step::RollBack(error))
            }
            (_, CommitEvent::CommitTs(commit_ts)) if planted(Bug::AcknowledgeBeforeCommit) => {
                (Phase::Ended, Step::Finish(commit_ts))
            }
            (Phase::FetchingCommitTs, CommitEvent::CommitTs(commit_ts)) => (
                Phase::CommittingPrimary { commit_ts },
                Step::CommitPrimary(commit_ts),
            ),
            (Phase::CommittingPrimary { commit_ts }, CommitEvent::PrimaryCommitted)
                if planted(Bug::SecondariesAtAnotherTime) =>
            {
                (Phase::Ended, Step::Finish(commit_ts.next()))
            }
            (Phase::CommittingPrimary { commit_ts }, CommitEvent::PrimaryCommitted) => {
                (Phase::Ended, Step::Finish(*commit_ts))
            }
            (Phase::CommittingPrimary { .. }, CommitEvent::PrimaryRefused(failure)) => {
                refused(failure, primary)
            }
            (
                Phase::CommittingPrimary { commit_ts },
                CommitEvent::PrimaryUnanswered {
                    error,
                    may_be_applied,
                },
            ) => (
                Phase::Ended,
                unanswered(start_ts, *commit_ts, error, may_be_applied),
            ),
            _ => return Err(InvalidTransition),
        };
        *self = next;
        Ok(step)
    }
}

fn refused(failure: KeyFailure, primary: &Key) -> (Phase, Step) {
    match failure {
        KeyFailure::CommitTsExpired {
            key,
            attempted,
            min_commit_ts,
        } if key == *primary
            && min_commit_ts.as_u64().saturating_sub(attempted.as_u64()) <= MAX_COMMIT_TS_GAP =>
        {
            (Phase::FetchingCommitTs, Step::FetchTimestamp(min_commit_ts))
        }
        other => (Phase::Ended, Step::RollBack(other.into_error())),
    }
}

/// What the refusal of a commit of the primary proves about earlier attempts without an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
    /// None of them was applied.
    NotCommitted,
    /// There is no record of a commit: none was applied, unless the record is garbage by now.
    NoRecord,
    /// Nothing, as the refusal of a store that is shutting down.
    None,
}

/// A commit that was applied is confirmed when it is repeated, as long as its record is there.
pub(crate) fn proof(refusal: &kvrpcpb::KeyError) -> Proof {
    if refusal.commit_ts_expired.is_some() {
        Proof::NotCommitted
    } else if is_lock_not_found(refusal) {
        Proof::NoRecord
    } else {
        Proof::None
    }
}

fn unanswered(
    start_ts: Timestamp,
    commit_ts: Timestamp,
    error: Error,
    may_be_applied: bool,
) -> Step {
    match may_be_applied {
        true if planted(Bug::FailAfterLostCommit) => Step::RollBack(error),
        true if planted(Bug::SucceedAfterLostCommit) && !commit_ts.is_zero() => {
            Step::Finish(commit_ts)
        }
        true => Step::LeaveUndetermined(Error::Undetermined(Box::new(Undetermined::new(
            start_ts, commit_ts, error,
        )))),
        false => Step::RollBack(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Timestamp = Timestamp::from_u64(10);
    const TS: Timestamp = Timestamp::from_u64(20);

    fn committing() -> Phase {
        Phase::CommittingPrimary { commit_ts: TS }
    }

    fn expired(key: &str, min_commit_ts: u64) -> CommitEvent {
        CommitEvent::PrimaryRefused(KeyFailure::CommitTsExpired {
            key: key.into(),
            attempted: TS,
            min_commit_ts: min_commit_ts.into(),
        })
    }

    fn undetermined(commit_ts: Timestamp, cause: Error) -> Error {
        Error::Undetermined(Box::new(Undetermined::new(START, commit_ts, cause)))
    }

    #[test]
    fn the_table_of_transitions() {
        let lost = |may_be_applied| CommitEvent::PrimaryUnanswered {
            error: Error::Closed,
            may_be_applied,
        };
        let not_prewritten = |may_be_committed| CommitEvent::PrewriteFailed {
            error: Error::Closed,
            may_be_committed,
        };
        let restart = || Error::Restart {
            message: "lock not found".into(),
        };
        for (phase, event, next, step) in [
            (
                Phase::Prewriting,
                CommitEvent::Prewritten,
                Phase::FetchingCommitTs,
                Step::FetchTimestamp(START),
            ),
            (
                Phase::Prewriting,
                not_prewritten(false),
                Phase::Ended,
                Step::RollBack(Error::Closed),
            ),
            (
                Phase::Prewriting,
                not_prewritten(true),
                Phase::Ended,
                Step::LeaveUndetermined(undetermined(Timestamp::ZERO, Error::Closed)),
            ),
            (
                Phase::Prewriting,
                CommitEvent::CommittedByPrewrites(TS),
                Phase::Ended,
                Step::Finish(TS),
            ),
            (
                Phase::FetchingCommitTs,
                CommitEvent::CommitTs(TS),
                committing(),
                Step::CommitPrimary(TS),
            ),
            (
                Phase::FetchingCommitTs,
                CommitEvent::NoCommitTs(Error::Closed),
                Phase::Ended,
                Step::RollBack(Error::Closed),
            ),
            (
                committing(),
                CommitEvent::PrimaryCommitted,
                Phase::Ended,
                Step::Finish(TS),
            ),
            // Nearly an hour later.
            (
                committing(),
                expired("p", 3_599_000 << 18),
                Phase::FetchingCommitTs,
                Step::FetchTimestamp(Timestamp::new(3_599_000, 0)),
            ),
            (
                committing(),
                expired("p", 30),
                Phase::FetchingCommitTs,
                Step::FetchTimestamp(30.into()),
            ),
            (
                committing(),
                CommitEvent::PrimaryRefused(KeyFailure::Fatal(restart())),
                Phase::Ended,
                Step::RollBack(restart()),
            ),
            (
                committing(),
                lost(true),
                Phase::Ended,
                Step::LeaveUndetermined(undetermined(TS, Error::Closed)),
            ),
            (
                committing(),
                lost(false),
                Phase::Ended,
                Step::RollBack(Error::Closed),
            ),
        ] {
            let mut at = phase.clone();
            let got = at.on(event.clone(), &"p".into(), START);
            assert_eq!((got, at), (Ok(step), next), "{phase:?} {event:?}");
        }
    }

    #[test]
    fn a_demand_against_the_protocol_ends_the_commit() {
        for event in [
            expired("another", 30),
            expired("p", TS.as_u64() + MAX_COMMIT_TS_GAP + 1),
        ] {
            let step = committing().on(event.clone(), &"p".into(), START);
            assert!(
                matches!(step, Ok(Step::RollBack(Error::Protocol { .. }))),
                "{event:?} {step:?}"
            );
        }
    }

    #[test]
    fn what_cannot_happen_is_refused_and_changes_nothing() {
        for (phase, event) in [
            (Phase::Prewriting, CommitEvent::PrimaryCommitted),
            (Phase::FetchingCommitTs, CommitEvent::Prewritten),
            (committing(), CommitEvent::CommitTs(TS)),
            (Phase::Ended, CommitEvent::PrimaryCommitted),
        ] {
            let mut at = phase.clone();
            assert_eq!(at.on(event, &"p".into(), START), Err(InvalidTransition));
            assert_eq!(at, phase);
        }
    }

    #[test]
    fn refusals_that_prove_that_nothing_was_committed() {
        let refused = |change: fn(&mut kvrpcpb::KeyError)| {
            let mut error = kvrpcpb::KeyError::default();
            change(&mut error);
            proof(&error)
        };
        let expired = refused(|error| error.commit_ts_expired = Some(Default::default()));
        assert_eq!(expired, Proof::NotCommitted);
        let no_lock = refused(|error| error.txn_lock_not_found = Some(Default::default()));
        assert_eq!(no_lock, Proof::NoRecord);
        let only_text = refused(|error| {
            error.retryable = "Error(Txn(Error(Mvcc(Error(TxnLockNotFound { key: [1] })))))".into();
        });
        assert_eq!(only_text, Proof::NoRecord);
        assert_eq!(refused(|error| error.abort = "closing".into()), Proof::None);
    }
}
