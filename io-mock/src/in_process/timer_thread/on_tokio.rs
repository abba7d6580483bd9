//! The task that replaces a client's thread on tokio's clock, and the handover to the thread when
//! the cluster changes to real time.

use std::sync::Arc;
#[cfg(feature = "tokio")]
use std::sync::PoisonError;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

use super::TimerThread;
#[cfg(feature = "tokio")]
use crate::in_process::clock::Clock;

/// The number of checks without progress after which a runtime counts as blocked. One long wait
/// would also count the time for which a debugger has stopped the process.
#[cfg(feature = "tokio")]
const BLOCKED_CHECKS: u32 = 5;

/// Wakes the task.
#[derive(Default)]
pub(super) struct Signal {
    changed: Notify,
    /// The task has been notified and has not run since, or it waits for a timer.
    is_pending: AtomicBool,
}

impl Signal {
    pub(super) fn notify(&self) {
        self.is_pending.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }
}

/// Cleans up when the task ends, or when its runtime drops it.
struct TaskGuard(Arc<TimerThread>);

impl Drop for TaskGuard {
    fn drop(&mut self) {
        if !self.0.lock().stopped {
            self.0.shared.use_real_time();
        }
        // The client may have stopped since the check above, and its thread with it.
        if self.0.lock().stopped {
            self.0.drop_tasks();
        }
    }
}

impl TimerThread {
    /// Runs the queue until the client stops or the cluster changes to real time.
    pub(super) fn run_on_tokio(self: Arc<Self>) -> impl Future<Output = ()> {
        // A runtime may drop a task that it has never polled.
        let guard = TaskGuard(self);
        async move {
            let this = &guard.0;
            while !this.lock().stopped && !this.shared.clock.is_real() {
                this.task.is_pending.store(false, Ordering::Relaxed);
                let next = this.next(&mut this.lock());
                let changed = this.task.changed.notified();
                match next {
                    Ok(next) => {
                        this.execute(next);
                        tokio::task::yield_now().await;
                    }
                    Err(Some(idle)) => {
                        this.task.is_pending.store(true, Ordering::Relaxed);
                        drop(tokio::time::timeout(idle, changed).await);
                    }
                    Err(None) => changed.await,
                }
            }
        }
    }

    /// Waits on a thread while the task runs the queue, and takes over in real time.
    ///
    /// A blocking call inside of the runtime keeps the task from running, and a task of
    /// `spawn_blocking` stops the clock. So this also changes to real time if the task has work,
    /// and neither a client nor the clock makes progress.
    #[cfg(feature = "tokio")]
    pub(super) fn watch_for_blocked_runtime(self: Arc<Self>) {
        let Clock::Paused(clock) = &self.shared.clock else {
            return;
        };
        let progress = || (clock.uses(), clock.elapsed());
        let (mut last, mut checks) = (progress(), 0);
        while checks < BLOCKED_CHECKS {
            let is_unchanged = |state: &mut super::State| !state.stopped && clock.is_virtual();
            let waited =
                (self.changed).wait_timeout_while(self.lock(), clock.check_interval, is_unchanged);
            let is_stopped = waited.unwrap_or_else(PoisonError::into_inner).0.stopped;
            if !clock.is_virtual() {
                break;
            }
            if is_stopped {
                return;
            }
            let is_idle = std::mem::replace(&mut last, progress()) == last;
            let is_blocked = is_idle && self.task.is_pending.load(Ordering::Relaxed);
            checks = if is_blocked { checks + 1 } else { 0 };
        }
        self.shared.use_real_time();
        self.run();
    }
}
