//! The driver's clock and tasks, for applications. An application that uses only these also runs
//! under simulation.

use std::fmt;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::abortable;

use crate::base::{Error, Instant, Mutex, Result, Why};
use crate::driver::{Driver, Io};
use crate::task::AbortOnDrop;

/// Timers, tasks and a clock: tokio's in production, virtual ones under simulation. Cheap to clone.
///
/// ```
/// use std::time::Duration;
/// # use tikv_core::{Error, TransactionClient};
/// /// Counts up once a minute, in the background.
/// fn count_minutes(client: &TransactionClient) {
///     let runtime = client.runtime();
///     let client = client.clone();
///     client.runtime().spawn(async move {
///         for minute in 1_u64.. {
///             runtime.sleep(Duration::from_secs(60)).await;
///             let txn = client.begin().await?;
///             txn.put("minutes", minute.to_string()).await?;
///             txn.commit().await?;
///         }
///         Ok::<_, Error>(())
///     });
/// }
/// ```
#[derive(Clone)]
pub struct Runtime {
    driver: Arc<dyn Driver>,
}

impl Runtime {
    /// Creates the runtime of a driver. Applications get it from their client.
    pub fn new(driver: Arc<dyn Driver>) -> Self {
        Runtime { driver }
    }

    /// Sleeps for `time`. Dropping the future cancels the sleep. It returns at once if the driver
    /// is closed, so a loop must end on [`Closed`](crate::Error::Closed).
    pub async fn sleep(&self, time: Duration) {
        let io = Io::unmeasured(&self.driver, "sleep");
        io.sleep_until(io.now() + time, Why::Application).await;
    }

    /// Returns the time since the driver was created. It is monotonic.
    pub fn now(&self) -> Instant {
        self.driver.now()
    }

    /// Spawns a task. It keeps running when the handle or the client is dropped, until it ends or
    /// the driver is closed.
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let slot = Arc::new(Mutex::new(JoinSlot::Running(None)));
        let guard = TaskEndGuard {
            slot: slot.clone(),
            _driver: self.driver.clone(),
        };
        self.driver.spawn(Box::pin(async move {
            match AssertUnwindSafe(task).catch_unwind().await {
                Ok(result) => guard.set(JoinSlot::Ended(Ok(result))),
                Err(payload) => {
                    guard.set(JoinSlot::Ended(Err(Error::panicked(&*payload))));
                    resume_unwind(payload);
                }
            }
        }));
        JoinHandle { slot }
    }

    /// Runs a task until it ends or the returned future is dropped.
    pub(super) fn spawn_scoped<T, F>(&self, task: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let (abortable_task, abort_handle) = abortable(task);
        let join_handle = self.spawn(abortable_task);
        let guard = AbortOnDrop(abort_handle);
        async move {
            let _guard = guard;
            join_handle.await?.unwrap_or(Err(Error::Closed))
        }
    }
}

impl fmt::Debug for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Runtime").finish_non_exhaustive()
    }
}

enum JoinSlot<T> {
    /// Holds the waker of the task that awaits the result.
    Running(Option<Waker>),
    Ended(Result<T>),
    /// The task was stopped, or its result has been taken.
    Gone,
}

/// Held by a task until it ends, however that happens.
struct TaskEndGuard<T> {
    slot: Arc<Mutex<JoinSlot<T>>>,
    /// Background work ends with the last client of a driver; a task of the application continues.
    _driver: Arc<dyn Driver>,
}

impl<T> TaskEndGuard<T> {
    fn set(&self, end: JoinSlot<T>) {
        let mut slot = self.slot.lock();
        if let JoinSlot::Running(waker) = &mut *slot {
            let waker = waker.take();
            *slot = end;
            // The woken task locks the slot, so the lock is released first.
            drop(slot);
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}

impl<T> Drop for TaskEndGuard<T> {
    fn drop(&mut self) {
        self.set(JoinSlot::Gone);
    }
}

/// A handle to a [spawned](Runtime::spawn) task. Await it for the result.
///
/// ```
/// # async fn example(client: tikv_core::RawClient) -> tikv_core::Result<()> {
/// let reader = client.clone();
/// let task = client.runtime().spawn(async move { reader.get("user/7").await });
/// // The outer error is that of the task, the inner one that of the read.
/// let user = task.await??;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// [`Error::Panicked`], or [`Error::Closed`] if the driver was closed before the task ended.
pub struct JoinHandle<T> {
    slot: Arc<Mutex<JoinSlot<T>>>,
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        let mut slot = self.slot.lock();
        if let JoinSlot::Running(waker) = &mut *slot {
            *waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        match std::mem::replace(&mut *slot, JoinSlot::Gone) {
            JoinSlot::Ended(result) => Poll::Ready(result),
            JoinSlot::Running(_) | JoinSlot::Gone => Poll::Ready(Err(Error::Closed)),
        }
    }
}

impl<T> fmt::Debug for JoinHandle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinHandle").finish_non_exhaustive()
    }
}
