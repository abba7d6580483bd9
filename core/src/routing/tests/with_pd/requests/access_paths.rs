//! The attempts of a request for each sequence of errors. (client-go: `replica_selector_test.go`)

use super::*;

/// (client-go: TestReplicaReadAccessPathByCase)
#[test]
fn replica_read_access_path_by_case() {
    check(
        "
        stale        | X,B     | 1s 2R 3R    | ok
        stale @2     | X       | 2S 1L       | ok
        stale @2     | X,B     | 2S 1L 2S    | ok
        stale T @2   | X,N2    | 2S 1L 2L    | ok
        stale T @2   | D,N2    | 2S 1L 3S    | ok
        read T       | D       | 1L 2R       | ok
        read T       | N3,D    | 1L 3L 2R    | ok
        write T      | N3,D    | 1L 3L 2L    | ok lost*1
        read T       | N,D,N2  | 1L 2L 3L    | again rs*1
        stale T      | D,B,B   | 1s 2S 3S    | again busy*1
        mixed T      | B,B,D   | 1L 2R 3R    | again busy*1
        stale @3     | B,B     | 3S 1L 2S    | ok
        stale @2     | X,B,B,B | 2S 1L 2S 3S | again busy*1 x
        stale l2     | X,B,B   | 1S 2L 3S 1S | ok
        stale l2     | X,B,B,B | 1S 2L 3S 1S | again busy*1 x
        mixed T @2   | D,B     | 2R 1L 3R    | ok
        stale T      | B,W     | 1s 2S 3S    | ok
        mixed l3     | B,B,B   | 1R 2R 3L    | again busy*1 x
        prefer l3    | B,B,B   | 3L 1R 2R    | again busy*1 x
        prefer @2 l3 | B,B,B   | 2R 3L 1R    | again busy*1 x
        ",
    );
}

/// (client-go: TestReplicaReadAccessPathByCase2)
#[test]
fn replica_read_access_path_by_case2() {
    check(
        "
        mixed T @2 | D,DiskFull,Unprepared | 2R 1L 3R | failed:flashback_not_prepared tikvDiskFull*1
        read T        | N,N3,D     | 1L 2L 3L       | again rs*1
        mixed T       | B,B,D      | 1L 2R 3R       | again busy*1
        stale @3      | X,N        | 3S 1L 3R       | ok rs*1
        mixed T @2    | F          | 2R 1L          | ok
        stale T @1    | X,B        | 1s 2R 3R       | ok
        write         | D,N,N2,B,D | 1L 2L 3L 2L 2L | again busy*1 lost*2 rs*1 x
        stale         | D,I,D      | 1s 2R 3R       | again lost*2 regionNotInitialized*1 x
        stale T @2    | D,N2       | 2S 1L 3S       | ok
        mixed T @2    | D,B        | 2R 1L 3R       | ok
        mixed T @3 l2 | D,B        | 3R 2L 1R       | ok
        read T        | N,D,N2     | 1L 2L 3L       | again rs*1
        ",
    );
}

/// (client-go: TestReplicaReadAccessPathByLeaderCase)
#[test]
fn replica_read_access_path_by_leader_case() {
    check(
        "
        read       |          | 1L             | ok
        read       | W,B      | 1L 1L 1L       | ok busy*2
        read       | B,B,B,B,B,B,B,B,B,B,B | 1L 1L 1L 1L 1L 1L 1L 1L 1L 1L 2L 3L | ok busy*9
        read       | N        | 1L 2L          | ok rs*1
        read       | N,N      | 1L 2L 3L       | ok rs*2
        read       | N,N,N    | 1L 2L 3L       | again rs*3 x
        read       | N3       | 1L 3L          | ok
        read       | N3,B     | 1L 3L 3L       | ok busy*1
        read       | D        | 1L 2L          | ok lost*1
        read       | D,N1,N1  | 1L 2L 3L       | again lost*1 x
        read       | D,B,B    | 1L 2L 3L       | again busy*1 lost*1 x
        read thr10 | N,N3,W,N | 1L 2L 3L 3L    | again busy*1 rs*2 x
        read thr10 | N,N3,W,B | 1L 2L 3L 3L 3L | ok busy*2 rs*1
        read       | N        | 1L 2L          | ok rs*1
        +read      | N3       | 2L 3L          | ok
        +read      | B        | 3L 3L          | ok busy*1
        ",
    );
}

