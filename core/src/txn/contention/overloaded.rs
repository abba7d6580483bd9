//! Decides how a pessimistic `transact` with a timeout waits for its first lock. No I/O, no clock.
//!
//! TiKV gives a lock to the oldest waiter, which under overload has no time left to commit. So once
//! two calls have timed out in the queue of a key, a client's calls enter it one at a time, and
//! wait there only while their work and their commit still fit. After that they go last: they take
//! the key if they find it free. Most calls that time out then send no request.

use std::collections::VecDeque;
use std::time::Duration;

use super::queue::{Claim, HOLD_MIN};
use crate::base::{Instant, Key, Mutex};

/// The number of keys that are remembered.
const KEYS_MAX: usize = 64;
/// A key counts as overloaded for this many times the wait that has timed out.
const WAITS_REMEMBERED: u32 = 20;

/// The keys for whose locks calls of a client have timed out, each with the end of its overload,
/// and whether that was not its first timeout.
#[derive(Default)]
pub(crate) struct OverloadedKeys(Mutex<VecDeque<(Key, Instant, bool)>>);

impl OverloadedKeys {
    /// The time after which a call no longer waits in TiKV, if calls typically hold the lock for
    /// `held`. That is at least half of its time, and exactly half if `held` is zero, or unknown.
    pub(crate) fn end_of_wait(now: Instant, deadline: Instant, held: Duration) -> Instant {
        let left = deadline.since(now);
        match held.is_zero() {
            true => now + left / 2,
            false => now + left.saturating_sub(held / 2 * 3).max(left / 2),
        }
    }

    /// The claim of a call for its turn to enter TiKV's queue.
    pub(crate) fn claim(now: Instant, deadline: Instant, held: Duration) -> Claim {
        Claim {
            since: now,
            deadline: Some(Self::end_of_wait(now, deadline, held)),
            hold: HOLD_MIN,
            is_shared: false,
            is_lone_write: false,
            can_follow: true,
        }
    }

    /// Notes that a call has timed out after it `waited` for the lock of `key`.
    pub(crate) fn insert(&self, key: &Key, now: Instant, waited: Duration) {
        let mut keys = self.0.lock();
        let memory = waited.saturating_mul(WAITS_REMEMBERED);
        let index = keys.iter().position(|(other, ..)| other == key);
        let earlier = index.and_then(|index| keys.remove(index));
        let is_repeated = earlier.is_some_and(|(_, end, _)| now < end + memory);
        keys.truncate(KEYS_MAX - 1);
        keys.push_front((key.clone(), now + memory, is_repeated));
    }

    pub(crate) fn contains(&self, key: &Key, now: Instant) -> bool {
        let keys = self.0.lock();
        keys.iter()
            .any(|(other, end, is_repeated)| other == key && *is_repeated && now < *end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_waits_while_its_work_fits() {
        for (held_ms, end_ms) in [(0, 500), (10, 985), (100, 850), (400, 500), (5_000, 500)] {
            let (deadline, held) = (Instant::from_millis(1_000), Duration::from_millis(held_ms));
            let end = OverloadedKeys::end_of_wait(Instant::ZERO, deadline, held);
            assert_eq!(end, Instant::from_millis(end_ms), "{held_ms} ms");
        }
    }

    #[test]
    fn a_second_timeout_marks_its_key_for_a_while() {
        let (at, ms, keys) = (
            Instant::from_millis,
            Duration::from_millis,
            OverloadedKeys::default(),
        );
        for key in ["k", "l", "k"] {
            keys.insert(&key.into(), at(0), ms(25));
        }
        for (key, now, expected) in [("k", 499, true), ("k", 500, false), ("l", 499, false)] {
            assert_eq!(keys.contains(&key.into(), at(now)), expected);
        }
    }
}
