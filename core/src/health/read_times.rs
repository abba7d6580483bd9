//! The durations of a store's reads in one round. No clock and no lock.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::base::Instant;

/// The number of slots. The seconds of a round use them in turn.
const SLOTS: usize = 8;
/// The number of slots that the trimmed mean leaves out. The reads that a pause of a second has
/// delayed end within two of them.
const SLOTS_IGNORED: usize = 2;
/// The fewest reads in a round that give a usable mean.
const READS_MIN: u64 = 10;

/// The reads of a round, by the second in which they have ended.
#[derive(Debug, Default)]
pub(super) struct ReadTimes {
    slots: [ReadSlot; SLOTS],
    is_discarded: AtomicBool,
}

#[derive(Debug, Default)]
struct ReadSlot {
    reads: AtomicU64,
    total_us: AtomicU64,
}

/// The latency of a store in one round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoundLatency {
    pub(super) mean: Duration,
    /// The mean without the slowest slots, if there are others. One short pause does not raise it.
    /// It may rest on few reads, so it is no measure of the usual latency.
    pub(super) trimmed_mean: Duration,
}

impl ReadTimes {
    pub(super) fn add(&self, elapsed: Duration, ended: Instant) {
        let us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        let slot = &self.slots[(ended.as_millis() / 1_000) as usize % SLOTS];
        slot.reads.fetch_add(1, Ordering::Relaxed);
        slot.total_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Makes the current round give no latency.
    pub(super) fn discard_round(&self) {
        self.is_discarded.store(true, Ordering::Relaxed);
    }

    /// The latency, if there were enough reads. Begins a new round.
    pub(super) fn take(&self) -> Option<RoundLatency> {
        let take = |counter: &AtomicU64| counter.swap(0, Ordering::Relaxed);
        let slots = self
            .slots
            .iter()
            .map(|it| (take(&it.reads), take(&it.total_us)));
        let mut slots = Vec::from_iter(slots.filter(|(reads, _)| *reads > 0));
        let is_discarded = self.is_discarded.swap(false, Ordering::Relaxed);
        if is_discarded || slots.iter().map(|(reads, _)| reads).sum::<u64>() < READS_MIN {
            return None;
        }
        slots.sort_by_key(|(reads, total_us)| total_us / reads);
        let kept = slots.len().saturating_sub(SLOTS_IGNORED).max(1);
        Some(RoundLatency {
            mean: mean_of(&slots),
            trimmed_mean: mean_of(&slots[..kept]),
        })
    }
}

/// The mean of slots that have reads, each given as its number of reads and their total time.
fn mean_of(slots: &[(u64, u64)]) -> Duration {
    let reads: u64 = slots.iter().map(|(reads, _)| reads).sum();
    let total_us = slots.iter().map(|it| it.1).fold(0, u64::saturating_add);
    Duration::from_micros(total_us / reads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_discarded_round_gives_no_latency_and_does_not_affect_the_next() {
        let times = ReadTimes::default();
        times.discard_round();
        for (ms, expected) in [(900, None), (2, Some(2))] {
            (0..10).for_each(|_| times.add(Duration::from_millis(ms), Instant::ZERO));
            assert_eq!(times.take().map(|it| it.mean.as_millis()), expected);
        }
    }

    #[test]
    fn the_trimmed_mean_ignores_a_short_pause_and_no_lasting_delay() {
        // The durations of the reads that end in each second, in milliseconds.
        let rounds: [(&[&[u64]], Option<u64>); 6] = [
            (&[&[2; 9]], None),
            (&[&[50; 10]], Some(50)),
            (&[&[2], &[900; 20], &[2]], Some(2)),
            (&[&[2; 5], &[80; 9], &[80, 600], &[2; 5]], Some(2)),
            (&[&[2, 2, 2, 402][..]; 10], Some(102)),
            (&[&[2; 5], &[90; 5], &[90; 5], &[90; 5]], Some(46)),
        ];
        for (round, expected_ms) in rounds {
            let times = ReadTimes::default();
            for (second, reads) in (0..).zip(round) {
                let ended = Instant::from_millis(second * 1_000);
                (reads.iter()).for_each(|ms| times.add(Duration::from_millis(*ms), ended));
            }
            let expected = expected_ms.map(Duration::from_millis);
            assert_eq!(
                times.take().map(|it| it.trimmed_mean),
                expected,
                "{round:?}"
            );
            assert!(times.take().is_none());
        }
    }
}
