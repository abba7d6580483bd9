//! The progress of one background task: its last completed batch, and the stores that it waits for.
//!
//! Requests record the progress. It is read by `txn::unattended` and by the callers that wait for
//! the task. No decision is made here.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use smallvec::SmallVec;

use crate::base::{Error, Instant, Mutex};

/// The progress of a task. Nothing is recorded before [`start`](Self::start).
#[derive(Default)]
pub(crate) struct TaskProgress {
    is_started: AtomicBool,
    state: Mutex<ProgressState>,
    /// Shared with the call that waits for the task, if metrics are collected.
    pub(super) expects_wait: OnceLock<Arc<AtomicBool>>,
}

#[derive(Clone, Default)]
pub(crate) struct ProgressState {
    /// The time at which the last batch was completed, or at which the progress timeout of
    /// `txn::unattended` began to apply.
    pub(crate) advanced_at: Instant,
    /// The store of each request in flight, and when it was sent.
    pub(crate) requests: SmallVec<[(u64, Instant); 2]>,
    /// The last request that has ended, if it got no response and its failure is not yet recorded.
    failed_request: Option<(u64, Instant)>,
    /// Alive for as long as a caller waits for the task.
    pub(crate) caller: Weak<()>,
    /// Whether one request may handle a whole region.
    pub(crate) has_slow_requests: bool,
    /// The cause of the latest retry.
    pub(crate) last_cause: Option<Box<Error>>,
    /// The latest deadline of the callers that have waited for the task.
    awaited_until: Option<Instant>,
}

impl ProgressState {
    /// The store and the send time of the oldest request without a response.
    ///
    /// A request and its caller often have the same deadline. So a caller on another thread can
    /// look after the request has ended, and before its failure is recorded.
    pub(crate) fn awaited_request(&self) -> Option<(u64, Instant)> {
        self.requests.first().copied().or(self.failed_request)
    }
}

impl TaskProgress {
    /// Starts recording, and clears the list of requests in flight.
    pub(crate) fn start(&self) {
        self.is_started.store(true, Ordering::Relaxed);
        self.state.lock().requests.clear();
    }

    pub(crate) fn set_caller(&self, caller: Weak<()>) {
        self.state.lock().caller = caller;
    }

    /// Makes the task keep trying until a caller's deadline.
    pub(crate) fn await_until(&self, deadline: Option<Instant>) {
        if deadline.is_some() {
            let mut state = self.state.lock();
            state.awaited_until = state.awaited_until.max(deadline);
        }
    }

    /// Whether any caller that has waited for the task has a deadline after `now`.
    pub(crate) fn is_awaited(&self, now: Instant) -> bool {
        let awaited_until = self.state.lock().awaited_until;
        awaited_until.is_some_and(|deadline| now < deadline)
    }

    pub(crate) fn on_failure(&self, cause: &Error) {
        let mut state = self.state.lock();
        state.last_cause = Some(Box::new(cause.clone()));
        state.failed_request = None;
    }

    pub(crate) fn expect_slow_requests(&self) {
        self.state.lock().has_slow_requests = true;
    }

    pub(crate) fn is_started(&self) -> bool {
        self.is_started.load(Ordering::Relaxed)
    }

    /// Records a completed batch. A response that leads to a retry is no progress.
    pub(crate) fn advance(&self, now: Instant) {
        self.state.lock().advanced_at = now;
    }

    pub(crate) fn on_request(&self, store: u64, now: Instant) {
        self.state.lock().requests.push((store, now));
    }

    pub(crate) fn on_request_ended(&self, store: u64, has_response: bool) {
        let mut state = self.state.lock();
        if let Some(index) = state.requests.iter().position(|(id, _)| *id == store) {
            let request = state.requests.remove(index);
            state.failed_request = (!has_response).then_some(request);
        }
    }

    pub(crate) fn state(&self) -> ProgressState {
        self.state.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_awaited_until_its_response_or_its_failure_is_recorded() {
        // A request is sent (s), and ends with a response (r) or without one (x). A failure is
        // recorded (f).
        for (steps, is_awaited) in [
            ("", false),
            ("s", true),
            ("sr", false),
            ("sx", true),
            ("sxf", false),
            ("sxfs", true),
            ("sxsr", false),
        ] {
            let progress = TaskProgress::default();
            for step in steps.chars() {
                match step {
                    's' => progress.on_request(1, Instant::ZERO),
                    'f' => progress.on_failure(&Error::Closed),
                    _ => progress.on_request_ended(1, step == 'r'),
                }
            }
            let expected = is_awaited.then_some((1, Instant::ZERO));
            assert_eq!(progress.state().awaited_request(), expected, "{steps}");
        }
    }
}
