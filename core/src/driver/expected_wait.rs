//! Tracks whether a call waits for another transaction. If such a call is slow and its future is
//! dropped, metrics do not count the call as a timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::io::Io;
use crate::base::OnDrop;

impl Io<'_> {
    /// Records whether the call waits for another transaction or for the application, so that its
    /// duration is no sign of an outage.
    pub(crate) fn expect_wait(&self, is_expected: bool) {
        self.expects_wait.store(is_expected, Ordering::Relaxed);
        if let Some(flag) = self.task_progress().and_then(|it| it.expects_wait.get()) {
            flag.store(is_expected, Ordering::Relaxed);
        }
    }

    /// Returns a guard to hold while this call waits for a task, and a function to call with the
    /// task's `Io`. When the guard is dropped, it copies the task's
    /// [`expect_wait`](Self::expect_wait) flag to this call. Both do nothing without metrics.
    pub(crate) fn follow_task(
        &self,
    ) -> (impl Sized, impl FnOnce(&Io<'_>) + Send + 'static + use<>) {
        let caller_flag: Option<Arc<AtomicBool>> = self.measures().then(Arc::default);
        let task_flag = caller_flag.clone();
        let link = move |task: &Io<'_>| {
            if let Some((progress, flag)) = task.task_progress().zip(task_flag) {
                let _ = progress.expects_wait.set(flag);
            }
        };
        let follow = move || {
            if let Some(flag) = &caller_flag {
                self.expect_wait(flag.load(Ordering::Relaxed));
            }
        };
        (OnDrop(follow), link)
    }
}
