//! Waiting for one future or task: with a deadline, or with control over its cancellation.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortHandle, Either, select};

use super::singleflight::{Dropped, Flight};
use crate::base::{DeadlineExceeded, Error, Instant, OnDrop, Result, Why};
use crate::driver::Io;
use crate::driver::expected_wait::WaitMark;

/// Starts work as an operation of its own, which completes even if the caller is cancelled.
pub(crate) fn detached<V, F, Fut>(io: &Io<'_>, label: &'static str, work: F) -> Detached<V>
where
    V: Clone + Send + 'static,
    F: FnOnce(Io<'static>) -> Fut + Send + 'static,
    Fut: Future<Output = V> + Send + 'static,
{
    let flight = Arc::<Flight<V>>::default();
    let mark = io.new_wait_mark();
    let mark_of_task = mark.clone();
    flight.spawn(io, label, move |io| {
        io.share_wait_mark(mark_of_task);
        work(io)
    });
    Detached { flight, mark }
}

/// Work that [`detached`] has started.
pub(crate) struct Detached<V> {
    flight: Arc<Flight<V>>,
    mark: WaitMark,
}

impl<V: Clone> Detached<V> {
    /// Waits for the result. When the wait ends, the call of `io` takes over the work's
    /// [`Io::expect_wait`] mark.
    ///
    /// # Errors
    ///
    /// The work was dropped. The requests that it had sent may have been executed.
    pub(crate) async fn result(self, io: &Io<'_>) -> Result<V, Dropped> {
        let _follow = OnDrop(|| io.follow_wait_mark(&self.mark));
        self.flight.wait().await
    }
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