/// (client-go: TestReplicaReadAccessPathByFollowerCase)
#[test]
fn replica_read_access_path_by_follower_case() {
    check(
        "
        follower   |       | 2R       | ok
        follower   | W,B   | 2R 3R 1L | ok
        follower   | B,W,B | 2R 3R 1L | again busy*1 x
        follower   | D,B   | 2R 3R 1L | ok lost*1
        follower T | D,B   | 2R 3R 1L | ok
        ",
    );
}

/// (client-go: TestReplicaReadAccessPathByMixedAndPreferLeaderCase)
#[test]
fn replica_read_access_path_by_mixed_and_prefer_leader_case() {
    check(
        "
        mixed        |       | 1L       | ok
        prefer       |       | 1L       | ok
        mixed        | W,K,B | 1L 2R 3R | again busy*1 x
        prefer       | W,K,B | 1L 2R 3R | again busy*1 x
        mixed        | B,M   | 1L 2R    | again:region_not_found x
        prefer       | B,M   | 1L 2R    | again:region_not_found x
        mixed        | D,B   | 1L 2R 3R | ok lost*1
        prefer       | D,B   | 1L 2R 3R | ok lost*1
        mixed T      | D,B   | 1L 2R 3R | ok
        prefer T     | D,B   | 1L 2R 3R | ok
        mixed @2     | D,B   | 2R 1L 3R | ok lost*1
        prefer l3    | D,B   | 3L 1R 2R | ok lost*1
        prefer @2 l3 | D,B   | 2R 3L 1R | ok lost*1
        prefer       | B     | 1L 2R    | ok
        +prefer      | B,B,B | 2R 3R 1L | again busy*1 x
        prefer       | B,B   | 1L 2R 3R | ok
        +prefer      | B,B,B | 3R 1L    | again busy*1 x
        ",
    );
}

/// (client-go: TestReplicaReadAccessPathByStaleReadCase)
#[test]
fn replica_read_access_path_by_stale_read_case() {
    check(
        "
        stale      |             | 1s                | ok
        stale      | X           | 1s 2R             | ok
        stale @2   | X           | 2S 1L             | ok
        stale      | X,B,B       | 1s 2R 3R          | again busy*1 x
        stale @2   | X,N3        | 2S 1L 3L          | ok
        stale @2   | X,B,B,B     | 2S 1L 2S 3S       | again busy*1 x
        stale l2   | X,B,B,B     | 1S 2L 3S 1S       | again busy*1 x
        stale @2   | X,N,B,B     | 2S 1L 2R 3R       | again busy*1 rs*1 x
        stale @2   | X,N3,B,N2,B | 2S 1L 3L 3L 2L 2L | ok busy*2
        stale @2   | X,M         | 2S 1L             | again:region_not_found x
        stale T    | D,B         | 1s 2S 3S          | ok
        stale T @2 | D,B         | 2S 1L 3S          | ok
        stale T @2 | D,D         | 2S 1L 3S          | ok
        stale @2   | D,D         | 2S 1L 3R          | ok lost*2
        +stale @2  | B           | 3S                | again busy*1 x
        ",
    );
}

/// (client-go: TestReplicaReadAccessPathByTryIdleReplicaCase)
#[test]
fn replica_read_access_path_by_try_idle_replica_case() {
    check(
        "
        write thr10 | B,B      | 1L 1L 1L       | ok busy*2
        read thr10  | W,W      | 1L 2R 3R       | ok
        read thr10  | W,W,W    | 1L 2R 3R 1L    | ok busy*1
        read thr10  | N,N3,W,N | 1L 2L 3L 3L    | again busy*1 rs*2 x
        read thr10  | N,N3,W,B | 1L 2L 3L 3L 3L | ok busy*2 rs*1
        ",
    );
}

