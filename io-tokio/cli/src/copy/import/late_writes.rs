//! The keys of raw writes that got no response. No I/O, no clock.
//!
//! Such a write can still arrive, as from the buffer of a proxy. Unlike a transaction, it then
//! replaces a newer value. That matters if an input without a header repeats one of its keys.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use tikv::Key;

/// Beyond this number of keys, every key counts as one of them.
const KEYS_MAX: usize = 1 << 20;

/// A set of keys with a bounded size. It may also report keys that it has not been given.
#[derive(Default)]
pub(super) struct LateKeys(HashSet<u64>);

impl LateKeys {
    pub(super) fn add<'a>(&mut self, keys: impl Iterator<Item = &'a Key>) {
        for key in keys {
            if self.0.len() == KEYS_MAX {
                return;
            }
            self.0.insert(hash(key));
        }
    }

    /// The first of these keys that is in the set.
    pub(super) fn find<'a>(&self, mut keys: impl Iterator<Item = &'a Key>) -> Option<&'a Key> {
        if self.0.is_empty() {
            return None;
        }
        keys.find(|key| self.0.len() == KEYS_MAX || self.0.contains(&hash(key)))
    }
}

fn hash(key: &Key) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_has_its_own_keys_and_a_full_one_has_all() {
        let keys = ["a", "b", "c"].map(Key::from);
        let mut late = LateKeys::default();
        assert_eq!(late.find(keys.iter()), None);
        late.add(keys[1..2].iter());
        assert_eq!(late.find(keys.iter()), Some(&keys[1]));
        assert_eq!(late.find(keys[2..].iter()), None);

        late.0.extend(1..KEYS_MAX as u64);
        late.add(keys[..1].iter());
        assert_eq!(late.0.len(), KEYS_MAX);
        assert_eq!(late.find(keys[2..].iter()), Some(&keys[2]));
    }
}
