//! Reports the conflicts of a call of `transact`, as events and in the error of its timeout.

use std::time::Duration;

use crate::base::{BackoffKind, DeadlineExceeded, Error};
use crate::driver::Io;
use crate::telemetry::event::{Event, SLOW_CALL, SLOW_CALL_FAILURES};

/// The conflicts that one call has met so far.
#[derive(Default)]
pub(super) struct Conflicts {
    count: u32,
    last: Option<Error>,
    is_reported: bool,
}

impl Conflicts {
    pub(super) fn last(&self) -> Option<Error> {
        self.last.clone()
    }

    /// Records and reports a conflict.
    pub(super) fn add(&mut self, io: &Io<'_>, cause: Error) {
        let elapsed = io.now().since(io.began());
        self.count += 1;
        self.last = Some(cause.clone());
        io.report_retry(BackoffKind::TxnLockFast, Duration::ZERO, &cause);
        let is_slow = elapsed >= SLOW_CALL || self.count >= SLOW_CALL_FAILURES;
        if is_slow && !self.is_reported {
            self.is_reported = true;
            io.report(&Event::SlowCall {
                call: io.label,
                region: None,
                store: None,
                elapsed,
                attempts: self.count,
                queued: Duration::ZERO,
                cause: Some(cause),
            });
        }
    }

    /// Adds the last conflict to the error if the deadline passed after conflicts, unless the error
    /// has a later cause.
    pub(super) fn add_to_timeout(&self, error: Error) -> Error {
        match (error, &self.last) {
            (Error::DeadlineExceeded(exceeded), Some(conflict)) => {
                let last = exceeded.last.or_else(|| Some(conflict.clone()));
                let exceeded = DeadlineExceeded::new(exceeded.waiting_for, self.count + 1, last);
                Error::DeadlineExceeded(Box::new(exceeded))
            }
            (error, _) => error,
        }
    }
}
