//! The phases of a commit and their transitions. The [parent module](super) has the diagram.
//!
//! No I/O: the committer passes in events and executes the steps that it gets back.
//! (client-go: `twoPhaseCommitter.execute`, `setUndeterminedErr`)

mod planted;

use tikv_proto::kvrpcpb;

use crate::base::time::LOGICAL_BITS;
use crate::base::{Error, Key, Timestamp, Undetermined};
use crate::plant;
use crate::txn::key_error::{KeyFailure, is_lock_not_found};

/// The maximum gap between a rejected commit timestamp and the `min_commit_ts` that TiKV requires.
/// Clock drift cannot explain a larger one.
const MAX_COMMIT_TS_GAP: u64 = 3_600_000 << LOGICAL_BITS;

/// The state of one commit.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Phase {
    /// Locks are being written.
    Prewriting,
    /// Every key is locked; a commit timestamp is being fetched.
    FetchingCommitTs,
    /// The reads of a serializable transaction are being repeated at this timestamp.
    Validating(Timestamp),
    /// The primary is being committed at this timestamp, which decides the transaction.
    CommittingPrimary(Timestamp),
    /// The outcome is final.
    Ended,
}

/// An input of [`Phase`].
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum CommitEvent {
    /// All locks are written.
    Prewritten,
    /// The prewrites have committed the transaction.
    CommittedByPrewrites(Timestamp),
    /// A lock could not be written, and the transaction is not committed.
    PrewriteFailed(Error),
    /// The prewrites ended in an error, but may have committed the transaction.
    PrewriteUncertain(Error),
    /// PD has returned a commit timestamp.
    CommitTs(Timestamp),
    /// The same for a transaction that has reads to validate.
    CommitTsToValidate(Timestamp),
    /// The reads are unchanged at the commit timestamp.
    Validated,
    /// A read has changed, or could not be repeated.
    ValidationFailed(Error),
    /// No timestamp, or no permission to use it.
    NoCommitTs(Error),
    /// The primary is committed.
    PrimaryCommitted,
    /// The primary's store has rejected the commit, and no earlier attempt was applied.
    PrimaryRefused(KeyFailure),
    /// The request to commit the primary failed, and no store has executed it.
    PrimaryFailed(Error),
    /// The request to commit the primary ended in an error, but may have been executed.
    PrimaryUncertain(Error),
}

/// The next action of the committer.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    /// Fetch a commit timestamp that is above this one.
    FetchTimestamp(Timestamp),
    /// Validate the reads at this timestamp.
    Validate(Timestamp),
    /// Commit the primary at this timestamp.
    CommitPrimary(Timestamp),
    /// Report success, and commit the other keys in the background.
    Finish(Timestamp),
    /// Report the error, and remove the locks in the background.
    RollBack(Error),
    /// Report that the outcome is unknown, and leave the locks.
    LeaveUndetermined(Error),
}

/// An event that can't happen in a phase.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct InvalidTransition;

impl Phase {
    /// Applies one event. `primary` and `start_ts` are those of the transaction.
    pub(crate) fn on(
        &mut self,
        event: CommitEvent,
        primary: &Key,
        start_ts: Timestamp,
    ) -> Result<Step, InvalidTransition> {
        let (next, step) = self.transition(event, primary, start_ts)?;
        *self = next;
        Ok(step)
    }

    fn transition(
        &self,
        event: CommitEvent,
        primary: &Key,
        start_ts: Timestamp,
    ) -> Result<(Phase, Step), InvalidTransition> {
        plant!(planted::transition(self, &event, start_ts).map(Ok));
        use {CommitEvent::*, Phase::*, Step::*};
        let leave = |commit_ts, error| LeaveUndetermined(undetermined(start_ts, commit_ts, error));
        Ok(match (self, event) {
            (Prewriting, Prewritten) => (FetchingCommitTs, FetchTimestamp(start_ts)),
            (Prewriting, CommittedByPrewrites(commit_ts)) => (Ended, Finish(commit_ts)),
            (Prewriting, PrewriteFailed(error)) => (Ended, RollBack(error)),
            (Prewriting, PrewriteUncertain(error)) => (Ended, leave(Timestamp::ZERO, error)),
            (Validating(_), ValidationFailed(error)) => (Ended, RollBack(error)),
            (FetchingCommitTs, NoCommitTs(error)) => (Ended, RollBack(error)),
            (FetchingCommitTs, CommitTsToValidate(ts)) => (Validating(ts), Validate(ts)),
            (Validating(ts), Validated) => (CommittingPrimary(*ts), CommitPrimary(*ts)),
            (FetchingCommitTs, CommitTs(ts)) => (CommittingPrimary(ts), CommitPrimary(ts)),
            (CommittingPrimary(ts), PrimaryCommitted) => (Ended, Finish(*ts)),
            (CommittingPrimary(_), PrimaryRefused(failure)) => refused(failure, primary),
            (CommittingPrimary(_), PrimaryFailed(error)) => (Ended, RollBack(error)),
            (CommittingPrimary(ts), PrimaryUncertain(error)) => (Ended, leave(*ts, error)),
            _ => return Err(InvalidTransition),
        })
    }
}

/// The transition after a final rejection of the primary's commit. Only a `min_commit_ts` that a
/// reader has pushed allows another attempt.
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

/// The evidence that a rejected commit of the primary gives about earlier lost attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
    /// No lost attempt was applied.
    NotCommitted,
    /// There is no commit record: none was applied, unless GC has removed the record.
    NoRecord,
    /// No evidence, as from a store that is shutting down.
    None,
}

