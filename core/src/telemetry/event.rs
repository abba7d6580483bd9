//! What is worth a line in an application's log. The core has no log: it hands events to its driver
//! ([`Driver::report`](crate::driver::Driver::report)), which writes them down or ignores them.

use std::sync::Arc;
use std::time::Duration;

use crate::base::error::Error;
use crate::base::time::Timestamp;
use crate::base::wait_reason::BackoffKind;

/// Something that an operator may want to know.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Event {
    /// A call takes longer than a second, or has failed ten times. Reported
    /// once for each call. Level: warning.
    SlowCall {
        /// The name of the call.
        call: &'static str,
        /// The region that it waits for, if it is one.
        region: Option<u64>,
        /// The store that it waits for, if it is one.
        store: Option<u64>,
        /// How long it has taken so far.
        elapsed: Duration,
        /// How many requests it has sent.
        attempts: u32,
        /// How long the last request waited in this process before it was sent.
        queued: Duration,
        /// What went wrong last; `None` if an answer merely took long.
        cause: Option<Error>,
    },
    /// A request of a [traced](crate::driver::Driver::span) call has ended. Level: debug.
    Attempt {
        /// The name of the request, such as `Prewrite`.
        command: &'static str,
        /// Its region, if it has one.
        region: Option<u64>,
        /// Its store; `None` for PD.
        store: Option<u64>,
        /// The time until its response or failure.
        elapsed: Duration,
        /// The name of its region error or transport error.
        failure: Option<&'static str>,
    },
    /// The locks of an ended transaction could not be removed. Its outcome stands; other transactions that meet the
    /// locks resolve them. Level: warning.
    LocksLeft {
        /// The transaction.
        start_ts: Timestamp,
        /// What went wrong.
        cause: Error,
    },
    /// Something failed and is tried again after a pause. Level: debug.
    Retry {
        /// The name of the call.
        call: &'static str,
        /// The kind of failure.
        kind: BackoffKind,
        /// How long it waits.
        pause: Duration,
        /// What went wrong.
        cause: Error,
    },
    /// A store does not respond. Level: warning.
    StoreUnreachable {
        /// Its id.
        store: u64,
        /// Why the health check failed.
        cause: Error,
    },
    /// An unreachable store responds again. Level: information.
    StoreReachable {
        /// Its id.
        store: u64,
        /// Its address.
        address: Arc<str>,
        /// How long it was unreachable.
        after: Duration,
    },
    /// No PD member responds, or PD has no leader. Level: warning.
    PdUnavailable {
        /// The last error from a PD member.
        cause: Error,
    },
    /// PD has a leader again. Level: information.
    PdAvailable {
        /// The leader's URL.
        leader: Arc<str>,
        /// How long PD was unavailable.
        after: Duration,
    },
    /// A [`GcWorker`](crate::GcWorker) could not finish a round. It tries again after a minute. Level: warning.
    GcFailed {
        /// What went wrong.
        cause: Error,
    },
    /// A [`Barrier`](crate::Barrier) was not renewed in time, and the versions that it kept may be gone. Level: warning.
    BarrierLost {
        /// The barrier's name.
        name: String,
        /// Why the last renewal failed.
        cause: Error,
    },
}

/// A call that has taken so long is slow.
pub(crate) const SLOW_CALL: Duration = Duration::from_secs(1);
/// So is one that has failed so often.
pub(crate) const SLOW_CALL_FAILURES: u32 = 10;
