//! The timeout of a scan's calls, which may be dropped and resumed. Time is an argument.

use std::time::Duration;

use crate::base::Instant;
use crate::call::CallOptions;
use crate::telemetry::event::SLOW_CALL;

/// If a stream is polled this long after its deadline or after a response, its consumer is assumed
/// to have stopped waiting in between.
pub(super) const UNPOLLED: Duration = Duration::from_millis(100);

/// The state in which a new call finds the previous one.
#[derive(Clone, Copy)]
pub(super) enum PreviousCall {
    /// It has returned, or was dropped before it had to wait.
    Ended,
    /// It was dropped while it waited for a request.
    Dropped {
        /// Whether that request is retried if its deadline passes. The retries stop once dropped
        /// calls have together waited for a whole timeout.
        retries_request: bool,
    },
}

#[derive(Default)]
pub(super) struct ScanTimer {
    /// The time since which the current call waits.
    began: Option<Instant>,
    /// The time that dropped calls have waited for the next row.
    dropped_wait: Duration,
    /// The deadline of the call that the current one is part of.
    pub(super) until: Option<Instant>,
    /// The deadline of the last request.
    requested_until: Option<Instant>,
    /// Whether the stream has restarted the timeout of the next row.
    pub(super) is_resumed: bool,
    /// Whether each request has a whole timeout.
    pub(super) is_by_request: bool,
}

impl ScanTimer {
    /// Starts a new timeout. Returns the state of the previous call.
    pub(super) fn on_call(&mut self, timeout: Option<Duration>) -> PreviousCall {
        if self.began.is_none() {
            self.dropped_wait = Duration::ZERO;
            return PreviousCall::Ended;
        }
        self.began = None;
        PreviousCall::Dropped {
            retries_request: timeout.is_none_or(|timeout| self.dropped_wait < timeout),
        }
    }

    /// Notes that the call has to wait. Returns whether that is its first wait.
    pub(super) fn on_wait(&mut self, now: impl FnOnce() -> Instant) -> bool {
        let is_first = self.began.is_none();
        self.began.get_or_insert_with(now);
        is_first
    }

    pub(super) fn on_result(&mut self) {
        self.began = None;
    }

    /// Adds the wait of a dropped call to the total. Returns whether the call was waiting, and the
    /// total has reached [`SLOW_CALL`].
    pub(super) fn on_drop(&mut self, now: impl FnOnce() -> Instant) -> bool {
        let waited = self.began.map(|began| now().since(began));
        self.dropped_wait += waited.unwrap_or_default();
        waited.is_some() && self.dropped_wait >= SLOW_CALL
    }

    /// Records a poll of the stream, and returns whether it counts as a new call.
    ///
    /// A stream cannot see that its consumer has stopped waiting, so it infers that from a poll
    /// long after the deadline. This returns `true` at most once per row, which bounds the wait.
    pub(super) fn on_poll(&mut self, now: impl FnOnce() -> Instant) -> bool {
        let deadline = self.began.and(self.requested_until);
        let is_new = !self.is_resumed && deadline.is_some_and(|at| now().since(at) > UNPOLLED);
        self.is_resumed |= is_new;
        is_new
    }

    /// Returns the deadline of a new request.
    pub(super) fn on_request(&mut self, options: &CallOptions, now: Instant) -> Option<Instant> {
        let began = match self.began {
            Some(began) if !self.is_by_request => began,
            _ => now,
        };
        self.requested_until = self.until.or_else(|| options.deadline(began));
        self.requested_until
    }
}
