//! Decides the order in which an attempt locks several keys. No I/O, no clock.
//!
//! Calls that hold some keys while they wait for others form long chains, and deadlocks that TiKV
//! finds late. So a call waits only for its busy key, while it holds none. If another of its keys
//! is locked, it releases all, and begins again with that key.
//!
//! That could go on for ever among several busy keys. After a few failures, the call therefore
//! waits for each key, in ascending order, which causes no deadlock with other such calls.

use crate::base::Key;

/// The number of failures after which a call waits for each key.
const FAILURES_MAX: u32 = 4;
/// The most keys that are locked one after the other.
const SINGLE_LOCKS_MAX: usize = 64;

/// The lock calls of one attempt.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LockPlan {
    /// The keys of each call, in order. The first has one key.
    pub(crate) steps: Vec<Vec<Key>>,
    /// Whether it also waits for other transactions once it holds a key.
    pub(crate) waits_for_all: bool,
}

impl LockPlan {
    /// `keys` are sorted. `failures` counts the earlier attempts with locks.
    pub(super) fn new(keys: &[Key], busy: Option<&Key>, failures: u32) -> Self {
        let waits_for_all = failures >= FAILURES_MAX;
        let busy = busy.filter(|key| !waits_for_all && keys.binary_search(key).is_ok());
        let first = busy.or(keys.first());
        let others = keys.iter().filter(|key| Some(*key) != first);
        let mut keys = first.into_iter().chain(others).cloned();
        // TiKV keeps a request's position in its queue only if it has one key.
        let single = if waits_for_all { SINGLE_LOCKS_MAX } else { 1 };
        let mut steps = Vec::from_iter(keys.by_ref().take(single).map(|key| vec![key]));
        steps.extend(Some(Vec::from_iter(keys)).filter(|rest| !rest.is_empty()));
        LockPlan {
            steps,
            waits_for_all,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busy_key_comes_first_until_that_has_failed_often() {
        let keys = ["a", "b", "c"].map(Key::from);
        for (failures, busy, steps, waits_for_all) in [
            (0, "b", "b ac", false),
            (0, "z", "a bc", false),
            (3, "c", "c ab", false),
            (4, "b", "a b c", true),
        ] {
            let step = |step: &str| Vec::from_iter(step.bytes().map(|it| Key::from(vec![it])));
            let expected = LockPlan {
                steps: steps.split(' ').map(step).collect(),
                waits_for_all,
            };
            assert_eq!(LockPlan::new(&keys, Some(&busy.into()), failures), expected);
        }
    }
}
