//! Tracks the removal of the locks that one transaction has given up, so that a caller can wait for
//! it, learn that it has failed, and repeat it.
//!
//! Each removal runs in the background, within the limits of `unattended`.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::unattended;
use crate::backoff::budget;
use crate::base::{BackoffKind, Error, Mutex, Result, Why};
use crate::call::{Call, CallOptions};
use crate::cluster::Cluster;
use crate::driver::awaited_tasks::AwaitedTasks;
use crate::driver::{Driver, Io};
use crate::task::until;

/// The time for which a rollback waits for running requests. It then removes the locks that it
/// knows of, and once more when the requests have ended.
pub(crate) const EARLY_REMOVAL_AFTER: Duration = Duration::from_millis(250);

/// The requests that remove some locks. They may be sent again at any later time, even while an
/// earlier attempt runs.
pub(crate) trait Unlock: Send + Sync {
    fn unlock<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, Result<()>>;
}

/// The removals of one transaction. All its tasks that take, commit or remove locks refer to it.
pub(crate) struct Removals {
    state: Mutex<RemovalState>,
    /// The tasks that take or remove locks, for the errors of the callers that wait for them.
    pub(crate) tasks: AwaitedTasks,
    /// Keeps the driver, and so those tasks, running until the last of them has ended.
    _driver: Option<Arc<dyn Driver>>,
}

#[derive(Default)]
struct RemovalState {
    pending: usize,
    /// The removals whose locks may have stayed.
    failed: Vec<FailedRemoval>,
    /// The number of removals that have ever failed.
    failures: u64,
    /// Whether a task was dropped before its end, as by a driver that closes.
    was_stopped: bool,
    waiting: Vec<Waker>,
}

#[derive(Clone)]
struct FailedRemoval {
    work: Arc<dyn Unlock>,
    error: Error,
    /// The value of `failures` before it failed.
    number: u64,
}

/// A removal that has no result yet, or a task that may start one. Callers wait for it.
pub(crate) struct PendingRemoval {
    removals: Arc<Removals>,
    has_ended: bool,
}

impl Removals {
    pub(crate) fn new(kept_driver: Option<Arc<dyn Driver>>) -> Arc<Self> {
        Arc::new(Removals {
            state: Mutex::default(),
            tasks: AwaitedTasks::default(),
            _driver: kept_driver,
        })
    }

    /// Registers a removal. Call it before the task is spawned, so that no caller misses the task.
    pub(crate) fn begin(self: &Arc<Self>) -> PendingRemoval {
        self.state.lock().pending += 1;
        PendingRemoval {
            removals: self.clone(),
            has_ended: false,
        }
    }

    /// Waits for the pending removals, and repeats those that had failed before. A call with a
    /// timeout also repeats those that stop meanwhile.
    ///
    /// # Errors
    ///
    /// A lock may have stayed.
    pub(crate) async fn wait(&self, call: &Call<'_>, cluster: &Cluster) -> Result<()> {
        let earlier_failures = self.state.lock().failures;
        let waited = until(call.io(), call.deadline(), Why::Response, self.idle()).await;
        let failed = match waited {
            Ok(failed) => failed?,
            Err(error) => return Err(cluster.explain(error, &self.tasks, call.now())),
        };

        // A removal that has failed during this wait is repeated only if the call retries until its
        // deadline. With a retry timeout, the removal has already used up that limit.
        let has_time = call.tries_until_deadline()
            && call.options().retry_timeout.is_none()
            && !call.uses_default_limits(BackoffKind::TikvRpc);
        for removal in &failed {
            let is_new = removal.number >= earlier_failures;
            let may_repeat = has_time && removal.error.is_temporary();
            if is_new && !may_repeat {
                return Err(removal.error.clone());
            }
        }

        for FailedRemoval {
            work,
            error: first_error,
            ..
        } in failed
        {
            let removed = work.unlock(call.step(budget::CLEANUP_MS)).await;
            self.record(&work, &removed);
            removed.map_err(|error| error.or_last(|| first_error))?;
        }
        Ok(())
    }

    /// Returns the failed removals, once none is pending.
    fn idle(&self) -> impl Future<Output = Result<Vec<FailedRemoval>>> {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            if state.was_stopped {
                return Poll::Ready(Err(Error::Closed));
            }
            if state.pending == 0 {
                return Poll::Ready(Ok(state.failed.clone()));
            }
            if !state.waiting.iter().any(|it| it.will_wake(cx.waker())) {
                state.waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
    }

    /// Removes `work` from the failed removals after a success, and adds it after a failure.
    fn record(&self, work: &Arc<dyn Unlock>, result: &Result<()>) {
        let mut state = self.state.lock();
        let is_same = |it: &FailedRemoval| Arc::ptr_eq(&it.work, work);
        match result {
            Ok(()) => state.failed.retain(|it| !is_same(it)),
            Err(_) if state.failed.iter().any(is_same) => {}
            Err(error) => {
                let failed = FailedRemoval {
                    work: work.clone(),
                    error: error.clone(),
                    number: state.failures,
                };
                state.failed.push(failed);
                state.failures += 1;
            }
        }
    }
}

impl PendingRemoval {
    /// Ends the removal without a request.
    pub(crate) fn end(mut self) {
        self.has_ended = true;
    }

    /// Removes the locks, in a background task. If the options limit retries, callers get the
    /// result at that limit, and the removal continues without them.
    pub(crate) async fn run(
        self,
        io: &Io<'_>,
        cluster: &Cluster,
        call_options: &CallOptions,
        work: Arc<dyn Unlock>,
    ) -> Result<()> {
        let removals = self.removals.clone();
        let mut pending = Some(self);
        removals.tasks.add(io);
        // The first result ends the wait of the callers. A later one only updates the record.
        let mut report = |result: &Result<()>| {
            removals.record(&work, result);
            if let Some(pending) = pending.take() {
                pending.end();
            }
        };

        let limited = {
            let attempts = pin!(async {
                let call = || Call::new(io, call_options, budget::CLEANUP_MS);
                if !call_options.retries || call_options.retry_timeout.is_some() {
                    match work.unlock(call().with_deadline(None)).await {
                        Ok(()) => return Ok(()),
                        failed => report(&failed),
                    }
                }
                work.unlock(call().in_background()).await
            });
            unattended::limit(io, cluster, attempts).await
        };
        // Work that was stopped at its limit counts as failed.
        let removed = limited.and_then(|removed| removed);
        report(&removed);
        removed
    }
}

impl Drop for PendingRemoval {
    fn drop(&mut self) {
        let mut state = self.removals.state.lock();
        state.pending -= 1;
        state.was_stopped |= !self.has_ended;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        waiting.into_iter().for_each(Waker::wake);
    }
}
