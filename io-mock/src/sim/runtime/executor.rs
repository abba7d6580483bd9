//! Runs tasks on one thread, in random order.
//!
//! Virtual time passes only when no task can run. It then jumps to the next event.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use tikv_core::driver::Instant;

use crate::sim::client_id::ClientId;
use crate::sim::operations::Kind;
use crate::sim::rng::SimRng;
use crate::sim::runtime::panics::drop_ignoring_panics;
use crate::sim::state::Shared;
use crate::sim::state::clients::Spawned;
use crate::sim::state::processes::ProcessId;

/// The reason for which a run was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HaltReason {
    /// No task can run and no event is scheduled.
    Deadlock,
    /// Calls are pending long after faults have ended.
    Timeout,
    /// Tasks wake each other, or a call repeats a request, while no time passes.
    Livelock,
    /// tokio's tasks never all wait.
    #[cfg(feature = "tokio")]
    BusyTask,
}

/// The executor of one run.
pub(crate) struct Executor {
    shared: Arc<Shared>,
    ready: Arc<RunQueue>,
    rng: SimRng,
    tasks: Vec<Option<Task>>,
    free: Vec<usize>,
    started: u64,
    root: Arc<TaskWaker>,
    /// The time of the last poll, and the number of polls at that time.
    instant: Instant,
    polls: u64,
}

struct Task {
    id: u64,
    /// The client whose background work it is; `None` for a task of the application.
    client: Option<ClientId>,
    process: Option<ProcessId>,
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
    waker: Arc<TaskWaker>,
}

/// The limit of polls between two events.
const POLLS_PER_INSTANT: u64 = 1_000_000;
/// The index of the root task, which is not in the table.
const ROOT: usize = usize::MAX;

