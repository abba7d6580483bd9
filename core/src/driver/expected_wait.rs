//! Tracks whether a call waits for another transaction. If such a call is slow and its future is
//! dropped, metrics do not count the call as a timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::io::Io;

/// The [`expect_wait`](Io::expect_wait) flag of a task, for the call that waits for that task.
/// `None` without metrics.
#[derive(Clone)]
pub(crate) struct WaitMark(Option<Arc<AtomicBool>>);

impl Io<'_> {
    /// Records whether the call waits for another transaction or for the application, so that its
    /// duration is no sign of an outage.
    pub(crate) fn expect_wait(&self, is_expected: bool) {
        self.expects_wait.store(is_expected, Ordering::Relaxed);
        if let Some(flag) = self.task_progress().and_then(|it| it.expects_wait.get()) {
            flag.store(is_expected, Ordering::Relaxed);
        }
    }

    /// Creates the mark for a task that this call starts.
    pub(crate) fn new_wait_mark(&self) -> WaitMark {
        WaitMark(self.measures().then(Arc::default))
    }

    /// Records the flag of this task in `mark` from now on.
    pub(crate) fn share_wait_mark(&self, mark: WaitMark) {
        if let Some((progress, flag)) = self.task_progress().zip(mark.0) {
            let _ = progress.expects_wait.set(flag);
        }
    }

    /// Copies the flag of a task to this call, which has stopped waiting for that task.
    pub(crate) fn follow_wait_mark(&self, mark: &WaitMark) {
        if let Some(flag) = &mark.0 {
            self.expect_wait(flag.load(Ordering::Relaxed));
        }
    }
}