/// Classifies a rejection. TiKV confirms a repeated commit as long as the record of the first one
/// exists.
pub(crate) fn proof(refusal: &kvrpcpb::KeyError, has_lost_attempt: bool) -> Proof {
    if !has_lost_attempt || refusal.commit_ts_expired.is_some() {
        Proof::NotCommitted
    } else if is_lock_not_found(refusal) {
        Proof::NoRecord
    } else {
        Proof::None
    }
}

/// The event for a rejected commit of the primary. `may_be_collected`: GC may have removed the
/// record of a commit.
pub(crate) fn rejection(failure: KeyFailure, proof: Proof, may_be_collected: bool) -> CommitEvent {
    match proof {
        Proof::NotCommitted => CommitEvent::PrimaryRefused(failure),
        Proof::NoRecord if !may_be_collected => CommitEvent::PrimaryRefused(failure),
        Proof::NoRecord | Proof::None => CommitEvent::PrimaryUncertain(failure.into_error()),
    }
}

/// The error of a transaction that may be committed, at `commit_ts` if that is not zero.
pub(super) fn undetermined(start_ts: Timestamp, commit_ts: Timestamp, cause: Error) -> Error {
    Error::Undetermined(Box::new(Undetermined::new(start_ts, commit_ts, cause)))
}

#[cfg(test)]
mod tests {
    use super::{CommitEvent::*, Phase::*, Step::*, *};

    const START: Timestamp = Timestamp::from_u64(10);
    const TS: Timestamp = Timestamp::from_u64(20);

    fn expired(key: &str, min_commit_ts: u64) -> CommitEvent {
        PrimaryRefused(KeyFailure::CommitTsExpired {
            key: key.into(),
            attempted: TS,
            min_commit_ts: min_commit_ts.into(),
        })
    }

    #[test]
    fn each_valid_event_yields_its_next_phase_and_step() {
        let error = || Error::Closed;
        let restart = || Error::Restart {
            message: "lock not found".into(),
        };
        let fatal = PrimaryRefused(KeyFailure::Fatal(restart()));
        let unknown = |ts| {
            let error = Undetermined::new(START, ts, Error::Closed);
            LeaveUndetermined(Error::Undetermined(Box::new(error)))
        };
        let check = |phase: Phase, rows: &[(CommitEvent, Phase, Step)]| {
            for (event, next, step) in rows {
                let mut at = phase.clone();
                let got = at.on(event.clone(), &"p".into(), START);
                assert_eq!((got.as_ref(), &at), (Ok(step), next), "{phase:?} {event:?}");
            }
        };
        let rows = [
            (Prewritten, FetchingCommitTs, FetchTimestamp(START)),
            (PrewriteFailed(error()), Ended, RollBack(error())),
            (PrewriteUncertain(error()), Ended, unknown(Timestamp::ZERO)),
            (CommittedByPrewrites(TS), Ended, Finish(TS)),
        ];
        check(Prewriting, &rows);
        let rows = [
            (CommitTs(TS), CommittingPrimary(TS), CommitPrimary(TS)),
            (NoCommitTs(error()), Ended, RollBack(error())),
            (CommitTsToValidate(TS), Validating(TS), Validate(TS)),
        ];
        check(FetchingCommitTs, &rows);
        let rows = [
            (Validated, CommittingPrimary(TS), CommitPrimary(TS)),
            (ValidationFailed(error()), Ended, RollBack(error())),
        ];
        check(Validating(TS), &rows);
        let pushed_to = |ts| {
            (
                expired("p", ts),
                FetchingCommitTs,
                FetchTimestamp(ts.into()),
            )
        };
        let rows = [
            (PrimaryCommitted, Ended, Finish(TS)),
            // Nearly an hour later.
            pushed_to(3_599_000 << 18),
            pushed_to(30),
            (fatal, Ended, RollBack(restart())),
            (PrimaryUncertain(error()), Ended, unknown(TS)),
            (PrimaryFailed(error()), Ended, RollBack(error())),
        ];
        check(CommittingPrimary(TS), &rows);
    }

    #[test]
    fn commit_ts_expired_for_another_key_or_with_a_huge_gap_is_a_protocol_error() {
        for event in [
            expired("another", 30),
            expired("p", TS.as_u64() + MAX_COMMIT_TS_GAP + 1),
        ] {
            let step = CommittingPrimary(TS).on(event.clone(), &"p".into(), START);
            assert!(
                matches!(step, Ok(RollBack(Error::Protocol { .. }))),
                "{event:?} {step:?}"
            );
        }
    }

    #[test]
    fn an_invalid_event_is_rejected_and_leaves_the_phase_unchanged() {
        for (phase, event) in [
            (Prewriting, PrimaryCommitted),
            (FetchingCommitTs, Prewritten),
            (CommittingPrimary(TS), CommitTs(TS)),
            (Validating(TS), CommitTs(TS)),
            (Ended, PrimaryCommitted),
        ] {
            let mut at = phase.clone();
            assert_eq!(at.on(event, &"p".into(), START), Err(InvalidTransition));
            assert_eq!(at, phase);
        }
    }

    #[test]
    fn after_a_lost_attempt_only_commit_ts_expired_proves_that_nothing_was_committed() {
        let refused = |change: fn(&mut kvrpcpb::KeyError)| {
            let mut error = kvrpcpb::KeyError::default();
            change(&mut error);
            assert_eq!(proof(&error, false), Proof::NotCommitted);
            proof(&error, true)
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

    #[test]
    fn a_rejection_is_final_only_with_a_proof() {
        for (proof, may_be_collected, is_final) in [
            (Proof::NotCommitted, true, true),
            (Proof::NoRecord, false, true),
            (Proof::NoRecord, true, false),
            (Proof::None, false, false),
        ] {
            let event = rejection(KeyFailure::Fatal(Error::Closed), proof, may_be_collected);
            assert_eq!(matches!(event, PrimaryRefused(_)), is_final, "{proof:?}");
        }
    }
}
