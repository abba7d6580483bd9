//! Decides how long requests stay on one connection.
//!
//! Requests on one connection share frames, and so do their responses. That saves system calls and
//! wake-ups in the client and in the store. So a multiplexer fills its *current* connection, and
//! moves to the next one when that is:
//!
//! - **late:** it has responded to no request of the recent past, which is twice the store's usual
//!   latency and at most 20 ms. A stalled connection is late, and so is one that is much slower than
//!   the others. With few requests every connection is late, so they alternate.
//! - **full:** 64 KiB have been sent and received since the last move, or one message of 2 KiB. One
//!   thread of the store serves a connection, and its bandwidth may be limited, so heavy traffic
//!   needs all connections. This also ends the use of one that is only a little slower.

use std::time::Duration;

use crate::base::Instant;

/// The longest time for which a connection stays current without a response. If it has stalled,
/// the requests of this time wait until it is replaced.
const PATIENCE_MAX: Duration = Duration::from_millis(20);
/// The traffic that fills a connection.
const FULL_BYTES: usize = 64 << 10;
/// The size from which one message fills a connection. Such messages gain little from sharing a
/// frame.
const FULL_MESSAGE_BYTES: usize = 2 << 10;
/// About the number of frames that determine the usual latency. A slow connection must be left
/// before it has changed that latency.
const LATENCY_FRAMES: u32 = 32;

/// The connection that was woken last, and the limits of its use.
#[derive(Debug)]
pub(super) struct CurrentConnection {
    index: usize,
    /// The time from which it is late.
    late_from: Instant,
    /// The bytes that are missing until it is full.
    free_bytes: usize,
    /// A moving average over all connections.
    usual_latency: Duration,
}

impl CurrentConnection {
    pub(super) fn new() -> Self {
        CurrentConnection {
            index: 0,
            late_from: Instant::ZERO,
            free_bytes: 0,
            usual_latency: Duration::ZERO,
        }
    }

    /// The indexes of `count` connections, in the order of preference.
    pub(super) fn order(&self, now: Instant, count: usize) -> impl Iterator<Item = usize> + use<> {
        let first = self.index + usize::from(self.is_late_or_full(now));
        (first..first + count).map(move |index| index % count)
    }

    /// Records that a connection gets the queued requests.
    pub(super) fn on_woken(&mut self, now: Instant, index: usize) {
        if index != self.index || self.is_late_or_full(now) {
            self.index = index;
            self.late_from = now + self.patience();
            self.free_bytes = FULL_BYTES;
        }
    }

    /// Records a request or a response on any connection.
    pub(super) fn on_message(&mut self, bytes: usize) {
        if bytes >= FULL_MESSAGE_BYTES {
            self.free_bytes = 0;
        }
        self.free_bytes = self.free_bytes.saturating_sub(bytes);
    }

    /// Records a frame of responses, of whose requests the last one was sent at `sent_at`. The
    /// others are ignored, since a request may wait in the store for its own reasons.
    pub(super) fn on_frame(&mut self, now: Instant, index: usize, sent_at: Instant) {
        // The limit keeps one long wait for a lock from dominating the average.
        let latency = (now - sent_at).min(PATIENCE_MAX);
        self.usual_latency = (self.usual_latency * (LATENCY_FRAMES - 1) + latency) / LATENCY_FRAMES;
        if index == self.index {
            self.late_from = self.late_from.max(sent_at + self.patience());
        }
    }

    fn is_late_or_full(&self, now: Instant) -> bool {
        now >= self.late_from || self.free_bytes == 0
    }

    fn patience(&self) -> Duration {
        (self.usual_latency * 2).min(PATIENCE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, Debug)]
    enum Event {
        /// A frame arrives: its connection, and the times of its last request and its arrival.
        Frame(usize, u64, u64),
        /// Some messages of one size.
        Messages(usize, usize),
        Woken(usize, u64),
    }
    use Event::*;

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(10) + Duration::from_millis(ms)
    }

    #[test]
    fn a_connection_stays_current_until_it_is_late_or_full() {
        // The store's latency, the events after connection 1 became current at 0, the time of the
        // next request, and whether that stays on connection 1.
        let table: &[(u64, &[Event], u64, bool)] = &[
            (3, &[], 5, true),
            (3, &[], 6, false),
            (100, &[], 19, true),
            (100, &[], 20, false),
            // Only its own responses extend the time, and only from their request on.
            (3, &[Frame(1, 4, 7)], 9, true),
            (3, &[Frame(1, 4, 7)], 10, false),
            (3, &[Frame(0, 4, 7)], 7, false),
            (3, &[Frame(1, 0, 10)], 10, false),
            (3, &[Woken(1, 5)], 6, false),
            // A long wait neither shortens nor extends it.
            (3, &[Frame(1, 999, 1002), Frame(1, 0, 1002)], 1004, true),
            (3, &[Frame(1, 0, 1000), Frame(1, 1000, 1003)], 1008, false),
            (3, &[Messages(63, 1024)], 1, true),
            (3, &[Messages(64, 1024)], 1, false),
            (3, &[Messages(1, 2047)], 1, true),
            (3, &[Messages(1, 2048)], 1, false),
            // It begins again if it is chosen although it is late or full.
            (3, &[Woken(1, 50)], 55, true),
            (3, &[Messages(1, 2048), Woken(1, 1)], 1, true),
        ];
        for (latency_ms, events, now_ms, stays) in table {
            let mut current = CurrentConnection::new();
            for _ in 0..500 {
                let sent_at = Instant::ZERO;
                current.on_frame(sent_at + Duration::from_millis(*latency_ms), 0, sent_at);
            }
            current.on_woken(at(0), 1);
            for event in *events {
                match *event {
                    Frame(index, sent, now) => current.on_frame(at(now), index, at(sent)),
                    Messages(count, bytes) => (0..count).for_each(|_| current.on_message(bytes)),
                    Woken(index, now) => current.on_woken(at(now), index),
                }
            }
            let order: Vec<_> = current.order(at(*now_ms), 3).collect();
            let expected = if *stays { [1, 2, 0] } else { [2, 0, 1] };
            assert_eq!(order, expected, "{latency_ms} ms, {events:?}, at {now_ms}");
        }
    }
}
