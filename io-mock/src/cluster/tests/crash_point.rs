//! The state after an interrupted write.

use tikv_core::wire::Command;
use tikv_proto::kvrpcpb;

use crate::cluster::error::GrpcCode;
use crate::cluster::store::{CrashKind, CrashPoint};
use crate::cluster::tests::{NOW, TestCluster, put};
use crate::request;

const POINTS: [(CrashPoint, bool, bool); 5] = [
    (CrashPoint::BeforePropose, false, false),
    (CrashPoint::Proposed { survives: false }, false, false),
    (CrashPoint::Proposed { survives: true }, true, false),
    (CrashPoint::Applied, true, false),
    (CrashPoint::Answered, true, true),
];

#[test]
fn interrupted_write_reaches_its_crash_point() {
    for (point, happened, answered) in POINTS {
        let mut b = TestCluster::new();
        let request = kvrpcpb::PrewriteRequest {
            context: b.to(b"k").0,
            mutations: vec![put(b"k", b"v")],
            primary_lock: "k".into(),
            start_version: 5,
            ..Default::default()
        };
        b.cluster
            .crash_next_write_at(1, CrashKind::StoreCrash, point);
        let get = kvrpcpb::GetRequest {
            context: b.to(b"k").0,
            version: 3,
            ..Default::default()
        };
        request::handle_store_request(&mut b.cluster, NOW, 1, get.into())
            .expect("a read does not kill it");
        let answer = request::handle_store_request(&mut b.cluster, NOW, 1, Command::from(request));
        assert_eq!(answer.is_ok(), answered, "{point:?}");
        if let Err(error) = answer {
            assert_eq!(error.code, GrpcCode::Unavailable);
        }
        assert!(!b.cluster.is_up(1));
        let id = b.to(b"k").0.expect("a context").region_id;
        assert!(b.cluster.elect(NOW, id, 2));
        assert_eq!(b.lock_of(b"k").is_some(), happened, "{point:?}");
        // Only one write is interrupted.
        b.cluster.start_store(NOW, 1);
        b.cluster.transfer_leader(NOW, id, 1);
        b.must_prewrite_put(b"l", b"v", b"l", 7);
        b.must_locked(b"l", 7);
    }
}

#[test]
fn a_raw_write_takes_effect_after_a_crash_only_if_its_proposal_survives() {
    let requests: [fn(&TestCluster) -> Command; 4] = [
        |b| {
            let request = kvrpcpb::RawPutRequest {
                context: b.to(b"k").0,
                key: "k".into(),
                value: "new".into(),
                ..Default::default()
            };
            request.into()
        },
        |b| {
            let request = kvrpcpb::RawDeleteRequest {
                context: b.to(b"k").0,
                key: "k".into(),
                ..Default::default()
            };
            request.into()
        },
        |b| {
            let request = kvrpcpb::RawCasRequest {
                context: b.to(b"k").0,
                key: "k".into(),
                previous_value: "old".into(),
                value: "new".into(),
                ..Default::default()
            };
            request.into()
        },
        |b| {
            let request = kvrpcpb::RawDeleteRangeRequest {
                context: b.to(b"k").0,
                start_key: "k".into(),
                end_key: "l".into(),
                ..Default::default()
            };
            request.into()
        },
    ];
    for request in requests {
        for survives in [false, true] {
            let mut b = TestCluster::new();
            let old = kvrpcpb::RawPutRequest {
                context: b.to(b"k").0,
                key: "k".into(),
                value: "old".into(),
                ..Default::default()
            };
            b.cluster.raw_put(NOW, 1, old);
            let command = request(&b);
            let label = command.label();
            b.cluster.crash_next_write_at(
                1,
                CrashKind::StoreCrash,
                CrashPoint::Proposed { survives },
            );
            assert!(request::handle_store_request(&mut b.cluster, NOW, 1, command).is_err());
            b.cluster.start_store(NOW, 1);
            let get = kvrpcpb::RawGetRequest {
                context: b.to(b"k").0,
                key: "k".into(),
                ..Default::default()
            };
            let value = b.cluster.raw_get(NOW, 1, get).value;
            assert_eq!(value != "old", survives, "{label}");
        }
    }
}

