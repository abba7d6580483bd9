//! Decides how many connections a multiplexer uses, and which ones it prefers.
//!
//! The first request opens one connection, since a client of a large cluster would otherwise run
//! out of file descriptors. The multiplexer uses a further one, up to `MuxConfig::connections`:
//!
//! - for every 8 requests that are queued or in flight, or fewer if `MuxConfig::in_flight_max`
//!   is lower;
//! - for each of these requests, once a request or a response has had 64 KiB. A few such messages
//!   can fill a connection, and delay the small ones behind them;
//! - if all that it uses have been silent for 250 ms, and a request is queued or was cancelled on
//!   them, as on a dead stream. That request does not wait for the new connection, but later ones
//!   prefer it to a silent one;
//! - when a stream breaks before its first response. That connection has a backoff, which would
//!   otherwise fail the retries of its requests.
//!
//! It returns to one connection when the driver has closed all.
//!
//! Frames go to the connections in turn, unless the store is slow: many requests are in flight, but
//! one connection easily carries their rate. On several connections they would overtake each other,
//! and a write conflicts with a later one that has overtaken it. So they all prefer the first
//! connection, which also lets the store send more responses in each frame.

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
/// The requests in flight from which a store with little traffic is slow.
const BACKLOG_MIN: usize = 32;
/// The size that each request counts as, besides its bytes and those of its response.
const REQUEST_BYTES: usize = 2 << 10;
/// Traffic is high if it has this size within [`SAMPLE_TIME`]: 10 MiB or 5,000 requests a second.
const SAMPLE_BYTES: usize = 1 << 20;
const SAMPLE_TIME: Duration = Duration::from_millis(100);

/// Measures whether the traffic to a store may be too much for one connection.
#[derive(Debug, Default)]
pub(super) struct TrafficMeter {
    /// The size of the current sample, and its start.
    bytes: usize,
    since: Instant,
    high_until: Instant,
}

impl TrafficMeter {
    pub(super) fn on_request(&mut self, now: Instant, bytes: usize) {
        self.bytes = self.bytes.saturating_add(REQUEST_BYTES + bytes);
        if self.bytes < SAMPLE_BYTES {
            return;
        }
        let samples = u32::try_from(self.bytes / SAMPLE_BYTES).unwrap_or(u32::MAX);
        if now.since(self.since) <= SAMPLE_TIME * samples {
            // Long enough to cover the gaps between bursts.
            self.high_until = now + 10 * SAMPLE_TIME;
        }
        (self.bytes, self.since) = (0, now);
    }

    pub(super) fn on_response(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

impl<T> Mux<T> {
    /// The index of the connection that gets the next frame if it is ready, modulo their number.
    pub(super) fn next_in_turn(&self) -> usize {
        let is_store_slow = self.by_id.len() >= BACKLOG_MIN
            && !self.has_large_messages
            && self.last_used >= self.traffic.high_until;
        if is_store_slow {
            0
        } else {
            self.last_woken + 1
        }
    }

    pub(super) fn in_use(&self) -> &[MuxConnection] {
        &self.connections[..self.used]
    }

    pub(super) fn needs_another_connection(&self, now: Instant) -> bool {
        if self.used == self.connections.len() {
            return false;
        }
        let has_queued = self.queue.len > 0;
        let share = if self.has_large_messages {
            1
        } else {
            self.config.in_flight_max.clamp(1, REQUESTS_PER_CONNECTION)
        };
        let is_loaded = has_queued && self.queue.len + self.by_id.len() > self.used * share;
        let is_stalled = |connection: &MuxConnection| {
            connection.is_silent_for(STALL, now) && (has_queued || !connection.abandoned.is_empty())
        };
        is_loaded || self.in_use().iter().all(is_stalled)
    }

    /// Whether a request may have to wait on this connection: because it is silent, and because it
    /// may be carrying a large message. The first is worse.
    pub(super) fn may_delay(&self, connection: &MuxConnection) -> (bool, bool) {
        // `last_used` is no earlier than the time at which the newest request was queued.
        let is_silent = connection.is_silent_for(STALL, self.last_used);
        let is_busy = connection.silent_since.is_some();
        (is_silent, self.has_large_messages && is_busy)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::{Entry, MuxConfig};
    use super::*;

    #[test]
    fn only_a_backlog_with_little_traffic_keeps_to_one_connection() {
        for (requests, interval_us, request_bytes, response_bytes, expected) in [
            (31, 300, 100, 0, 4),
            (700, 300, 100, 0, 1),
            (700, 100, 100, 0, 4),
            (700, 300, 4_000, 0, 4),
            (700, 300, 100, 4_000, 4),
        ] {
            let (mut mux, mut used) = (Mux::new("a".into(), MuxConfig::default()), Vec::new());
            for n in 0..requests {
                let now = Instant::from_nanos(n * interval_us * 1_000);
                let entry = Entry {
                    part: Bytes::from(vec![0; request_bytes]),
                    priority: 0,
                    deadline: Instant::FAR_FUTURE,
                    completion: (),
                };
                mux.push(now, entry).unwrap();
                mux.traffic.on_response(response_bytes);
                let opened = mux.poll_connect(now).filter(|link| mux.on_connected(*link));
                let link = opened.or_else(|| mux.poll_wake()).unwrap();
                while mux.poll_frame(now, link, &mut Vec::new()).is_some() {}
                used.push(link.connection());
            }
            let last = std::collections::BTreeSet::from_iter(used.iter().rev().take(4));
            assert_eq!(
                last.len(),
                expected,
                "{requests} requests, {interval_us} µs apart"
            );
        }
    }
}
