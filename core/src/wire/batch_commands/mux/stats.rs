//! The counters and diagnostics of a multiplexer.

use std::time::Duration;

use crate::base::Instant;

/// A connection with a request in flight. A driver that finds it silent for long can test it with a
/// [probe](crate::batch_commands::frame::RequestFrame::probe).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Silence {
    /// The time since which the connection has received nothing.
    pub since: Instant,
    /// The latest deadline of its requests that still have a waiter.
    pub last_deadline: Instant,
}

/// The counters of a [`Mux`](super::Mux).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MuxStats {
    /// Frames handed to writers.
    pub frames: u64,
    /// Requests in the frames handed to writers.
    pub sent: u64,
    /// Responses delivered.
    pub completed: u64,
    /// Responses to cancelled requests.
    pub discarded: u64,
    /// Responses with an unknown id.
    pub outdated: u64,
    /// Sent requests that ended by a broken stream, a failed write or close.
    pub failed: u64,
    /// Cancelled requests that expired, or whose stream ended, without a response.
    pub abandoned: u64,
}

/// The requests that have waited long for a response. (client-go: `inspectPendingBatchRequests`)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pending {
    /// The id and the waiting time of the slow request that was sent first.
    pub oldest: Option<(u64, Duration)>,
    /// Requests that were sent 30 s ago or longer.
    pub slow: usize,
    /// Slow requests with an id above that of every response: the server may never have seen them.
    pub slow_unconfirmed: usize,
    /// Requests that were sent 90 s ago or longer.
    pub hanging: usize,
    /// Hanging requests with an id above that of every response.
    pub hanging_unconfirmed: usize,
}
