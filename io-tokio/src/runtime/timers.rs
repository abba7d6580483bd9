//! The sleeps of one driver, behind one task. A sleep that is cancelled leaves nothing behind.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tikv_core::driver::{Instant, Reply, Responder, SlowCallWatch};
use tokio::sync::Notify;

use super::clock::Clock;
use super::sync::lock;

/// The sleeps, ordered by their end.
#[derive(Debug)]
pub(crate) struct Timers {
    clock: Clock,
    state: Mutex<TimersState>,
    /// Notified when a new sleep ends before `wake_at`.
    earlier: Notify,
}

#[derive(Debug)]
struct TimersState {
    sleeps: BTreeMap<(Instant, u64), Responder>,
    started: u64,
    /// The next wake-up of the task.
    wake_at: Instant,
    closed: bool,
}

impl Timers {
    pub(crate) fn new(clock: Clock) -> Self {
        Timers {
            clock,
            state: Mutex::new(TimersState {
                sleeps: BTreeMap::new(),
                started: 0,
                wake_at: Instant::FAR_FUTURE,
                closed: false,
            }),
            earlier: Notify::new(),
        }
    }

    /// Replies at `until`, or at once if the driver is closed. Returns the number of the sleep. A
    /// closed driver returns 0, which no sleep has.
    pub(crate) fn start(&self, until: Instant, reply: Responder) -> u64 {
        let mut state = lock(&self.state);
        if state.closed {
            drop(state);
            reply.complete(Reply::Woke);
            return 0;
        }
        state.started += 1;
        let number = state.started;
        state.sleeps.insert((until, number), reply);
        let is_first = until < state.wake_at;
        state.wake_at = state.wake_at.min(until);
        drop(state);
        if is_first {
            self.earlier.notify_one();
        }
        number
    }

    pub(crate) fn cancel(&self, until: Instant, number: u64) {
        let cancelled = lock(&self.state).sleeps.remove(&(until, number));
        // The responder is dropped outside of the lock, because that may wake a task.
        drop(cancelled);
    }

    pub(crate) fn add_watches(&self, watches: &mut Vec<SlowCallWatch>) {
        watches.extend(
            lock(&self.state)
                .sleeps
                .values()
                .filter_map(Responder::watch),
        );
    }

    /// Ends every sleep now, and all later ones at once.
    pub(crate) fn close(&self) {
        let sleeps = {
            let mut state = lock(&self.state);
            state.closed = true;
            std::mem::take(&mut state.sleeps)
        };
        for reply in sleeps.into_values() {
            reply.complete(Reply::Woke);
        }
    }

    /// Ends each sleep on time, for as long as it is polled.
    pub(crate) async fn run(&self) {
        loop {
            let now = self.clock.now();
            let (due, wake_at) = {
                let mut state = lock(&self.state);
                let later = state.sleeps.split_off(&(now, u64::MAX));
                let due = std::mem::replace(&mut state.sleeps, later);
                let next = state.sleeps.keys().next().map(|(until, _)| *until);
                state.wake_at = next.unwrap_or(Instant::FAR_FUTURE);
                (due, state.wake_at)
            };
            for reply in due.into_values() {
                reply.complete(Reply::Woke);
            }
            self.clock.sleep_until(wake_at, &self.earlier).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;
    use tikv_core::driver::{Action, Driver, Io, Task, Ticket, Why};

    use super::*;

    impl Driver for Timers {
        fn start(&self, _: Action<'_>, reply: Responder) -> Ticket {
            Ticket(self.start(Instant::FAR_FUTURE, reply), 0)
        }

        fn cancel(&self, ticket: Ticket) {
            self.cancel(Instant::FAR_FUTURE, ticket.0);
        }

        fn spawn(&self, _: Task) {}

        fn now(&self) -> Instant {
            Instant::ZERO
        }

        fn seed(&self) -> u64 {
            0
        }
    }

    #[test]
    fn another_thread_cancels_exactly_the_sleep_that_was_dropped() {
        let timers = Arc::new(Timers::new(Clock::start()));
        let driver: Arc<dyn Driver> = timers.clone();
        let io = Io::new(&driver, "test");
        let start = |_| {
            let mut sleep = Box::pin(io.sleep_until(Instant::FAR_FUTURE, Why::Heartbeat));
            let ended = std::thread::scope(|threads| {
                threads.spawn(|| sleep.as_mut().now_or_never()).join()
            });
            assert_eq!(ended.unwrap(), None);
            sleep
        };
        let mut sleeps: Vec<_> = (0..12).map(start).collect();
        while sleeps.pop().is_some() {
            for sleep in &mut sleeps {
                assert!(sleep.now_or_never().is_none());
            }
            assert_eq!(lock(&timers.state).sleeps.len(), sleeps.len());
        }
    }
}
