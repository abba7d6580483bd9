//! What client-go's tables do not show: slow and lost stores, and the end of every request.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use std::collections::BTreeMap;

use super::*;

/// A leader that is reached again gets requests directly, and one that fails for good counts as
/// failed.
#[test]
fn forwarding_ends_with_the_outage() {
    let words = ["write", "fwd"];
    let world = World::new(&words);
    let leader = world.stores.get(1).unwrap();
    assert_eq!(world.run(&words, "D").0, "1L 2>1L");
    assert_eq!(
        (leader.fail_epoch(), world.region.proxy_index()),
        (0, Some(1))
    );
    leader.on_probed(Liveness::Reachable, None, world.now);
    assert_eq!(world.run(&words, "").0, "1L");
    assert_eq!(world.region.proxy_index(), None);
    assert_eq!(world.run(&words, "D,D,D").0, "1L 2>1L 3>1L");
    assert_eq!(leader.fail_epoch(), 1);
}

#[test]
fn slow_stores_are_passed_over() {
    check(
        "
        mixed l3 slow1    |                  | 2R                               | ok
        stale l3 slow1    |                  | 2S                               | ok
        mixed l3 slow1 @1 |                  | 3L                               | ok
        stale l3 slow1 @1 |                  | 3S                               | ok
        stale l3          | B                | 1S 3L                            | ok
        mixed l3 @1       | B                | 1R 3L                            | ok
        mixed l3          | B                | 1R 2R                            | ok
        mixed l3 slow1 @1 | B                | 3L 2R                            | ok
        stale l3 slow1 @1 | B                | 3S 2S                            | ok
        mixed l3 slow1    | B                | 2R 3L                            | ok
        stale l3 slow1    | B                | 2S 3L                            | ok
        ",
    );
}

#[test]
fn every_final_error_once() {
    for (error, outcome) in [
        ("KeyNotInRegion", "returned x"),
        ("EpochNotMatch", "returned x"),
        ("StoreNotMatch", "returned x"),
        ("RaftEntryTooLarge", "failed"),
        ("Recovery", "returned x"),
        ("FlashbackNotPrepared", "failed"),
        ("MismatchPeerId", "returned x"),
        ("Buckets", "returned"),
    ] {
        for request in ["read", "write", "follower", "mixed", "prefer", "stale"] {
            let (attempts, got) = World::new(&[request]).run(&[request], error);
            assert_eq!(attempts.split(' ').count(), 1, "{request} {error}");
            assert_eq!(got, outcome, "{request} {error}");
        }
    }
    check("read | IsWitness | 1L | returned x");
    check("read | M | 1L | returned x");
}

#[test]
fn what_client_go_repeats_without_sleeping_is_capped() {
    check(
        "
        read         | K,K,K                 | 1L 1L 1L 1L                      | ok miss*2
        read         | U,U                   | 1L 1L 1L                         | ok miss*1
        read         | N2,N1,N2,N1,N2,N1     | 1L 2L 1L 2L 1L 2L 3L             | ok rs*1
        ",
    );
}

#[test]
fn a_store_that_lives_but_does_not_answer_is_left_after_ten_attempts() {
    check(
        "
        write | D!,D!,D!,D!,D!,D!,D!,D!,D!,D! | 1L 1L 1L 1L 1L 1L 1L 1L 1L 1L 2L | ok rpc*10
        ",
    );
}

#[test]
fn a_leader_that_takes_too_long_in_all_is_left() {
    let world = World::new(&["write"]);
    let write = options(&["write"]);
    let mut selector = Selector::new(&world.region, write, &RANDOM);
    for _ in 0..2 {
        assert_eq!(selector.next(world.now).unwrap().store.id(), 1);
        selector.spent(Duration::from_secs(25));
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
fn a_hint_to_a_stranger_ends_the_request() {
    let world = World::new(&["read"]);
    let (attempts, outcome) = world.run(&["read"], "N4");
    assert_eq!((attempts.as_str(), outcome.as_str()), ("1L", "fake x"));
    let reason = world.region.invalid_reason();
    assert_eq!(reason, Some(InvalidReason::StoreNotFound));
}

#[test]
fn an_invalid_region_is_not_asked() {
    let world = World::new(&["read"]);
    world.region.invalidate(InvalidReason::Other, world.now);
    assert_eq!(world.run(&["read"], ""), (String::new(), "fake x".into()));
}

#[test]
fn equals_are_told_apart_by_the_seed() {
    let (world, follower) = (World::new(&["follower"]), options(&["follower"]));
    assert_eq!(first_stores(&world, follower), [2, 3].into());
    let first = || first_store(&world, follower, 5);
    assert_eq!(first(), first());
}

proptest! {
    /// Whatever the errors: a request ends, its flags make sense, and no replica is tried a
    /// third time without a backoff or a hint in between.
    #[test]
    fn every_request_ends_politely(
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
        let (options, random) = (options(&words), Random::new(seed));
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
fn only_a_replica_read_at_a_follower_falls_back_to_the_leader() {
    check(
        "
        follower | IsWitness   | 2R 1L | ok x
        read     | N,IsWitness | 1L 2L | returned rs*1 x
        stale    | IsWitness   | 1S    | returned x
        read     | N,F         | 1L 2L | failed rs*1
        stale    | F           | 1S    | failed
        ",
    );
}

#[test]
fn a_leader_is_avoided_above_the_busy_threshold() {
    for (wait_ms, attempts) in [(10, "1L"), (11, "2R")] {
        let world = World::new(&["read"]);
        world
            .stores
            .get_or_add(1)
            .set_estimated_wait(Duration::from_millis(wait_ms), world.now);
        assert_eq!(world.run(&["read", "thr"], "").0, attempts);
    }
}

#[test]
fn latency_counts_for_reads_that_have_a_choice() {
    for (request, is_slow) in [("read", false), ("mixed", true)] {
        let world = World::new(&[request]);
        let mut selector = Selector::new(&world.region, options(&[request]), &RANDOM);
        let store = selector.next(world.now).unwrap().store;
        (0..100).for_each(|_| selector.record_latency(Duration::from_secs(60)));
        world.stores.compare_health(world.now);
        assert_eq!(store.health().is_slow(world.now), is_slow, "{request}");
    }
}

#[test]
fn a_hint_gives_an_exhausted_leader_one_more_attempt() {
    let errors = "K,".repeat(10) + "N1,K";
    let (attempts, _) = World::new(&["write"]).run(&["write"], &errors);
    assert_eq!(attempts, "1L ".repeat(10) + "2L 1L 3L");
}

#[test]
fn busy_followers_do_not_make_the_leader_suspect() {
    for (request, index) in [("read", 1), ("mixed", 0)] {
        let world = World::new(&[request]);
        let mut selector = Selector::new(&world.region, options(&[request]), &RANDOM);
        selector.next(world.now).unwrap();
        selector.target.as_mut().unwrap().index = index;
        (0..BUSY_BEFORE_SUSPECT).for_each(|_| selector.count_busy());
        assert!(
            !selector.replicas[0].has(ReplicaFlag::SuspectNotLeader),
            "{request}"
        );
    }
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

#[test]
fn the_first_peer_is_known_to_lead_once_it_has_served_a_request() {
    let world = World::new(&["read"]);
    world.region.set_flag(crate::routing::Flag::Leaderless);
    assert_eq!(world.run(&["read"], "").0, "1L");
    assert!(world.region.has_leader());
}
