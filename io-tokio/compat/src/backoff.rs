//! Schedules of retries. The native client has its own delays, so a schedule only sets for how
//! long each request is retried.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// The default for failures of regions and stores: 10 retries in about 1.5 s.
pub const DEFAULT_REGION_BACKOFF: Backoff = Backoff::no_jitter_backoff(2, 500, 10);
/// The default for requests to all stores: 10 retries in about 2 s.
pub const DEFAULT_STORE_BACKOFF: Backoff = Backoff::no_jitter_backoff(2, 1000, 10);
/// The default for the locks that an optimistic transaction meets.
pub const OPTIMISTIC_BACKOFF: Backoff = DEFAULT_REGION_BACKOFF;
/// The default for the locks that a pessimistic transaction meets.
pub const PESSIMISTIC_BACKOFF: Backoff = DEFAULT_REGION_BACKOFF;

/// A limited number of delays that grow exponentially from a base up to a cap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// `None` for no retries.
    jitter: Option<Jitter>,
    base_ms: u64,
    cap_ms: u64,
    last_ms: u64,
    retries: u32,
    used: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Jitter {
    Off,
    Full,
    Equal,
    Decorrelated,
}

impl Backoff {
    const fn new(jitter: Option<Jitter>, base_ms: u64, cap_ms: u64, retries: u32) -> Self {
        Backoff {
            jitter,
            base_ms,
            cap_ms,
            last_ms: base_ms,
            retries,
            used: 0,
        }
    }

    /// Allows no retry.
    pub const fn no_backoff() -> Backoff {
        Self::new(None, 0, 0, 0)
    }

    /// Doubles the delay each time.
    pub const fn no_jitter_backoff(base_ms: u64, max_ms: u64, max_attempts: u32) -> Backoff {
        Self::new(Some(Jitter::Off), base_ms, max_ms, max_attempts)
    }

    /// Draws each delay between zero and a limit that doubles.
    pub fn full_jitter_backoff(base_ms: u64, max_ms: u64, max_attempts: u32) -> Backoff {
        Self::new(Some(Jitter::Full), base_ms, max_ms, max_attempts)
    }

    /// Draws each delay from the upper half of a limit that doubles.
    pub fn equal_jitter_backoff(base_ms: u64, max_ms: u64, max_attempts: u32) -> Backoff {
        Self::new(Some(Jitter::Equal), base_ms, max_ms, max_attempts)
    }

    /// Draws each delay between the base and three times the previous delay.
    pub fn decorrelated_jitter_backoff(base_ms: u64, max_ms: u64, max_attempts: u32) -> Backoff {
        Self::new(Some(Jitter::Decorrelated), base_ms, max_ms, max_attempts)
    }

    /// Returns whether this is [`no_backoff`](Self::no_backoff).
    pub fn is_none(&self) -> bool {
        self.jitter.is_none()
    }

    /// Returns the number of delays that have been taken.
    pub fn current_attempts(&self) -> u32 {
        self.used
    }

    /// Takes the next delay. Returns `None` once all are taken.
    pub fn next_delay_duration(&mut self) -> Option<Duration> {
        let jitter = self.jitter.filter(|_| self.retries_left() > 0)?;
        let limit = self.limit_ms(self.used);
        let drawn = match jitter {
            Jitter::Off => limit,
            Jitter::Full => draw(0, limit),
            Jitter::Equal => draw(limit / 2, limit),
            Jitter::Decorrelated => draw(self.base_ms, self.last_ms.saturating_mul(3)),
        };
        (self.last_ms, self.used) = (drawn.min(self.cap_ms), self.used + 1);
        Some(Duration::from_millis(self.last_ms))
    }

    pub(crate) fn retries_left(&self) -> u32 {
        self.retries - self.used
    }

    /// The time until the schedule ends, without jitter, if each attempt takes `attempt`.
    pub(crate) fn duration(&self, attempt: Duration) -> Duration {
        let (mut retry, mut delays_ms) = (self.used, 0u64);
        while retry < self.retries {
            let delay = self.limit_ms(retry);
            let is_steady = delay == self.limit_ms(retry + 1);
            let times = if is_steady { self.retries - retry } else { 1 };
            delays_ms = delays_ms.saturating_add(delay.saturating_mul(times.into()));
            retry += times;
        }
        let attempts = attempt.saturating_mul(self.retries_left().saturating_add(1));
        attempts.saturating_add(Duration::from_millis(delays_ms))
    }

    fn limit_ms(&self, retry: u32) -> u64 {
        self.base_ms
            .saturating_mul(1 << retry.min(63))
            .min(self.cap_ms)
    }
}

/// A random number in `low..high`, or `low` if there is none.
fn draw(low: u64, high: u64) -> u64 {
    low + random() % high.saturating_sub(low).max(1)
}

fn random() -> u64 {
    // A simulation must repeat.
    #[cfg(feature = "sim")]
    if let Some(sim) = tikv_mock::Sim::current() {
        let stream = format!("backoff {}", sim.now().as_nanos());
        return sim.rng(&stream).next_u64();
    }
    RandomState::new().hash_one(())
}
