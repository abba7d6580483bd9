//! Work of a call that goes on while the call's future is not polled.

use std::future::{poll_fn, ready};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::{AbortHandle, Abortable, BoxFuture, poll_immediate};

use super::singleflight::Flight;
use super::wait::AbortOnDrop;
use crate::base::{Mutex, OnDrop, boxed, boxed_with};
use crate::driver::Io;
use crate::plant;

/// Runs a part of the call of `io` that takes or holds something for which other calls wait.
///
/// The work begins in the caller's poll, so calls keep their order. If it has to wait, a task polls
/// it from then on, so it reaches its end even if this future is never polled again. Its output
/// must hold nothing for which others wait.
///
/// In all other respects the work behaves as a part of this future. Its `Io` has the start time and
/// the span of the call, and a panic reaches the caller.
///
/// # Dropping the future
///
/// Drops the work at once. If another thread is just polling the work, it is dropped after that
/// poll.
pub(crate) async fn attached<F>(io: &Io<'_>, work: impl FnOnce(Arc<Io<'static>>) -> F) -> F::Output
where
    F: Future<Output: Send> + Send + 'static,
{
    let part = Arc::new(io.begin_part());
    let _end_part = OnDrop(|| io.end_part(&part));
    let mut work = boxed_with(|| work(part.clone()));
    match poll_immediate(&mut work).await {
        Some(output) => output,
        None => boxed(continue_in_task(io, work)).await,
    }
}

/// Lets a task poll `work`, and returns its output.
async fn continue_in_task<T: Send + 'static>(io: &Io<'_>, work: BoxFuture<'static, T>) -> T {
    plant!(WaitInCaller => work.await);
    // Only this future owns the work. The mutex is never contended: the caller uses it only after
    // the task has ended.
    let work = Arc::new(Mutex::new(work));
    let of_task = Arc::downgrade(&work);
    let (abort, registration) = AbortHandle::new_pair();
    let _abort = AbortOnDrop(abort);
    let task = Arc::<Flight<()>>::default();
    task.spawn(io, "attached", move |_| {
        let polls = poll_fn(move |cx| poll_in_task(&of_task, cx));
        Abortable::new(polls, registration).map(drop)
    });

    // If a closed driver has dropped the task, the rest of the work runs here, and reports that.
    _ = task.wait().await;
    poll_fn(|cx| work.lock().poll_unpin(cx)).await
}

/// Polls the work. Once it has ended, replaces it with a future that ends in the same way.
fn poll_in_task<T: Send + 'static>(
    work: &Weak<Mutex<BoxFuture<'static, T>>>,
    cx: &mut Context<'_>,
) -> Poll<()> {
    let Some(work) = work.upgrade() else {
        return Poll::Ready(());
    };
    let mut work = work.lock();
    *work = match catch_unwind(AssertUnwindSafe(|| work.poll_unpin(cx))) {
        Ok(Poll::Pending) => return Poll::Pending,
        Ok(Poll::Ready(output)) => boxed(ready(output)),
        Err(panic) => boxed(async move { resume_unwind(panic) }),
    };
    Poll::Ready(())
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::driver::Driver;
    use crate::driver::test_driver::TestDriver;
    use crate::task::yield_now;

    fn driver() -> (Arc<TestDriver>, Arc<dyn Driver>) {
        let driver = TestDriver::idle();
        (driver.clone(), driver)
    }

    /// Polls each task once.
    fn run_tasks(driver: &TestDriver) {
        for task in driver.take_tasks() {
            assert_eq!(task.now_or_never(), Some(()));
        }
    }

    #[test]
    fn work_that_does_not_wait_needs_no_task() {
        let (test, driver) = driver();
        let io = Io::new(&driver, "caller");
        assert_eq!(attached(&io, async |_| 7).now_or_never(), Some(7));
        assert!(test.take_tasks().is_empty());
    }

    #[test]
    fn work_that_waits_ends_without_a_poll_of_its_caller() {
        let (test, driver) = driver();
        let io = Io::new(&driver, "caller");
        let held = Arc::new(());
        let of_work = held.clone();
        let mut call = Box::pin(attached(&io, async move |_| {
            yield_now().await;
            drop(of_work);
            7
        }));
        assert_eq!(call.as_mut().now_or_never(), None);
        run_tasks(&test);
        assert_eq!(Arc::strong_count(&held), 1);
        assert_eq!(call.now_or_never(), Some(7));
    }

    #[test]
    fn dropping_the_caller_drops_the_work_before_its_task_runs() {
        let (test, driver) = driver();
        let io = Io::new(&driver, "caller");
        let held = Arc::new(());
        let of_work = held.clone();
        let call = attached(&io, async move |_| {
            let _held = of_work;
            pending::<()>().await;
        });
        assert_eq!(call.now_or_never(), None);
        assert_eq!(Arc::strong_count(&held), 1);
        run_tasks(&test);
    }

    #[test]
    fn the_caller_ends_the_work_if_the_driver_drops_the_task() {
        let (test, driver) = driver();
        let io = Io::new(&driver, "caller");
        let mut call = Box::pin(attached(&io, |_| yield_now()));
        assert_eq!(call.as_mut().now_or_never(), None);
        drop(test.take_tasks());
        assert_eq!(call.now_or_never(), Some(()));
    }

    #[test]
    fn a_panic_in_the_task_reaches_the_caller() {
        let (test, driver) = driver();
        let io = Io::new(&driver, "caller");
        let mut call = Box::pin(attached(&io, async |_| {
            yield_now().await;
            resume_unwind(Box::new("of a hook"))
        }));
        assert_eq!(call.as_mut().now_or_never(), None::<()>);
        run_tasks(&test);
        let panic = catch_unwind(AssertUnwindSafe(|| call.now_or_never())).unwrap_err();
        assert_eq!(panic.downcast_ref(), Some(&"of a hook"));
    }
}
