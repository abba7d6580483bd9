//! Requests to a region with three replicas. (client-go: `region_request3_test.go`)

use std::num::NonZeroU32;

use super::*;
use crate::base::BackoffKind;

/// Lets `leader` fail with `error`, and the other stores name it as the leader.
fn lead(sender: &Sender, leader: u64, error: &'static str) {
    sender.stores.answer(move |at| {
        if at.store == leader {
            error.to_owned()
        } else {
            format!("N{leader}")
        }
    });
}

/// (client-go: TestStoreTokenLimit)
#[test]
fn store_token_limit() {
    let sender = Sender::new("");
    let limit = MAX_IN_FLIGHT;
    let store = sender.world.store(1);
    let count = |_| {
        store
            .count_in_flight(NonZeroU32::new(limit).unwrap())
            .unwrap()
    };
    let mut in_flight: Vec<_> = (0..limit).map(count).collect();
    // A refused request neither takes a place nor frees one.
    for _ in 0..2 {
        let error = sender.expect("write", "", "failed").cause;
        assert_eq!(error, Some(Error::TooManyRequests { store: 1, limit }));
    }
    in_flight.pop();
    sender.expect("write", "1L", "ok");
}

/// (client-go: TestSwitchPeerWhenNoLeader)
#[test]
fn switch_peer_when_no_leader() {
    let sender = Sender::new("");
    sender
        .stores
        .answer(|at| if at.store == 1 { "N" } else { "" });
    sender.expect("put budget5", "1L 2L", "ok rs*1");
}

/// (client-go: TestSwitchPeerWhenNoLeaderErrorWithNewLeaderInfo)
#[test]
fn switch_peer_when_no_leader_error_with_new_leader_info() {
    check("read T | N2 | 1L 2L | ok");
}

/// (client-go: TestForwarding)
#[test]
fn forwarding() {
    let sender = Sender::new("fwd");
    sender.stores.fail_with("C");
    sender.expect("put", "1L 2>1L", "ok lost*1");
    sender.restart();
    sender.expect("read", "1L", "ok");
    // The leader is down for the other stores, too, and store 2 takes over.
    sender.stores.answer(|at| match (at.store, at.via) {
        (1, None) => "C",
        (1, Some(_)) => "C!",
        _ => "",
    });
    sender.world.servers().region(1).leader = Some(2);
    sender.expect("put", "1L 2>1L 3>1L", "again lost*1 rpc*2 x");
    sender.expect("put", "2L", "ok");
}

/// (client-go: TestLearnerReplicaSelector)
#[test]
fn learner_replica_selector() {
    let report = Sender::new("learner l3").expect("learner", "4R", "ok");
    let target = report.attempts[0].context.peer.unwrap();
    assert_eq!(target.role(), metapb::PeerRole::Learner);
    assert_eq!(target.id, peer(1, 4).id);
}

/// `ReplicaRead::Leader` stands for `WithLeaderOnly`. (client-go: TestReplicaSelector)
#[test]
fn replica_selector() {
    let sender = Sender::new("tiflash l3");
    let region = sender.world.locate("key");
    assert_eq!(stores_of(&region), [1, 2, 3]);
    for replica in region.peers() {
        assert_eq!(replica.peer, peer(1, replica.store.id()));
        assert_eq!(replica.epoch(), replica.store.fail_epoch());
    }
    sender.stores.answer(|_| "ReadIndex");
    sender.expect("read", &("3L ".repeat(10) + "1L 2L"), "again rs*12 x");
    check(
        "
        read tiflash l3                     | C,N3  | 3L 1L 2L  | ok lost*1
        read tiflash l3 lost3               |       | 1L        | ok
        read tiflash l3 fwd unknown3        |       | 1>3L      | ok
        read tiflash l3 fwd lost3           | C     | 1>3L 2>3L | ok lost*1
        +read                               |       | 2>3L      | ok
        follower tiflash l3                 | U,U,U | 1R 2R 3L  | again x
        follower tiflash l3 failed1 failed2 |       | 3L        | ok
        mixed tiflash                       | N9    | 1L        | again x
        ",
    );
    let sender = Sender::new("tiflash");
    for seed in 0..5 {
        sender.expect(&format!("follower @3 seed{seed}"), "3R", "ok");
        sender.expect(&format!("read seed{seed}"), "1L", "ok");
    }
}

