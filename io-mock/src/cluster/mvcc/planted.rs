//! The [planted bugs](crate::planted_bug) of commits, rollbacks and locks.
//!
//! In a build without planted bugs, these functions have no effect.

use super::lock::KeyLock;
use super::write_batch::TxnContext;
use crate::planted_bug::{Bug, planted};

/// Changes the lock that a commit finds: it belongs to the committing transaction, or has no
/// `min_commit_ts`.
pub(super) fn lock_to_commit(mut found: Option<KeyLock>, start_ts: u64) -> Option<KeyLock> {
    match &mut found {
        Some(KeyLock::Exclusive(lock)) if planted(Bug::CommitAnyLock) => lock.start_ts = start_ts,
        Some(KeyLock::Exclusive(lock)) if planted(Bug::CommitBelowPush) => lock.min_commit_ts = 0,
        Some(KeyLock::Shared(shared)) if planted(Bug::CommitBelowPush) => {
            if let Some(lock) = shared.members.get_mut(&start_ts) {
                lock.min_commit_ts = 0;
            }
        }
        _ => {}
    }
    found
}

/// Hides another transaction's pessimistic lock from a lock request.
pub(super) fn lock_to_wait_for(found: Option<KeyLock>, start_ts: u64) -> Option<KeyLock> {
    match found {
        Some(KeyLock::Exclusive(lock))
            if planted(Bug::GrantTwice) && lock.start_ts != start_ts && lock.is_pessimistic() =>
        {
            None
        }
        found => found,
    }
}

/// Hides a write conflict from a lock request.
pub(super) fn lock_conflict(is_conflict: bool) -> bool {
    is_conflict && !planted(Bug::GrantOverNewer)
}

/// Hides earlier reads from a prewrite that computes `min_commit_ts`.
pub(super) fn max_ts(max_ts: u64) -> u64 {
    if planted(Bug::ForgetReads) { 0 } else { max_ts }
}

/// Discards the `min_commit_ts` that a status check has raised.
pub(super) fn drop_push(work: &mut TxnContext<'_>) {
    if planted(Bug::ForgetPush) {
        work.changes.clear();
    }
}

/// Whether a rollback writes no record.
pub(super) fn omits_rollback_record() -> bool {
    planted(Bug::ForgetRollbacks)
}
