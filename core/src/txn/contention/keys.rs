//! The keys for which a call competes, and which of them are busy. No I/O, no clock.

use super::lock_plan::LockPlan;
use super::queue::TurnKeys;
use super::tuning::TURN_KEYS_MAX;
use super::turns::{CallKind, Lane};
use crate::base::Key;

/// The maximum number of busy keys that an attempt looks for. Two are enough to know that the
/// attempt has several.
const BUSY_KEYS_MAX: usize = 2;

/// The keys of a call's last attempt. The next one probably has the same.
#[derive(Debug, Default)]
pub(crate) struct ContendedKeys {
    /// The keys that the attempt wrote or locked, sorted; or the key of a range.
    pub(crate) all: Vec<Key>,
    /// The key that the call has lost last. A later attempt may not have it.
    pub(crate) busy: Option<Key>,
    /// Whether more than one of its keys has been busy.
    pub(crate) has_several_busy: bool,
}

impl ContendedKeys {
    /// The order in which the next attempt locks the keys. If `all` does not contain the busy key,
    /// the call's keys change between attempts, and any key may be busy.
    pub(crate) fn lock_plan(&self) -> LockPlan {
        if self.has_several_busy {
            return LockPlan::new(&self.all, None);
        }
        LockPlan::new(&self.all, self.busy.as_ref().or(self.all.first()))
    }

    /// The keys of the call's turn in a lane.
    pub(crate) fn of_turn(&self, lane: Lane) -> TurnKeys {
        match lane {
            Lane::LockRequest(_) => self.lock_plan().first_key().cloned().into_iter().collect(),
            Lane::Exclusive | Lane::Shared if self.all.len() <= TURN_KEYS_MAX => {
                self.all.iter().cloned().collect()
            }
            Lane::Exclusive | Lane::Shared => {
                let is_in_attempt = |key: &&Key| self.all.binary_search(key).is_ok();
                let busy = self.busy.as_ref().filter(is_in_attempt);
                busy.or(self.all.first()).cloned().into_iter().collect()
            }
        }
    }
}

/// The turn that an attempt with several keys needs for its commit, if it has not waited.
pub(crate) struct BusyClaim {
    pub(crate) lane: Lane,
    /// The attempt's first keys that have a queue in this lane, at most [`BUSY_KEYS_MAX`].
    pub(crate) busy: TurnKeys,
    /// The keys of the turn. `None` if no key is busy, so that the attempt needs no turn.
    pub(crate) turn_keys: Option<TurnKeys>,
}

impl BusyClaim {
    /// Chooses the lane and the keys of the turn from the attempt's sorted `keys`. `find_busy`
    /// returns up to a given number of the keys that have a queue in a lane.
    pub(crate) fn new(
        kind: CallKind,
        keys: Vec<Key>,
        spans_regions: bool,
        find_busy: impl FnOnce(Lane, &[Key], usize) -> TurnKeys,
    ) -> Self {
        let lane = kind.lane(spans_regions);
        let busy = find_busy(lane, &keys, BUSY_KEYS_MAX);
        let turn_keys = busy.first().map(|first_busy| {
            let contended = ContendedKeys {
                all: keys,
                busy: Some(first_busy.clone()),
                has_several_busy: false,
            };
            contended.of_turn(lane)
        });
        BusyClaim {
            lane,
            busy,
            turn_keys,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One key for each letter.
    fn letters(text: &str) -> Vec<Key> {
        text.bytes().map(|byte| Key::from([byte])).collect()
    }

    #[test]
    fn an_attempt_claims_a_turn_only_if_one_of_its_keys_has_a_queue() {
        let many = "abcdefghijklmnopq";
        for (all, spans_regions, queued, lane, busy, turn_keys) in [
            ("abc", false, "z", Lane::Shared, "", None),
            ("abc", false, "b", Lane::Shared, "b", Some("abc")),
            ("abc", true, "abc", Lane::Exclusive, "ab", Some("abc")),
            (many, false, "cd", Lane::Shared, "cd", Some("c")),
        ] {
            let find_busy = |searched_lane, keys: &[Key], count| {
                assert_eq!(searched_lane, lane);
                let found = keys.iter().filter(|key| letters(queued).contains(key));
                found.take(count).cloned().collect()
            };
            let claim = BusyClaim::new(CallKind::Blind, letters(all), spans_regions, find_busy);
            assert_eq!(claim.lane, lane);
            assert_eq!(claim.busy[..], letters(busy));
            assert_eq!(
                claim.turn_keys.as_deref(),
                turn_keys.map(letters).as_deref()
            );
        }
    }

    #[test]
    fn a_turn_has_all_keys_of_a_small_attempt_and_otherwise_the_busy_one() {
        let lock_request = Lane::LockRequest(CallKind::Optimistic);
        let many = "abcdefghijklmnopq";
        for (all, busy, has_several_busy, lane, expected) in [
            ("abc", "b", false, Lane::Exclusive, "abc"),
            (many, "b", false, Lane::Shared, "b"),
            (many, "z", false, Lane::Exclusive, "a"),
            ("abc", "b", false, lock_request, "b"),
            ("abc", "b", true, lock_request, "a"),
        ] {
            let keys = ContendedKeys {
                all: letters(all),
                busy: Some(busy.into()),
                has_several_busy,
            };
            assert_eq!(keys.of_turn(lane)[..], letters(expected), "{all}, {lane:?}");
        }
    }
}
