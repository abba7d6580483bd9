//! The limits of a multiplexer.

use std::time::Duration;

/// The limits of a [`Mux`](super::Mux).
#[derive(Clone, Debug)]
pub struct MuxConfig {
    /// The most connections to the address, at least 1. All but the first open only under
    /// load. Default 4 (client-go: `grpc-connection-count`).
    pub connections: usize,
    /// Requests in one frame, at least 1. Default 128 (client-go: `max-batch-size`).
    pub frame_entries_max: usize,
    /// Bytes of the requests in one frame; a larger request gets its own frame. Default 4 MiB.
    pub frame_bytes_max: usize,
    /// Requests in flight per connection, at least 1; those of high priority are neither counted
    /// nor held back. Default no limit (client-go: `max-concurrency-request-limit`).
    pub in_flight_max: usize,
    /// The time for which a cancelled request without a response still counts as in flight. Such
    /// requests leave at least one slot of [`in_flight_max`](Self::in_flight_max) to others.
    /// Default 90 s.
    pub abandoned_ttl: Duration,
}

impl Default for MuxConfig {
    fn default() -> Self {
        MuxConfig {
            connections: 4,
            frame_entries_max: 128,
            frame_bytes_max: 4 << 20,
            in_flight_max: usize::MAX,
            abandoned_ttl: Duration::from_secs(90),
        }
    }
}
