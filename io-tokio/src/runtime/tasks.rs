//! The tasks of a driver: counted, and stopped together.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::{FutureExt, Stream, StreamExt, future, stream};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::drop_guarded::DropGuarded;

#[cfg(feature = "metrics")]
tokio::task_local! {
    static IN_TASK: ();
}

/// Whether the current task is of a driver, and not of the application.
#[cfg(feature = "metrics")]
#[inline]
pub(crate) fn is_in_driver_task() -> bool {
    IN_TASK.try_with(|()| ()).is_ok()
}

/// A set of tasks.
#[derive(Clone, Debug)]
pub(crate) struct Tasks {
    runtime: Handle,
    running: TaskTracker,
    stop: CancellationToken,
}

impl Tasks {
    pub(crate) fn new(runtime: Handle) -> Self {
        let running = TaskTracker::new();
        // A closed tracker still accepts tasks, and its `wait` returns whenever none is running.
        running.close();
        Tasks {
            runtime,
            running,
            stop: CancellationToken::new(),
        }
    }

    /// Creates a child set. Stopping the parent stops the child, but stopping the child does not
    /// stop the parent.
    pub(crate) fn child(&self) -> Self {
        Tasks {
            stop: self.stop.child_token(),
            ..self.clone()
        }
    }

    /// The same set, whose tasks are counted and awaited apart from those of its parent.
    pub(crate) fn counted_apart(self) -> Self {
        Tasks {
            stop: self.stop,
            ..Tasks::new(self.runtime)
        }
    }

    /// Runs a future until it ends or the set is stopped.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        // The application may drop the runtime, and so the task, when its thread ends.
        self.spawn_unguarded(DropGuarded::new(future))
    }

    /// As [`spawn`](Self::spawn) without its allocation, for a future that owns no part of a
    /// connection.
    pub(crate) fn spawn_unguarded(
        &self,
        future: impl Future<Output = ()> + Send + 'static,
    ) -> AbortHandle {
        let task = self.stoppable(future);
        self.running.spawn_on(task, &self.runtime).abort_handle()
    }

    /// Makes a future end when the set is stopped, without counting it as a task.
    pub(crate) fn stoppable<F: Future<Output = ()>>(
        &self,
        future: F,
    ) -> impl Future<Output = ()> + use<F> {
        let stop = self.stop.clone();
        #[cfg(feature = "metrics")]
        let future = IN_TASK.scope((), future);
        async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = future => {}
            }
        }
    }

    /// Stops every task at its next await. Later ones do not begin.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
    }

    /// Wraps a stream that is polled outside of these tasks. When the set is stopped, the stream
    /// yields `last` and ends.
    pub(crate) fn until_stopped<S: Stream>(
        self,
        items: S,
        last: S::Item,
    ) -> impl Stream<Item = S::Item> {
        let items = items.take_until(self.stop.clone().cancelled_owned());
        items.chain(stream::iter([last]).filter(move |_| future::ready(self.stop.is_cancelled())))
    }

    /// Waits until no task is running.
    pub(crate) async fn wait(&self) {
        self.running.wait().await;
    }

    /// The number of running tasks.
    pub(crate) fn len(&self) -> usize {
        self.running.len()
    }
}

/// hyper's tasks belong to the set, too.
impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, future: F) {
        self.spawn(future);
    }
}

/// Turns a panic in a library or in a hook of the application into an error, so that the task can
/// report its end.
pub(crate) async fn catch_panic<T>(future: impl Future<Output = T>) -> Result<T, Arc<str>> {
    tikv_core::plant!(StreamPanicNotReported => Ok(future.await));
    let ended = AssertUnwindSafe(future).catch_unwind().await;
    ended.map_err(|panic| panic_message(&*panic))
}

pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> Arc<str> {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    format!("panic: {}", text.unwrap_or("no message")).into()
}
