//! Decides how a pessimistic `transact` with a timeout waits for its first lock. No I/O, no clock.
//!
//! TiKV gives a lock to the oldest waiter, which under overload has no time left to commit. So once
//! a call has timed out in the queue of a key, the next ones wait there for only half of their
//! time. After that they go last: they take the key if they find it free.

use std::collections::VecDeque;
use std::time::Duration;

use crate::base::{Instant, Key, Mutex};

/// The number of keys that are remembered.
const KEYS_MAX: usize = 64;
/// A key counts as overloaded for this many times the wait that has timed out.
const WAITS_REMEMBERED: u32 = 50;

/// The keys for whose locks calls of a client have timed out, each with the end of its overload.
#[derive(Default)]
pub(crate) struct OverloadedKeys(Mutex<VecDeque<(Key, Instant)>>);

impl OverloadedKeys {
    /// Notes that a call has timed out after it `waited` for the lock of `key`.
    pub(crate) fn insert(&self, key: &Key, now: Instant, waited: Duration) {
        let mut keys = self.0.lock();
        keys.retain(|(other, end)| other != key && now < *end);
        keys.truncate(KEYS_MAX - 1);
        keys.push_front((key.clone(), now + waited.saturating_mul(WAITS_REMEMBERED)));
    }

    /// If `key` is overloaded: the wait in TiKV of a call with this much time `left`, and the times
    /// of its later requests, which do not wait.
    pub(crate) fn plan(
        &self,
        key: &Key,
        now: Instant,
        left: Duration,
    ) -> Option<(Duration, [Instant; 3])> {
        let is_overloaded = self
            .0
            .lock()
            .iter()
            .any(|(other, end)| other == key && now < *end);
        is_overloaded.then(|| (left / 2, [5, 6, 7].map(|eighths| now + left / 8 * eighths)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_shortens_the_waits_for_its_key_for_a_while() {
        let (at, ms, keys) = (
            Instant::from_millis,
            Duration::from_millis,
            OverloadedKeys::default(),
        );
        keys.insert(&"k".into(), at(0), ms(10));
        for (key, now, expected) in [
            ("k", 400, Some((ms(40), [450, 460, 470].map(at)))),
            ("k", 500, None),
            ("l", 400, None),
        ] {
            assert_eq!(keys.plan(&key.into(), at(now), ms(80)), expected);
        }
    }
}
