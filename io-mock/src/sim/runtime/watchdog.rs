//! Ends a run in which tokio is never idle, so that virtual time can't pass.
//!
//! tokio does not expose how often it has polled its tasks, so this is the one limit in real time.

use std::io::{self, Write};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::thread;
use std::time::Duration;

use super::executor::HaltReason;

/// The interval of the checks. They are counted, so a stop in a debugger is only one of them.
const INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 250 });

/// The number of consecutive checks that may find tokio busy.
const BUSY_CHECKS_MAX: u32 = 80;

const BLOCKED: &str = "tikv-mock: the simulation is stuck: a tokio task blocks the thread, or loops \
    over awaits that are always ready";

/// Watches one runtime from a thread, which ends when this is dropped.
pub(super) struct Watchdog {
    activity: Arc<Mutex<Activity>>,
    _stop: mpsc::Sender<()>,
}

#[derive(Default)]
struct Activity {
    /// The number of checks since virtual time last passed.
    busy_checks: u32,
    virtual_time: Option<tokio::time::Instant>,
    /// The executor, unless it is running: it counts its own polls.
    executor: Option<Waker>,
}

impl Watchdog {
    pub(super) fn start() -> Self {
        let (stop, stopped) = mpsc::channel();
        let activity = Arc::<Mutex<Activity>>::default();
        let watched = activity.clone();
        thread::spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let mut activity = lock(&watched);
                activity.busy_checks += u32::from(activity.executor.is_some());
                // Only then: any other wake-up could change the order of tokio's tasks.
                if activity.busy_checks > BUSY_CHECKS_MAX {
                    activity.executor.iter().for_each(Waker::wake_by_ref);
                }
                // The executor has not run since then. Not `eprintln!`, which tests capture.
                if activity.busy_checks == 2 * BUSY_CHECKS_MAX {
                    let _ = writeln!(io::stderr(), "{BLOCKED}");
                }
            }
        });
        Watchdog {
            activity,
            _stop: stop,
        }
    }

    /// Returns the function to call whenever tokio has been idle.
    pub(super) fn on_idle(&self) -> impl Fn() + Send + Sync + 'static {
        let activity = self.activity.clone();
        move || {
            let mut activity = lock(&activity);
            // While a blocking task runs, tokio is idle too, but its clock stands still.
            let now = Some(tokio::time::Instant::now());
            if std::mem::replace(&mut activity.virtual_time, now) != now {
                activity.busy_checks = 0;
            }
        }
    }

    /// Suspends the checks while the executor runs, until the result is dropped.
    ///
    /// # Errors
    ///
    /// tokio has been busy for too long.
    pub(super) fn suspend<'a>(&'a self, executor: &'a Waker) -> Result<Suspended<'a>, HaltReason> {
        let mut activity = lock(&self.activity);
        activity.executor = None;
        match activity.busy_checks > BUSY_CHECKS_MAX {
            true => Err(HaltReason::BusyTask),
            false => Ok(Suspended(self, executor)),
        }
    }
}

/// Resumes the checks when it is dropped.
pub(super) struct Suspended<'a>(&'a Watchdog, &'a Waker);

impl Drop for Suspended<'_> {
    fn drop(&mut self) {
        lock(&self.0.activity).executor = Some(self.1.clone());
    }
}

fn lock(activity: &Mutex<Activity>) -> MutexGuard<'_, Activity> {
    activity.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use crate::Simulation;
    use crate::sim::FailureKind;

    #[test]
    fn a_task_that_never_waits_fails_the_run() {
        let run = Simulation::seed(1).try_run(async |_| {
            let spins = tokio::spawn(async {
                loop {
                    tokio::task::yield_now().await;
                }
            });
            Ok(spins.await?)
        });
        assert_eq!(run.unwrap_err().kind, FailureKind::BusyTask);
    }

    #[test]
    fn a_blocking_task_that_waits_for_virtual_time_fails_the_run() {
        let run = Simulation::seed(1).try_run(async |sim| {
            let (done, waits) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || waits.recv());
            sim.sleep(std::time::Duration::from_millis(5)).await;
            drop(done);
            Ok(())
        });
        assert_eq!(run.unwrap_err().kind, FailureKind::BusyTask);
    }
}
