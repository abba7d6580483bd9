//! Faults of one server: it can be paused, delayed, or lose responses. The server calls this module
//! before and after each request.
//!
//! All faults are set explicitly. Only the order of reordered responses is random.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tikv_core::wire::Command;
use tokio::sync::watch;

use crate::request::is_write;

/// The faults of one server.
#[derive(Debug)]
pub(super) struct ServerFaults {
    /// Whether any fault is set. Checked for each request, so it needs no lock.
    active: AtomicBool,
    state: watch::Sender<State>,
    /// The server is stopped and cannot be reached, not even through other servers.
    down: AtomicBool,
    /// Number of responses to drop.
    to_lose: AtomicU64,
    /// Whether batches of responses carry the wall clock.
    reports_send_times: AtomicBool,
    shuffle: Mutex<oorandom::Rand32>,
}

/// Responses are reordered by delays below this one.
const SHUFFLE_US: u32 = 2_000;

/// The faults that are set for a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerFaultStatus {
    /// Whether the server is paused, and handles no requests.
    pub paused: bool,
    /// Whether it responds to the requests of a batch in a random order.
    pub shuffled: bool,
    /// Whether writes get no response.
    pub writes_hang: bool,
    /// The delay of every request.
    pub delay: Duration,
    /// Number of responses that will be dropped.
    pub replies_to_drop: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    paused: bool,
    delay: Duration,
    shuffled: bool,
    writes_hang: bool,
}

impl Default for ServerFaults {
    fn default() -> Self {
        ServerFaults {
            active: AtomicBool::new(false),
            down: AtomicBool::new(false),
            state: watch::Sender::new(State::default()),
            to_lose: AtomicU64::new(0),
            reports_send_times: AtomicBool::new(false),
            shuffle: Mutex::new(oorandom::Rand32::new(0)),
        }
    }
}

impl ServerFaults {
    /// Pauses or resumes the server.
    pub(super) fn pause(&self, paused: bool) {
        self.change(|state| state.paused = paused);
    }

    pub(super) fn report_send_times(&self) {
        self.reports_send_times.store(true, Ordering::Relaxed);
    }

    /// The wall clock for a batch of responses, in nanoseconds; 0 if it is not reported.
    pub(super) fn send_time_ns(&self) -> u64 {
        let is_reported = self.reports_send_times.load(Ordering::Relaxed);
        let now = is_reported.then(|| std::time::UNIX_EPOCH.elapsed().unwrap_or_default());
        now.map_or(0, |now| now.as_nanos() as u64)
    }

    /// Delays each request.
    pub(super) fn slow_down(&self, delay: Duration) {
        self.change(|state| state.delay = delay);
    }

    /// Drops the responses to the next `count` requests. The requests take effect.
    pub(super) fn lose_replies(&self, count: u64) {
        self.to_lose.store(count, Ordering::Relaxed);
    }

    /// Starts or ends the random order of responses.
    pub(super) fn shuffle(&self, shuffled: bool) {
        self.change(|state| state.shuffled = shuffled);
    }

    /// Starts or ends the loss of writes.
    pub(super) fn hang_writes(&self, hang: bool) {
        self.change(|state| state.writes_hang = hang);
    }

    /// Whether a request is never executed, and gets no response.
    pub(super) fn hangs(&self, command: &Command) -> bool {
        is_write(command) && self.state.borrow().writes_hang
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        self.state.send_modify(|state| {
            change(state);
            let active =
                state.paused || state.shuffled || state.writes_hang || !state.delay.is_zero();
            self.active.store(active, Ordering::Release);
        });
    }

    /// Records that the server has been stopped or started.
    pub(super) fn stop(&self, down: bool) {
        self.down.store(down, Ordering::Release);
    }

    /// Whether the server is stopped.
    pub(super) fn is_down(&self) -> bool {
        self.down.load(Ordering::Acquire)
    }

    /// The faults that are set.
    pub(super) fn status(&self) -> ServerFaultStatus {
        let state = *self.state.borrow();
        ServerFaultStatus {
            paused: state.paused,
            shuffled: state.shuffled,
            writes_hang: state.writes_hang,
            delay: state.delay,
            replies_to_drop: self.to_lose.load(Ordering::Relaxed),
        }
    }

    /// Whether no fault is set.
    pub(super) fn is_idle(&self) -> bool {
        !self.active.load(Ordering::Acquire) && self.to_lose.load(Ordering::Relaxed) == 0
    }

    /// Waits until a request may be handled.
    pub(super) async fn wait_until_allowed(&self) {
        if !self.active.load(Ordering::Acquire) {
            return;
        }
        let now = *self.state.borrow();
        let mut delay = now.delay;
        if now.shuffled {
            let mut shuffle = self.shuffle.lock().unwrap_or_else(PoisonError::into_inner);
            delay += Duration::from_micros(shuffle.rand_range(0..SHUFFLE_US).into());
        }
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.wait_while_paused().await;
    }

    /// Waits until the server is not paused.
    pub(super) async fn wait_while_paused(&self) {
        let mut state = self.state.subscribe();
        // The sender lives as long as `self`.
        let _ = state.wait_for(|state| !state.paused).await;
    }

    /// Whether to drop the response to a request.
    pub(super) fn should_drop_reply(&self) -> bool {
        let one_less = |count: u64| count.checked_sub(1);
        self.to_lose
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_less)
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_requested_number_of_responses_is_lost() {
        let faults = ServerFaults::default();
        assert!(faults.is_idle());
        faults.lose_replies(2);
        assert!(!faults.is_idle());
        let lost = (0..4).filter(|_| faults.should_drop_reply()).count();
        assert_eq!(lost, 2);
        assert!(faults.is_idle());
    }

    #[test]
    fn paused_server_handles_requests_after_resume() {
        let faults = ServerFaults::default();
        faults.pause(true);
        let mut admit = std::pin::pin!(faults.wait_until_allowed());
        let mut poll = || {
            let waker = std::task::Waker::noop();
            admit
                .as_mut()
                .poll(&mut std::task::Context::from_waker(waker))
        };
        assert!(poll().is_pending());
        faults.pause(false);
        assert!(poll().is_ready());
        assert_eq!(faults.status(), ServerFaultStatus::default());
    }
}
