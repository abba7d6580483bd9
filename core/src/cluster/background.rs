//! Counts background work, so that closing can wait for it and new work can be refused at a limit.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Poll, Waker};

use futures_util::FutureExt;
use futures_util::future::Either;

use crate::base::error::limit;
use crate::base::{Counted, Gauge, Mutex, OnDrop, ProtocolConfig, Result};
use crate::task::{ByteLimit, counted_until_woken};

/// Writes may keep their bytes without polls while they use at most this share of the limit. That
/// saves each of them an allocation, and delays no other write.
const RESERVE_DIVISOR: usize = 16;

/// The background work of one client.
pub(crate) struct Background {
    /// Set under the lock of `state`.
    closed: AtomicBool,
    state: Arc<Mutex<BackgroundState>>,
    tasks_max: usize,
    /// The size of the keys and values of the writes that are queued or in flight.
    bytes: Gauge,
    bytes_max: usize,
    /// The size of the read requests. They wait at the limit, and cause no write to be refused.
    pub(crate) reads: ByteLimit,
    stalled: Gauge,
    stalled_max: usize,
    /// The number of tasks stopped for lack of progress after the client was closed.
    stopped: AtomicUsize,
}

#[derive(Default)]
struct BackgroundState {
    running: usize,
    /// The tasks that wait until `running` is zero.
    idle_waiters: Vec<Waker>,
    /// The tasks that wait for the client to close, by waiter id.
    close_waiters: BTreeMap<u64, Waker>,
    last_waiter_id: u64,
}

/// Counts a task as running until it is dropped.
pub(crate) struct BackgroundTask(Arc<Mutex<BackgroundState>>);

/// The bytes of a write that has no task.
pub(crate) struct QueuedWrite {
    counted: Counted,
    /// Whether all queued bytes were within the [reserve](RESERVE_DIVISOR) when these were added.
    is_in_reserve: bool,
}

impl QueuedWrite {
    /// Keeps the bytes while `write` runs. Beyond the reserve, it keeps them only [until it is
    /// woken](counted_until_woken), so that writes that are not polled can't use up the limit.
    pub(crate) fn during<F: Future + Send + Unpin>(
        self,
        write: F,
    ) -> impl Future<Output = F::Output> {
        if !self.is_in_reserve {
            return Either::Right(Box::pin(counted_until_woken(self.counted, write)));
        }
        Either::Left(write.map(move |output| {
            drop(self.counted);
            output
        }))
    }
}

impl Background {
    pub(crate) fn new(config: &ProtocolConfig) -> Self {
        Background {
            closed: AtomicBool::new(false),
            state: Arc::default(),
            tasks_max: config.txn.max_background_tasks,
            bytes: Gauge::default(),
            bytes_max: config.requests.max_queued_bytes,
            reads: ByteLimit::new(config.requests.max_queued_bytes),
            stalled: Gauge::default(),
            stalled_max: config.txn.max_stalled_tasks,
            stopped: AtomicUsize::new(0),
        }
    }

    /// Checks whether a transaction without locks may commit, lock or flush. Fails with
    /// `TooManyRequests` if the limit of tasks or of bytes is reached.
    pub(crate) fn admit_transaction(&self) -> Result<()> {
        if self.running() >= self.tasks_max {
            return Err(limit::too_many_tasks(self.tasks_max));
        }
        self.check_bytes()
    }

    /// Counts the bytes of a new write that needs no background task. Fails with `TooManyRequests`
    /// if the limit of bytes is reached.
    pub(crate) fn admit_write(&self, bytes: usize) -> Result<QueuedWrite> {
        self.check_bytes()?;
        let counted = self.queue(bytes);
        let is_in_reserve = self.bytes.count() <= self.bytes_max / RESERVE_DIVISOR;
        Ok(QueuedWrite {
            counted,
            is_in_reserve,
        })
    }

    fn check_bytes(&self) -> Result<()> {
        if self.bytes.count() >= self.bytes_max {
            return Err(limit::too_many_bytes(self.bytes_max));
        }
        Ok(())
    }