#[test]
fn restart_clears_the_txn_status_cache() {
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 5, 5);
    b.cluster
        .set_safe_ts(b.to(b"k").0.expect("a context").region_id, 3);
    let before = b.cluster.next_health_feedback(1).expect("a store");
    b.cluster.stop_store(1);
    b.cluster.start_store(NOW + 10_000, 1);
    b.must_unlocked(b"k");
    let after = b.cluster.next_health_feedback(1).expect("a store");
    assert!(after.feedback_seq_no >= before.feedback_seq_no + 10_000);
}

#[test]
fn step_down_in_a_write_returns_stale_command() {
    for (point, happened, answered) in POINTS {
        let mut b = TestCluster::new();
        let request = kvrpcpb::PrewriteRequest {
            context: b.to(b"k").0,
            mutations: vec![put(b"k", b"v")],
            primary_lock: "k".into(),
            start_version: 5,
            ..Default::default()
        };
        b.cluster
            .crash_next_write_at(1, CrashKind::LeaderStepDown, point);
        let answer = request::handle_store_request(&mut b.cluster, NOW, 1, Command::from(request));
        let answer = answer.expect("the store lives");
        let error = request::region_error(&answer).cloned();
        assert_eq!(error.is_none(), answered, "{point:?}");
        if let Some(error) = error {
            let early = point == CrashPoint::BeforePropose;
            assert_eq!(error.not_leader.is_some(), early, "{error:?}");
            assert_eq!(error.stale_command.is_some(), !early, "{error:?}");
        }
        let region = b.cluster.regions().iter().next().expect("a region");
        let id = region.meta.id;
        assert_eq!(region.leader, None);
        assert!(b.cluster.elect(NOW, id, 2));
        assert_eq!(b.lock_of(b"k").is_some(), happened, "{point:?}");
    }
}

#[test]
fn a_write_without_a_proposal_gets_no_region_error_from_a_crash_point() {
    let conflict: fn(&TestCluster) -> Command = |b| {
        let request = kvrpcpb::PrewriteRequest {
            context: b.to(b"k").0,
            mutations: vec![put(b"k", b"v")],
            primary_lock: "k".into(),
            start_version: 6,
            ..Default::default()
        };
        request.into()
    };
    let committed_before: fn(&TestCluster) -> Command = |b| {
        let request = kvrpcpb::CommitRequest {
            context: b.to(b"k").0,
            keys: vec!["k".into()],
            start_version: 5,
            commit_version: 8,
            ..Default::default()
        };
        request.into()
    };
    for command in [conflict, committed_before] {
        let mut b = TestCluster::new();
        b.must_prewrite_put(b"k", b"v", b"k", 5);
        b.must_commit(b"k", 5, 8);
        let command = command(&b);
        b.cluster
            .crash_next_write_at(1, CrashKind::LeaderStepDown, CrashPoint::Applied);
        let answer = request::handle_store_request(&mut b.cluster, NOW, 1, command);
        let answer = answer.expect("an answer");
        assert_eq!(request::region_error(&answer), None, "{}", answer.label());
    }
}

#[test]
fn restart_resets_the_safe_ts() {
    let mut b = TestCluster::new();
    let id = b.to(b"k").0.expect("a context").region_id;
    b.cluster.set_safe_ts(id, 10);
    b.cluster.stop_store(2);
    b.cluster.start_store(NOW, 2);
    let known = |b: &TestCluster, store| b.cluster.region(id).expect("a region").safe_ts_on(store);
    assert_eq!((known(&b, 2), known(&b, 3)), (0, 10));
    b.cluster.set_safe_ts(id, 11);
    assert_eq!((known(&b, 2), known(&b, 3)), (11, 11));
}
