//! Whether a store is slow. Reads that another replica can answer avoid such a store.
//!
//! | sign | how long it counts |
//! |---|---|
//! | the store's own slow score, which comes with answers | while it is 80 or more. Without news it falls by 20 a minute |
//! | reads take much longer than at other stores, or than before | a minute; longer while the store answers late when it is asked for its health |
//! | it failed, or was too busy | 15 s |
//!
//! Requests write only to the counters of their store, and only reads that may go elsewhere do. Once a
//! round, [`compare`] takes the counters of all stores. (client-go: `StoreHealthStatus`)

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::base::sync::Mutex;
use crate::base::time::Instant;

/// The health of one store, shared by all that send requests to it.
#[derive(Debug, Default)]
pub(crate) struct StoreHealth {
    /// Nanoseconds on the driver's clock until which it counts as slow.
    slow_until: AtomicU64,
    /// Reads of this round that might have gone to another store.
    reads: AtomicU64,
    /// How long they took in all.
    reads_us: AtomicU64,
    /// Milliseconds on the driver's clock at which it last responded to unattended work.
    cleanup_ms: AtomicU64,
    signs: Mutex<SlownessSignals>,
}

impl StoreHealth {
    /// Whether other stores should be preferred.
    pub(crate) fn is_slow(&self, now: Instant) -> bool {
        now.as_nanos() < self.slow_until.load(Ordering::Relaxed)
    }

    /// The store has responded to work that no caller waits for.
    pub(crate) fn on_unattended_response(&self, now: Instant) {
        // Written seldom, since all threads read this cache line.
        if now.as_millis() >= self.cleanup_ms.load(Ordering::Relaxed) + 100 {
            self.cleanup_ms.store(now.as_millis(), Ordering::Relaxed);
        }
    }

    /// The time of the last [`on_unattended_response`](Self::on_unattended_response), up to 100 ms early.
    pub(crate) fn last_unattended_response(&self) -> Instant {
        Instant::from_millis(self.cleanup_ms.load(Ordering::Relaxed))
    }

    /// The store failed, or was too busy.
    pub(crate) fn mark_slow(&self, now: Instant) {
        self.update(|signs| signs.marked_until = now + SLOW_MARK);
    }

    /// The store has reported its slow score, from 1 to 100.
    pub(crate) fn on_slow_score(&self, score: u8, now: Instant) {
        self.update(|signs| signs.on_slow_score(score, now));
    }

    /// A read took so long that might have gone to another store.
    pub(crate) fn on_read(&self, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.reads_us.fetch_add(us, Ordering::Relaxed);
    }

    /// The store was asked for its health and took so long to answer.
    pub(crate) fn on_asked(&self, took: Duration, now: Instant) {
        self.update(|signs| signs.on_asked(took, now));
    }

    /// Whether to ask the store for its health: nothing else may show that it has recovered, since reads
    /// avoid it.
    pub(crate) fn is_worth_asking(&self, now: Instant) -> bool {
        let signs = self.signs.lock();
        now < signs.late_until.max(signs.score_until())
    }

    /// The mean time of this round's reads, if there were enough of them. Begins a new round.
    fn take_mean(&self) -> Option<Duration> {
        let reads = self.reads.swap(0, Ordering::Relaxed);
        let us = self.reads_us.swap(0, Ordering::Relaxed);
        (reads >= READS_MIN).then(|| Duration::from_micros(us / reads))
    }

    fn update(&self, change: impl FnOnce(&mut SlownessSignals)) {
        let mut signs = self.signs.lock();
        change(&mut signs);
        let until = signs.slow_until().as_nanos();
        self.slow_until.store(until, Ordering::Relaxed);
    }
}

/// Ends a round: compares how long reads took at each store.
pub(crate) fn compare<'a>(stores: impl Iterator<Item = &'a StoreHealth>, now: Instant) {
    let means: Vec<_> = stores
        .filter_map(|store| Some((store, store.take_mean()?)))
        .collect();
    let typical = median(means.iter().map(|(_, mean)| *mean).collect());
    for (store, mean) in means {
        store.update(|signs| signs.on_round(mean, typical, now));
    }
}

/// The median of several stores; the lower one of two, so that at least half of the stores are not slow.
fn median(mut means: Vec<Duration>) -> Option<Duration> {
    means.sort_unstable();
    (means.len() > 1).then(|| means[(means.len() - 1) / 2])
}

