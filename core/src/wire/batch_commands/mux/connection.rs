//! One connection of a multiplexer: its state, its reconnect backoff and its requests in flight.

use std::time::Duration;

use super::slab::SlotList;
use crate::base::Instant;

#[derive(Debug)]
pub(super) struct MuxConnection {
    /// Advances with each attempt to open the connection, and when the driver closes it.
    pub(super) generation: u32,
    pub(super) state: ConnectionState,
    /// Consecutive generations that received no frame.
    pub(super) failures: u32,
    /// Whether this generation has received a frame.
    pub(super) has_received: bool,
    /// The highest id of a response in this generation.
    pub(super) highest_response_id: u64,
    /// The time since which a response has been outstanding and no frame has arrived.
    pub(super) silent_since: Option<Instant>,
    /// The requests in flight that have a waiter, in the order sent.
    pub(super) sent: SlotList,
    /// The number of requests in `sent` that do not count towards the limit.
    pub(super) unlimited: usize,
    /// The number of requests in `abandoned` that do not count towards the limit.
    pub(super) unlimited_abandoned: usize,
    /// The requests in flight that were cancelled, in the order of their cancellation.
    pub(super) abandoned: SlotList,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionState {
    Down { retry_at: Instant },
    Connecting,
    Up(WriterState),
}

/// The state of a connection's writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriterState {
    /// Writing, or waiting until it can write. It polls without being woken.
    Awake,
    /// Found nothing to write, and sleeps.
    Parked,
    /// Returned by `poll_wake`, and has not polled yet.
    Woken,
}

impl MuxConnection {
    pub(super) fn new() -> Self {
        MuxConnection {
            generation: 0,
            state: ConnectionState::Down {
                retry_at: Instant::ZERO,
            },
            failures: 0,
            has_received: false,
            highest_response_id: 0,
            silent_since: None,
            sent: SlotList::EMPTY,
            unlimited: 0,
            unlimited_abandoned: 0,
            abandoned: SlotList::EMPTY,
        }
    }

    /// Starts a new generation, and returns its number.
    pub(super) fn begin_generation(&mut self) -> u32 {
        self.generation = self.generation.wrapping_add(1);
        self.state = ConnectionState::Connecting;
        self.has_received = false;
        self.highest_response_id = 0;
        self.silent_since = None;
        self.generation
    }

    /// Records a received frame. Call it after the requests of its responses have been retired.
    pub(super) fn on_received(&mut self, now: Instant) {
        self.has_received = true;
        self.failures = 0;
        self.silent_since = (self.sent.len() + self.abandoned.len() > 0).then_some(now);
    }

    /// Marks the connection as down, counts the failure, and starts the reconnect backoff.
    pub(super) fn fail(&mut self, now: Instant) {
        self.state = ConnectionState::Down {
            retry_at: now + reconnect_delay(self.failures),
        };
        self.failures = self.failures.saturating_add(1);
    }

    /// Whether it is open, and has had a request in flight for `time` without receiving a frame.
    pub(super) fn is_silent_for(&self, time: Duration, now: Instant) -> bool {
        matches!(self.state, ConnectionState::Up(_))
            && self.silent_since.is_some_and(|since| now >= since + time)
    }

    /// Whether it is closed, and its reconnect backoff has ended.
    pub(super) fn may_connect(&self, now: Instant) -> bool {
        matches!(self.state, ConnectionState::Down { retry_at } if retry_at <= now)
    }

    /// Whether it is closed, and in its reconnect backoff.
    pub(super) fn is_in_backoff(&self, now: Instant) -> bool {
        matches!(self.state, ConnectionState::Down { retry_at } if retry_at > now)
    }

    /// The number of further requests of normal priority that may be sent. Cancelled requests
    /// count, since the store may still be executing them. They never take the last slot: their
    /// responses may take long, and would block all others.
    pub(super) fn free_slots(&self, in_flight_max: usize) -> usize {
        let in_flight_max = in_flight_max.max(1);
        let limited_sent = self.sent.len() - self.unlimited;
        let limited_abandoned = self.abandoned.len() - self.unlimited_abandoned;
        let used_slots = limited_sent + limited_abandoned.min(in_flight_max - 1);
        in_flight_max.saturating_sub(used_slots)
    }
}

/// The backoff before the next attempt to connect, after `failures + 1` connections without a
/// frame. Without jitter: an attempt is made when a request is waiting, and requests are retried
/// with jitter.
fn reconnect_delay(failures: u32) -> Duration {
    let steps = failures.min(RECONNECT_STEPS_MAX);
    let factor = (0..steps).fold(1.0, |factor, _| factor * RECONNECT_DELAY_FACTOR);
    RECONNECT_DELAY_BASE
        .mul_f64(factor)
        .min(RECONNECT_DELAY_MAX)
}

const RECONNECT_DELAY_BASE: Duration = Duration::from_millis(100);
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(3);
const RECONNECT_DELAY_FACTOR: f64 = 1.6;
/// Enough steps to exceed the maximum delay. The limit keeps the product from overflowing.
const RECONNECT_STEPS_MAX: u32 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reconnect_backoff_grows_with_each_failure_up_to_a_limit() {
        let delays: Vec<_> = (0..12).map(|n| reconnect_delay(n).as_millis()).collect();
        assert_eq!(
            delays,
            [
                100, 160, 256, 409, 655, 1048, 1677, 2684, 3000, 3000, 3000, 3000
            ]
        );
        assert_eq!(reconnect_delay(u32::MAX), RECONNECT_DELAY_MAX);
    }
}
