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
    sleeps: BTreeMap<SleepKey, Responder>,
    /// The number of the sleep that was started last.
    last_number: u64,
    /// The next wake-up of the task.
    wake_at: Instant,
    closed: bool,
}

/// Orders sleeps by their end, and those with the same end by their start.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SleepKey {
    until: Instant,
    number: u64,
}

impl TimersState {
    /// Removes the sleeps that have ended, and sets `wake_at` to the end of the next one.
    fn take_due(&mut self, now: Instant) -> BTreeMap<SleepKey, Responder> {
        let pending = self.sleeps.split_off(&SleepKey {
            until: now,
            number: u64::MAX,
        });
        let next = pending.keys().next();
        self.wake_at = next.map_or(Instant::FAR_FUTURE, |key| key.until);
        std::mem::replace(&mut self.sleeps, pending)
    }
}

impl Timers {
    pub(crate) fn new(clock: Clock) -> Self {
        Timers {
            clock,
            state: Mutex::new(TimersState {
                sleeps: BTreeMap::new(),
                last_number: 0,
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
        state.last_number += 1;
        let number = state.last_number;
        state.sleeps.insert(SleepKey { until, number }, reply);
        let is_first = until < state.wake_at;
        state.wake_at = state.wake_at.min(until);
        drop(state);
        if is_first {
            self.earlier.notify_one();
        }
        number
    }

    pub(crate) fn cancel(&self, until: Instant, number: u64) {
        let cancelled = lock(&self.state).sleeps.remove(&SleepKey { until, number });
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
            let wake_at = self.complete_due(self.clock.now());
            self.clock.sleep_until(wake_at, &self.earlier).await;
        }
    }

    /// Replies to the sleeps that have ended, outside of the lock. Returns the next wake-up.
    fn complete_due(&self, now: Instant) -> Instant {
        let mut state = lock(&self.state);
        let due = state.take_due(now);
        let wake_at = state.wake_at;
        drop(state);
        for reply in due.into_values() {
            reply.complete(Reply::Woke);
        }
        wake_at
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
