//! Counts the work that goes on in the background, so that closing can wait for it and new work can be refused.

mod gauge;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Poll, Waker};

pub(crate) use self::gauge::Counted;
use self::gauge::Gauge;
use crate::base::config::ProtocolConfig;
use crate::base::error::{Result, limit};
use crate::base::per_thread::{Padded, SLOTS, slot};
use crate::base::sync::{Mutex, MutexGuard};

/// The work of one client that nobody waits for.
pub(crate) struct Background {
    closed: AtomicBool,
    /// Work is counted by the thread that begins it.
    counters: [TaskCounter; SLOTS],
    tasks: Gauge,
    /// The keys and values of the writes that are queued or in flight.
    bytes: Gauge,
    /// How many more tasks may stall.
    stalls_left: AtomicUsize,
    /// How many tasks were stopped for lack of progress after the client was closed.
    stopped: AtomicUsize,
}

type TaskCounter = Arc<Padded<Mutex<BackgroundState>>>;

#[derive(Default)]
struct BackgroundState {
    running: usize,
    waiting: Vec<Waker>,
}

/// One piece of work; over when this is dropped.
pub(crate) struct BackgroundTask {
    counter: TaskCounter,
    _task: Counted,
}

/// Counts a task as stalled until it is dropped.
pub(crate) struct Stall<'a>(&'a AtomicUsize);

impl Background {
    pub(crate) fn new(config: &ProtocolConfig) -> Self {
        Background {
            closed: AtomicBool::new(false),
            counters: Default::default(),
            tasks: Gauge::new(config.txn.max_background_tasks),
            bytes: Gauge::new(config.requests.max_queued_bytes),
            stopped: AtomicUsize::new(0),
            stalls_left: AtomicUsize::new(config.txn.max_stalled_tasks),
        }
    }

    /// Checks whether a transaction without locks may commit, lock or flush.
    ///
    /// # Errors
    ///
    /// `TooManyRequests`: the limit of tasks or of bytes is reached.
    pub(crate) fn admit_transaction(&self) -> Result<()> {
        match self.tasks.is_full() {
            true => Err(limit::too_many_tasks(self.tasks.limit())),
            false => self.check_bytes(),
        }
    }

    /// Counts the bytes of a new write that needs no background task.
    ///
    /// # Errors
    ///
    /// `TooManyRequests`: the limit of bytes is reached.
    pub(crate) fn admit_write(&self, bytes: usize) -> Result<Counted> {
        self.check_bytes().map(|()| self.queue(bytes))
    }

    fn check_bytes(&self) -> Result<()> {
        match self.bytes.is_full() {
            true => Err(limit::too_many_bytes(self.bytes.limit())),
            false => Ok(()),
        }
    }

    /// Counts the bytes of a write until the result is dropped, also beyond the limit.
    pub(crate) fn queue(&self, bytes: usize) -> Counted {
        self.bytes.add(bytes)
    }

    /// Counts a stalled task; `None` if `txn.max_stalled_tasks` is reached.
    pub(crate) fn stall(&self) -> Option<Stall<'_>> {
        let (order, one_less) = (Ordering::Relaxed, |left: usize| left.checked_sub(1));
        let taken = self.stalls_left.fetch_update(order, order, one_less);
        taken.ok().map(|_| Stall(&self.stalls_left))
    }

    /// Locks all counters at once. Otherwise a task could start another on a counter that was already read and then
    /// end, and both would be missed.
    fn lock_all(&self) -> [MutexGuard<'_, BackgroundState>; SLOTS] {
        self.counters.each_ref().map(|counter| counter.lock())
    }

    /// Counts a piece of work that finishes what was begun.
    pub(crate) fn enter(&self) -> BackgroundTask {
        let counter = self.counters[slot()].clone();
        counter.lock().running += 1;
        let _task = self.tasks.add(1);
        BackgroundTask { counter, _task }
    }

    /// Counts a piece of work that begins something new; `None` once the client is closed.
    pub(crate) fn begin(&self) -> Option<BackgroundTask> {
        let counter = &self.counters[slot()];
        let mut state = counter.lock();
        if self.is_closed() {
            return None;
        }
        state.running += 1;
        let (counter, _task) = (counter.clone(), self.tasks.add(1));
        Some(BackgroundTask { counter, _task })
    }

    /// Lets nothing new begin.
    pub(crate) fn close(&self) {
        let _states = self.lock_all();
        self.closed.store(true, Ordering::Release);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// How many pieces of work are not over.
    pub(crate) fn running(&self) -> usize {
        self.lock_all().iter().map(|state| state.running).sum()
    }

    /// Records that a task was stopped for lack of progress.
    pub(crate) fn on_stopped(&self) {
        self.stopped
            .fetch_add(self.is_closed().into(), Ordering::Relaxed);
    }

    /// How many tasks are running, or were stopped since the client was closed.
    pub(crate) fn unfinished(&self) -> usize {
        self.running() + self.stopped.load(Ordering::Relaxed)
    }

    /// Waits until all work is over.
    pub(crate) async fn idle(&self) {
        poll_fn(|cx| {
            let mut states = self.lock_all();
            let Some(state) = states.iter_mut().find(|state| state.running > 0) else {
                return Poll::Ready(());
            };
            if !state
                .waiting
                .iter()
                .any(|waker| waker.will_wake(cx.waker()))
            {
                state.waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }
}

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for BackgroundTask {
    fn drop(&mut self) {
        let mut state = self.counter.lock();
        state.running -= 1;
        if state.running == 0 {
            let waiting = std::mem::take(&mut state.waiting);
            drop(state);
            waiting.into_iter().for_each(Waker::wake);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::per_thread::set_slot;
    use futures_util::FutureExt;

    #[test]
    fn closing_waits_for_the_last_piece_of_work() {
        let background = Background::new(&ProtocolConfig::default());
        assert!(background.idle().now_or_never().is_some());
        let [first, second] = [0, 1].map(|slot| {
            set_slot(slot);
            background.enter()
        });
        drop(first);
        assert_eq!(background.running(), 1);
        assert!(background.idle().now_or_never().is_none());
        drop(second);
        assert!(background.idle().now_or_never().is_some());
        assert!(background.begin().is_some());
        background.close();
        assert!(background.is_closed() && background.begin().is_none());
    }
}
