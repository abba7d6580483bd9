//! Decides how long requests stay on one connection.
//!
//! Requests on one connection share frames, and so do their responses. That saves system calls and
//! wake-ups in the client and in the store. So a multiplexer stays on its *current* connection for
//! a second, unless that is *late*: it has responded to no request that was sent within twice the
//! store's usual latency, or it has not responded at all for 60 ms. A stalled connection is late,
//! and so is one that is much slower than the others.
//!
//! Each frame takes the next connection where a single one could delay requests:
//!
//! - **With heavy traffic.** One thread of the store serves a connection, and its bandwidth may be
//!   limited. Frames are also full enough then.
//! - **With messages that are not small.** The requests that follow one would wait behind it.
//! - **With a distant store.** Its responses take too long to show that a connection is late.

use std::time::Duration;

use crate::base::Instant;

/// The longest use of one connection, so that one that is a little slower does not keep the traffic.
const USE_MAX: Duration = Duration::from_secs(1);
/// Traffic is measured in periods of this length.
const PERIOD: Duration = Duration::from_millis(100);
/// The most traffic of a period for one connection: 5 MB a second.
const PERIOD_BYTES_MAX: usize = 500_000;
/// The least size with which a request or a response counts, since each takes the store's time. So
/// one connection gets at most 10,000 requests a second.
const MESSAGE_BYTES_MIN: usize = 250;
/// The size from which a message is not small.
const SMALL_BYTES_LIMIT: usize = 2 << 10;
/// The longest time for which a connection stays current without a response. If it has stalled,
/// the requests of this time wait until it is replaced, as do those in flight. Round robin on four
/// connections sends it as many new ones: a quarter of those of the 250 ms in which it does not
/// count as silent.
const SILENCE_MAX: Duration = Duration::from_millis(60);
/// A store is near if it has ever responded within this time. Twice its latency is then less than
/// [`SILENCE_MAX`].
const NEAR: Duration = Duration::from_millis(30);
/// The highest latency that counts, so that one long wait for a lock does not dominate the average.
const LATENCY_MAX: Duration = Duration::from_millis(250);
/// About the number of frames that determine the usual latency.
const LATENCY_FRAMES: u32 = 32;

/// The connection that was woken last, and the limits of its use.
#[derive(Debug)]
pub(super) struct CurrentConnection {
    index: usize,
    /// The end of its use at the latest.
    ends_at: Instant,
    late_from: Instant,
    /// A moving average over all connections.
    usual_latency: Duration,
    /// The lowest usual latency during this use. A queue that grows slowly on the connection raises
    /// the average too, and would otherwise never make it late.
    lowest_latency: Duration,
    is_store_near: bool,
    period_end: Instant,
    period_bytes: usize,
    /// The time until which the traffic needs all connections.
    heavy_until: Instant,
}

impl CurrentConnection {
    pub(super) fn new() -> Self {
        CurrentConnection {
            index: 0,
            ends_at: Instant::ZERO,
            late_from: Instant::ZERO,
            usual_latency: Duration::ZERO,
            lowest_latency: Duration::ZERO,
            is_store_near: false,
            period_end: Instant::ZERO,
            period_bytes: 0,
            heavy_until: Instant::ZERO,
        }
    }

    /// The indexes of `count` connections, in the order of preference.
    pub(super) fn order(&self, now: Instant, count: usize) -> impl Iterator<Item = usize> + use<> {
        let first = self.index + usize::from(!self.stays(now));
        (first..first + count).map(move |index| index % count)
    }

    /// Records that a connection gets the queued requests.
    pub(super) fn on_woken(&mut self, now: Instant, index: usize) {
        if index != self.index || !self.stays(now) {
            self.index = index;
            self.ends_at = now + USE_MAX;
            self.lowest_latency = self.usual_latency;
            self.late_from = self.late_after(now, now);
        }
    }

    /// Records a request or a response on any connection.
    pub(super) fn on_message(&mut self, now: Instant, bytes: usize) {
        if now >= self.period_end {
            self.period_end = now + PERIOD;
            self.period_bytes = 0;
        }
        self.period_bytes = self
            .period_bytes
            .saturating_add(bytes.max(MESSAGE_BYTES_MIN));
        if bytes >= SMALL_BYTES_LIMIT || self.period_bytes > PERIOD_BYTES_MAX {
            self.heavy_until = self.period_end + PERIOD;
        }
    }

