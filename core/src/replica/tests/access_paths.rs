//! The access paths of client-go: which replica gets each attempt of a request.

use super::*;

#[test]
fn a_leader_that_stays_busy_is_probed_through_another_replica() {
    check(
        "
        read         | B                     | 1L 1L                            | ok busy*1
        read         | B,B                   | 1L 1L 2L                         | ok busy*2
        read         | B,B,N3                | 1L 1L 2L 3L                      | ok busy*2
        +read        |                       | 3L                               | ok
        read         | B,B,N1,B,B            | 1L 1L 2L 1L 1L 1L                | ok busy*4
        read         | B,B,N                 | 1L 1L 2L 3L                      | ok busy*2 rs*1
        read         | B,N2,B,B              | 1L 1L 2L 2L 3L                   | ok busy*3
        read         | B,W,B                 | 1L 1L 1L 2L                      | ok busy*3
        read         | B,B,N,N               | 1L 1L 2L 3L 1L                   | ok busy*2 rs*2
        read one     | B,B,B                 | 1L 1L 1L 1L                      | ok busy*3
        read leaderonly | B,B,N3             | 1L 1L 2L 3L                      | ok busy*2
        ",
    );
}

#[test]
fn follower_and_learner_reads() {
    check(
        "
        follower     |                       | 2R                               | ok
        follower     | W,B                   | 2R 3R 1L                         | ok
        follower     | B,W,B                 | 2R 3R 1L                         | fake busy*1 x
        follower     | D,B                   | 2R 3R 1L                         | ok rpc*1
        follower T   | D,B                   | 2R 3R 1L                         | ok
        follower     | M                     | 2R 1L                            | ok x
        learner      | B                     | 4R 1L                            | ok
        ",
    );
}

#[test]
fn mixed_and_prefer_leader_reads() {
    check(
        "
        mixed        |                       | 1L                               | ok
        prefer       |                       | 1L                               | ok
        mixed        | W,K,B                 | 1L 2R 3R                         | fake busy*1 x
        prefer       | W,K,B                 | 1L 2R 3R                         | fake busy*1 x
        mixed        | B,M                   | 1L 2R                            | returned x
        mixed        | D,B                   | 1L 2R 3R                         | ok rpc*1
        mixed T      | D,B                   | 1L 2R 3R                         | ok
        prefer       | D,B                   | 1L 2R 3R                         | ok rpc*1
        mixed T      | B,B,D                 | 1L 2R 3R                         | fake busy*1
        mixed @2     | D,B                   | 2R 1L 3R                         | ok rpc*1
        mixed T @2   | D,B                   | 2R 1L 3R                         | ok
        mixed T @2   | D,DiskFull,FlashbackNotPrepared | 2R 1L 3R               | failed disk*1
        mixed T @2   | F                     | 2R 1L                            | ok
        mixed T @3 l2 | D,B                  | 3R 2L 1R                         | ok
        mixed l3     | B,B,B                 | 1R 2R 3L                         | fake busy*1 x
        prefer l3    | B,B,B                 | 3L 1R 2R                         | fake busy*1 x
        prefer l3    | D,B                   | 3L 1R 2R                         | ok rpc*1
        prefer l3 @2 | B,B,B                 | 2R 3L 1R                         | fake busy*1 x
        prefer l3 @2 | D,B                   | 2R 3L 1R                         | ok rpc*1
        prefer       | B                     | 1L 2R                            | ok
        +prefer      | B,B,B                 | 2R 3R 1L                         | fake busy*1 x
        prefer       | B,B                   | 1L 2R 3R                         | ok
        +prefer      | B,B,B                 | 3R 1L                            | fake busy*1 x
        ",
    );
}

