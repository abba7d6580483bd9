//! Waiting for one future or task: with a deadline, or with control over its cancellation.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortHandle, Abortable, Either, select};

use super::singleflight::{Dropped, Flight};
use crate::base::{DeadlineExceeded, Error, Instant, Mutex, Result, Why};
use crate::driver::Io;

/// Runs work as an operation of its own and waits for its result: the work completes even if the
/// caller is cancelled. When the wait ends, the caller takes over the work's [`Io::expect_wait`]
/// mark.
///
/// # Errors
///
/// The work was dropped. The requests that it had sent may have been executed.
pub(crate) async fn detached<V, F, Fut>(
    io: &Io<'_>,
    label: &'static str,
    work: F,
) -> Result<V, Dropped>
where
    V: Clone + Send + 'static,
    F: FnOnce(Io<'static>) -> Fut + Send + 'static,
    Fut: Future<Output = V> + Send + 'static,
{
    let flight = Arc::<Flight<V>>::default();
    let (_follower, link) = io.follow_task();
    flight.spawn(io, label, move |io| {
        link(&io);
        work(io)
    });
    flight.wait().await
}

/// Runs work in a task and waits for its result. The work continues while this future is not
/// polled, so that its deadlines do not pass unseen, and is cancelled when this future is dropped.
///
/// # Errors
///
/// The work has failed, or the driver has dropped it.
pub(crate) async fn attached<V: Send + 'static>(
    io: &Io<'_>,
    label: &'static str,
    work: impl Future<Output = Result<V>> + Send + 'static,
) -> Result<V> {
    let (handle, registration) = AbortHandle::new_pair();
    let _abort = AbortOnDrop(handle);
    let output = Arc::new(Mutex::new(None));
    let slot = output.clone();
    let task = move |_| async move {
        let ended = Abortable::new(work, registration).await.ok();
        *slot.lock() = ended;
    };
    detached(io, label, task).await?;
    let ended = output.lock().take();
    ended.unwrap_or(Err(Error::Closed))
}

/// Waits for a future until `deadline`, if there is one.
///
/// If `waiting_for` is a wait behind other transactions or lock calls, this function also marks the
/// call with [`Io::expect_wait`], and leaves the mark set. Such a wait can be long in a healthy
/// cluster, so metrics do not count a timeout if the application drops the call.
///
/// # Errors
///
/// [`Error::DeadlineExceeded`] with the reason `waiting_for`; [`Error::Closed`] if the driver was
/// closed, which ends every sleep.
pub(crate) async fn until<F: Future>(
    io: &Io<'_>,
    deadline: Option<Instant>,
    waiting_for: Why,
    future: F,
) -> Result<F::Output> {
    let is_contention = matches!(waiting_for, Why::Turn | Why::EarlierLockCall);
    if is_contention {
        io.expect_wait(true);
    }
    let Some(deadline) = deadline else {
        return Ok(future.await);
    };
    let timer = pin!(io.sleep_until(deadline, Why::CallerDeadline));
    match select(pin!(future), timer).await {
        Either::Left((output, _)) => Ok(output),
        Either::Right(_) if io.now() < deadline => Err(Error::Closed),
        Either::Right(_) => Err(Error::DeadlineExceeded(Box::new(DeadlineExceeded::new(
            waiting_for,
            0,
            None,
        )))),
    }
}

/// Sleeps for `time`.
///
/// # Errors
///
/// [`Error::Closed`] if the driver was closed, which ends every sleep.
pub(crate) async fn sleep(io: &Io<'_>, time: Duration, why: Why) -> Result<()> {
    let end = io.now() + time;
    if !time.is_zero() {
        io.sleep_until(end, why).await;
    }
    if io.now() < end {
        Err(Error::Closed)
    } else {
        Ok(())
    }
}

/// Lets the other futures of the task run once.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    let once = std::future::poll_fn(|cx| {
        if has_yielded {
            return std::task::Poll::Ready(());
        }
        has_yielded = true;
        cx.waker().wake_by_ref();
        std::task::Poll::Pending
    });
    once.await
}

/// Aborts work when its owner is dropped.
pub(crate) struct AbortOnDrop(pub(crate) AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
