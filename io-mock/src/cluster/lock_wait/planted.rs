//! The [planted bugs](crate::planted_bug) of lock waits.
//!
//! In a build without planted bugs, these functions have no effect.

use crate::cluster::mvcc::write_batch::ReleasedLock;
use crate::planted_bug::{Bug, planted};

/// Whether a waiter is kept from the deadlock detector.
pub(super) fn skips_deadlock_detection() -> bool {
    planted(Bug::FindNoDeadlock)
}

/// Hides released locks from their waiters.
pub(super) fn released_locks(mut released: Vec<ReleasedLock>) -> Vec<ReleasedLock> {
    if planted(Bug::WakeNobody) {
        released.clear();
    }
    released
}
