//! Gives closures a cost in virtual time, which otherwise passes only while all tasks wait.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, ready};
use std::time::Duration;

use tikv_core::driver::Instant;

use crate::sim::Sim;

/// One thread that some calls share. While a closure computes, none of them is polled. The tasks of
/// the client go on, as on other threads.
pub(super) struct CallerThread {
    sim: Sim,
    busy_until: Mutex<Instant>,
}

impl CallerThread {
    pub(super) fn new(sim: &Sim) -> Self {
        CallerThread {
            sim: sim.clone(),
            busy_until: Mutex::new(Instant::ZERO),
        }
    }

    /// Occupies the thread for this time from now.
    pub(super) fn compute(&self, time: Duration) {
        *self.busy_until() = self.sim.now() + time;
    }

    /// Polls a call whenever it is woken and the thread is free.
    pub(super) async fn run<T>(&self, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        let mut wait = pin!(self.until_free());
        poll_fn(|cx| -> Poll<T> {
            ready!(wait.as_mut().poll(cx));
            wait.set(self.until_free());
            call.as_mut().poll(cx)
        })
        .await
    }

    async fn until_free(&self) {
        loop {
            let left = self.busy_until().since(self.sim.now());
            if left.is_zero() {
                return;
            }
            self.sim.sleep(left).await;
        }
    }

    fn busy_until(&self) -> MutexGuard<'_, Instant> {
        let busy_until = self.busy_until.lock();
        busy_until.unwrap_or_else(PoisonError::into_inner)
    }
}
