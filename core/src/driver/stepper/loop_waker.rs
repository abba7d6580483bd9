//! Interrupts the wait of the loop that steps a stepper.

use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

/// Wakes the loop at most once for each of its waits. Most work arises while the loop runs, and a
/// wake-up usually costs a system call.
///
/// The loop [arms](Self::arm) it and then looks for work; another thread adds work and then calls
/// [`wake`](Self::wake). In this order, at least one of them notices the other.
pub(super) struct LoopWaker {
    waker: Waker,
    is_armed: AtomicBool,
}

impl LoopWaker {
    pub(super) fn new(waker: Waker) -> Self {
        LoopWaker {
            waker,
            is_armed: AtomicBool::new(true),
        }
    }

    pub(super) fn arm(&self) {
        // A swap, so that it acquires the work that preceded an earlier `wake`.
        self.is_armed.swap(true, Ordering::AcqRel);
    }

    /// Runs the user's code, so no lock of the stepper may be held.
    pub(super) fn wake(&self) {
        if self.is_armed.swap(false, Ordering::AcqRel) {
            self.waker.wake_by_ref();
        }
    }
}
