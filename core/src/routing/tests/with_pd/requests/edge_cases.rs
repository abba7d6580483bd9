//! The attempts of a request in cases that client-go's tables lack: stores that failed earlier,
//! errors that repeat, and fallbacks to the leader.

use super::*;

#[test]
fn unreachable_stores_are_skipped() {
    check(
        "
        mixed lost2    |   | 1L    | ok
        mixed lost1    |   | 2R    | ok
        follower lost2 |   | 3R    | ok
        read lost1     |   | 2L    | ok
        stale @2 lost1 |   | 2S    | ok
        stale @2 lost1 | X | 2S 2S | ok
        ",
    );
}

#[test]
fn later_requests_avoid_a_store_only_if_it_failed_its_health_check() {
    check(
        "
        follower  | D    | 2R 3R    | ok lost*1
        +follower |      | 3R       | ok
        mixed     | D    | 1L 2R    | ok lost*1
        +mixed    |      | 2R       | ok
        read      | D!   | 1L 1L    | ok rpc*1
        +read     |      | 1L       | ok
        read      | D,N1 | 1L 2L 3L | ok lost*1
        read      | D,N  | 1L 2L 3L | ok lost*1 rs*1
        +read     |      | 3L       | ok
        read      | D,D  | 1L 2L 3L | ok lost*2
        +read     |      | 3L       | ok
        +read     | N1   | 3L       | again x
        ",
    );
}

/// The caller's limit for an attempt says nothing about the health of a store.
#[test]
fn attempt_timeouts_of_reads_leave_the_region_valid() {
    check(
        "
        read T     | D,D,D | 1L 2R 3R | again
        +read      |       | 1L       | ok
        follower T | D,D,D | 2R 3R 1L | again
        mixed T    | D,D,D | 1L 2R 3R | again
        stale T    | D,D,D | 1s 2S 3S | again
        write T    | D!    | 1L 1L    | ok rpc*1
        ",
    );
}

#[test]
fn only_a_replica_read_at_a_follower_falls_back_to_the_leader() {
    check(
        "
        read     | N,Witness | 1L 2L | again:peer_is_witness rs*1 x
        read     | N,F       | 1L 2L | failed:flashback_in_progress rs*1
        stale    | F         | 1s    | failed:flashback_in_progress
        stale @2 | F         | 2S 1s | ok
        stale @2 | M         | 2S 1s | ok x
        ",
    );
}

#[test]
fn repeated_errors_and_circular_leader_hints_cause_a_backoff() {
    check(
        "
        read | K,K,K             | 1L 1L 1L 1L          | ok miss*2
        read | U,U               | 1L 1L 1L             | ok miss*1
        read | N2,N1,N2,N1,N2,N1 | 1L 2L 1L 2L 1L 2L 3L | ok rs*1
        ",
    );
}

#[test]
fn a_request_tries_another_replica_after_ten_timeouts_at_a_live_store() {
    let errors = ["D!"; 10].join(",");
    let attempts = "1L ".repeat(10);
    check(&format!("write | {errors} | {attempts}2L | ok rpc*10"));
}

#[test]
fn a_hint_gives_an_exhausted_leader_one_more_attempt() {
    let errors = "K,".repeat(10);
    let attempts = "1L ".repeat(10);
    check(&format!(
        "write | {errors}N1,K | {attempts}2L 1L 3L | ok miss*10"
    ));
}

#[test]
fn a_hint_to_an_unknown_peer_ends_the_request() {
    let sender = Sender::new("");
    let region = sender.world.locate("key");
    sender.stores.fail_with("N4");
    sender.expect("read", "1L", "again:not_leader x");
    assert_eq!(region.invalid_reason(), Some(InvalidReason::StoreNotFound));
}

#[test]
fn an_invalid_region_gets_no_request() {
    let sender = Sender::new("");
    let region = sender.world.locate("key");
    region.invalidate(InvalidReason::Other, sender.world.now());
    let report = sender.send_to(&region, "read");
    assert_eq!(report.mismatch("", "again x"), None);
}

#[test]
fn a_leader_is_avoided_above_the_busy_threshold() {
    for (wait_ms, attempts) in [(10, "1L"), (11, "2R")] {
        let sender = Sender::new("");
        let wait = Duration::from_millis(wait_ms);
        let now = sender.world.now();
        sender.world.store(1).set_estimated_wait(wait, now);
        sender.expect("read thr10", attempts, "ok");
    }
}

#[test]
fn the_first_peer_is_known_to_lead_once_it_has_served_a_request() {
    let sender = Sender::new("");
    let region = sender.world.locate("key");
    region.set_flag(Flag::Leaderless);
    assert_eq!(sender.send_to(&region, "read").mismatch("1L", "ok"), None);
    assert!(region.has_leader());
}

#[test]
fn only_leader_requests_with_another_replica_are_forwarded() {
    check(
        "
        follower fwd | D | 2R 3R | ok lost*1
        read fwd one | D | 1L    | again lost*1 x
        ",
    );
}

/// A leader that is reached again gets requests directly, and one that fails for good counts as
/// failed.
#[test]
fn forwarding_ends_with_the_outage() {
    let sender = Sender::new("fwd");
    let region = sender.world.locate("key");
    let leader = sender.world.store(1);
    sender.stores.fail_with("D");
    sender.expect("write", "1L 2>1L", "ok lost*1");
    assert_eq!((leader.fail_epoch(), region.proxy_index()), (0, Some(1)));
    sender.restart();
    sender.expect("write", "1L", "ok");
    assert_eq!(region.proxy_index(), None);
    sender.stores.fail_with("D,D,D");
    sender.expect("write", "1L 2>1L 3>1L", "again lost*3 x");
    assert_eq!(leader.fail_epoch(), 1);
}
