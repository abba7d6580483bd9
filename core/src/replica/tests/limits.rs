//! Slow and failed stores, ties between replicas, and the end of every request.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use std::collections::BTreeMap;

use super::*;

#[test]
fn another_replica_is_tried_after_the_time_limit_of_the_leader() {
    let world = World::new(&["write"]);
    let write = options(&["write"]);
    let mut selector = Selector::new(&world.region, write, &RANDOM);
    for _ in 0..2 {
        assert_eq!(selector.next(world.now).unwrap().store.id(), 1);
        selector.record_failed_time(Duration::from_secs(25));
    }
    assert_ne!(selector.next(world.now).unwrap().store.id(), 1);
}

#[test]
fn a_failed_store_counts_once_and_makes_the_region_due_for_a_reload() {
    let world = World::new(&["write"]);
    let store = world.stores.get(1).unwrap();
    let failed = TransportError::Closed { sent: true };
    let write = options(&["write"]);
    let mut requests: Vec<Selector<'_>> = (0..3)
        .map(|_| Selector::new(&world.region, write, &RANDOM))
        .collect();
    for selector in &mut requests {
        selector.next(world.now).unwrap();
    }
    for selector in &mut requests {
        assert_eq!(
            selector.on_transport_error(&failed, world.now).then,
            RetryDecision::Close
        );
        probed(selector, Liveness::Unreachable, world.now);
    }
    assert_eq!(store.fail_epoch(), 1);
    assert_eq!(store.resolve_state(), ResolveState::NeedCheck);
    assert!(
        requests[0]
            .next(world.now)
            .is_some_and(|target| target.store.id() != 1)
    );
    assert!(world.region.has_flag(Flag::DelayedPending));
}

#[test]
fn the_seed_breaks_ties_between_replicas() {
    let world = World::new(&["follower"]);
    let follower = options(&["follower"]);
    assert_eq!(first_stores(&world, follower), [2, 3].into());
    assert_eq!(first_stores(&world, options(&["mixed"])), [1, 2, 3].into());
    let first = || first_store(&world, follower, 5);
    assert_eq!(first(), first());
}

proptest! {
    /// Whatever the errors: a request ends, its flags make sense, and no replica is tried a
    /// third time without a backoff or a hint in between.
    #[test]
    fn any_errors_lead_to_bounded_attempts_with_backoff(
        request in select(vec![
            "read", "read T", "read thr", "read leaderonly", "write", "follower", "mixed",
            "mixed @2", "prefer", "stale", "stale @3", "stale T", "learner",
        ]),
        errors in vec(select(vec![
            "N", "N1", "N2", "N3", "B", "W", "D", "D!", "X", "K", "F", "M", "I", "U", "MaxTs",
        ]), 60),
        seed: u64,
    ) {
        let words: Vec<&str> = request.split_whitespace().collect();
        let world = World::new(&words);
        let options = options(&words);
        let random = Random::new(seed);
        let mut selector = Selector::new(&world.region, options, &random);
        let mut since_backoff = BTreeMap::new();
        let mut hints = 0;
        let mut sends = 0;
        for error in errors {
            let Some(target) = selector.next(world.now) else {
                break;
            };
            sends += 1;
            let id = target.store.id();
            let is_read = words[0] != "write";
            prop_assert!(!(target.stale_read && target.replica_read));
            prop_assert!(is_read || !(target.stale_read || target.replica_read));
            prop_assert!(!(target.replica_read && target.is_leader));
            if target.backoff.is_some() {
                since_backoff.clear();
            }
            let times: &mut u32 = since_backoff.entry(id).or_default();
            *times += 1;
            prop_assert!(*times <= 2, "{} times at {}", times, id);
            if number_after(&[error], "N").is_some() {
                hints += 1;
                since_backoff.clear();
            }
            let verdict = fail(&mut selector, &target, error, world.now);
            match verdict.then {
                RetryDecision::Retry | RetryDecision::Postpone(_) => {}
                RetryDecision::Backoff(_) => since_backoff.clear(),
                RetryDecision::Relocate | RetryDecision::Fail => break,
                RetryDecision::Probe | RetryDecision::Close => {
                    prop_assert!(false, "{:?}", verdict.then);
                }
            }
        }
        prop_assert!(sends <= 11 * selector.replicas.len() + hints);
    }
}

#[test]
fn latency_is_recorded_only_for_reads_that_any_replica_can_serve() {
    for (request, is_slow) in [("read", false), ("mixed", true)] {
        let world = World::new(&[request]);
        let mut selector = Selector::new(&world.region, options(&[request]), &RANDOM);
        let store = selector.next(world.now).unwrap().store;
        (0..100).for_each(|_| selector.record_latency(Duration::from_secs(60), world.now));
        crate::health::end_latency_round([store.health()].into_iter(), world.now);
        assert_eq!(store.health().is_slow(world.now), is_slow, "{request}");
    }
}

#[test]
fn a_late_success_of_a_former_leader_does_not_restore_it() {
    let world = World::new(&["read"]);
    let mut selector = world.selector(&["read"]);
    selector.next(world.now).unwrap();
    world.region.switch_leader(2);
    selector.on_success();
    assert_eq!(world.region.leader_index(), 2);
}

#[test]
fn a_store_fails_if_no_other_can_forward_to_it() {
    for (words, errors, failed) in [
        (&["read", "fwd", "one"][..], "D", 1),
        (&["read", "fwd"], "N,D", 2),
    ] {
        let world = World::new(words);
        let mut selector = world.selector(words);
        if errors.starts_with('N') {
            selector.next(world.now).unwrap();
            selector.on_region_error(&error("N"), world.now);
        }
        selector.next(world.now).unwrap();
        selector.on_probed(Liveness::Unreachable, world.now);
        assert_eq!(world.stores.get_or_add(failed).fail_epoch(), 1, "{words:?}");
    }
}