    /// Records a frame of responses, of whose requests the last one was sent at `sent_at`. The
    /// others are ignored, since a request may wait in the store for its own reasons.
    pub(super) fn on_frame(&mut self, now: Instant, index: usize, sent_at: Instant) {
        let latency = (now - sent_at).min(LATENCY_MAX);
        self.is_store_near |= latency < NEAR;
        self.usual_latency = (self.usual_latency * (LATENCY_FRAMES - 1) + latency) / LATENCY_FRAMES;
        self.lowest_latency = self.lowest_latency.min(self.usual_latency);
        if index == self.index {
            self.late_from = self.late_from.max(self.late_after(now, sent_at));
        }
    }

    fn stays(&self, now: Instant) -> bool {
        let needs_all = now < self.heavy_until || !self.is_store_near;
        !needs_all && now < self.ends_at && now < self.late_from
    }

    /// The time from which a connection is late, if it has just delivered a request of `sent_at`.
    fn late_after(&self, now: Instant, sent_at: Instant) -> Instant {
        (sent_at + self.lowest_latency * 2).min(now + SILENCE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Times are in milliseconds.
    #[derive(Clone, Copy, Debug)]
    enum Event {
        /// A frame arrives: its connection, and the times of its last request and its arrival.
        Frame(usize, u64, u64),
        /// The number of messages, the size of each, and their time.
        Messages(usize, usize, u64),
        /// Connection 1 is woken.
        Woken(u64),
    }
    use Event::*;

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(10) + Duration::from_millis(ms)
    }

    #[test]
    fn a_connection_stays_current_while_it_is_prompt_and_the_traffic_is_light() {
        // The store's latency, the events after connection 1 became current at 0, the time of the
        // next request, and whether that stays on connection 1.
        let table: &[(u64, &[Event], u64, bool)] = &[
            (3, &[], 5, true),
            (3, &[], 6, false),
            (29, &[], 57, true),
            (30, &[], 0, false),
            // A store that is only overloaded is not distant.
            (200, &[Frame(0, 0, 5), Woken(100)], 159, true),
            (200, &[Frame(0, 0, 5), Woken(100)], 160, false),
            (200, &[Frame(0, 0, 5), Frame(1, 0, 200)], 259, true),
            (200, &[Frame(0, 0, 5), Frame(1, 0, 200)], 260, false),
            (200, &[Frame(0, 0, 5), Frame(1, 0, 400)], 400, false),
            // Only its own responses extend the time, and only from their request on.
            (3, &[Frame(1, 4, 7)], 9, true),
            (3, &[Frame(1, 4, 7)], 10, false),
            (3, &[Frame(0, 4, 7)], 7, false),
            (3, &[Frame(1, 0, 10)], 10, false),
            (3, &[Woken(5)], 6, false),
            (3, &[Frame(1, 996, 999)], 999, true),
            (3, &[Frame(1, 996, 999)], 1000, false),
            // It begins again if it is chosen although it is late.
            (3, &[Woken(50)], 55, true),
            // A long wait does not shorten the time, and extends it only a little.
            (3, &[Frame(1, 89, 92), Frame(1, 0, 92)], 94, true),
            (3, &[Frame(1, 0, 5000), Woken(5000)], 5022, false),
            (3, &[Messages(2000, 250, 0)], 1, true),
            (3, &[Messages(244, 2047, 0)], 1, true),
            (3, &[Messages(245, 2047, 0)], 1, false),
            (3, &[Messages(2001, 1, 0)], 1, false),
            (3, &[Messages(1, 2048, 0)], 1, false),
            (
                3,
                &[Messages(2000, 1, 0), Messages(1, 1, 100), Woken(100)],
                101,
                true,
            ),
            // Heavy traffic counts until the end of the next period.
            (3, &[Messages(2001, 1, 0), Woken(198)], 199, false),
            (3, &[Messages(1, 1 << 20, 0), Woken(198)], 200, true),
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
                    Messages(count, bytes, now) => {
                        (0..count).for_each(|_| current.on_message(at(now), bytes));
                    }
                    Woken(now) => current.on_woken(at(now), 1),
                }
            }
            let order: Vec<_> = current.order(at(*now_ms), 3).collect();
            let expected = if *stays { [1, 2, 0] } else { [2, 0, 1] };
            assert_eq!(order, expected, "{latency_ms} ms, {events:?}, at {now_ms}");
        }
    }

    #[test]
    fn a_connection_whose_queue_grows_slowly_is_late_at_twice_the_latency() {
        let mut current = CurrentConnection::new();
        for _ in 0..500 {
            current.on_frame(at(10), 0, at(0));
        }
        current.on_woken(at(10), 1);
        // A request is sent each millisecond, and each takes 0.1 ms longer than the one before.
        for step in 0..200 {
            let sent_at = at(10 + step);
            let latency = Duration::from_micros(10_000 + 100 * step);
            let now = sent_at + latency;
            current.on_frame(now, 1, sent_at);
            assert_eq!(current.stays(now), step < 100, "{latency:?}");
        }
    }
}
