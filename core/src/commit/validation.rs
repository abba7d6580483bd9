//! The decisions of a serializable commit: whether it validates its reads, and for which locks it
//! waits. No I/O; `committer::validating` sends the reads.

use tikv_proto::kvrpcpb::Op;

use super::input::CommitInput;
use super::mutation::Mutations;
use crate::base::{ConflictReason, Error, Instant, Key, KeyRange, Timestamp, WriteConflict};
use crate::dispatch::ScanCursor;
use crate::plant;
use crate::txn::read_set::{Observed, ReadSet, ValidationPlan};

/// Plans the validation of a commit. Returns `None` if the transaction locks all keys that it has
/// read, and so needs no validation.
pub(super) fn plan(
    input: &CommitInput,
    mut reads: ReadSet,
    now: Instant,
) -> Option<Box<ValidationPlan>> {
    plant!(SkipValidation => None);
    add_absence_checks(&mut reads, &input.mutations);
    let in_first_region = |rest: &KeyRange| {
        ScanCursor::new(rest.clone(), false, false).cached_part(&input.cluster, now)
    };
    ValidationPlan::of(reads, |key| input.mutations.locks(key), in_first_region).map(Box::new)
}

/// A check for absence leaves no lock, so the key may be inserted right after its prewrite.
fn add_absence_checks(reads: &mut ReadSet, mutations: &Mutations) {
    plant!(TrustAbsenceChecks => return);
    for item in mutations.items() {
        if item.op() == Op::CheckNotExists {
            reads.add_row(&item.key, Observed::Absent);
        }
    }
}

/// The `min_commit_ts` of a validated commit, in place of the `usual` one. Readers can't push zero.
pub(super) fn min_commit_ts(usual: Timestamp) -> Timestamp {
    plant!(PushedWithoutValidation => usual);
    Timestamp::ZERO
}

/// Whether a validation waits for a lock that it can't bypass. Like optimistic prewrites, it waits
/// only for older transactions, so that these waits form no cycle.
pub(super) fn waits_for(start_ts: Timestamp, holder: Timestamp) -> bool {
    plant!(AlwaysWait => true);
    plant!(WaitForYounger => holder > start_ts);
    holder < start_ts
}

/// The conflict on a key that was read. `holder` is the transaction that has locked the key, or
/// zero if the value has changed.
pub(super) fn read_changed(input: &CommitInput, key: Key, holder: Timestamp) -> Error {
    Error::WriteConflict(Box::new(WriteConflict {
        reason: ConflictReason::ReadChanged,
        primary: input.mutations.primary_key(),
        ..WriteConflict::new(key, input.start_ts, holder)
    }))
}
