//! Counts the work that goes on in the background, so that closing can wait for it.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

use crate::per_thread::{Padded, SLOTS, slot};
use crate::sync::{Mutex, MutexGuard};

/// The work of one client that nobody waits for.
#[derive(Default)]
pub(crate) struct Background {
    closed: AtomicBool,
    /// Work is counted by the thread that begins it.
    counters: [Counter; SLOTS],
}

type Counter = Arc<Padded<Mutex<State>>>;

#[derive(Default)]
struct State {
    running: usize,
    waiting: Vec<Waker>,
}

/// One piece of work; over when this is dropped.
pub(crate) struct Running {
    counter: Counter,
}

impl Background {
    /// Locks all counters at once. Otherwise a task could start another on a counter that was already read and then
    /// end, and both would be missed.
    fn lock_all(&self) -> [MutexGuard<'_, State>; SLOTS] {
        self.counters.each_ref().map(|counter| counter.lock())
    }

    /// Counts a piece of work that finishes what was begun.
    pub(crate) fn enter(&self) -> Running {
        let counter = self.counters[slot()].clone();
        counter.lock().running += 1;
        Running { counter }
    }

    /// Counts a piece of work that begins something new; `None` once the client is closed.
    pub(crate) fn begin(&self) -> Option<Running> {
        let counter = &self.counters[slot()];
        let mut state = counter.lock();
        if self.is_closed() {
            return None;
        }
        state.running += 1;
        let counter = counter.clone();
        Some(Running { counter })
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

impl Drop for Running {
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
    use crate::per_thread::set_slot;
    use futures_util::FutureExt;

    #[test]
    fn closing_waits_for_the_last_piece_of_work() {
        let background = Arc::<Background>::default();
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
