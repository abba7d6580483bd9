//! Runs the calls of a stepper and the background tasks of its clients, in the order in which they
//! are woken.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::{AbortHandle, LocalBoxFuture, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::loop_waker::LoopWaker;
use super::queue::ActionQueue;
use super::table::TicketKey;
use crate::driver::contract::Ticket;

/// The rounds over the woken tasks in one [`TaskSet::run`]. Without a limit, a task that keeps
/// waking itself would never let the user take the next step.
const ROUNDS_MAX: usize = 64;

pub(super) struct TaskSet<T> {
    queue: Arc<ActionQueue>,
    /// Background tasks and cancelled calls end with `None`.
    running: FuturesUnordered<LocalBoxFuture<'static, Option<(Ticket, T)>>>,
    /// The handles that cancel the calls in `running`.
    calls: BTreeMap<TicketKey, AbortHandle>,
    results: VecDeque<(Ticket, T)>,
    woken: Arc<WokenFlag>,
}

/// Whether a task may have become ready since the last round.
struct WokenFlag {
    is_set: AtomicBool,
    loop_waker: Arc<LoopWaker>,
}

impl Wake for WokenFlag {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::Release);
        self.loop_waker.wake();
    }
}

impl<T: 'static> TaskSet<T> {
    pub(super) fn new(queue: Arc<ActionQueue>) -> Self {
        let woken = WokenFlag {
            is_set: AtomicBool::new(false),
            loop_waker: queue.loop_waker.clone(),
        };
        TaskSet {
            queue,
            running: FuturesUnordered::new(),
            calls: BTreeMap::new(),
            results: VecDeque::new(),
            woken: Arc::new(woken),
        }
    }

    pub(super) fn start(&mut self, ticket: Ticket, call: impl Future<Output = T> + 'static) {
        let (call, handle) = abortable(call);
        self.calls.insert(TicketKey::of(ticket), handle);
        let call = call.map(move |ended| Some((ticket, ended.ok()?)));
        self.running.push(Box::pin(call));
    }

    /// Makes the next run drop a call, or drops its result. Returns whether there was either.
    pub(super) fn cancel(&mut self, ticket: Ticket) -> bool {
        if let Some(handle) = self.calls.remove(&TicketKey::of(ticket)) {
            handle.abort();
            return true;
        }
        let Some(index) = self.results.iter().position(|(call, _)| *call == ticket) else {
            return false;
        };
        self.results.remove(index);
        true
    }

    pub(super) fn next_result(&mut self) -> Option<(Ticket, T)> {
        self.results.pop_front()
    }

    /// Whether the last run has left no task ready, and all results are polled.
    pub(super) fn is_idle(&self) -> bool {
        !self.woken.is_set.load(Ordering::Acquire) && self.results.is_empty()
    }

    /// Polls tasks until all of them wait, or for [`ROUNDS_MAX`] rounds.
    pub(super) fn run(&mut self) {
        let waker = Waker::from(self.woken.clone());
        let mut cx = Context::from_waker(&waker);
        for _ in 0..ROUNDS_MAX {
            self.woken.is_set.store(false, Ordering::Release);
            while let Poll::Ready(Some(ended)) = self.running.poll_next_unpin(&mut cx) {
                if let Some((ticket, result)) = ended {
                    self.calls.remove(&TicketKey::of(ticket));
                    self.results.push_back((ticket, result));
                }
            }
            for task in self.queue.take_spawned() {
                self.running.push(Box::pin(task.map(|()| None)));
                // `push` wakes nothing, and the new task needs another round for its first poll.
                waker.wake_by_ref();
            }
            if !self.woken.is_set.load(Ordering::Acquire) {
                return;
            }
        }
    }
}
