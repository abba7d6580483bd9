//! The bounds of a multiplexer.

use std::time::Duration;

/// The bounds of a [`Mux`](super::Mux).
#[derive(Clone, Debug)]
pub struct MuxConfig {
    /// Connections to the address, at least 1. Default 4 (client-go: `grpc-connection-count`).
    pub connections: usize,
    /// Requests in one frame, at least 1. Default 128 (client-go: `max-batch-size`).
    pub frame_entries_max: usize,
    /// Bytes of the requests in one frame; a single larger one goes alone. Default 4 MiB.
    pub frame_bytes_max: usize,
    /// Requests sent and not answered per connection, at least 1; those of high priority are
    /// neither counted nor held back. Default no limit (client-go: `max-concurrency-request-limit`).
    pub in_flight_max: usize,
    /// How long a cancelled request that was sent counts as in flight if no answer comes. Such
    /// requests leave at least one place of [`in_flight_max`](Self::in_flight_max) to others.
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
