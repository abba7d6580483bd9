//! Detects slow stores. Reads that another replica can serve avoid them.
//!
//! | signal | duration |
//! |---|---|
//! | the slow score in responses | while 80 or more; without reports it falls by 20 a minute |
//! | read latency far above that of other stores, or its own | a minute; slow probes extend it |
//! | a failure, or a busy error | 15 s |
//!
//! Only reads that could go to another store are counted, each in the counters of its own store.
//! Once per round, [`compare`] collects the counters. (client-go: `StoreHealthStatus`)
//!
//! Latency is compared with the median of the stores, because a comparison with a store's own past
//! alone misses constant slowness.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::base::{Instant, Mutex};

/// The health of one store, shared by all that send requests to it.
#[derive(Debug, Default)]
pub(crate) struct StoreHealth {
    /// Nanoseconds on the driver's clock until which it counts as slow.
    slow_until: AtomicU64,
    /// The number of reads in this round that could have gone to another store.
    reads: AtomicU64,
    /// Their total duration.
    reads_us: AtomicU64,
    /// Milliseconds on the driver's clock at which it last responded to unattended work.
    cleanup_ms: AtomicU64,
    signals: Mutex<SlownessSignals>,
}

impl StoreHealth {
    /// Whether other stores should be preferred.
    pub(crate) fn is_slow(&self, now: Instant) -> bool {
        now.as_nanos() < self.slow_until.load(Ordering::Relaxed)
    }

    /// The last slow score that the store has reported.
    pub(crate) fn slow_score(&self) -> Option<u8> {
        self.signals.lock().score.map(|(score, _)| score)
    }

    /// Whether the client's own signals mark the store as slow, whatever its score.
    pub(crate) fn seems_slow(&self, now: Instant) -> bool {
        let signals = self.signals.lock();
        now < signals.marked_until.max(signals.late_until)
    }

    /// The store has responded to work that no caller waits for.
    pub(crate) fn on_unattended_response(&self, now: Instant) {
        // Written rarely, since all threads read this cache line.
        if now.as_millis() >= self.cleanup_ms.load(Ordering::Relaxed) + 100 {
            self.cleanup_ms.store(now.as_millis(), Ordering::Relaxed);
        }
    }

    /// The time of the last [`on_unattended_response`](Self::on_unattended_response), up to 100 ms
    /// early.
    pub(crate) fn last_unattended_response(&self) -> Instant {
        Instant::from_millis(self.cleanup_ms.load(Ordering::Relaxed))
    }

    /// The store failed, or was too busy.
    pub(crate) fn mark_slow(&self, now: Instant) {
        self.update(|signals| signals.marked_until = now + SLOW_MARK);
    }

    /// The store has reported its slow score, from 1 to 100.
    pub(crate) fn on_slow_score(&self, score: u8, now: Instant) {
        self.update(|signals| signals.on_slow_score(score, now));
    }

    /// Records the duration of a read that could have gone to another store.
    pub(crate) fn on_read(&self, elapsed: Duration) {
        let us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.reads_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Records the duration of a health feedback request.
    pub(crate) fn on_probe(&self, elapsed: Duration, now: Instant) {
        self.update(|signals| signals.on_probe(elapsed, now));
    }

    /// Whether to request health feedback. Reads avoid a slow store, so they can't show a recovery.
    pub(crate) fn needs_probe(&self, now: Instant) -> bool {
        let signals = self.signals.lock();
        now < signals.late_until.max(signals.score_until())
    }

    /// The mean time of this round's reads, if there were enough of them. Begins a new round.
    fn take_mean(&self) -> Option<Duration> {
        let reads = self.reads.swap(0, Ordering::Relaxed);
        let us = self.reads_us.swap(0, Ordering::Relaxed);
        (reads >= READS_MIN).then(|| Duration::from_micros(us / reads))
    }

    fn update(&self, change: impl FnOnce(&mut SlownessSignals)) {
        let mut signals = self.signals.lock();
        change(&mut signals);
        let until = signals.slow_until().as_nanos();
        self.slow_until.store(until, Ordering::Relaxed);
    }
}

/// Ends a round: compares the mean read latencies of the stores.
pub(crate) fn compare<'a>(stores: impl Iterator<Item = &'a StoreHealth>, now: Instant) {
    let means: Vec<_> = stores
        .filter_map(|store| Some((store, store.take_mean()?)))
        .collect();
    let typical = median(means.iter().map(|(_, mean)| *mean).collect());
    for (store, mean) in means {
        store.update(|signals| signals.on_round(mean, typical, now));
    }
}

