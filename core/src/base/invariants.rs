//! Support for the checks of invariants. Debug builds make them, and so does the simulator. A
//! release build checks nothing, and never panics for an invariant.

/// The size up to which a structure is checked after each change.
const ALWAYS_CHECKED_MAX: usize = 32;

/// Decides when a structure checks its invariants. A check reads the whole structure, so checking a
/// large one after each change would make a debug build quadratic.
#[derive(Debug, Default)]
pub(crate) struct CheckInterval {
    unchecked_changes: usize,
}

impl CheckInterval {
    /// Counts a change of a structure with `size` items, and returns whether to check it now. A
    /// small one is checked after each change, and a large one after as many changes as it has
    /// items.
    pub(crate) fn is_due(&mut self, size: usize) -> bool {
        if !cfg!(debug_assertions) {
            return false;
        }
        self.unchecked_changes += 1;
        let is_due = size <= ALWAYS_CHECKED_MAX || self.unchecked_changes >= size;
        if is_due {
            self.unchecked_changes = 0;
        }
        is_due
    }
}

/// Returns an item that exists because of `invariant`. If it is missing, a debug build panics, and
/// a release build lets the caller skip its work.
#[track_caller]
pub(crate) fn expected<T>(item: Option<T>, invariant: &str) -> Option<T> {
    debug_assert!(item.is_some(), "{invariant}");
    item
}

/// The configuration of a property test that has the same cases in each run. `PROPTEST_CASES` and
/// `PROPTEST_RNG_SEED` choose others.
#[cfg(test)]
pub(crate) fn seeded_cases() -> proptest::test_runner::Config {
    use proptest::test_runner::{Config, RngSeed};
    let mut config = Config::default();
    if config.rng_seed == RngSeed::Random {
        config.rng_seed = RngSeed::Fixed(1);
    }
    config
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;

    #[test]
    fn a_large_structure_is_checked_in_constant_time_for_each_change() {
        for (size, expected) in [(0, 1_000), (32, 1_000), (100, 10), (1_000, 1)] {
            let mut interval = CheckInterval::default();
            let checks = (0..1_000).filter(|_| interval.is_due(size)).count();
            assert_eq!(checks, expected, "{size} items");
        }
    }
}
