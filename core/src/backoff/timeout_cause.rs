//! Decides which failure a timeout reports as its cause.
//!
//! The deadline of a call also ends its request in flight. That failure is the call's last one, but
//! it may say nothing about the server.

use std::time::Duration;

use crate::base::{Error, TransportError};

/// A timeout after a wait of this length reports the cause of the wait, not an earlier failure.
pub(crate) const LONG_WAIT: Duration = Duration::from_millis(250);

/// Whether a timeout reports the `earlier` failure instead of the `last`. `retried_for` is the time
/// from the end of the backoff after `earlier` until the deadline. `attempt_time` is the time that
/// the attempt before it took; zero if that is unknown.
pub(super) fn keeps_earlier_cause(
    earlier: &Error,
    last: &Error,
    retried_for: Duration,
    attempt_time: Duration,
) -> bool {
    let Error::Transport(last) = last else {
        return false;
    };
    match (earlier, &last.error) {
        // The earlier error says why connecting to this address fails.
        (Error::Transport(earlier), TransportError::Deadline { address, sent }) => {
            let failed_to_connect = matches!(
                &earlier.error,
                TransportError::Connect { address: failed, .. } if failed == address
            );
            failed_to_connect && !sent
        }
        // A store has just reported another transaction, so a short wait for a store is more likely
        // a round trip than an outage. That response says nothing about PD.
        _ => {
            let is_contention = matches!(earlier, Error::Locked(_)) || earlier.is_retryable();
            let has_timed_out = matches!(last.error, TransportError::Deadline { .. })
                || last.error.is_response_timeout();
            // A distant store needs as long for this attempt as for the one before, which had at
            // least two round trips. This one may have another, for a timestamp.
            let is_short = retried_for < attempt_time * 3 / 2 + LONG_WAIT;
            is_contention && has_timed_out && last.store.is_some() && is_short
        }
    }
}