/// (client-go: TestSendReqWithReplicaSelector)
#[test]
fn send_req_with_replica_selector() {
    let sender = Sender::new("");
    let recover = || {
        sender.restart();
        // A store that has failed counts as slow for a while.
        sender.world.sleep(60_000);
        sender.reload(2);
    };
    sender.expect("put", "1L", "ok");
    // The leader stops, and the next peer takes over.
    sender.stores.fail_with("C");
    sender.expect("put", "1L 2L", "ok lost*1");
    recover();
    sender.expect("put", "2L", "ok");
    // The leader stops, and there is no new one yet.
    lead(&sender, 2, "C");
    sender.expect("put", "2L 1L 3L", "again lost*1 x");
    recover();
    lead(&sender, 1, "");
    sender.expect("put", "2L 1L", "ok");
    sender.stores.answer(|_| "N");
    sender.expect("put", "1L 2L 3L", "again rs*3 x");
    // The leader is alive, and serves nothing. Each hint gives it one more attempt.
    let ten = "1L ".repeat(10);
    for (error, backoff) in [
        ("C!", "rpc"),
        ("MaxTs", "maxTsNotSynced"),
        ("ReadIndex", "rs"),
        ("Merging", "rs"),
    ] {
        sender.reload(1);
        lead(&sender, 1, error);
        let outcome = format!("again {backoff}*12 x");
        sender.expect("put", &format!("{ten}2L 1L 3L 1L"), &outcome);
    }
    // client-go repeats these without backoff.
    for error in ["K", "U"] {
        sender.stores.answer(move |_| error);
        sender.expect("put", &format!("{ten}2L 3L"), "again miss*9 x");
    }
    // An empty peer is no hint here; for client-go it is one like `N9`.
    for (error, attempts, outcome) in [
        ("Store", "1L", "again:store_not_match x"),
        ("M", "1L", "again:region_not_found x"),
        ("Epoch", "1L", "again:epoch_not_match x"),
        ("N9", "1L", "again:not_leader x"),
        ("N0", "1L 2L 3L", "again:not_leader rs*3 x"),
        ("C", "1L 2L 3L", "again lost*3 x"),
    ] {
        sender.stores.answer(move |_| error);
        sender.expect("put", attempts, outcome);
    }
}

/// (client-go: TestLoadBasedReplicaRead)
#[test]
fn load_based_replica_read() {
    let sender = Sender::new("");
    sender.stores.fail_with("W500,W800,W150");
    let report = sender.expect("read thr50", "1L 2R 3R 1L", "ok busy*1");
    let thresholds = report.each(|at| at.context.busy_threshold_ms);
    assert_eq!(thresholds, [50, 50, 50, 0]);
    sender.world.sleep(120);
    sender.expect("read thr50", "3R", "ok");
}

/// (client-go: TestReplicaReadWithFlashbackInProgress)
#[test]
fn replica_read_with_flashback_in_progress() {
    let sender = Sender::new("");
    sender.stores.answer(|at| match at.store {
        1 if at.context.busy_threshold_ms > 0 => "W500",
        1 => "",
        _ => "F",
    });
    sender.expect("read T thr50", "1L 2R 1L", "ok busy*1");
    sender.expect("follower T", "2R 1L", "ok");
}

/// (client-go: TestAccessFollowerAfter1TiKVDown)
#[test]
fn access_follower_after_1_tikv_down() {
    let sender = Sender::new("");
    sender
        .stores
        .answer(|at| if at.store == 1 { "" } else { "D" });
    let region = sender.world.locate("key");
    for seed in 0..30 {
        let report = sender.send_to(&region, &format!("mixed seed{seed}"));
        assert_eq!(report.end, "ok");
    }
    // The followers are stale only in the region that was loaded before they failed.
    let assert_followers = |region: &CachedRegion, has_failed: bool| {
        for follower in &region.peers()[1..] {
            assert_eq!(follower.has_failed_store(), has_failed);
            assert_eq!(follower.store.liveness(), Liveness::Unreachable);
        }
    };
    assert_followers(&region, true);
    assert_followers(&sender.reload(1), false);
    for seed in 0..100 {
        sender.expect(&format!("mixed seed{seed}"), "1L", "ok");
    }
}

/// A client whose stores need 10 ms for a request.
fn with_slow_stores() -> Sender {
    let sender = Sender::new("");
    let is_short = |at: &Attempt| at.context.max_execution_duration_ms < 10;
    sender
        .stores
        .answer(move |at| if is_short(at) { "H" } else { "" });
    sender
}

