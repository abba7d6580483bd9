//! Classifies the end of a call for metrics, so that alerts can separate an outage from contention
//! and from mistakes of the application.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use crate::base::error::ErrorKind;
use crate::base::{BackoffKind, DeadlineExceeded, Error, Why};
use crate::telemetry::event::SLOW_CALL;

/// The time for which TiKV holds a lock request before it reports the other transaction's lock
/// (TiKV: the default of `wait-for-lock-timeout`).
const SILENT_LOCK_WAIT: Duration = Duration::from_secs(1);

/// A call that has ended, as a [`Measure`](super::Measure).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct EndedCall {
    /// The name of the call, such as `get` or `raw_put`. Unlike logs, it distinguishes
    /// `shared_lock_keys` and `raw_reverse_scan`.
    pub call: &'static str,
    /// The duration.
    pub time: Duration,
    /// The result.
    pub result: CallResult,
    /// Whether its [source](crate::RequestSource) is internal work of the application.
    pub is_internal: bool,
}

/// The result of a call in metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CallResult {
    /// The caller has dropped the future or stream before its end.
    Dropped,
    /// Success.
    Ok,
    /// Contention with another transaction, including a timeout while waiting for its lock.
    Conflict,
    /// For example a mistake of the caller, or an error of its own from the closure of `transact`.
    Invalid,
    /// The deadline has passed, or the caller has dropped a slow call that waited for a server.
    Timeout,
    /// A temporary failure, such as exhausted retries or a load limit.
    Unavailable,
    /// A write may or may not have taken effect.
    Undetermined,
    /// For example a rejection by TiKV or PD, an invalid response, or a missing server feature.
    Error,
}

impl CallResult {
    /// Every result.
    pub const ALL: &[CallResult] = &[
        CallResult::Dropped,
        CallResult::Ok,
        CallResult::Conflict,
        CallResult::Invalid,
        CallResult::Timeout,
        CallResult::Unavailable,
        CallResult::Undetermined,
        CallResult::Error,
    ];

    /// The value of the label `result`.
    pub const fn name(self) -> &'static str {
        match self {
            CallResult::Dropped => "dropped",
            CallResult::Ok => "ok",
            CallResult::Conflict => "conflict",
            CallResult::Invalid => "invalid",
            CallResult::Timeout => "timeout",
            CallResult::Unavailable => "unavailable",
            CallResult::Undetermined => "undetermined",
            CallResult::Error => "error",
        }
    }

    /// The result of a call that is dropped after `time`. A caller that gives up on a slow call has
    /// a timeout of its own, which alerts must see.
    pub(crate) fn of_dropped(call: &str, time: Duration, expects_wait: bool) -> Self {
        let slow_after = match call {
            // These calls run the application's code, or take long in a healthy cluster.
            "transact" | "for_each" | "resolve_locks" | "split" | "gc_run" | "close" => {
                Duration::MAX
            }
            "lock_keys" | "shared_lock_keys" | "scan_for_update" => SLOW_CALL + SILENT_LOCK_WAIT,
            _ => SLOW_CALL,
        };
        if time >= slow_after && !expects_wait {
            CallResult::Timeout
        } else {
            CallResult::Dropped
        }
    }

    /// The result of a call that fails with `error`.
    pub(crate) fn of(error: &Error) -> Self {
        match error {
            Error::Restart { .. } => CallResult::Conflict,
            Error::Unavailable(gave_up) if is_lock_wait(gave_up.reason) => CallResult::Conflict,
            Error::DeadlineExceeded(exceeded) => CallResult::of_deadline(exceeded),
            _ => CallResult::of_kind(error.kind()),
        }
    }

    /// The result of a call whose deadline has passed, by the wait that the deadline has ended.
    fn of_deadline(exceeded: &DeadlineExceeded) -> Self {
        let last_result = exceeded.last.as_ref().map(CallResult::of);
        match exceeded.waiting_for {
            Why::Backoff(kind) if is_lock_wait(kind) => CallResult::Conflict,
            Why::Turn => CallResult::Conflict,
            // A lock request waits in TiKV, and a retry may be in flight at the deadline.
            Why::Response if last_result == Some(CallResult::Conflict) => CallResult::Conflict,
            Why::Application => CallResult::Invalid,
            _ => CallResult::Timeout,
        }
    }

    fn of_kind(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::Conflict | ErrorKind::Constraint | ErrorKind::LockTimeout => {
                CallResult::Conflict
            }
            // `of` handles `Error::Restart`. The other errors of the kind `Restart` mean that the
            // caller has kept a transaction or snapshot for too long.
            ErrorKind::Restart
            | ErrorKind::TooLarge
            | ErrorKind::InvalidArgument
            | ErrorKind::Closed => CallResult::Invalid,
            ErrorKind::DeadlineExceeded => CallResult::Timeout,
            ErrorKind::Unavailable => CallResult::Unavailable,
            ErrorKind::Undetermined => CallResult::Undetermined,
            ErrorKind::Server => CallResult::Error,
        }
    }
}

