//! Random numbers that are the same for every release.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// SplitMix64. Its state is a counter, so tasks can share it.
pub(crate) struct Random(AtomicU64);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(seed.into())
    }

    /// Returns a number below `end`, or 0 if there is none.
    pub(crate) fn below(&self, end: u64) -> u64 {
        let count = self.0.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        let z = count.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % end.max(1)
    }

    pub(crate) fn within(&self, time: Duration) -> Duration {
        Duration::from_nanos(self.below(time.as_nanos() as u64))
    }
}