#[test]
fn stale_reads() {
    check(
        "
        stale        |                       | 1S                               | ok
        stale        | X                     | 1S 2R                            | ok
        stale        | X,B                   | 1S 2R 3R                         | ok
        stale        | X,B,B                 | 1S 2R 3R                         | fake busy*1 x
        stale @1     | X,B                   | 1S 2R 3R                         | ok
        stale @2     | X                     | 2S 1L                            | ok
        stale @2     | X,B                   | 2S 1L 2S                         | ok
        stale @2     | X,B,B,B               | 2S 1L 2S 3S                      | fake busy*1 x
        stale @3     | B,B                   | 3S 1L 2S                         | ok
        stale @2     | X,N2                  | 2S 1L 2L                         | ok
        stale @2     | X,N3                  | 2S 1L 3L                         | ok
        stale @3     | X,N                   | 3S 1L 3R                         | ok rs*1
        stale @2     | X,N,B,B               | 2S 1L 2R 3R                      | fake busy*1 rs*1 x
        stale @2     | X,N3,B,N2,B           | 2S 1L 3L 3L 2L 2L                | ok busy*2
        stale @2     | X,M                   | 2S 1L                            | returned x
        stale        | B,W                   | 1S 2S 3S                         | ok
        stale T      | D,B                   | 1S 2S 3S                         | ok
        stale T      | D,B,B                 | 1S 2S 3S                         | fake busy*1
        stale T @2   | D,B                   | 2S 1L 3S                         | ok
        stale T @2   | D,D                   | 2S 1L 3S                         | ok
        stale T @2   | D,N2                  | 2S 1L 3S                         | ok
        stale        | D,I,D                 | 1S 2R 3R                         | fake rni*1 rpc*2 x
        stale @2     | D,D                   | 2S 1L 3R                         | ok rpc*2
        +stale @2    | B                     | 3S                               | fake busy*1 x
        stale l2     | X,B,B                 | 1S 2L 3S 1S                      | ok
        stale l2     | X,B,B,B               | 1S 2L 3S 1S                      | fake busy*1 x
        stale @2     | M                     | 2S 1S                            | ok x
        stale @2     | X,MismatchPeerId      | 2S 1L                            | returned x
        ",
    );
}

