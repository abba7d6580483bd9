//! Stores of each version.

use tikv_core::wire::{Command, Response};
use tikv_proto::kvrpcpb::{self, Op};

use super::on;
use crate::cluster::request_hook::Failure;
use crate::cluster::tests::{NOW, TestCluster, mutation, put, ts};
use crate::cluster::version::ServerVersion;
use crate::cluster::{ClusterState, Config};
use crate::request;

/// Sends a request to the leader and returns the response of the same name.
macro_rules! ask {
    ($b:expr, $call:ident, $message:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        let (context, store) = $b.to(b"k");
        #[allow(clippy::needless_update)] // Some requests have no other field.
        let request = kvrpcpb::$message { context, $($field: $value,)* ..Default::default() };
        match request::handle_store_request(&mut $b.cluster, NOW, store, Command::$call(request)) {
            Ok(Response::$call(response)) => response,
            other => panic!("{other:?}"),
        }
    }};
}

fn violation(b: &TestCluster) -> &str {
    let first = b.cluster.protocol_violations().first();
    first.map_or("", |violation| &violation.text)
}

fn share(b: &mut TestCluster) -> kvrpcpb::PessimisticLockResponse {
    ask!(
        b,
        PessimisticLock,
        PessimisticLockRequest {
            mutations: vec![mutation(Op::SharedPessimisticLock, b"k", b"")],
            primary_lock: "p".into(),
            start_version: 5,
            for_update_ts: 5,
        }
    )
}

#[test]
fn a_shared_lock_is_a_violation_before_8_5_6() {
    let mut old = on("8.5.5");
    assert!(share(&mut old).errors[0].abort.contains("would panic"));
    assert_eq!(violation(&old), "a shared lock makes TiKV 8.5.5 exit");

    let mut new = on("8.5.6");
    assert_eq!((share(&mut new).errors, violation(&new)), (vec![], ""));

    let mut mixed = on("8.5.6");
    mixed
        .cluster
        .set_store_version(3, ServerVersion::of("8.5.5"));
    assert_eq!(share(&mut mixed).errors, []);
    assert!(violation(&mixed).contains("replicated to store 3"));
}

#[test]
fn an_old_store_empties_the_row_of_a_shared_lock() {
    for flushes in [false, true] {
        let mut b = on("8.5.5");
        b.write(b"k", b"row", 1, 2);
        let mutations = vec![mutation(Op::SharedLock, b"k", b"")];
        let errors = match flushes {
            true => {
                let flushed = ask!(
                    b,
                    Flush,
                    FlushRequest {
                        mutations: mutations,
                        primary_key: "k".into(),
                        start_ts: 5,
                        generation: 1,
                    }
                );
                flushed.errors
            }
            false => {
                let prewritten = ask!(
                    b,
                    Prewrite,
                    PrewriteRequest {
                        mutations: mutations,
                        primary_lock: "k".into(),
                        start_version: 5,
                    }
                );
                prewritten.errors
            }
        };
        assert_eq!(errors, []);
        b.must_commit(b"k", 5, 6);
        b.must_get(b"k", 7, b"");
        assert!(violation(&b).contains("empty value"));
    }
}

#[test]
fn a_pipelined_transaction_is_a_violation_before_8_5_2() {
    for (version, is_safe) in [("8.5.1", false), ("8.5.2", true)] {
        let mut b = on(version);
        ask!(b, BroadcastTxnStatus, BroadcastTxnStatusRequest {});
        assert_eq!(violation(&b).is_empty(), is_safe, "{version}");
    }
}

#[test]
fn unknown_fields_are_ignored() {
    for (version, commit_ts, deletes) in [
        ("8.5.5", 0, false),
        ("8.5.7", 2, false),
        ("master", 2, true),
    ] {
        let mut b = on(version);
        b.write(b"k", b"v", 1, 2);
        let one = ask!(
            b,
            Get,
            GetRequest {
                key: "k".into(),
                version: 3,
                need_commit_ts: true
            }
        );
        let many = ask!(
            b,
            BatchGet,
            BatchGetRequest {
                keys: vec!["k".into()],
                version: 3,
                need_commit_ts: true
            }
        );
        assert_eq!(
            (one.commit_ts, many.pairs[0].commit_ts),
            (commit_ts, commit_ts),
            "{version}"
        );

        ask!(
            b,
            RawPut,
            RawPutRequest {
                key: "k".into(),
                value: "1".into()
            }
        );
        let swap = ask!(
            b,
            RawCompareAndSwap,
            RawCasRequest {
                key: "k".into(),
                previous_value: "1".into(),
                delete: true
            }
        );
        let left = ask!(b, RawGet, RawGetRequest { key: "k".into() });
        assert_eq!((swap.succeed, left.not_found), (true, deletes), "{version}");
        assert_eq!(violation(&b).is_empty(), deletes, "{version}");

        let mut limited = Command::Coprocessor(tikv_proto::coprocessor::Request {
            max_keys_read: 1,
            paging_size_bytes: 1,
            ..Default::default()
        });
        b.cluster.adapt_request(NOW, 1, &mut limited);
        assert_eq!(limited != Command::Coprocessor(Default::default()), deletes);
    }
}