/// The median of several stores; the lower one of two, so that at least half of the stores are not
/// slow.
fn median(mut means: Vec<Duration>) -> Option<Duration> {
    means.sort_unstable();
    (means.len() > 1).then(|| means[(means.len() - 1) / 2])
}

/// The signals that a store is slow.
#[derive(Debug, Default)]
struct SlownessSignals {
    marked_until: Instant,
    /// The time until which it counts as slow because of its read latency.
    late_until: Instant,
    /// The latency threshold that it last exceeded.
    late_threshold: Duration,
    /// Its read latency in rounds below the threshold.
    usual: Option<Duration>,
    /// Its slow score, and the time of that report.
    score: Option<(u8, Instant)>,
}

impl SlownessSignals {
    fn slow_until(&self) -> Instant {
        self.marked_until
            .max(self.late_until)
            .max(self.score_until())
    }

    /// The time until which the slow score applies without a new report.
    fn score_until(&self) -> Instant {
        match self.score {
            Some((score, at)) if score >= SLOW_SCORE => {
                let above = u32::from(score - SLOW_SCORE);
                at + (SCORE_POINT * above).max(SCORE_FRESH)
            }
            _ => Instant::ZERO,
        }
    }

    fn on_slow_score(&mut self, score: u8, now: Instant) {
        // Two connections can deliver an old and a new score in either order.
        let is_other = |(last, at)| last != score && now.since(at) < SCORE_INTERVAL;
        if !self.score.is_some_and(is_other) {
            self.score = Some((score, now));
        }
    }

    fn on_round(&mut self, mean: Duration, typical: Option<Duration>, now: Instant) {
        let late_threshold = match typical.or(self.usual) {
            Some(typical) => (typical * LATE_FACTOR).max(typical + LATE_MIN),
            None => LATE_ALWAYS,
        };
        if mean >= late_threshold.min(LATE_ALWAYS) {
            self.late_threshold = late_threshold;
            self.late_until = now + LATE_MARK;
        } else {
            self.usual = Some(self.usual.map_or(mean, |usual| (usual + mean) / 2));
        }
    }

    fn on_probe(&mut self, elapsed: Duration, now: Instant) {
        if now < self.late_until && elapsed >= self.late_threshold {
            self.late_until = now + LATE_MARK;
        }
    }
}

/// The lowest slow score of a slow store.
const SLOW_SCORE: u8 = 80;
/// The shortest interval between two changes of the score.
const SCORE_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest time for which a score applies.
const SCORE_FRESH: Duration = Duration::from_secs(15);
/// The time in which a score falls by one without a new report.
const SCORE_POINT: Duration = Duration::from_secs(3);
/// The time for which a failure marks a store as slow.
const SLOW_MARK: Duration = Duration::from_secs(15);

