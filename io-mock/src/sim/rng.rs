//! Random numbers: one generator, many named streams.
//!
//! The generator is `oorandom::Rand64`, a PCG with 128 bits of state whose output is guaranteed not
//! to change, so a seed means the same run in every build. Each part of the simulator has its own
//! stream, derived from the seed and a name. One more draw in one part does not shift the others.
//!
//! There are no floating-point numbers, since their functions may round differently on other
//! machines.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::sim::choices::{self, CHOICE_BOUND, StreamChoices};
use crate::sim::digest::Digest;

/// Parts per million, the unit of all probabilities.
pub(crate) type Ppm = u32;

/// A probability of 1.
pub(crate) const ALWAYS: Ppm = 1_000_000;

/// A stream of random numbers.
#[derive(Clone, Debug)]
pub struct SimRng {
    rand: oorandom::Rand64,
    /// The draws that an input of the fuzzer dictates, and the number of draws so far.
    chosen: Option<(StreamChoices, u64)>,
}

impl SimRng {
    /// The stream of a seed with this name.
    pub fn stream(seed: u64, name: &str) -> Self {
        let mut digest = Digest::default();
        digest.bytes(name.as_bytes());
        let state = u128::from(seed) << 64 | u128::from(digest.value());
        SimRng {
            rand: oorandom::Rand64::new(state),
            chosen: choices::of_stream(name).map(|choices| (choices, 0)),
        }
    }

    /// The choice for the next draw, if it has one. The generator advances all the same, so that
    /// the other draws do not change.
    fn next_choice(&mut self) -> Option<u64> {
        let (choices, draws) = self.chosen.as_mut()?;
        *draws += 1;
        choices.get(&(*draws - 1)).copied().map(u64::from)
    }

    /// A uniformly distributed number.
    pub fn next_u64(&mut self) -> u64 {
        // A choice only changes it, since workloads use these numbers as unique values.
        self.rand.rand_u64() ^ self.next_choice().unwrap_or(0)
    }

    /// A number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        let (drawn, choices) = (self.rand.rand_range(0..bound), u64::from(CHOICE_BOUND));
        match self.next_choice() {
            None => drawn,
            Some(choice) if bound <= choices => choice % bound,
            Some(choice) => (u128::from(choice) * u128::from(bound) / u128::from(choices)) as u64,
        }
    }

    /// An index into `len` elements, which must not be 0.
    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// A number in a range.
    pub fn range(&mut self, range: RangeInclusive<u64>) -> u64 {
        let (first, last) = range.into_inner();
        first + self.below(last.saturating_sub(first).saturating_add(1).max(1))
    }

    /// A number in a range, drawn by magnitude: 1 to 2 is as likely as 1,000 to 2,000.
    pub fn log_uniform(&mut self, range: RangeInclusive<u64>) -> u64 {
        let (first, last) = range.into_inner();
        let doublings = (last / first.max(1)).max(1).ilog2();
        let low = first << self.below(u64::from(doublings) + 1);
        self.range(low..=(low * 2).min(last).max(low))
    }

    /// A duration in a range.
    pub fn duration(&mut self, range: RangeInclusive<Duration>) -> Duration {
        let (first, last) = range.into_inner();
        Duration::from_nanos(self.range(nanos(first)..=nanos(last)))
    }

    /// A duration up to twice `mean`.
    pub fn duration_with_mean(&mut self, mean: Duration) -> Duration {
        self.duration(Duration::from_nanos(1)..=mean * 2)
    }

    /// `true` with this probability.
    pub fn with_probability(&mut self, probability: u32) -> bool {
        probability > 0 && self.below(u64::from(ALWAYS)) < u64::from(probability)
    }

    /// `true` or `false`, with equal probability.
    pub fn bool(&mut self) -> bool {
        self.next_u64() & 1 == 1
    }

    /// A random element of a slice; `None` if it is empty.
    pub fn choose<'a, T>(&mut self, from: &'a [T]) -> Option<&'a T> {
        (!from.is_empty()).then(|| &from[self.index(from.len())])
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stream_of_a_seed_never_changes() {
        let mut rng = SimRng::stream(7, "network");
        let drawn: Vec<u64> = (0..4).map(|_| rng.next_u64()).collect();
        assert_eq!(
            drawn,
            [
                12_721_970_401_944_043_153,
                17_031_277_676_198_853_423,
                757_074_806_898_271_475,
                14_129_635_214_937_943_038,
            ],
            "replayed seeds mean something else now"
        );
    }

    #[test]
    fn streams_differ_by_seed_and_by_name() {
        let first = |seed, name| SimRng::stream(seed, name).next_u64();
        assert_ne!(first(7, "network"), first(8, "network"));
        assert_ne!(first(7, "network"), first(7, "scheduler"));
        assert_eq!(first(7, "network"), first(7, "network"));
    }

    #[test]
    fn a_choice_replaces_one_draw() {
        let draws = |name| {
            let mut rng = SimRng::stream(7, name);
            [10, 10, 1_280, 10].map(|bound| rng.below(bound))
        };
        let (plain, other) = (draws("network"), draws("scheduler"));
        let chosen = std::sync::Arc::new([(1, 13), (2, 127)].into());
        choices::with([("network".into(), chosen)].into(), || {
            assert_eq!(draws("network"), [plain[0], 3, 1_270, plain[3]]);
            assert_eq!(draws("scheduler"), other);
        });
    }

    #[test]
    fn numbers_stay_in_their_range() {
        let mut rng = SimRng::stream(1, "test");
        for _ in 0..1_000 {
            assert!((3..=5).contains(&rng.range(3..=5)));
            assert!((10..=1_000).contains(&rng.log_uniform(10..=1_000)));
            assert!(rng.index(3) < 3);
            assert!(rng.duration_with_mean(Duration::from_millis(5)) <= Duration::from_millis(10));
        }
        assert_eq!(rng.range(9..=9), 9);
        assert_eq!(rng.log_uniform(9..=9), 9);
        assert!(!rng.with_probability(0) && rng.with_probability(ALWAYS));
        assert_eq!(rng.choose::<u8>(&[]), None);
    }
}
