//! The wrong read set of a planted bug.

use super::Transaction;
use crate::base::Result;
use crate::base::planted_bug::{Bug, planted};
use crate::txn::read_set::ReadRecorder;

/// Clears the read set. The rollback itself continues.
pub(super) fn rollback_to(txn: &Transaction) -> Option<Result<()>> {
    if planted(Bug::UndoClearsReads) {
        *txn.inner.read_set.as_ref()?.lock() = ReadRecorder::new(usize::MAX);
    }
    None
}
