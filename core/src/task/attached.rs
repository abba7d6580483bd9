//! Work of a call that goes on while the call's future is not polled.

use std::future::{poll_fn, ready};
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::{AbortHandle, Abortable, BoxFuture, poll_immediate};

use super::singleflight::Flight;
use super::wait::AbortOnDrop;
use crate::base::{Error, Mutex, OnDrop, Result, boxed, boxed_with};
use crate::driver::Io;
use crate::plant;

/// What happens to attached work whose task a closed driver drops.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnClose {
    /// The work is dropped too, since its caller may never be polled to end it.
    Drop,
    /// The caller polls the work again, so it can succeed if it needs no server. A closed driver
    /// completes the work's pending actions. This is only for work that others wait for with a
    /// timer, since the close also ends those waits.
    Resume,
}

/// Runs a part of the call of `io` that takes or holds something for which other calls wait.
///
/// The work begins in the caller's poll, so calls keep their order. If it has to wait, a task polls
/// it from then on, so it reaches its end even if this future is never polled again. Its output
/// must hold nothing for which others wait.
///
/// In all other respects the work behaves as a part of this future. Its `Io` has the start time and
/// the span of the call, and a panic reaches the caller.
///
/// # Errors
///
/// Those of the work; [`Error::Closed`] if it was [dropped](OnClose::Drop) with its task.
///
/// # Dropping the future
///
/// Drops the work at once. If another thread is just polling the work, it is dropped after that
/// poll.
pub(crate) async fn attached<T, F>(
    io: &Io<'_>,
    on_close: OnClose,
    work: impl FnOnce(Arc<Io<'static>>) -> F,
) -> Result<T>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let part = Arc::new(io.begin_part());
    let _end_part = OnDrop(|| io.end_part(&part));
    let mut work = boxed_with(|| work(part.clone()));
    match poll_immediate(&mut work).await {
        Some(output) => output,
        None => boxed(continue_in_task(io, on_close, work)).await,
    }
}

type Work<T> = BoxFuture<'static, Result<T>>;

/// Lets a task poll `work`, and returns its output.
async fn continue_in_task<T: Send + 'static>(
    io: &Io<'_>,
    on_close: OnClose,
    work: Work<T>,
) -> Result<T> {
    plant!(WaitInCaller => work.await);
    let (abort, registration) = AbortHandle::new_pair();
    let _abort = AbortOnDrop(abort);
    // Only this future owns the work. The mutex is never contended: the caller uses it only after
    // the task has ended.
    let work = Arc::new(Mutex::new(work));
    let mut unfinished = UnfinishedWork {
        work: Arc::downgrade(&work),
        on_close,
    };
    let task = Arc::<Flight<()>>::default();
    task.spawn(io, "attached", move |_| {
        let polls = poll_fn(move |cx| unfinished.poll(cx));
        Abortable::new(polls, registration).map(drop)
    });

    let ended = task.wait().await;
    if on_close == OnClose::Drop {
        ended?;
    }
    poll_fn(|cx| work.lock().poll_unpin(cx)).await
}

/// The task's reference to the work, until that has ended.
struct UnfinishedWork<T: Send + 'static> {
    work: Weak<Mutex<Work<T>>>,
    on_close: OnClose,
}

impl<T: Send + 'static> UnfinishedWork<T> {
    /// Polls the work. Once it has ended, replaces it with a future that ends in the same way.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(work) = self.work.upgrade() else {
            return Poll::Ready(());
        };
        let mut work = work.lock();
        *work = match catch_unwind(AssertUnwindSafe(|| work.poll_unpin(cx))) {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(output)) => boxed(ready(output)),
            Err(panic) => boxed(async move { resume_unwind(panic) }),
        };
        self.work = Weak::new();
        Poll::Ready(())
    }
}

impl<T: Send + 'static> Drop for UnfinishedWork<T> {
    fn drop(&mut self) {
        if self.on_close == OnClose::Drop
            && let Some(work) = self.work.upgrade()
        {
            let unfinished = mem::replace(&mut *work.lock(), boxed(ready(Err(Error::Closed))));
            // Dropped without the lock: its destructors wake other calls.
            drop(unfinished);
        }
    }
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
        assert_eq!(
            attached(&io, OnClose::Drop, async |_| Ok(7)).now_or_never(),
            Some(Ok(7))
        );
        assert!(test.take_tasks().is_empty());
    }

    #[test]
    fn work_that_waits_ends_without_a_poll_of_its_caller() {
        let (test, driver) = driver();
        let io = Io::new(&driver, "caller");
        let held = Arc::new(());
        let of_work = held.clone();
        let mut call = Box::pin(attached(&io, OnClose::Drop, async move |_| {
            yield_now().await;
            drop(of_work);
            Ok(7)
        }));
        assert_eq!(call.as_mut().now_or_never(), None);
        run_tasks(&test);
        assert_eq!(Arc::strong_count(&held), 1);
        assert_eq!(call.now_or_never(), Some(Ok(7)));
    }

    #[test]
    fn dropping_the_caller_drops_the_work_before_its_task_runs() {
        let (test, driver) = driver();
        let io = Io::new(&driver, "caller");
        let held = Arc::new(());
        let of_work = held.clone();
        let call = attached(&io, OnClose::Drop, async move |_| {
            let _held = of_work;
            pending::<Result<()>>().await
        });
        assert_eq!(call.now_or_never(), None);
        assert_eq!(Arc::strong_count(&held), 1);
        run_tasks(&test);
    }

    #[test]
    fn a_driver_that_drops_the_task_drops_the_work() {
        let (test, driver) = driver();
        let io = Io::new(&driver, "caller");
        let held = Arc::new(());
        let of_work = held.clone();
        let mut call = Box::pin(attached(&io, OnClose::Drop, async move |_| {
            let _held = of_work;
            pending::<Result<()>>().await
        }));
        assert_eq!(call.as_mut().now_or_never(), None);
        drop(test.take_tasks());
        assert_eq!(Arc::strong_count(&held), 1);
        assert_eq!(call.now_or_never(), Some(Err(Error::Closed)));
    }

    #[test]
    fn the_caller_can_resume_the_work_of_a_dropped_task() {
        let (test, driver) = driver();
        let io = Io::new(&driver, "caller");
        let mut call = Box::pin(attached(&io, OnClose::Resume, async |_| {
            yield_now().await;
            Ok(7)
        }));
        assert_eq!(call.as_mut().now_or_never(), None);
        drop(test.take_tasks());
        assert_eq!(call.now_or_never(), Some(Ok(7)));
    }

    #[test]
    fn a_panic_in_the_task_reaches_the_caller() {
        let (test, driver) = driver();
        let io = Io::new(&driver, "caller");
        let mut call = Box::pin(attached(&io, OnClose::Drop, async |_| {
            yield_now().await;
            resume_unwind(Box::new("of a hook"))
        }));
        assert_eq!(call.as_mut().now_or_never(), None::<Result<()>>);
        run_tasks(&test);
        let panic = catch_unwind(AssertUnwindSafe(|| call.now_or_never())).unwrap_err();
        assert_eq!(panic.downcast_ref(), Some(&"of a hook"));
    }
}