/// (client-go: TestReplicaReadAccessPathByFlashbackInProgressCase)
#[test]
fn replica_read_access_path_by_flashback_in_progress_case() {
    check(
        "
        read T  | F     | 1L       | failed:flashback_in_progress
        read T  | D,F,F | 1L 2R 3R | again
        mixed   | F     | 1L       | failed:flashback_in_progress
        mixed T | D,F,F | 1L 2R 3R | again
        ",
    );
}

/// (client-go: TestReplicaReadAccessPathByProxyCase)
#[test]
fn replica_read_access_path_by_proxy_case() {
    check(
        "
        read fwd  | D        | 1L 2>1L         | ok lost*1
        +read fwd |          | 2>1L            | ok
        read fwd  | D,D,D    | 1L 2>1L 3>1L    | again lost*3 x
        read fwd  | D,N2,D,B | 1L 2>1L 2L 3>2L | again busy*1 lost*2 x
        read fwd  | D,W,W    | 1L 2>1L 3>1L    | again busy*2 lost*1 x
        write fwd | N        | 1L 2L           | ok rs*1
        write fwd | D,N      | 1L 2>1L 3L      | ok lost*1 rs*1
        write fwd | N2,D,N   | 1L 2L 3>2L      | again lost*1 rs*1 x
        ",
    );
    // Without a store that can forward, the leader's store counts as failed.
    let sender = Sender::new("fwd");
    let region = sender.world.locate("key");
    sender.stores.fail_with("D,W,W");
    sender.send_to(&region, "read");
    assert!(region.peers()[0].has_failed_store());
}

/// (client-go: TestReplicaReadAccessPathByLearnerCase)
#[test]
fn replica_read_access_path_by_learner_case() {
    check("learner | B | 4R 1L | ok");
}

/// client-go sends the request itself to a follower after two refusals. Here a test read looks for
/// the leader after the first one, so the request goes only to a store that leads. (client-go:
/// TestReplicaSelectorLeaderBusyProbe)
#[test]
fn replica_selector_leader_busy_probe() {
    check(
        "
        read         | B          | 1L 1L             | ok busy*1
        read         | B,B,B,B    | 1L 1L 1L 1L 1L    | ok busy*4
        +read        |            | 1L                | ok
        read         | B,B,N3     | 1L 1L 1L 3L       | ok busy*2
        +read        |            | 3L                | ok
        read         | B,W,B      | 1L 1L 1L 1L       | ok busy*3
        stale        | B,B        | 1s 2S 3S          | ok
        follower     | B,B        | 2R 3R 1L          | ok
        read one     | B,B,B      | 1L 1L 1L 1L       | ok busy*3
        read nextgen | B,B,B      | 1L 1L 1L 1L       | ok busy*3
        ",
    );
    // `WithLeaderOnly` turns client-go's probe off. Here such reads have their route checked too.
    for request in ["read", "write", "read nextgen"] {
        let sender = Sender::new(request);
        *sender.stores.new_leader.lock() = Some(3);
        sender
            .stores
            .answer(|attempt| if attempt.store == 1 { "B" } else { "" });
        sender.expect(request, "1L 3L", "ok busy*1");
        sender.expect(request, "3L", "ok");
    }
}

