//! The signals that a store is slow.

use crate::health::slowness::SCORE_INTERVAL;
use crate::health::*;

const NOW: Instant = Instant::from_millis(1_000_000);

fn secs(after: u64) -> Instant {
    NOW + Duration::from_secs(after)
}

/// A round in which each store serves ten reads in this many milliseconds each; 0 for no reads.
fn round(stores: &[StoreHealth], ms: &[u64], now: Instant) -> Vec<bool> {
    for (store, ms) in stores.iter().zip(ms) {
        if *ms > 0 {
            (0..10).for_each(|_| store.on_read(Duration::from_millis(*ms), now));
        }
    }
    end_latency_round(stores.iter(), now);
    stores.iter().map(|store| store.is_slow(now)).collect()
}

fn score(store: &StoreHealth) -> Option<u8> {
    store.slow_score()
}

#[test]
fn a_store_is_slow_if_its_latency_is_far_above_the_median() {
    for (ms, slow) in [
        (vec![20, 20, 220], vec![false, false, true]),
        (vec![20, 220, 220], vec![false; 3]),
        (vec![20, 220], vec![false, true]),
        // Three times as long, but not by much.
        (vec![1, 1, 9], vec![false; 3]),
        (vec![20, 20, 59], vec![false; 3]),
        // There is no other store to compare with.
        (vec![0, 220, 0], vec![false; 3]),
        (vec![0, 30_000, 0], vec![false, true, false]),
    ] {
        let stores: Vec<_> = ms.iter().map(|_| StoreHealth::default()).collect();
        assert_eq!(round(&stores, &ms, NOW), slow, "{ms:?}");
    }
    // Too few reads give no mean.
    let stores = [StoreHealth::default(), StoreHealth::default()];
    stores[1].on_read(Duration::from_secs(20), NOW);
    assert_eq!(round(&stores, &[20, 0], NOW), [false, false]);
}

#[test]
fn a_mix_of_cheap_and_expensive_reads_does_not_lower_the_usual_latency() {
    let stores = [StoreHealth::default()];
    for (second, ms) in [(0, 100), (1, 100), (2, 1)] {
        (0..4).for_each(|_| stores[0].on_read(Duration::from_millis(ms), secs(second)));
    }
    assert_eq!(round(&stores, &[0], secs(10)), [false]);
    assert_eq!(round(&stores, &[67], secs(20)), [false]);
}

#[test]
fn a_single_store_is_compared_with_its_own_earlier_latency() {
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
fn a_slow_store_is_avoided_until_it_responds_in_time() {
    let stores = [StoreHealth::default(), StoreHealth::default()];
    let slow = &stores[1];
    round(&stores, &[20, 220], NOW);
    assert!(
        slow.needed_probe(NOW) == Some(NeededProbe::Feedback)
            && stores[0].needed_probe(NOW).is_none()
    );
    slow.on(Signal::Feedback(Duration::from_millis(200)), secs(50));
    assert!(slow.is_slow(secs(109)));
    slow.on(Signal::Feedback(Duration::from_millis(20)), secs(109));
    assert!(!slow.is_slow(secs(110)) && slow.needed_probe(secs(110)).is_none());
    slow.on(Signal::Feedback(Duration::from_millis(200)), secs(111));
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
    stores[0].on(Signal::Marked(AvoidReason::Busy), secs(500));
    assert!(stores[0].is_slow(secs(514)) && !stores[0].is_slow(secs(515)));
}

#[test]
fn tikv_side_slow_score() {
    let store = StoreHealth::default();
    end_latency_round([&store].into_iter(), NOW);
    assert_eq!(score(&store), None);
    assert!(!store.is_slow(NOW) && store.needed_probe(NOW).is_none());
    store.on(Signal::Score(50), NOW);
    assert_eq!((score(&store), store.is_slow(NOW)), (Some(50), false));
    store.on(Signal::Score(100), secs(1));
    assert_eq!(score(&store), Some(100));
    // The score is not lowered in steps, as in client-go: the time of its fall is computed.
    assert_eq!([121, 301, 361].map(|s| store.is_slow(secs(s))), [false; 3]);
    assert!(store.is_slow(secs(1)) && store.needed_probe(secs(1)) == Some(NeededProbe::Feedback));
    assert!(store.is_slow(secs(60)) && !store.is_slow(secs(61)));
    store.on(Signal::Score(80), secs(61));
    assert!(store.is_slow(secs(75)) && !store.is_slow(secs(76)));
}

#[test]
fn store_health_status() {
    let stores = [StoreHealth::default()];
    assert!(!stores[0].is_slow(NOW));
    assert_eq!(round(&stores, &[60_000], NOW), [true]);
    stores[0].on(Signal::Score(100), secs(1));
    assert!(stores[0].is_slow(secs(1)) && score(&stores[0]) == Some(100));
    assert_eq!(round(&stores, &[1], secs(60)), [true], "by its own score");
    assert!(!stores[0].is_slow_by_client_signals(secs(60)));
    stores[0].on(Signal::Score(1), secs(60));
    assert!(!stores[0].is_slow(secs(60)));
}

#[test]
fn a_slow_score_that_comes_too_soon_is_ignored() {
    let [store, other] = [StoreHealth::default(), StoreHealth::default()];
    store.on(Signal::Score(100), NOW);
    assert!(store.is_slow(NOW));
    store.on(Signal::Score(50), NOW + SCORE_INTERVAL / 2);
    assert!(store.is_slow(NOW + SCORE_INTERVAL), "too soon");
    store.on(Signal::Score(90), secs(1));
    assert!(store.is_slow(secs(1)));
    store.on(Signal::Score(50), secs(2));
    assert!(!store.is_slow(secs(2)));
    assert!(!other.is_slow(secs(2)));
}
