//! The keys for which a call competes, and which of them are busy. No I/O, no clock.

use super::lock_plan::LockPlan;
use super::queue::TurnKeys;
use super::tuning::TURN_KEYS_MAX;
use super::turns::Lane;
use crate::base::Key;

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
    /// The order in which the next attempt locks them. If the busy key is not among them, the
    /// call's keys change between attempts and any of them may be busy.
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
                let is_contended = |key: &&Key| self.all.binary_search(key).is_ok();
                let busy = self.busy.as_ref().filter(is_contended);
                busy.or(self.all.first()).cloned().into_iter().collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::turns::CallKind;
    use super::*;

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
            let letters = |text: &str| Vec::from_iter(text.bytes().map(|byte| Key::from([byte])));
            let keys = ContendedKeys {
                all: letters(all),
                busy: Some(busy.into()),
                has_several_busy,
            };
            assert_eq!(keys.of_turn(lane)[..], letters(expected), "{all}, {lane:?}");
        }
    }
}
