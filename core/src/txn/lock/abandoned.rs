//! Decides when a lock request does not wait in TiKV, because the lock is probably abandoned.
//!
//! TiKV makes a request wait a second for each lock, even if nobody will release it. A program that
//! has ended leaves many such locks. So after one of them, the client first requests a lock without
//! waiting and checks its holder, and only waits for a holder that is alive. No I/O, no clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::base::Instant;
use crate::plant;

/// Whether a client has lately met a lock that its transaction has left behind.
#[derive(Debug, Default)]
pub(crate) struct AbandonedLocks {
    /// The time until which more are expected, in nanoseconds.
    expected_until: AtomicU64,
}

/// The locks of ended transactions that a lock request has met and removed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemovedLocks {
    /// The time for which the request has waited for them in TiKV.
    pub(crate) waited: Duration,
    /// Whether one was older than its TTL.
    pub(crate) had_expired: bool,
    /// The longest time since the commit of one of their transactions; zero if none has committed.
    pub(crate) since_commit: Duration,
}

impl AbandonedLocks {
    /// Whether the next lock that a request meets is likely to be abandoned.
    pub(crate) fn are_expected(&self, now: Instant) -> bool {
        plant!(WaitForEachAbandonedLock => false);
        now.as_nanos() < self.expected_until.load(Ordering::Relaxed)
    }

    /// Records removed locks. A lock counts only if it had expired, or has stayed for long: on a
    /// busy key, the holder has often ended between the response and the check.
    pub(crate) fn on_removed(&self, removed: RemovedLocks, now: Instant) {
        if removed.waited.max(removed.since_commit) >= LONG_STAY || removed.had_expired {
            let until = (now + EXPECTED_FOR).as_nanos();
            self.expected_until.fetch_max(until, Ordering::Relaxed);
        }
    }

    /// Whether a request that has not waited checks a holder of this age before it waits.
    pub(crate) fn is_worth_a_check(age: Duration) -> bool {
        age >= CHECKED_AGE_MIN
    }
}

/// The time limit of a status check before a wait. The check only saves time, so it must not keep
/// a request out of TiKV's queue if the holder's primary key is unavailable.
pub(crate) const CHECK_TIME_MAX: Duration = Duration::from_millis(500);
/// The time for which more abandoned locks are expected. It is longer than the default TTL, so the
/// other locks of the same program expire within it. The removal of an expired lock starts this
/// time again.
const EXPECTED_FOR: Duration = Duration::from_secs(30);
/// The time after which a lock counts as abandoned: half of a request's wait in TiKV.
const LONG_STAY: Duration = Duration::from_millis(500);
/// The minimum age of a lock holder that is checked before a wait. A younger one is most likely
/// alive, and the check would delay a request for a busy key.
const CHECKED_AGE_MIN: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abandoned_locks_are_expected_after_an_old_or_expired_lock() {
        for (waited_ms, since_commit_ms, had_expired, seconds_later, expected) in [
            (500, 0, false, 0, true),
            (0, 500, false, 0, true),
            (0, 0, true, 29, true),
            (1_000, 1_000, true, 30, false),
            (499, 499, false, 0, false),
        ] {
            let locks = AbandonedLocks::default();
            let now = Instant::from_millis(5);
            assert!(!locks.are_expected(now));
            let removed = RemovedLocks {
                waited: Duration::from_millis(waited_ms),
                had_expired,
                since_commit: Duration::from_millis(since_commit_ms),
            };
            locks.on_removed(removed, now);
            let later = now + Duration::from_secs(seconds_later);
            assert_eq!(locks.are_expected(later), expected, "{removed:?}");
        }
    }
}
