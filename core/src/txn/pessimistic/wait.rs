//! The lock wait timeout of a lock call. No I/O, no clock.

use std::time::Duration;

use crate::base::error::Locked;
use crate::base::{Instant, Timestamp};

/// The margin between the end of the wait and the caller's deadline, so that the caller still
/// learns who holds the lock. The margin is at most a tenth of the time to the deadline.
const RESPONSE_TIME: Duration = Duration::from_millis(100);
/// `wait_timeout` of a request that does not wait.
pub(super) const NO_WAIT: i64 = -1;

/// The wait of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockWait {
    began: Instant,
    end: Instant,
}

impl LockWait {
    /// A wait of `timeout` that ends in time for the caller's deadline.
    pub(crate) fn new(began: Instant, timeout: Duration, deadline: Option<Instant>) -> Self {
        let end = began + timeout;
        let until_deadline = |deadline: Instant| {
            let remaining = deadline - began;
            began + remaining.saturating_sub(RESPONSE_TIME.min(remaining / 10))
        };
        LockWait {
            began,
            end: deadline.map_or(end, |deadline| end.min(until_deadline(deadline))),
        }
    }

    /// The `wait_timeout` of a request that is sent `now`, in milliseconds. TiKV makes the request
    /// wait for the lock, for a second at most.
    pub(super) fn timeout_ms(&self, now: Instant) -> i64 {
        match (self.end - now).as_millis() {
            0 => NO_WAIT,
            remaining => i64::try_from(remaining).unwrap_or(i64::MAX),
        }
    }

    /// The total length of the wait.
    pub(crate) fn length(&self) -> Duration {
        self.end - self.began
    }

    /// The rest of the wait.
    pub(super) fn remaining(&self, now: Instant) -> Duration {
        self.end - now
    }

    /// Whether the wait has timed out.
    pub(super) fn is_over(&self, now: Instant) -> bool {
        self.timeout_ms(now) == NO_WAIT
    }

    /// The time that the call has waited.
    pub(super) fn waited(&self, now: Instant) -> Duration {
        now - self.began
    }
}

/// The locks whose holders seem to be stuck.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StuckLocks {
    /// The least time for which such a lock has blocked the call.
    pub(crate) min_age: Duration,
    /// A holder for which the call waits all the same.
    pub(crate) except: Option<Timestamp>,
}

impl StuckLocks {
    /// Whether `lock` is one of them, for a call that has `waited`. `age_of` gives the age of a
    /// timestamp.
    pub(crate) fn contains(
        self,
        lock: &Locked,
        waited: Duration,
        age_of: impl FnOnce(Timestamp) -> Duration,
    ) -> bool {
        // A lock's timestamp is above the last commit of its key. So the age stays low in a queue
        // whose holders commit, and it includes the time of earlier holders that have rolled back.
        let age = age_of(lock.for_update_ts.unwrap_or(lock.held_by));
        age.min(waited) >= self.min_age && self.except != Some(lock.held_by)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_ends_with_its_timeout_or_before_the_deadline() {
        let at = Instant::from_millis;
        let ms = Duration::from_millis;
        for (timeout, deadline, now, expected) in [
            (ms(0), None, 0, -1),
            (ms(2_500), None, 0, 2_500),
            (ms(2_500), None, 1_101, 1_399),
            (ms(2_500), None, 2_499, 1),
            (ms(2_500), None, 2_500, -1),
            (ms(2_500), None, 9_000, -1),
            (Duration::from_micros(999), None, 0, -1),
            (ms(2_500), Some(1_000), 0, 900),
            (ms(2_500), Some(1_000), 900, -1),
            (ms(2_500), Some(50), 0, 45),
            (ms(2_500), Some(0), 0, -1),
            (ms(200), Some(1_000), 0, 200),
            (Duration::MAX, Some(1_000), 0, 900),
            (Duration::MAX, None, 0, (u64::MAX / 1_000_000) as i64),
        ] {
            let wait = LockWait::new(at(0), timeout, deadline.map(at));
            let sent = wait.timeout_ms(at(now));
            assert_eq!(sent, expected, "{timeout:?} {deadline:?} at {now}");
            assert_eq!(wait.is_over(at(now)), expected == -1);
        }
    }
}