/// The fewest reads in a round that give a usable mean.
const READS_MIN: u64 = 10;
/// A slow store has at least this multiple of the typical latency,
const LATE_FACTOR: u32 = 3;
/// and exceeds the typical latency by at least this much.
const LATE_MIN: Duration = Duration::from_millis(10);
/// A latency that is slow whatever the typical one is.
const LATE_ALWAYS: Duration = Duration::from_secs(30);
/// The time for which high latency marks a store as slow: the same as for a score of 100.
const LATE_MARK: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant::from_millis(1_000_000);

    fn secs(after: u64) -> Instant {
        NOW + Duration::from_secs(after)
    }

    /// A round in which each store answers ten reads in so many milliseconds each; 0 for no reads.
    fn round(stores: &[StoreHealth], ms: &[u64], now: Instant) -> Vec<bool> {
        for (store, ms) in stores.iter().zip(ms) {
            (0..10)
                .filter(|_| *ms > 0)
                .for_each(|_| store.on_read(Duration::from_millis(*ms)));
        }
        compare(stores.iter(), now);
        stores.iter().map(|store| store.is_slow(now)).collect()
    }

    fn score(store: &StoreHealth) -> Option<u8> {
        store.signals.lock().score.map(|(score, _)| score)
    }

    #[test]
    fn a_store_is_late_by_comparison() {
        for (ms, slow) in [
            (vec![20, 20, 220], vec![false, false, true]),
            (vec![20, 220, 220], vec![false; 3]),
            (vec![20, 220], vec![false, true]),
            // Three times as long, but not by much.
            (vec![1, 1, 9], vec![false; 3]),
            (vec![20, 20, 59], vec![false; 3]),
            // Nobody to compare with.
            (vec![0, 220, 0], vec![false; 3]),
            (vec![0, 30_000, 0], vec![false, true, false]),
        ] {
            let stores: Vec<_> = ms.iter().map(|_| StoreHealth::default()).collect();
            assert_eq!(round(&stores, &ms, NOW), slow, "{ms:?}");
        }
        // A few reads say nothing.
        let stores = [StoreHealth::default(), StoreHealth::default()];
        stores[1].on_read(Duration::from_secs(20));
        assert_eq!(round(&stores, &[20, 0], NOW), [false, false]);
    }

    #[test]
    fn a_store_without_others_is_compared_with_its_past() {
        let stores = [StoreHealth::default()];
        assert_eq!(round(&stores, &[20], NOW), [false]);
        assert_eq!(round(&stores, &[220], secs(10)), [true]);
        assert_eq!(
            round(&stores, &[220], secs(20)),
            [true],
            "not its usual time"
        );
    }

    #[test]
    fn a_late_store_is_avoided_until_it_answers_in_time() {
        let stores = [StoreHealth::default(), StoreHealth::default()];
        let slow = &stores[1];
        round(&stores, &[20, 220], NOW);
        assert!(slow.needs_probe(NOW) && !stores[0].needs_probe(NOW));
        slow.on_probe(Duration::from_millis(200), secs(50));
        assert!(slow.is_slow(secs(109)));
        slow.on_probe(Duration::from_millis(20), secs(109));
        assert!(!slow.is_slow(secs(110)) && !slow.needs_probe(secs(110)));
        slow.on_probe(Duration::from_millis(200), secs(111));
        assert!(!slow.is_slow(secs(111)), "reads decide who is slow");
    }

    #[test]
    fn slow_score_stat() {
        let stores = [StoreHealth::default()];
        assert!(!stores[0].is_slow(secs(0)));
        let up = (0..20).map(|n| 1 + 5 * n);
        for (n, ms) in up.clone().chain(up.rev()).enumerate() {
            let now = secs(n as u64 * 10);
            assert_eq!(round(&stores, &[ms], now), [false], "{ms}");
        }
        stores[0].mark_slow(secs(500));
        assert!(stores[0].is_slow(secs(514)) && !stores[0].is_slow(secs(515)));
    }

    #[test]
    fn tikv_side_slow_score() {
        let store = StoreHealth::default();
        compare([&store].into_iter(), NOW);
        assert_eq!(score(&store), None);
        assert!(!store.is_slow(NOW) && !store.needs_probe(NOW));
        store.on_slow_score(50, NOW);
        assert_eq!((score(&store), store.is_slow(NOW)), (Some(50), false));
        store.on_slow_score(100, secs(1));
        assert_eq!(score(&store), Some(100));
        // The score is not lowered in steps, as in client-go: the time of its fall is computed.
        assert_eq!([121, 301, 361].map(|s| store.is_slow(secs(s))), [false; 3]);
        assert!(store.is_slow(secs(1)) && store.needs_probe(secs(1)));
        assert!(store.is_slow(secs(60)) && !store.is_slow(secs(61)));
        store.on_slow_score(80, secs(61));
        assert!(store.is_slow(secs(75)) && !store.is_slow(secs(76)));
    }

    #[test]
    fn store_health_status() {
        let stores = [StoreHealth::default()];
        assert!(!stores[0].is_slow(NOW));
        assert_eq!(round(&stores, &[60_000], NOW), [true]);
        stores[0].on_slow_score(100, secs(1));
        assert!(stores[0].is_slow(secs(1)) && score(&stores[0]) == Some(100));
        assert_eq!(round(&stores, &[1], secs(60)), [true], "by its own score");
        assert!(stores[0].signals.lock().late_until <= secs(60));
        stores[0].on_slow_score(1, secs(60));
        assert!(!stores[0].is_slow(secs(60)));
    }

    #[test]
    fn a_slow_score_that_comes_too_soon_is_ignored() {
        let [store, other] = [StoreHealth::default(), StoreHealth::default()];
        store.on_slow_score(100, NOW);
        assert!(store.is_slow(NOW));
        store.on_slow_score(50, NOW + SCORE_INTERVAL / 2);
        assert!(store.is_slow(NOW + SCORE_INTERVAL), "too soon");
        store.on_slow_score(90, secs(1));
        assert!(store.is_slow(secs(1)));
        store.on_slow_score(50, secs(2));
        assert!(!store.is_slow(secs(2)));
        assert!(!other.is_slow(secs(2)));
    }
}
