//! Random numbers for the choices of one client: backoff jitter, and ties between replicas.

use std::sync::atomic::{AtomicU64, Ordering};

/// A generator that a client's calls share. They use it only after a failure or for a choice, so
/// that a plain request does not write to shared memory.
#[derive(Debug)]
pub(crate) struct Random(AtomicU64);

impl Random {
    /// The seed of a sequence of zeros, with which a test takes the first of equal choices.
    #[cfg(test)]
    pub(crate) const ZEROS: u64 = u64::MAX;

    pub(crate) const fn new(seed: u64) -> Self {
        Random(AtomicU64::new(seed))
    }

    /// SplitMix64.
    pub(crate) fn draw(&self) -> u64 {
        #[cfg(test)]
        if self.0.load(Ordering::Relaxed) == Self::ZEROS {
            return 0;
        }
        let mut z = self.0.fetch_add(0x9E37_79B9_7F4A_7C15, Ordering::Relaxed);
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// A number below `end`; zero if there is none.
    pub(crate) fn below(&self, end: u64) -> u64 {
        // The bias is far below what jitter or a choice among replicas could show.
        self.draw().checked_rem(end).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seed_determines_the_sequence_and_each_number_occurs() {
        let draw = |seed| {
            let random = Random::new(seed);
            [0; 100].map(|_| random.below(5))
        };
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
        for number in 0..5 {
            assert!(draw(7).contains(&number));
        }
        assert_eq!(Random::new(7).below(0), 0);
    }
}