/// The leader stands in zone 1, followers in the zones 2 and 3. A region that is due for a reload
/// is marked `due`.
#[test]
fn region_cache_stale_read() {
    let mut wrong = Vec::new();
    for (situation, request, errors, expected) in [
        ("the store in zone 2 can't be reached", "@1", "", "1S ok"),
        ("", "@2", "D", "2S 1L ok rpc*1"),
        (
            "the store in zone 2 failed before",
            "@1 failed2",
            "",
            "1S ok",
        ),
        ("", "@2 failed2", "", "1S ok"),
        ("the peer in zone 2 was moved", "@2", "M", "2S 1S ok x"),
        ("the peer in zone 1 was moved", "@1", "M", "1S returned x"),
        ("the leader is down", "@1", "D", "1S 2R ok rpc*1 due"),
        ("", "@2", "", "2S ok"),
        (
            "the leader's store failed before",
            "@1 failed1",
            "",
            "2S ok due",
        ),
        ("", "@2 failed1", "", "2S ok due"),
        ("zone 2 has no data yet", "@1", "", "1S ok"),
        ("", "@2", "X", "2S 1L ok"),
        ("the leader is busy", "@1", "B", "1S 2S ok"),
        ("zone 2 is busy", "@2", "B", "2S 1L ok"),
        ("the leader and zone 2 are busy", "@1", "B,B", "1S 2S 3S ok"),
        ("", "@2", "B,B", "2S 1L 3S ok"),
        ("busy leader, zone 2 down", "@1", "B,D", "1S 2S 3S ok rpc*1"),
        ("", "@2", "D,B", "2S 1L 3S ok rpc*1"),
        ("busy leader, no data in zone 2", "@1", "B,X", "1S 2S 3S ok"),
        ("", "@2", "X,B", "2S 1L 2S ok"),
        (
            "leader down, no data in zone 2",
            "@1",
            "D",
            "1S 2R ok rpc*1 due",
        ),
        ("", "@2", "X,D", "2S 1L 2R ok rpc*1 due"),
        (
            "leader down, zone 2 busy",
            "@1",
            "D,B",
            "1S 2R 3R ok rpc*1 due",
        ),
        ("", "@2", "B,D", "2S 1L 3R ok rpc*1 due"),
    ] {
        let words: Vec<&str> = ["stale"].into_iter().chain(request.split(' ')).collect();
        let world = World::new(&words);
        let (attempts, outcome) = world.run(&words, errors);
        let due = match world.region.has_flag(Flag::DelayedPending) {
            true => " due",
            false => "",
        };
        let got = format!("{attempts} {outcome}{due}");
        if got != expected {
            wrong.push(format!(
                "{situation} {request} {errors}: {got}, not {expected}"
            ));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn stores_that_did_not_answer_are_passed_over_in_regions_loaded_since() {
    check(
        "
        mixed lost2      |                   | 1L                               | ok
        mixed lost1      |                   | 2R                               | ok
        follower lost2   |                   | 3R                               | ok
        read lost1       |                   | 2L                               | ok
        stale @2 lost1   |                   | 2S                               | ok
        stale @2 lost1   | X                 | 2S 2S                            | ok
        ",
    );
}

/// The caller has limited the time of an attempt so much that no replica can respond.
#[test]
fn send_req_first_timeout() {
    check(
        "
        read T       | D,D,D                 | 1L 2R 3R                         | fake
        +read        |                       | 1L                               | ok
        follower T   | D,D,D                 | 2R 3R 1L                         | fake
        mixed T      | D,D,D                 | 1L 2R 3R                         | fake
        stale T      | D,D,D                 | 1S 2S 3S                         | fake
        write T      | D!                    | 1L 1L                            | ok rpc*1
        ",
    );
}

/// Whether an error of a busy store is waited for at once, or only before the store is tried again.
#[test]
fn can_fast_retry() {
    let busy = error("B");
    let world = World::new(&["stale"]);
    let mut selector = Selector::new(&world.region, options(&["stale"]), &RANDOM);
    for _ in 0..3 {
        selector.next(world.now).unwrap();
        let then = selector.on_region_error(&busy, world.now).then;
        assert_eq!(then, RetryDecision::Postpone(BackoffKind::TikvServerBusy));
    }
    // With an estimate, so that the leader is not suspected and gets all of its ten attempts.
    let (world, busy) = (World::new(&["read"]), error("W"));
    let mut selector = world.selector(&["read"]);
    for attempt in 1..=12 {
        selector.next(world.now).unwrap();
        let then = selector.on_region_error(&busy, world.now).then;
        let waits = then == RetryDecision::Backoff(BackoffKind::TikvServerBusy);
        assert_eq!(waits, attempt < 10, "{attempt}");
    }
}

#[test]
fn pending_backoff() {
    let world = World::new(&["stale"]);
    let mut selector = world.selector(&["stale"]);
    assert_eq!(selector.take_deferred(1), None);
    assert_eq!(selector.longest_deferred(), None);
    let mut postpone = |kind, text: &str| {
        let target = selector.next(world.now).unwrap();
        let cause = Error::protocol(text);
        selector.defer_backoff(DeferredBackoff { kind, cause });
        target.store.id()
    };
    assert_eq!(postpone(BackoffKind::RegionScheduling, "err-0"), 1);
    assert_eq!(postpone(BackoffKind::TikvDiskFull, "err-2"), 2);
    assert_eq!(postpone(BackoffKind::TikvRpc, "err-1"), 3);
    assert_eq!(selector.deferred.len(), 3);
    let backoff = |kind, text: &str| DeferredBackoff {
        kind,
        cause: Error::protocol(text),
    };
    let busy = backoff(BackoffKind::TikvServerBusy, "err-3");
    selector.defer_backoff(busy.clone());
    assert_eq!(selector.deferred.len(), 3, "a store has one, the last");
    let first = backoff(BackoffKind::RegionScheduling, "err-0");
    assert_eq!(selector.take_deferred(1), Some(first));
    assert_eq!(selector.take_deferred(10), None);
    assert_eq!(selector.deferred.len(), 2);
    assert_eq!(selector.longest_deferred(), Some(busy));
    assert_eq!(selector.take_deferred(1), None, "it is waited for once");
}

#[test]
fn replica_flag() {
    let world = World::new(&["read"]);
    let selector = Selector::new(&world.region, options(&["read"]), &RANDOM);
    let mut replica = selector.replicas.into_iter().next().unwrap();
    let all = [
        ReplicaFlag::DeadlineExceeded,
        ReplicaFlag::DataNotReady,
        ReplicaFlag::NotLeader,
        ReplicaFlag::ServerBusy,
        ReplicaFlag::SuspectNotLeader,
    ];
    for (index, flag) in all.into_iter().enumerate() {
        replica.set(flag);
        let set: Vec<bool> = all.iter().map(|flag| replica.has(*flag)).collect();
        assert_eq!(set, [0, 1, 2, 3, 4].map(|other| other <= index));
    }
    for (index, flag) in all.into_iter().enumerate() {
        replica.clear(flag);
        let set = all.map(|flag| replica.has(flag));
        assert_eq!(set, [0, 1, 2, 3, 4].map(|other| other > index));
    }
}

/// A store that failed stays avoided by the requests that come after.
#[test]
fn follower_read_fallback() {
    check(
        "
        follower     | D                     | 2R 3R                            | ok rpc*1
        +follower    |                       | 3R                               | ok
        ",
    );
}

#[test]
fn mixed_read_fallback() {
    check(
        "
        mixed        | D                     | 1L 2R                            | ok rpc*1
        +mixed       |                       | 2R                               | ok
        ",
    );
    let world = World::new(&["mixed"]);
    assert_eq!(first_stores(&world, options(&["mixed"])), [1, 2, 3].into());
}

#[test]
fn send_failed_but_leader_not_change() {
    check(
        "
        read         | D!                    | 1L 1L                            | ok rpc*1
        +read        |                       | 1L                               | ok
        read         | D,N1                  | 1L 2L 3L                         | ok rpc*1
        ",
    );
}

#[test]
fn send_failed_in_hibernate_region() {
    check(
        "
        read         | D,N                   | 1L 2L 3L                         | ok rpc*1 rs*1
        +read        |                       | 3L                               | ok
        ",
    );
}

#[test]
fn send_failed_in_multiple_node() {
    check(
        "
        read         | D,D                   | 1L 2L 3L                         | ok rpc*2
        +read        |                       | 3L                               | ok
        +read        | N1                    | 3L                               | fake x
        ",
    );
}

/// The leader and one follower stand in zone 1, the other follower in zone 0.
#[test]
fn label_selector_tikv_peer() {
    let world = World::new(&["mixed"]);
    let zone = |value: &str| Label {
        key: "zone".into(),
        value: value.into(),
    };
    for (request, wanted, stores) in [
        ("mixed", "1", vec![1]),
        ("mixed", "0", vec![2]),
        ("follower", "1", vec![3]),
        ("read", "0", vec![1]),
        ("mixed", "2", vec![1]),
    ] {
        let labels = [zone(wanted)];
        let wants = SelectorOptions {
            labels: &labels,
            ..options(&[request])
        };
        let found = first_stores(&world, wants);
        assert_eq!(found, stores.into_iter().collect(), "{request} {wanted}");
    }
}

#[test]
fn flashback() {
    check(
        "
        read T       | F                     | 1L                               | failed
        read T       | D,F,F                 | 1L 2R 3R                         | fake
        mixed T      | D,F,F                 | 1L 2R 3R                         | fake
        mixed        | F                     | 1L                               | failed
        stale @2     | F                     | 2S 1S                            | ok
        ",
    );
}

#[test]
fn replica_read_access_path_by_proxy_case() {
    check(
        "
        read fwd     | D                     | 1L 2>1L                          | ok rpc*1
        +read fwd    |                       | 2>1L                             | ok
        read fwd     | D,D,D                 | 1L 2>1L 3>1L                     | fake rpc*3 x
        read fwd     | D,N2,D,B              | 1L 2>1L 2L 3>2L                  | fake busy*1 rpc*2 x
        read fwd     | D,W,W                 | 1L 2>1L 3>1L                     | fake busy*2 rpc*1 x
        write fwd    | N                     | 1L 2L                            | ok rs*1
        write fwd    | D,N                   | 1L 2>1L 3L                       | ok rpc*1 rs*1
        write fwd    | N2,D,N                | 1L 2L 3>2L                       | fake rpc*1 rs*1 x
        follower fwd | D                     | 2R 3R                            | ok rpc*1
        read fwd one | D                     | 1L                               | fake rpc*1 x
        ",
    );
}

/// PD may go on to name a leader that has stepped down: the peers are tried in turn.
#[test]
fn switch_peer_when_no_leader() {
    let world = World::new(&["write"]);
    let mut selector = world.selector(&["write"]);
    for store in [1, 2, 3] {
        assert_eq!(selector.next(world.now).unwrap().store.id(), store);
        selector.on_region_error(&error("N"), world.now);
    }
}