/// (client-go: TestReplicaReadAccessPathByBasicCase)
#[test]
fn replica_read_access_path_by_basic_case() {
    for (request, attempts) in [
        ("read", "1L 1L"),
        ("write", "1L 1L"),
        ("follower", "2R 3R"),
        ("mixed", "1L 2R"),
        ("prefer", "1L 2R"),
        ("stale", "1s 2R"),
    ] {
        let first = &attempts[..2];
        let busy = match request {
            "read" | "write" => "1L 1L | ok busy*1".to_owned(),
            "stale" => "1s 2S | ok".to_owned(),
            _ => format!("{attempts} | ok"),
        };
        let missing = match request {
            "follower" => "2R 1L | ok x".to_owned(),
            _ => format!("{first} | again:region_not_found x"),
        };
        // A follower that is a witness sends the read to the leader; client-go locates the region
        // again.
        let [witness, waited] = match request {
            "follower" => ["2R 1L | ok x"; 2].map(String::from),
            _ => [":peer_is_witness", " isWitness*1"].map(|end| format!("{first} | again{end} x")),
        };
        check(&format!(
            "
            {request}      | B          | {busy}
            {request}      | W          | {busy}
            {request}      | K          | {attempts} | ok
            {request}      | MaxTs      | {attempts} | ok maxTsNotSynced*1
            {request}      | Merging    | {attempts} | ok rs*1
            {request}      | ReadIndex  | {attempts} | ok rs*1
            {request}      | I          | {attempts} | ok regionNotInitialized*1
            {request}      | DiskFull   | {attempts} | ok tikvDiskFull*1
            {request}      | M          | {missing}
            {request}      | Key        | {first} | again:key_not_in_region x
            {request}      | Epoch      | {first} | again:epoch_not_match x
            {request}      | Store      | {first} | again:store_not_match x
            {request}      | TooLarge   | {first} | failed:raft_entry_too_large
            {request}      | Recovery   | {first} | again:recovery_in_progress x
            {request} wait | Recovery   | {first} | again regionRecoveryInProgress*1 x
            {request}      | Unprepared | {first} | failed:flashback_not_prepared
            {request}      | Witness    | {witness}
            {request} wait | Witness    | {waited}
            {request}      | PeerId     | {first} | again:mismatch_peer_id x
            {request}      | Buckets    | {first} | again:bucket_version_not_match
            "
        ));
    }
}

/// (client-go: TestReplicaReadAvoidSlowStore)
#[test]
fn replica_read_avoid_slow_store() {
    check(
        "
        mixed l3          |   | 1R    | ok
        mixed l3 slow1    |   | 2R    | ok
        mixed l3          | B | 1R 2R | ok
        mixed l3 slow1    | B | 2R 3L | ok
        mixed l3 @1       |   | 1R    | ok
        mixed l3 @1 slow1 |   | 3L    | ok
        mixed l3 @1       | B | 1R 3L | ok
        mixed l3 @1 slow1 | B | 3L 2R | ok
        stale l3          |   | 1S    | ok
        stale l3 slow1    |   | 2S    | ok
        stale l3          | B | 1S 3L | ok
        stale l3 slow1    | B | 2S 3L | ok
        stale l3 @1       |   | 1S    | ok
        stale l3 @1 slow1 |   | 3s    | ok
        stale l3 @1       | B | 1S 3L | ok
        stale l3 @1 slow1 | B | 3s 2S | ok
        ",
    );
}

/// (client-go: TestReplicaSelectorBasic)
#[test]
fn replica_selector_basic() {
    let sender = Sender::new("");
    let region = sender.world.locate("key");
    sender.world.invalidate(&region);
    assert_eq!(
        sender.send_to(&region, "stale").mismatch("", "again x"),
        None
    );
    sender.stores.answer(|_| "U");
    sender.expect("stale", "1s 2R 3R", "again x");
    // The region becomes invalid during the first attempt.
    let region = sender.world.locate("key");
    let now = sender.world.now();
    sender.stores.answer(move |_| {
        region.invalidate(InvalidReason::Other, now);
        "U"
    });
    sender.expect("stale", "1s", "again x");
}

/// (client-go: TestNextGenReadFeaturesDisabled)
#[test]
fn next_gen_read_features_disabled() {
    let sender = Sender::new("nextgen l2");
    for read in ["follower", "mixed", "learner", "prefer", "stale"] {
        let report = sender.expect(&format!("{read} thr100"), "2L", "ok");
        assert_eq!(report.each(|at| at.context.busy_threshold_ms), [0]);
    }
    check("read T nextgen | D | 1L 2L | ok");
    // A stale read stays with a busy leader, and backs off before each retry.
    check("stale nextgen | W,W,W | 1L 1L 1L 1L | ok busy*3");
}
