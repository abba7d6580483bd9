//! The signals with which `tikv-client-compat` pauses or stops a commit whose future was dropped.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::task::AtomicWaker;

/// A commit stops after a pause of this length, since other transactions wait for its locks.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommitSignal {
    Run,
    Pause,
    /// No other signal follows it.
    Stop,
}

/// The present signal for one commit. Only the commit's task waits for it.
#[derive(Default)]
pub(crate) struct CommitControl {
    is_paused: AtomicBool,
    is_stopped: AtomicBool,
    waker: AtomicWaker,
}

impl CommitControl {
    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Release);
        self.waker.wake();
    }

    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        self.waker.wake();
    }

    fn signal(&self) -> CommitSignal {
        if self.is_stopped.load(Ordering::Acquire) {
            CommitSignal::Stop
        } else if self.is_paused.load(Ordering::Acquire) {
            CommitSignal::Pause
        } else {
            CommitSignal::Run
        }
    }

    /// Waits for another signal than `known`.
    pub(super) fn other_than(&self, known: CommitSignal) -> impl Future<Output = CommitSignal> {
        poll_fn(move |cx| {
            self.waker.register(cx.waker());
            match self.signal() {
                signal if signal == known => Poll::Pending,
                signal => Poll::Ready(signal),
            }
        })
    }
}