/// (client-go: TestSendReqFirstTimeout)
#[test]
fn send_req_first_timeout() {
    let sender = with_slow_stores();
    for (read, attempts) in [
        ("read", "1L 2R 3R"),
        ("follower", "2R 3R 1L"),
        ("mixed", "1L 2R 3R"),
        ("stale", "1s 2S 3S"),
    ] {
        sender.expect(&format!("{read} T1 stats"), attempts, "again");
        sender.assert_counted_gets(3);
        sender.expect(&format!("{read} T stats"), &attempts[..2], "ok");
        sender.assert_counted_gets(1);
    }
    // A write backs off after each timeout, until its budget is used up.
    sender.stores.answer(|_| "D!");
    let report = sender.expect("write T1 budget500", &["1L"; 6].join(" "), "failed rpc*5");
    let Some(Error::Unavailable(error)) = report.cause else {
        panic!("{:?}", report.cause);
    };
    assert_eq!(error.reason, BackoffKind::TikvRpc);
    let Error::Transport(last) = &error.last else {
        panic!("{}", error.last);
    };
    let is_timeout = matches!(last.error, crate::base::TransportError::Deadline { .. });
    assert!(is_timeout, "{last}");
}

/// client-go's last attempt keeps the flag of the replica reads before it. (client-go:
/// TestTiKVClientReadTimeout)
#[test]
fn tikv_client_read_timeout() {
    let sender = with_slow_stores();
    let limits = |report: Report| report.each(|at| at.context.max_execution_duration_ms);
    let short = sender.expect("read T1", "1L 2R 3R", "again");
    assert_eq!(limits(short), [1, 1, 1]);
    assert_eq!(limits(sender.expect("read T", "1L", "ok")), [1_000]);
}

/// A label sends the stale read to a follower. (client-go:
/// TestReplicaReadFallbackToLeaderRegionError)
#[test]
fn replica_read_fallback_to_leader_region_error() {
    check("stale T @2 | X,PeerId | 2S 1L | again:mismatch_peer_id x");
}

/// (client-go: TestLogging)
#[test]
fn logging() {
    check("read T budget5 | N,N,N | 1L 2L 3L | again:not_leader rs*3 x");
}

/// (client-go: TestRetryRequestSource)
#[test]
fn retry_request_source() {
    for (request, error, first, retry) in [
        ("read", "K", "leader", "leader"),
        ("read", "N", "leader", "follower"),
        ("follower", "F", "follower", "leader"),
        ("follower", "K", "follower", "follower"),
        ("stale @2", "X", "stale_follower", "leader"),
        ("stale @2 lost1", "X", "stale_follower", "follower"),
        ("stale one", "N1", "stale_leader", "leader"),
        ("stale", "X", "stale_leader", "follower"),
    ] {
        let sender = Sender::new(request);
        sender.stores.fail_with(error);
        let report = sender.send(request);
        let expected = [
            format!("{first}_external_test"),
            format!("retry_{first}_{retry}_external_test"),
        ];
        assert_eq!(
            report.each(|at| at.context.request_source.clone()),
            expected
        );
    }
}

/// (client-go: TestStaleReadTryFollowerAfterTimeout)
#[test]
fn stale_read_try_follower_after_timeout() {
    let sender = Sender::new("");
    sender.stores.fail_with("D");
    sender.expect("stale T @1 stats", "1s 2S", "ok");
    sender.assert_counted_gets(2);
}

/// (client-go: TestDoNotTryUnreachableLeader)
#[test]
fn do_not_try_unreachable_leader() {
    check("stale T @2 lost1 | | 2S | ok");
}

/// (client-go: TestPreferLeader)
#[test]
fn prefer_leader() {
    let sender = Sender::new("");
    for (store, attempt) in [(1, "1L"), (2, "2R"), (3, "3R")] {
        sender.expect("prefer T", attempt, "ok");
        let store = sender.world.store(store);
        let now = sender.world.now();
        store.on_probed(Liveness::Unreachable, now);
    }
    sender.expect("prefer T", "", "again x");
}

/// The former leader passes health checks, and never responds. It is left after 50 s, not after ten
/// attempts. (client-go: TestLeaderStuck)
#[test]
fn leader_stuck() {
    let sender = Sender::new("");
    sender.stores.answer(|at| match at.store {
        1 => "H",
        2 => "",
        _ => "N2",
    });
    let began = sender.world.now();
    sender.expect("write", "1L 1L 2L", "ok rpc*2");
    let timeout = sender.world.cluster.call_options.config.requests.timeout;
    assert_eq!(sender.world.now().since(began), timeout * 2);
}
