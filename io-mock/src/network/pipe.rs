//! One direction of a connection: the sender's buffer, the time on the wire, and the receiver's
//! buffer.
//!
//! It reads no clock and wakes no task. Bytes move when [`Pipe::advance`] is called.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::ReadBuf;
use tokio::time::Instant;

/// The latency, bandwidth and buffer sizes of a connection, in each direction.
///
/// ```
/// use std::time::Duration;
/// use tikv_mock::network::Link;
///
/// let tunnel = Link::default().latency(Duration::from_millis(40)).bytes_per_second(250_000);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct Link {
    pub(super) latency: Duration,
    bytes_per_second: Option<u64>,
    buffer_bytes: usize,
    set_up: Duration,
}

impl Default for Link {
    /// A latency of 1 ms, unlimited bandwidth, and buffers of 1 MiB.
    fn default() -> Self {
        Link {
            latency: Duration::from_millis(1),
            bytes_per_second: None,
            buffer_bytes: 1 << 20,
            set_up: Duration::ZERO,
        }
    }
}

impl Link {
    /// Sets the time that a byte takes in one direction. Tokio's timers round it up to
    /// milliseconds. With zero, a paused clock stands still while a client makes one call after the
    /// other.
    pub fn latency(mut self, latency: Duration) -> Self {
        self.latency = latency;
        self
    }

    /// Limits the bandwidth of each connection. At least 1.
    pub fn bytes_per_second(mut self, rate: u64) -> Self {
        self.bytes_per_second = Some(rate.max(1));
        self
    }

    /// Sets the size of the sender's buffer, and of the receiver's. At least 1.
    pub fn buffer_bytes(mut self, bytes: usize) -> Self {
        self.buffer_bytes = bytes.max(1);
        self
    }

    /// Accepts a connection at once, but relays its bytes only after this time, as a tunnel does.
    pub fn set_up(mut self, time: Duration) -> Self {
        self.set_up = time;
        self
    }
}

/// The end of the bytes of a pipe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Closed,
    Reset,
}

#[derive(Debug)]
pub(super) struct Pipe {
    link: Link,
    /// Nothing is sent before this time.
    set_up_at: Instant,
    /// When the last segment has been sent.
    idle_at: Instant,
    in_flight: VecDeque<Segment>,
    in_flight_len: usize,
    /// Follows the segments, and arrives at this time.
    end: Option<(End, Instant)>,
    received: VecDeque<Bytes>,
    received_len: usize,
    /// When a segment last arrived.
    progressed: Instant,
    loses_packets: bool,
    /// Segments are discarded on arrival.
    is_receiver_gone: bool,
}

#[derive(Debug)]
struct Segment {
    bytes: Bytes,
    arrives: Instant,
}

impl Pipe {
    pub(super) fn new(link: Link, now: Instant) -> Self {
        Pipe {
            link,
            set_up_at: now + link.set_up,
            idle_at: now,
            in_flight: VecDeque::new(),
            in_flight_len: 0,
            end: None,
            received: VecDeque::new(),
            received_len: 0,
            progressed: now,
            loses_packets: false,
            is_receiver_gone: false,
        }
    }

    /// The number of bytes that the sender's buffer accepts.
    pub(super) fn room(&self) -> usize {
        self.link.buffer_bytes.saturating_sub(self.in_flight_len)
    }

    /// Sends bytes, even if there is no room for them.
    pub(super) fn send(&mut self, mut bytes: Bytes, now: Instant) {
        while !bytes.is_empty() && self.end.is_none() {
            let bytes = bytes.split_to(bytes.len().min(SEGMENT_BYTES));
            self.in_flight_len += bytes.len();
            let arrives = self.transmit(bytes.len(), now);
            self.in_flight.push_back(Segment { bytes, arrives });
        }
    }

    /// Occupies the wire. Returns the time of arrival.
    fn transmit(&mut self, len: usize, now: Instant) -> Instant {
        self.idle_at = self.idle_at.max(now).max(self.set_up_at);
        if let Some(rate) = self.link.bytes_per_second {
            self.idle_at += Duration::from_nanos(len as u64 * 1_000_000_000 / rate);
        }
        self.idle_at + self.link.latency
    }

