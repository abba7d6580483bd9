//! Options that tests and searches share.

use tikv_core::TransactionOptions;

/// Only the commit of its primary commits the transaction.
pub fn two_phase() -> TransactionOptions {
    TransactionOptions::optimistic()
        .async_commit(false)
        .one_pc(false)
}
