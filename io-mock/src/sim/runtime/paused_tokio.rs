//! Runs the executor as the main future of a tokio runtime whose clock is paused.
//!
//! tokio advances that clock to its next timer when all tasks wait. The executor has a timer for
//! the simulator's next event, so the timers of both expire in order. tokio's timers count in
//! milliseconds: its clock shows the virtual time rounded down, and events keep their exact times.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tikv_core::driver::Instant;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::unconstrained;
use tokio::time::{Sleep, sleep};

use super::executor::{Executor, HaltReason};
use super::panics::TaskPanics;
use super::watchdog::Watchdog;
use crate::sim::operations::Kind;
use crate::sim::state::{Phase, Shared, SimState};

/// The interval at which the time limits are checked while only tokio's tasks run.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A run without events and without tokio tasks is stuck if no timer expires in this time.
const LONGEST_TIMER: Duration = Duration::from_secs(366 * 24 * 3_600);

/// The task to which the calls of all tokio tasks are attributed. The executor's ids start at 1.
const TOKIO_TASKS: (u64, Kind) = (0, Kind::Call);

/// The tokio runtime of one run.
pub(super) struct PausedTokio {
    shared: Arc<Shared>,
    runtime: Runtime,
    /// tokio's time at the start of the run.
    started: tokio::time::Instant,
    watchdog: Watchdog,
    panics: TaskPanics,
}

impl PausedTokio {
    /// Returns `None` inside another runtime, where tokio can't block.
    pub(super) fn new(shared: &Arc<Shared>) -> Option<Self> {
        if Handle::try_current().is_ok() {
            return None;
        }
        let watchdog = Watchdog::start();
        let mut builder = Builder::new_current_thread();
        builder.enable_time().start_paused(true);
        builder.on_thread_unpark(watchdog.on_idle());
        let panics = TaskPanics::default();
        let of_blocking_tasks = panics.clone();
        builder.on_thread_start(move || of_blocking_tasks.watch_thread());
        #[cfg(tokio_unstable)]
        builder.rng_seed(tokio::runtime::RngSeed::from_bytes(
            &shared.lock().config.seed.to_le_bytes(),
        ));
        let runtime = builder.build().expect("a runtime without I/O can be built");
        Some(PausedTokio {
            shared: shared.clone(),
            started: runtime.block_on(async { tokio::time::Instant::now() }),
            runtime,
            watchdog,
            panics,
        })
    }

    /// Whether a task of `tokio::spawn` has not ended.
    pub(super) fn has_tasks(&self) -> bool {
        self.runtime.metrics().num_alive_tasks() > 0
    }

    /// Runs the tasks of both executors until `root` ends.
    pub(super) fn run<T>(
        &self,
        executor: &mut Executor,
        root: impl Future<Output = T>,
    ) -> Result<T, HaltReason> {
        self.panics.watch_thread();
        // All in one future, so that `root` is also dropped inside the runtime. The executor's
        // tasks would share one budget of tokio, and see ready channels as empty.
        let result = self.runtime.block_on(unconstrained(async {
            let (mut root, mut timer) = (pin!(root), pin!(sleep(Duration::ZERO)));
            let mut idle_since = None;
            poll_fn(|cx| {
                let _running = self.watchdog.suspend(cx.waker())?;
                self.shared.on_next_access(None);
                loop {
                    self.resume_panic();
                    let now = Instant::ZERO + self.started.elapsed();
                    if idle_since.is_some_and(|since| now >= since + LONGEST_TIMER) {
                        return Poll::Ready(Err(HaltReason::Deadlock));
                    }
                    self.shared.lock().advance_to(now);
                    if let Some(result) = executor.poll_ready(root.as_mut())? {
                        return Poll::Ready(Ok(result));
                    }
                    let mut state = self.shared.lock();
                    if self.is_overdue(&mut state) {
                        return Poll::Ready(Err(HaltReason::Timeout));
                    }
                    let next = state.queue.next_time();
                    let next = next.map(|at| Instant::from_millis(at.as_millis()));
                    if next.is_some_and(|next| next <= now) {
                        state.step();
                        continue;
                    }
                    drop(state);
                    let until = next_wake(now, next, self.has_tasks());
                    idle_since = next.is_none().then_some(now);
                    executor.notify_on_wake(cx.waker());
                    // Another thread may have woken a task before that.
                    if executor.has_ready_tasks() {
                        continue;
                    }
                    ready!(self.wait(timer.as_mut(), until, cx));
                }
            })
            .await
        }));
        self.resume_panic();
        result
    }

    fn resume_panic(&self) {
        let has_crashed = |task| self.shared.lock().processes.has_crashed_with(task);
        if let Some(message) = self.panics.take_first(has_crashed) {
            self.shared.lock().processes.has_task_panicked = true;
            std::panic::resume_unwind(Box::new(message));
        }
    }

    /// Whether a call or the run has exceeded its time limit.
    fn is_overdue(&self, state: &mut SimState) -> bool {
        // A periodic task would otherwise keep a stuck run alive that never starts its faults.
        let is_endless = state.phase == Phase::BeforeFaults
            && state.now > Instant::ZERO + state.config.time_limit
            && self.has_tasks();
        is_endless || state.liveness_deadline_passed()
    }

    /// Lets tokio's tasks run until a time, or until one of them uses the simulator: that may
    /// schedule an earlier event.
    fn wait(&self, mut timer: Pin<&mut Sleep>, until: Instant, cx: &mut Context<'_>) -> Poll<()> {
        let deadline = self.started + until.since(Instant::ZERO);
        if timer.deadline() != deadline {
            timer.as_mut().reset(deadline);
        }
        if timer.poll(cx).is_ready() {
            return Poll::Ready(());
        }
        let (executor, handle) = (cx.waker().clone(), self.runtime.handle().clone());
        let started = self.started;
        self.shared.on_next_access(Some(Box::new(move |state| {
            // The caller may be another thread, which would read the system's clock.
            let _entered = handle.enter();
            state.advance_to(Instant::ZERO + started.elapsed());
            state.running = TOKIO_TASKS;
            executor.wake();
        })));
        Poll::Pending
    }

    /// Drops the tasks of both executors.
    pub(super) fn shut_down(self, executor: &mut Executor) {
        // Destructors may spawn tasks on either.
        let handle = self.runtime.handle().clone();
        let _entered = handle.enter();
        // A blocking task may never end.
        self.runtime.shutdown_background();
        executor.clear();
    }
}

/// The time until which the executor sleeps if no task wakes it.
fn next_wake(now: Instant, next_event: Option<Instant>, has_tokio_tasks: bool) -> Instant {
    match (next_event, has_tokio_tasks) {
        (Some(event), true) => event.min(now + CHECK_INTERVAL),
        (None, true) => now + CHECK_INTERVAL,
        (Some(event), false) => event,
        (None, false) => now + LONGEST_TIMER,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_executor_wakes_for_events_and_checks() {
        let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
        for (event, has_tokio_tasks, wake) in [
            (Some(at(2)), true, at(2)),
            (Some(at(100)), true, at(61)),
            (None, true, at(61)),
            (Some(at(100)), false, at(100)),
            (None, false, at(1) + LONGEST_TIMER),
        ] {
            assert_eq!(next_wake(at(1), event, has_tokio_tasks), wake);
        }
    }
}