    /// Ends the pipe after the bytes that have been sent.
    pub(super) fn close(&mut self, now: Instant) {
        if self.end.is_none() {
            self.end = Some((End::Closed, self.transmit(0, now)));
        }
    }

    /// Ends the pipe, and discards the bytes that have not arrived.
    pub(super) fn reset(&mut self, now: Instant) {
        self.in_flight.clear();
        self.in_flight_len = 0;
        self.end = Some((End::Reset, now + self.link.latency));
    }

    pub(super) fn is_closed(&self) -> bool {
        self.end.is_some()
    }

    pub(super) fn drop_receiver(&mut self) {
        self.is_receiver_gone = true;
        self.received.clear();
        self.received_len = 0;
    }

    pub(super) fn loses_packets(&self) -> bool {
        self.loses_packets
    }

    pub(super) fn set_loses_packets(&mut self, loses: bool, now: Instant) {
        if std::mem::replace(&mut self.loses_packets, loses) && !loses {
            self.retransmit(now);
        }
    }

    pub(super) fn set_link(&mut self, link: Link, now: Instant) {
        self.link = link;
        self.retransmit(now);
    }

    fn retransmit(&mut self, now: Instant) {
        self.idle_at = now;
        for index in 0..self.in_flight.len() {
            self.in_flight[index].arrives = self.transmit(self.in_flight[index].bytes.len(), now);
        }
        if let Some((end, _)) = self.end {
            let delay = match self.in_flight.is_empty() {
                true => Duration::ZERO,
                false => LATE_END,
            };
            self.end = Some((end, self.transmit(0, now) + delay));
        }
    }

    /// Moves the segments that have arrived into the receiver's buffer. Returns whether there were
    /// any.
    pub(super) fn advance(&mut self, now: Instant) -> bool {
        let before = self.in_flight_len;
        while !self.is_blocked()
            && self.in_flight.front().is_some_and(|it| it.arrives <= now)
            && let Some(Segment { bytes, .. }) = self.in_flight.pop_front()
        {
            self.in_flight_len -= bytes.len();
            self.progressed = now;
            if !self.is_receiver_gone {
                self.received_len += bytes.len();
                self.received.push_back(bytes);
            }
        }
        self.in_flight_len < before
    }

    fn is_blocked(&self) -> bool {
        self.loses_packets || self.received_len >= self.link.buffer_bytes
    }

    /// When the next segment or the end arrives, unless that depends on the receiver or on a fault.
    pub(super) fn next_arrival(&self) -> Option<Instant> {
        let segment = self.in_flight.front().map(|segment| segment.arrives);
        let next = segment.or(self.end.map(|(_, arrives)| arrives));
        next.filter(|_| !self.is_blocked())
    }

    /// Since when a segment has been unable to arrive.
    pub(super) fn stalled_since(&self) -> Option<Instant> {
        let first = self.in_flight.front().filter(|_| self.is_blocked())?;
        Some(first.arrives.max(self.progressed))
    }

    /// Takes bytes from the receiver's buffer. Returns `false` if it is empty.
    pub(super) fn read(&mut self, into: &mut ReadBuf<'_>) -> bool {
        let has_bytes = self.received_len > 0;
        while into.remaining() > 0
            && let Some(bytes) = self.received.front_mut()
        {
            let len = bytes.len().min(into.remaining());
            into.put_slice(&bytes[..len]);
            bytes.advance(len);
            self.received_len -= len;
            if bytes.is_empty() {
                self.received.pop_front();
            }
        }
        has_bytes
    }

    /// The end, if it has arrived.
    pub(super) fn arrived_end(&self, now: Instant) -> Option<End> {
        let (end, arrives) = self.end?;
        (self.in_flight.is_empty() && !self.loses_packets && arrives <= now).then_some(end)
    }
}

/// The time between retransmitted bytes and the end that follows them. A server that sees both at
/// once drops the requests without executing them, which would hide late writes.
const LATE_END: Duration = Duration::from_millis(500);

/// The most bytes that arrive at once.
const SEGMENT_BYTES: usize = 16 << 10;
