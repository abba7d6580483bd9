//! A thread for the timers and the background work of a client. On tokio's clock, a task replaces
//! the thread.

#[cfg(any(feature = "serve", feature = "tokio"))]
mod on_tokio;

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tikv_core::driver::{Instant, Reply, Responder, Task as Work};

use super::Shared;
#[cfg(any(feature = "serve", feature = "tokio"))]
use super::clock::Clock;

/// The thread's queue.
pub(super) struct TimerThread {
    shared: Arc<Shared>,
    state: Mutex<State>,
    changed: Condvar,
    #[cfg(any(feature = "serve", feature = "tokio"))]
    task: on_tokio::Signal,
}

#[derive(Default)]
struct State {
    stopped: bool,
    ready: VecDeque<Arc<Task>>,
    /// All tasks that have not ended.
    tasks: BTreeMap<u64, Arc<Task>>,
    sleeps: BTreeMap<(Instant, u64), Responder>,
    started: u64,
}

struct Task {
    id: u64,
    work: Mutex<Option<Work>>,
    queued: AtomicBool,
    timer_thread: Weak<TimerThread>,
}

/// The next step of the thread.
enum Next {
    Poll(Arc<Task>),
    Wake(Responder),
    /// A lock wait may have timed out.
    Settle,
}

impl TimerThread {
    /// Starts the thread. Returns its handle if it can be joined after [`stop`](Self::stop).
    pub(super) fn start(shared: Arc<Shared>) -> (Arc<TimerThread>, Option<JoinHandle<()>>) {
        let timer_thread = Arc::new(TimerThread {
            shared,
            state: Mutex::default(),
            changed: Condvar::new(),
            #[cfg(any(feature = "serve", feature = "tokio"))]
            task: on_tokio::Signal::default(),
        });
        timer_thread.shared.watch(&timer_thread);
        let run = timer_thread.clone();
        let thread = match &timer_thread.shared.clock {
            #[cfg(feature = "serve")]
            Clock::Tokio(_) => {
                tokio::spawn(run.run_on_tokio());
                None
            }
            #[cfg(feature = "tokio")]
            Clock::Paused(paused) if paused.is_virtual() => {
                paused.runtime.spawn(run.clone().run_on_tokio());
                // The task may drop the client while the thread waits for it, so nobody joins.
                spawn_thread(move || run.watch_for_blocked_runtime());
                None
            }
            _ => Some(spawn_thread(move || run.run())),
        };
        (timer_thread, thread)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Spawns a task, or drops it if the thread has stopped.
    pub(super) fn spawn(self: &Arc<Self>, work: Work) {
        let mut state = self.lock();
        if state.stopped {
            drop(state);
            drop(work);
            return;
        }
        state.started += 1;
        let task = Arc::new(Task {
            id: state.started,
            work: Mutex::new(Some(work)),
            queued: AtomicBool::new(true),
            timer_thread: Arc::downgrade(self),
        });
        state.tasks.insert(task.id, task.clone());
        state.ready.push_back(task);
        drop(state);
        self.notify();
    }

    /// Completes `reply` at `until`. Returns the number of the timer.
    pub(super) fn sleep(&self, until: Instant, reply: Responder) -> u64 {
        let mut state = self.lock();
        state.started += 1;
        let number = state.started;
        state.sleeps.insert((until, number), reply);
        drop(state);
        self.notify();
        number
    }

    pub(super) fn cancel_sleep(&self, until: Instant, number: u64) {
        let cancelled = self.lock().sleeps.remove(&(until, number));
        drop(cancelled);
    }

    /// Has the thread check the time of its next event again.
    pub(super) fn look_again(&self) {
        drop(self.lock());
        self.notify();
    }

    /// Stops the thread, which drops all tasks first.
    pub(super) fn stop(&self) {
        self.lock().stopped = true;
        self.notify();
        // A thread that stands by ends too.
        self.changed.notify_one();
    }

    fn notify(&self) {
        #[cfg(any(feature = "serve", feature = "tokio"))]
        if !matches!(self.shared.clock, Clock::System(_)) {
            self.task.notify();
        }
        if self.shared.clock.is_real() {
            self.changed.notify_one();
        }
    }

    fn run(self: Arc<Self>) {
        let mut state = self.lock();
        while !state.stopped {
            state = match self.next(&mut state) {
                Ok(next) => {
                    drop(state);
                    self.execute(next);
                    self.lock()
                }
                Err(Some(idle)) => {
                    let waited = self.changed.wait_timeout(state, idle);
                    waited.unwrap_or_else(PoisonError::into_inner).0
                }
                Err(None) => {
                    let waited = self.changed.wait(state);
                    waited.unwrap_or_else(PoisonError::into_inner)
                }
            };
        }
        drop(state);
        self.drop_tasks();
    }

    /// The next thing to do, or else the time until there is one.
    fn next(&self, state: &mut State) -> Result<Next, Option<Duration>> {
        if let Some(task) = state.ready.pop_front() {
            return Ok(Next::Poll(task));
        }
        let now = self.shared.now();
        let sleep = state.sleeps.keys().next().map(|(until, _)| *until);
        if sleep.is_some_and(|until| until <= now)
            && let Some((_, reply)) = state.sleeps.pop_first()
        {
            return Ok(Next::Wake(reply));
        }
        let settle = self.shared.next_wake();
        if settle.is_some_and(|at| at <= now) {
            return Ok(Next::Settle);
        }
        let next = sleep.into_iter().chain(settle).min();
        let next = next.filter(|at| *at != Instant::FAR_FUTURE);
        Err(next.map(|at| at - now))
    }

    fn execute(&self, next: Next) {
        match next {
            Next::Poll(task) => self.poll(&task),
            Next::Wake(reply) => reply.complete(Reply::Woke),
            Next::Settle => self.shared.settle(),
        }
    }

    fn drop_tasks(&self) {
        let stopped = State {
            stopped: true,
            ..State::default()
        };
        let left = std::mem::replace(&mut *self.lock(), stopped);
        for task in left.tasks.values() {
            let work = task.lock().take();
            drop(work);
        }
    }

    fn poll(&self, task: &Arc<Task>) {
        task.queued.store(false, Ordering::Release);
        let mut place = task.lock();
        let Some(work) = place.as_mut() else { return };
        let waker = Waker::from(task.clone());
        let mut context = Context::from_waker(&waker);
        // A panic ends only its own task.
        let polled = catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(&mut context)));
        if !matches!(polled, Ok(Poll::Pending)) {
            let work = place.take();
            drop(place);
            drop(work);
            self.lock().tasks.remove(&task.id);
        }
    }
}

fn spawn_thread(run: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    let builder = thread::Builder::new().name("tikv-local".to_owned());
    builder.spawn(run).expect("the system can start a thread")
}

impl Task {
    fn lock(&self) -> MutexGuard<'_, Option<Work>> {
        self.work.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        if self.queued.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some(timer_thread) = self.timer_thread.upgrade() {
            timer_thread.lock().ready.push_back(self);
            timer_thread.notify();
        }
    }
}
