//! Decides the order in which an attempt locks several keys. No I/O, no clock.
//!
//! Calls that hold some keys while they wait for others form long chains, and deadlocks that TiKV
//! finds late. So a call first waits only for its busy key, while it holds none, and tries the
//! others. If one of those is locked, it releases all.
//!
//! That could go on for ever among several busy keys. So after a failure, the call waits for each
//! key, in ascending order, which causes no deadlock with other such calls.

use std::time::Duration;

use super::tuning::{SINGLE_LOCKS_MAX, STALL_DIVISOR, STUCK_LOCK_AGE_MIN};
use crate::base::{Key, KeyRange, Timestamp};

/// The end of a [`key_of_range`]. Clients take turns with each other only if they agree on it.
const RANGE_SUFFIX: &[u8] = b"\0tikv-range-lock";

/// The steps in which an attempt requests its locks.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LockPlan {
    /// The keys of each step, in order. The first has one key.
    pub(crate) steps: Vec<Vec<Key>>,
    /// Whether the attempt also waits for other transactions once it holds a key.
    pub(crate) waits_for_all: bool,
}

impl LockPlan {
    /// Plans the locks of the sorted `keys`. If `busy` is not among them, the call waits for each.
    pub(crate) fn new(keys: &[Key], busy: Option<&Key>) -> Self {
        let busy = busy.filter(|key| keys.binary_search(key).is_ok());
        let waits_for_all = busy.is_none();
        let first = busy.or(keys.first());
        let others = keys.iter().filter(|key| Some(*key) != first);
        let mut ordered = first.into_iter().chain(others).cloned();

        // TiKV keeps a request's position in its queue only if the request has one key. So the keys
        // that the call waits for get a step each, up to a limit. The rest share the last step.
        let single_steps = if waits_for_all { SINGLE_LOCKS_MAX } else { 1 };
        let mut steps = Vec::from_iter(ordered.by_ref().take(single_steps).map(|key| vec![key]));
        let rest = Vec::from_iter(ordered);
        if !rest.is_empty() {
            steps.push(rest);
        }
        LockPlan {
            steps,
            waits_for_all,
        }
    }

    pub(crate) fn first_key(&self) -> Option<&Key> {
        self.steps.first()?.first()
    }
}

/// The transactions for whose locks an attempt waits even if they [seem stuck](stuck_lock_age).
///
/// An attempt locks the keys of the previous one. If the closure chooses its keys by what it reads,
/// it may need others by now. So a long wait is justified only if the closure has run since the
/// lock was first met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AwaitedHolders {
    /// The keys of the call do not depend on its reads.
    All,
    Only(Option<Timestamp>),
}

/// The time without a commit after which a lock holder counts as stalled. `hold` is that of the
/// waiting call.
pub(super) fn stall_time(hold: Duration) -> Duration {
    hold / STALL_DIVISOR * (STALL_DIVISOR - 1)
}

/// The time behind one lock after which a call leaves TiKV's queue, unless it
/// [awaits its holder](AwaitedHolders).
pub(crate) fn stuck_lock_age(hold: Duration) -> Duration {
    stall_time(hold).max(STUCK_LOCK_AGE_MIN)
}

/// The key by whose lock the serializable calls that scan and write `range` take turns.
///
/// The key is not the start of the range, because the start may be a row. The writers of that row
/// would have to wait, and `skip_locked` would skip the row. The lock is never committed, so it
/// leaves no record.
pub(crate) fn key_of_range(range: &KeyRange) -> Key {
    [&range.start()[..], RANGE_SUFFIX].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busy_key_comes_first_if_there_is_one() {
        let keys = ["a", "b", "c"].map(Key::from);
        for (busy, steps, waits_for_all) in [
            (Some("b"), "b ac", false),
            (Some("c"), "c ab", false),
            (Some("z"), "a b c", true),
            (None, "a b c", true),
        ] {
            let step = |step: &str| Vec::from_iter(step.bytes().map(|byte| Key::from([byte])));
            let expected = LockPlan {
                steps: steps.split(' ').map(step).collect(),
                waits_for_all,
            };
            assert_eq!(LockPlan::new(&keys, busy.map(Key::from).as_ref()), expected);
        }
    }
}
