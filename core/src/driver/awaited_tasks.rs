//! Links callers to the background tasks that they wait for, to share deadlines and causes.

use std::sync::{Arc, Weak};

use smallvec::SmallVec;

use super::io::{Io, TaskDriver};
use super::task_progress::ProgressState;
use crate::base::{Instant, Mutex};

/// Background tasks that callers may wait for. A task leaves the set when it ends.
#[derive(Default)]
pub(crate) struct AwaitedTasks(Mutex<TaskList>);

#[derive(Default)]
struct TaskList {
    tasks: SmallVec<[Weak<TaskDriver>; 2]>,
    awaited_until: Option<Instant>,
}

impl AwaitedTasks {
    /// Adds the task of `io`, and passes it the latest deadline of the callers so far. Does nothing
    /// if `io` does not belong to a background task.
    pub(crate) fn add(&self, io: &Io<'_>) {
        let Some(task) = io.task() else { return };
        let mut list = self.0.lock();
        // Ended tasks are removed only when the list would have to grow.
        if list.tasks.len() == list.tasks.capacity() {
            list.tasks.retain(|task| task.strong_count() > 0);
        }
        list.tasks.push(Arc::downgrade(task));
        task.progress.await_until(list.awaited_until);
    }

    /// Makes the tasks, and those added later, keep trying until a caller's deadline.
    pub(crate) fn await_until(&self, deadline: Option<Instant>) {
        let mut list = self.0.lock();
        list.awaited_until = list.awaited_until.max(deadline);
        for task in list.tasks.iter().filter_map(Weak::upgrade) {
            task.progress.await_until(deadline);
        }
    }

    /// The state of the oldest task that is running.
    pub(crate) fn oldest(&self) -> Option<ProgressState> {
        let oldest = self.0.lock().tasks.iter().find_map(Weak::upgrade)?;
        Some(oldest.progress.state())
    }
}
