//! The keys that writers change, and the ranges that feeds watch.

use tikv_core::{Key, KeyRange};

use crate::sim::SimRng;

/// The number of keys below `r`, and of those from `s` on.
const KEYS_PER_SIDE: u64 = 10;

/// The keys of a run.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    /// Those that are written.
    written: Vec<Key>,
    pub(super) has_keyspace: bool,
    /// Whether some of them begin with `r`. Without a keyspace, their writes interrupt feeds.
    pub(super) has_raw_prefix: bool,
}

fn side(prefix: &str) -> impl Iterator<Item = Key> {
    (0..KEYS_PER_SIDE).map(move |number| Key::from(format!("{prefix}/{number}")))
}

/// All keys that can be watched without a keyspace, in order.
pub(super) fn watchable() -> impl Iterator<Item = Key> {
    side("k").chain(side("t"))
}

/// The keys that begin with `r`.
pub(super) fn with_raw_prefix() -> impl Iterator<Item = Key> {
    side("r").take(3)
}

impl Keys {
    pub(super) fn draw(rng: &mut SimRng, has_keyspace: bool) -> Self {
        let mut written = Vec::from_iter(watchable());
        // With few keys, most versions are overwritten.
        let count = rng.range(4..=2 * KEYS_PER_SIDE) as usize;
        while written.len() > count {
            written.remove(rng.index(written.len()));
        }
        let has_raw_prefix = rng.below(4) == 0;
        written.extend(with_raw_prefix().filter(|_| has_raw_prefix));
        Keys {
            written,
            has_keyspace,
            has_raw_prefix,
        }
    }

    pub(super) fn written(&self) -> &[Key] {
        &self.written
    }

    pub(super) fn pick(&self, rng: &mut SimRng) -> Key {
        self.written[rng.index(self.written.len())].clone()
    }

    /// A range that may be watched. Its bounds are keys, at which regions may start, or the bounds
    /// of all that can be watched.
    pub(super) fn draw_range(&self, rng: &mut SimRng) -> KeyRange {
        let (keys, first, last): (Vec<Key>, _, _) = match (self.has_keyspace, rng.bool()) {
            (true, _) => (watchable().collect(), Key::EMPTY, None),
            (false, true) => (side("k").collect(), Key::EMPTY, Some("r".into())),
            (false, false) => (side("t").collect(), "s".into(), None),
        };
        let start = rng.index(keys.len() - 1);
        let end = start + 1 + rng.index(keys.len() - 1 - start);
        let start = if rng.bool() {
            first
        } else {
            keys[start].clone()
        };
        let end = if rng.bool() {
            last
        } else {
            Some(keys[end].clone())
        };
        KeyRange::new(start, end)
    }
}