#[test]
fn a_release_names_a_missing_lock_only_in_text() {
    for (version, has_details) in [("8.5.7", false), ("master", true)] {
        let mut b = on(version);
        let response = ask!(
            b,
            Commit,
            CommitRequest {
                keys: vec!["k".into()],
                start_version: 5,
                commit_version: 6,
                commit_role: kvrpcpb::CommitRole::Secondary.into(),
            }
        );
        let error = response.error.expect("there is no lock");
        assert!(error.retryable.contains("TxnLockNotFound"));
        assert_eq!(error.txn_lock_not_found.is_some(), has_details);
        assert_eq!(error.debug_info.is_some(), has_details);
    }
}

#[test]
fn a_timestamp_ahead_of_pd_is_refused_from_8_5_7() {
    for (version, is_refused) in [("8.5.6", false), ("8.5.7", true)] {
        let mut b = on(version);
        let response = ask!(
            b,
            ScanLock,
            ScanLockRequest {
                max_version: ts(NOW + 1, 0)
            }
        );
        assert_eq!(response.region_error.is_some(), is_refused, "{version}");
    }
}

#[test]
fn a_lock_is_listed_twice_during_a_transfer_before_8_5_3() {
    for (version, listed) in [("8.5.2", 2), ("8.5.3", 1)] {
        let mut b = on(version);
        b.must_lock(b"k", b"k", 5, 5);
        let scan = |b: &mut TestCluster| {
            ask!(b, ScanLock, ScanLockRequest { max_version: 9 })
                .locks
                .len()
        };
        assert_eq!(scan(&mut b), 1);
        let region = b.route(b"").0.region_id;
        b.cluster.set_transferring(region, true);
        assert_eq!(scan(&mut b), listed, "{version}");
    }
}

#[test]
fn a_latest_read_skips_a_one_phase_commit_before_8_5_2() {
    for (version, waits) in [("8.5.1", false), ("8.5.2", true)] {
        let mut b = on(version);
        let region = b.route(b"").0.region_id;
        b.cluster.pause_apply(region);
        ask!(
            b,
            Prewrite,
            PrewriteRequest {
                mutations: vec![put(b"k", b"v")],
                primary_lock: "k".into(),
                start_version: 5,
                try_one_pc: true,
            }
        );
        assert_eq!(b.get(b"k", u64::MAX).error.is_some(), waits, "{version}");
    }
}

#[test]
fn a_snapshot_timeout_aborts_a_write_without_effect() {
    let mut b = on("master");
    b.cluster.fail_next(&"k".into(), Failure::SnapshotTimeout);
    let response = ask!(
        b,
        Prewrite,
        PrewriteRequest {
            mutations: vec![put(b"k", b"v")],
            primary_lock: "k".into(),
            start_version: 5,
        }
    );
    assert!(response.errors[0].abort.contains("Timeout"));
    b.must_unlocked(b"k");
}

#[test]
fn stores_report_their_version_unless_a_text_is_set() {
    let reported = |cluster: &ClusterState| -> Vec<String> {
        let stores = cluster.store_ids().filter_map(|id| cluster.store(id));
        stores.map(|store| store.meta.version.clone()).collect()
    };
    let mut cluster = on("8.5.0").cluster;
    cluster.add_store(NOW);
    assert!(cluster.upgrade_store(NOW, 1, ServerVersion::MASTER));
    assert!(cluster.report_store_version(2, "nightly"));
    assert!(!cluster.upgrade_store(NOW, 99, ServerVersion::MASTER));
    assert_eq!(
        reported(&cluster),
        ["9.0.0-beta.2", "nightly", "8.5.0", "8.5.0"]
    );
    assert_eq!(cluster.store_version(2), ServerVersion::of("8.5.0"));
    cluster.upgrade(NOW, ServerVersion::of("8.5.7"));
    cluster.add_store(NOW);
    assert_eq!(reported(&cluster), ["8.5.7"; 5]);

    let config = Config {
        store_version: "10.1.0".into(),
        ..Config::default()
    };
    let mut cluster = ClusterState::new(config, NOW);
    cluster.set_server_version(ServerVersion::of("8.5.7"));
    assert_eq!(reported(&cluster), ["10.1.0"; 3]);
}
