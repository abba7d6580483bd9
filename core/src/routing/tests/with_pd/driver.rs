//! A driver for [`Servers`] in virtual time: the clock jumps to the next timer when all tasks wait.
//! Unlike [`TestDriver`], it runs periodic work and lets responses overtake each other.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use super::servers::Servers;
use crate::base::{Instant, Mutex, Why};
use crate::driver::test_driver::TestDriver;
use crate::driver::{Action, Driver, Reply, Responder, Task, Ticket};
use crate::wire::Command;

/// A test that takes longer hangs.
const END: Instant = Instant::from_millis(3_600_000);

pub(super) struct TimedDriver {
    pub(super) servers: Mutex<Servers>,
    /// The number of backoffs.
    pub(super) backoffs: Mutex<usize>,
    /// Keeps the tasks, and grants timestamps.
    inner: Arc<TestDriver>,
    now: Mutex<Instant>,
    /// In the order in which they are due.
    timers: Mutex<Vec<(Instant, Responder, Reply)>>,
    woken: Arc<Woken>,
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl TimedDriver {
    pub(super) fn new(servers: Servers) -> Arc<Self> {
        Arc::new(TimedDriver {
            servers: Mutex::new(servers),
            backoffs: Mutex::default(),
            inner: TestDriver::idle(),
            now: Mutex::default(),
            timers: Mutex::default(),
            woken: Arc::default(),
        })
    }

    /// Runs a future, and background tasks beside it, to the future's end.
    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let waker = Waker::from(self.woken.clone());
        let mut cx = Context::from_waker(&waker);
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
                return output;
            }
            for mut task in self.inner.take_tasks() {
                match task.as_mut().poll(&mut cx) {
                    Poll::Pending => self.inner.spawn(task),
                    Poll::Ready(()) => waker.wake_by_ref(),
                }
            }
            if !self.woken.0.swap(false, Ordering::Relaxed) {
                let (due, responder, reply) = self.timers.lock().remove(0);
                assert!(due < END, "it hangs");
                *self.now.lock() = due;
                responder.complete(reply);
            }
        }
    }

    pub(super) fn reply_at(&self, due: Instant, responder: Responder, reply: Reply) {
        let due = due.max(self.now());
        let mut timers = self.timers.lock();
        let index = timers.partition_point(|(other, ..)| *other <= due);
        timers.insert(index, (due, responder, reply));
    }
}

impl Driver for TimedDriver {
    fn start(&self, action: Action<'_>, responder: Responder) -> Ticket {
        match action {
            Action::Send(rpc) if !matches!(rpc.command, Command::GetClusterInfo(_)) => {
                let mut servers = self.servers.lock();
                let reply = Reply::response(servers.respond(rpc.to, rpc.command));
                self.reply_at(self.now() + servers.delay, responder, reply);
            }
            Action::Sleep { until, why } => {
                *self.backoffs.lock() += usize::from(matches!(why, Why::Backoff(_)));
                self.reply_at(until, responder, Reply::Woke);
            }
            other => return self.inner.start(other, responder),
        }
        Ticket::default()
    }

    fn cancel(&self, _: Ticket) {}

    fn spawn(&self, task: Task) {
        self.inner.spawn(task);
        self.woken.wake_by_ref();
    }

    fn now(&self) -> Instant {
        *self.now.lock()
    }

    fn seed(&self) -> u64 {
        7
    }
}