/// Whether a backoff waits for another transaction.
pub(crate) fn is_lock_wait(kind: BackoffKind) -> bool {
    matches!(
        kind,
        BackoffKind::TxnLock | BackoffKind::TxnLockFast | BackoffKind::LockTaken
    )
}

/// A shared [`CallResult`], which is `Dropped` until it is set.
#[derive(Debug, Default)]
pub(crate) struct ResultCell(AtomicU8);

impl ResultCell {
    pub(crate) fn set(&self, result: CallResult) {
        self.0.store(result as u8, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> CallResult {
        CallResult::ALL[usize::from(self.0.load(Ordering::Relaxed))]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::{DeadlineExceeded, Unavailable, Undetermined};

    #[test]
    fn each_error_has_its_result() {
        let down = || Error::NoReplica { region: 1 };
        let lost = || Error::Restart { message: "".into() };
        let late = |why, last| Error::DeadlineExceeded(DeadlineExceeded::new(why, 1, last).into());
        let gave_up = |kind| {
            let gave_up = Unavailable::new(kind, 1, Duration::ZERO, down(), Vec::new());
            Error::Unavailable(gave_up.into())
        };
        let unknown = Undetermined::new(1.into(), 2.into(), down());
        let start_ts = 1.into();
        let safe_point = 2.into();
        let table = [
            (Error::KeyExists { key: "k".into() }, "conflict"),
            (lost(), "conflict"),
            (gave_up(BackoffKind::TxnLock), "conflict"),
            (
                late(Why::Backoff(BackoffKind::TxnLockFast), None),
                "conflict",
            ),
            (late(Why::Backoff(BackoffKind::LockTaken), None), "conflict"),
            (late(Why::Turn, None), "conflict"),
            (late(Why::Response, Some(lost())), "conflict"),
            (late(Why::Response, Some(down())), "timeout"),
            (late(Why::Response, None), "timeout"),
            (
                late(Why::Backoff(BackoffKind::PdRpc), Some(lost())),
                "timeout",
            ),
            (late(Why::Application, None), "invalid"),
            (Error::invalid_argument(""), "invalid"),
            (Error::KeyTooLarge { size: 2, limit: 1 }, "invalid"),
            (
                Error::SnapshotTooOld {
                    start_ts,
                    safe_point,
                },
                "invalid",
            ),
            (Error::TransactionEnded, "invalid"),
            (Error::Closed, "invalid"),
            (gave_up(BackoffKind::TikvRpc), "unavailable"),
            (down(), "unavailable"),
            (Error::TooManyRequests { store: 1, limit: 1 }, "unavailable"),
            (Error::Undetermined(unknown.into()), "undetermined"),
            (Error::Aborted { message: "".into() }, "error"),
            (Error::protocol(""), "error"),
        ];
        for (error, result) in table {
            assert_eq!(CallResult::of(&error).name(), result, "{error:?}");
        }
    }

    #[test]
    fn a_cell_keeps_each_result() {
        let cell = ResultCell::default();
        assert_eq!(cell.get(), CallResult::Dropped);
        for &result in CallResult::ALL {
            cell.set(result);
            assert_eq!(cell.get(), result);
        }
    }
}
