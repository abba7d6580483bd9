//! Counts the calls of one `transact` closure that have not returned.
//!
//! They have the deadline of `transact`, and their errors say what they were waiting for. So `transact` lets them
//! return before it reports a timeout of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of pending calls. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct PendingCalls(Arc<AtomicUsize>);

/// Counts as a pending call until it is dropped.
pub(crate) struct Pending(PendingCalls);

impl PendingCalls {
    pub(super) fn enter(&self) -> Pending {
        self.0.fetch_add(1, Ordering::Relaxed);
        Pending(self.clone())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}