/// What says that a store is slow.
#[derive(Debug, Default)]
struct SlownessSignals {
    marked_until: Instant,
    /// Its reads take too long.
    late_until: Instant,
    /// What was too long when they last did.
    too_long: Duration,
    /// How long its reads take while they do not take too long.
    usual: Option<Duration>,
    /// Its slow score, and when that was reported.
    score: Option<(u8, Instant)>,
}

impl SlownessSignals {
    fn slow_until(&self) -> Instant {
        self.marked_until
            .max(self.late_until)
            .max(self.score_until())
    }

    /// Until when the slow score counts without news.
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
        // A score that changes back and forth within a moment is the same news from two connections.
        let is_other = |(last, at)| last != score && now.since(at) < SCORE_INTERVAL;
        if !self.score.is_some_and(is_other) {
            self.score = Some((score, now));
        }
    }

    fn on_round(&mut self, mean: Duration, typical: Option<Duration>, now: Instant) {
        let too_long = match typical.or(self.usual) {
            Some(typical) => (typical * LATE_FACTOR).max(typical + LATE_MIN),
            None => LATE_ALWAYS,
        };
        if mean >= too_long.min(LATE_ALWAYS) {
            self.too_long = too_long;
            self.late_until = now + LATE_MARK;
        } else {
            self.usual = Some(self.usual.map_or(mean, |usual| (usual + mean) / 2));
        }
    }

    fn on_asked(&mut self, took: Duration, now: Instant) {
        if now < self.late_until && took >= self.too_long {
            self.late_until = now + LATE_MARK;
        }
    }
}

/// The slow score from which on a store is slow.
const SLOW_SCORE: u8 = 80;
/// How often a score is taken over, at most.
const SCORE_INTERVAL: Duration = Duration::from_millis(100);
/// A score counts for so long as it is.
const SCORE_FRESH: Duration = Duration::from_secs(15);
/// How long it takes to fall by one without news.
const SCORE_POINT: Duration = Duration::from_secs(3);
/// How long a failure counts.
const SLOW_MARK: Duration = Duration::from_secs(15);

/// So many reads in a round say how long they take.
const READS_MIN: u64 = 10;
/// How many times as long as elsewhere is too long,
const LATE_FACTOR: u32 = 3;
/// if it is at least so much longer.
const LATE_MIN: Duration = Duration::from_millis(10);
/// Too long in any case.
const LATE_ALWAYS: Duration = Duration::from_secs(30);
/// How long a store is avoided whose reads took too long: as long as one that reported a score of 100.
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
        assert!(slow.is_worth_asking(NOW) && !stores[0].is_worth_asking(NOW));
        slow.on_asked(Duration::from_millis(200), secs(50));
        assert!(slow.is_slow(secs(109)));
        slow.on_asked(Duration::from_millis(20), secs(109));
        assert!(!slow.is_slow(secs(110)) && !slow.is_worth_asking(secs(110)));
        slow.on_asked(Duration::from_millis(200), secs(111));
        assert!(!slow.is_slow(secs(111)), "reads decide who is slow");
    }

    #[test]
    fn slow_score_stat() {
        let stores = [StoreHealth::default()];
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
        assert!(!store.is_slow(NOW) && !store.is_worth_asking(NOW));
        store.on_slow_score(50, NOW);
        assert!(!store.is_slow(NOW));
        store.on_slow_score(100, secs(1));
        assert!(store.is_slow(secs(1)) && store.is_worth_asking(secs(1)));
        assert!(store.is_slow(secs(60)) && !store.is_slow(secs(61)));
        store.on_slow_score(80, secs(61));
        assert!(store.is_slow(secs(75)) && !store.is_slow(secs(76)));
    }

    #[test]
    fn store_health_status() {
        let stores = [StoreHealth::default()];
        assert_eq!(round(&stores, &[60_000], NOW), [true]);
        stores[0].on_slow_score(100, secs(1));
        assert_eq!(round(&stores, &[1], secs(60)), [true], "by its own score");
        stores[0].on_slow_score(1, secs(60));
        assert!(!stores[0].is_slow(secs(60)));
    }

    #[test]
    fn region_cache_handle_health_status() {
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