impl Executor {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let seed = shared.lock().config.seed;
        let ready = Arc::<RunQueue>::default();
        let root = TaskWaker::queued(&ready, ROOT, 1);
        Executor {
            shared,
            ready,
            rng: SimRng::stream(seed, "scheduler"),
            tasks: Vec::new(),
            free: Vec::new(),
            started: root.id,
            root,
            instant: Instant::ZERO,
            polls: 0,
        }
    }

    /// Makes sure that the root is polled, which may be a new future.
    pub(crate) fn wake_root(&self) {
        self.root.wake_by_ref();
    }

    /// Runs all tasks until `root` ends.
    pub(crate) fn run<T>(
        &mut self,
        mut root: Pin<&mut impl Future<Output = T>>,
    ) -> Result<T, HaltReason> {
        loop {
            if let Some(result) = self.poll_ready(root.as_mut())? {
                return Ok(result);
            }
            let mut state = self.shared.lock();
            if state.liveness_deadline_passed() {
                return Err(HaltReason::Timeout);
            }
            if !state.step() {
                return Err(HaltReason::Deadlock);
            }
        }
    }

    /// Polls tasks until none can run, or until `root` ends. It must be the same future in each
    /// call.
    pub(crate) fn poll_ready<T>(
        &mut self,
        mut root: Pin<&mut impl Future<Output = T>>,
    ) -> Result<Option<T>, HaltReason> {
        self.start_and_stop_tasks();
        while let Some((index, id)) = self.next_ready() {
            let kind = self.kind(index);
            {
                let mut state = self.shared.lock();
                if state.repeats.violation().is_some() {
                    return Err(HaltReason::Livelock);
                }
                state.recorder.polled(id);
                state.running = (id, kind);
                if state.now != self.instant {
                    (self.instant, self.polls) = (state.now, 0);
                }
            }
            self.polls += 1;
            if self.polls > POLLS_PER_INSTANT {
                return Err(HaltReason::Livelock);
            }
            if index == ROOT {
                self.root.queued.store(false, Ordering::Relaxed);
                let waker = Waker::from(self.root.clone());
                if let Poll::Ready(result) = root.as_mut().poll(&mut Context::from_waker(&waker)) {
                    return Ok(Some(result));
                }
            } else {
                self.poll(index, id);
            }
            self.start_and_stop_tasks();
        }
        Ok(None)
    }

    /// Wakes `waker` once, when the next task is woken. For an executor that runs on another one.
    #[cfg(any(feature = "tokio", all(feature = "serve", feature = "workloads")))]
    pub(crate) fn notify_on_wake(&self, waker: &Waker) {
        self.ready.lock().outer = Some(waker.clone());
    }

    #[cfg(feature = "tokio")]
    pub(crate) fn has_ready_tasks(&self) -> bool {
        !self.ready.lock().tasks.is_empty()
    }

    /// Drops all tasks.
    pub(crate) fn clear(&mut self) {
        // Dropping a task may close a client or spawn another task, so this repeats until none is
        // left.
        loop {
            self.start_and_stop_tasks();
            let tasks = std::mem::take(&mut self.tasks);
            self.free.clear();
            if tasks.iter().all(Option::is_none) {
                return;
            }
            for task in tasks.into_iter().flatten() {
                if task.process.is_some() {
                    drop_ignoring_panics(task);
                }
            }
        }
    }

    /// Completes the actions whose replies have arrived, and wakes the readers of streams and
    /// the tasks that have begun to wait for a connection, or whose request is overdue.
    fn complete_replies(&self) {
        loop {
            let mut state = self.shared.lock();
            // This runs after every event and every poll, and most of them leave nothing to do.
            if state.replies.is_empty()
                && state.feed_calls.woken.is_empty()
                && state.operations.woken.is_empty()
                && state.operations.swept.is_empty()
            {
                return;
            }
            let mut replies = std::mem::take(&mut state.replies);
            let mut woken = std::mem::take(&mut state.feed_calls.woken);
            woken.append(&mut state.operations.woken);
            let swept = std::mem::take(&mut state.operations.swept);
            let now = state.now;
            drop(state);
            swept.iter().for_each(|watch| watch.check(now));
            woken.into_iter().for_each(Waker::wake);
            if replies.is_empty() {
                return;
            }
            for (responder, reply) in replies.drain(..) {
                responder.complete(reply);
            }
        }
    }

    fn kind(&self, index: usize) -> Kind {
        let task = self.tasks.get(index).and_then(Option::as_ref);
        match task.and_then(|task| task.client) {
            Some(_) => Kind::Background,
            None => Kind::Call,
        }
    }

    fn next_ready(&mut self) -> Option<(usize, u64)> {
        self.ready.take(&mut self.rng)
    }

    fn poll(&mut self, index: usize, id: u64) {
        let Some(Some(task)) = self.tasks.get_mut(index) else {
            return;
        };
        if task.id != id {
            return;
        }
        task.waker.queued.store(false, Ordering::Relaxed);
        let waker = Waker::from(task.waker.clone());
        let mut poll = || task.future.as_mut().poll(&mut Context::from_waker(&waker));
        let polled = match task.process {
            None => poll(),
            Some(process) => {
                if !self.shared.lock().may_poll(process, &waker) {
                    return;
                }
                self.shared.in_process(process, poll)
            }
        };
        if polled.is_ready() {
            self.remove(index);
        }
    }

    fn remove(&mut self, index: usize) {
        let gone = self.tasks[index].take();
        self.free.push(index);
        if let Some(task) = &gone {
            self.shared.lock().faults.running_commits.remove(&task.id);
        }
        drop(gone);
    }

    /// Completes actions, starts new tasks and removes those of closed clients.
    fn start_and_stop_tasks(&mut self) {
        loop {
            self.complete_replies();
            let (spawned, closed) = self.shared.lock().take_changes();
            if spawned.is_empty() && closed.is_empty() {
                return;
            }
            for spawned in spawned {
                self.start(spawned);
            }
            for client in closed {
                for index in 0..self.tasks.len() {
                    let task = &self.tasks[index];
                    if task
                        .as_ref()
                        .is_some_and(|task| task.client == Some(client))
                    {
                        self.remove(index);
                    }
                }
            }
        }
    }

    fn start(&mut self, spawned: Spawned) {
        let Spawned {
            client,
            process,
            future,
        } = spawned;
        let index = self.free.pop().unwrap_or_else(|| {
            self.tasks.push(None);
            self.tasks.len() - 1
        });
        self.started += 1;
        let id = self.started;
        let waker = TaskWaker::queued(&self.ready, index, id);
        self.tasks[index] = Some(Task {
            id,
            client,
            process,
            future,
            waker,
        });
    }
}

/// The tasks that can run.
#[derive(Default)]
struct RunQueue(Mutex<Ready>);

#[derive(Default)]
struct Ready {
    tasks: Vec<(usize, u64)>,
    /// The task of another executor that runs this one.
    outer: Option<Waker>,
}

impl RunQueue {
    fn push(&self, index: usize, id: u64) {
        let mut ready = self.lock();
        ready.tasks.push((index, id));
        if let Some(outer) = ready.outer.take() {
            outer.wake();
        }
    }

    fn take(&self, rng: &mut SimRng) -> Option<(usize, u64)> {
        let tasks = &mut self.lock().tasks;
        match tasks.len() {
            0 | 1 => tasks.pop(),
            more => Some(tasks.swap_remove(rng.index(more))),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Ready> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct TaskWaker {
    ready: Arc<RunQueue>,
    index: usize,
    id: u64,
    queued: AtomicBool,
}

impl TaskWaker {
    /// Queues a new task, and returns its waker.
    fn queued(ready: &Arc<RunQueue>, index: usize, id: u64) -> Arc<Self> {
        ready.push(index, id);
        Arc::new(TaskWaker {
            ready: ready.clone(),
            index,
            id,
            queued: AtomicBool::new(true),
        })
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::Relaxed) {
            self.ready.push(self.index, self.id);
        }
    }
}
