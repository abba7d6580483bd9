//! One connection of a multiplexer: whether it stands, when it may be tried again, what is on it.

use std::time::Duration;

use super::slab::SlotList;
use crate::base::time::Instant;

#[derive(Debug)]
pub(super) struct Connection {
    /// Counts the attempts to open it.
    pub(super) life: u32,
    pub(super) state: ConnectionState,
    /// Lives in a row that brought no frame.
    pub(super) failures: u32,
    /// Whether this life has brought a frame.
    pub(super) has_received: bool,
    /// The highest id answered in this life.
    pub(super) highest_answered: u64,
    /// The last frame that left a response outstanding, or the first request after one that left none.
    pub(super) silent_since: Option<Instant>,
    pub(super) sent: SlotList,
    /// How many of the requests sent don't count towards the limit, and how many of the cancelled ones.
    pub(super) unlimited: usize,
    pub(super) unlimited_abandoned: usize,
    pub(super) abandoned: SlotList,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionState {
    Down { retry_at: Instant },
    Connecting,
    Up(WriterState),
}

/// What a connection's writer is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriterState {
    /// Writing, or waiting until it may; asks by itself.
    Awake,
    /// Found nothing to write, and sleeps.
    Parked,
    /// Named to the driver to be woken, and has not asked yet.
    Woken,
}

impl Connection {
    pub(super) fn new() -> Self {
        Connection {
            life: 0,
            state: ConnectionState::Down {
                retry_at: Instant::ZERO,
            },
            failures: 0,
            has_received: false,
            highest_answered: 0,
            silent_since: None,
            sent: SlotList::EMPTY,
            unlimited: 0,
            unlimited_abandoned: 0,
            abandoned: SlotList::EMPTY,
        }
    }

    pub(super) fn begin(&mut self) -> u32 {
        self.life = self.life.wrapping_add(1);
        self.state = ConnectionState::Connecting;
        self.has_received = false;
        self.highest_answered = 0;
        self.silent_since = None;
        self.life
    }

    /// A frame was received, and its responses were retired.
    pub(super) fn on_received(&mut self, now: Instant) {
        self.has_received = true;
        self.failures = 0;
        self.silent_since = (self.sent.len() + self.abandoned.len() > 0).then_some(now);
    }

    pub(super) fn fail(&mut self, now: Instant) {
        self.state = ConnectionState::Down {
            retry_at: now + reconnect_delay(self.failures),
        };
        self.failures = self.failures.saturating_add(1);
    }

    pub(super) fn must_wait(&self, now: Instant) -> bool {
        matches!(self.state, ConnectionState::Down { retry_at } if retry_at > now)
    }

    /// How many more requests of normal priority may be sent. Cancelled requests count too, since
    /// the store may still be working on them. They never take the last place, though: their
    /// answers may not come for a long time, and others would wait just as long.
    pub(super) fn available(&self, in_flight_max: usize) -> usize {
        let in_flight_max = in_flight_max.max(1);
        let abandoned = self.abandoned.len() - self.unlimited_abandoned;
        let abandoned = abandoned.min(in_flight_max - 1);
        in_flight_max.saturating_sub(self.sent.len() - self.unlimited + abandoned)
    }
}

/// The pause before the next attempt to connect, after `failures + 1` connections without a frame.
/// Without jitter: an attempt is made when a request is waiting, and requests are retried with jitter.
fn reconnect_delay(failures: u32) -> Duration {
    // × 1.6 each time; the tenth is beyond the limit.
    let factor = (0..failures.min(10)).fold(1.0, |factor, _| factor * 1.6);
    RECONNECT_DELAY_BASE
        .mul_f64(factor)
        .min(RECONNECT_DELAY_MAX)
}

const RECONNECT_DELAY_BASE: Duration = Duration::from_millis(100);
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_rest_longer_after_each_failure() {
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
