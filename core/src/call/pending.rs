//! A counter of work that has not ended: the calls of a `transact` closure, or the late lock requests of a client.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of pending calls. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct PendingCalls(Arc<AtomicUsize>);

/// Counts as a pending call until it is dropped.
pub(crate) struct PendingCall(PendingCalls);

impl PendingCalls {
    pub(super) fn enter(&self) -> PendingCall {
        self.0.fetch_add(1, Ordering::Relaxed);
        PendingCall(self.clone())
    }

    pub(crate) fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}
