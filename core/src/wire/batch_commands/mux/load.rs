//! Decides how many connections a multiplexer uses, and which ones it prefers.
//!
//! The first request opens one connection, since a client of a large cluster would otherwise run
//! out of file descriptors. The multiplexer uses a further one, up to `MuxConfig::connections`:
//!
//! - for every 8 requests that are queued or in flight, or fewer if `MuxConfig::in_flight_max`
//!   is lower;
//! - for each of these requests, once a request or a response has had 64 KiB. A few such messages
//!   can fill a connection, and delay the small ones behind them;
//! - if all connections in use have been silent for 250 ms, and a request is queued or was
//!   cancelled on them, as on a dead stream. That request does not wait for the new connection, but
//!   later requests prefer the new connection to a silent one;
//! - when a stream breaks before its first response. That connection has a backoff, which would
//!   otherwise fail the retries of its requests.
//!
//! When the driver has closed all connections, the multiplexer uses only one again.

use std::time::Duration;

use super::Mux;
use super::connection::MuxConnection;
use crate::base::Instant;

/// The requests that one connection carries before another is opened.
const REQUESTS_PER_CONNECTION: usize = 8;
/// The size from which a message counts as load by itself.
pub(super) const LARGE_BYTES: usize = 64 << 10;
/// The time without a response after which a connection may be holding up requests.
pub(super) const STALL: Duration = Duration::from_millis(250);

/// The reasons why a request may have to wait on a connection. The lowest value is preferred, so
/// the more serious reason is the first field.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DelayRisk {
    is_silent: bool,
    may_carry_large_message: bool,
}

impl<T> Mux<T> {
    pub(super) fn in_use(&self) -> &[MuxConnection] {
        &self.connections[..self.used_connections]
    }

    pub(super) fn needs_another_connection(&self, now: Instant) -> bool {
        if self.used_connections == self.connections.len() {
            return false;
        }
        let has_queued = self.queue.len > 0;
        let requests_per_connection = if self.has_large_messages {
            1
        } else {
            self.config.in_flight_max.clamp(1, REQUESTS_PER_CONNECTION)
        };
        let request_count = self.queue.len + self.by_id.len();
        let capacity = self.used_connections * requests_per_connection;
        let is_loaded = has_queued && request_count > capacity;
        let is_stalled = |connection: &MuxConnection| {
            connection.is_silent_for(STALL, now) && (has_queued || !connection.abandoned.is_empty())
        };
        is_loaded || self.in_use().iter().all(is_stalled)
    }

    pub(super) fn delay_risk(&self, connection: &MuxConnection) -> DelayRisk {
        // `last_used` is no earlier than the time at which the newest request was queued.
        let is_silent = connection.is_silent_for(STALL, self.last_used);
        let is_busy = connection.silent_since.is_some();
        DelayRisk {
            is_silent,
            may_carry_large_message: self.has_large_messages && is_busy,
        }
    }
}