    /// Counts the bytes of a write until the result is dropped, also beyond the limit.
    pub(crate) fn queue(&self, bytes: usize) -> Counted {
        self.bytes.add(bytes)
    }

    /// The size of the writes that are queued or in flight.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.bytes.count()
    }

    /// Counts a stalled task; `None` if `txn.max_stalled_tasks` is reached.
    pub(crate) fn stall(&self) -> Option<Counted> {
        self.stalled.try_increment(self.stalled_max)
    }

    /// Counts a task that finishes earlier work, even if the client is closed.
    pub(crate) fn enter(&self) -> BackgroundTask {
        self.state.lock().running += 1;
        BackgroundTask(self.state.clone())
    }

    /// Counts a task that starts new work; `None` once the client is closed.
    pub(crate) fn begin(&self) -> Option<BackgroundTask> {
        let mut state = self.state.lock();
        if self.is_closed() {
            return None;
        }
        state.running += 1;
        Some(BackgroundTask(self.state.clone()))
    }

    /// Makes [`begin`](Self::begin) refuse all further tasks.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        self.closed.store(true, Ordering::Release);
        let waiting = std::mem::take(&mut state.close_waiters);
        drop(state);
        waiting.into_values().for_each(Waker::wake);
    }

    /// Waits until the client is closed.
    pub(crate) async fn closed(&self) {
        let id = {
            let mut state = self.state.lock();
            state.last_waiter_id += 1;
            state.last_waiter_id
        };
        let _remove = OnDrop(|| {
            // The waker is dropped outside of the lock: it may own a task.
            let _waker = self.state.lock().close_waiters.remove(&id);
        });
        poll_fn(|cx| {
            let mut state = self.state.lock();
            if self.is_closed() {
                return Poll::Ready(());
            }
            let replaced = state.close_waiters.insert(id, cx.waker().clone());
            drop(state);
            drop(replaced);
            Poll::Pending
        })
        .await;
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// The number of running tasks.
    pub(crate) fn running(&self) -> usize {
        self.state.lock().running
    }

    /// Records that a task was stopped for lack of progress.
    pub(crate) fn on_stopped(&self) {
        if self.is_closed() {
            self.stopped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The number of tasks that are running, or were stopped since the client was closed.
    pub(crate) fn unfinished(&self) -> usize {
        self.running() + self.stopped.load(Ordering::Relaxed)
    }

    /// Waits until no task is running.
    pub(crate) async fn idle(&self) {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            if state.running == 0 {
                return Poll::Ready(());
            }
            if !state.idle_waiters.iter().any(|it| it.will_wake(cx.waker())) {
                state.idle_waiters.push(cx.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }
}

impl Drop for BackgroundTask {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.running -= 1;
        if state.running == 0 {
            let waiting = std::mem::take(&mut state.idle_waiters);
            drop(state);
            waiting.into_iter().for_each(Waker::wake);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_waits_for_the_last_task_and_close_refuses_new_tasks() {
        let background = Background::new(&ProtocolConfig::default());
        assert!(background.idle().now_or_never().is_some());
        let first = background.enter();
        let second = background.enter();
        drop(first);
        assert_eq!(background.running(), 1);
        assert!(background.idle().now_or_never().is_none());
        drop(second);
        assert!(background.idle().now_or_never().is_some());
        assert!(background.begin().is_some());
        background.close();
        assert!(background.is_closed() && background.begin().is_none());
    }

    quickcheck::quickcheck! {
        fn writes_are_refused_at_the_byte_limit(limit: u16, sizes: Vec<u8>) -> bool {
            let mut config = ProtocolConfig::default();
            let limit = usize::from(limit % 4096) + 1;
            config.requests.max_queued_bytes = limit;
            let background = Background::new(&config);
            let mut sum = 0;
            let is_right = |sum| background.admit_write(0).is_err() == (sum >= limit);
            let mut queued = Vec::new();
            for size in sizes.into_iter().map(usize::from) {
                queued.push((size, background.queue(size)));
                sum += size;
                assert!(is_right(sum));
            }
            queued.into_iter().all(|(size, counted)| {
                drop(counted);
                sum -= size;
                is_right(sum)
            })
        }
    }
}
