//! The errors of a transaction's calls that decide what `transact` does after its closure has
//! failed.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::base::{Error, Result};
use crate::telemetry::metrics::{CallResult, ResultCell};

/// A record of the errors that the calls of a transaction have returned, including its scans.
#[derive(Default)]
pub(crate) struct CallErrors {
    retryable: OnceLock<Error>,
    is_in_outage: AtomicBool,
    is_last_temporary: AtomicBool,
    last: ResultCell,
}

impl CallErrors {
    /// Records the result of a call. If `is_retryable` is false, a conflict of this call does not
    /// make `transact` retry.
    pub(super) fn note<T>(&self, result: &Result<T>, is_retryable: bool) {
        let error = result.as_ref().err();
        if let Some(error) = error.filter(|error| is_retryable && error.is_retryable()) {
            let _ = self.retryable.set(error.clone());
        }
        let is_temporary = error.is_some_and(Error::is_temporary);
        let is_outage = is_temporary && !matches!(error, Some(Error::Locked(_)));
        self.is_last_temporary
            .store(is_temporary, Ordering::Relaxed);
        self.is_in_outage.store(is_outage, Ordering::Relaxed);
        self.last.set(error.map_or(CallResult::Ok, CallResult::of));
    }

    /// The first retryable error, if any.
    pub(super) fn retryable(&self) -> Option<Error> {
        self.retryable.get().cloned()
    }

    /// The result of a closure that has failed: that of its last call if that has failed too, since
    /// the closure's own error type hides the cause.
    pub(super) fn result_of_closure(&self) -> CallResult {
        match self.last.get() {
            CallResult::Ok | CallResult::Dropped => CallResult::Invalid,
            failed => failed,
        }
    }

    /// Whether the last call failed with a temporary error.
    pub(super) fn is_last_temporary(&self) -> bool {
        self.is_last_temporary.load(Ordering::Relaxed)
    }

    /// Whether the last call failed with a temporary error, other than at a lock.
    pub(super) fn is_in_outage(&self) -> bool {
        self.is_in_outage.load(Ordering::Relaxed)
    }
}
