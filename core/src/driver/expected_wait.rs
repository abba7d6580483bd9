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
        if let Some(shared) = self.task_progress().and_then(|it| it.expects_wait.get()) {
            shared.store(is_expected, Ordering::Relaxed);
        }
    }

    /// Returns a guard to hold while this call waits for a task, and a function to call with the
    /// task's `Io`. When the guard is dropped, this call takes over what the task
    /// [expects](Self::expect_wait).
    pub(crate) fn follow_task(
        &self,
    ) -> (impl Sized, impl FnOnce(&Io<'_>) + Send + 'static + use<>) {
        let shared: Option<Arc<AtomicBool>> = self.measures().then(Arc::default);
        let task_flag = shared.clone();
        let link = move |task: &Io<'_>| {
            if let Some((progress, shared)) = task.task_progress().zip(task_flag) {
                let _ = progress.expects_wait.set(shared);
            }
        };
        let follow = move || {
            if let Some(shared) = &shared {
                self.expect_wait(shared.load(Ordering::Relaxed));
            }
        };
        (OnDrop(follow), link)
    }
}
