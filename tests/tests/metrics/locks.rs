//! The metrics of heartbeats, fair locking and the lock resolver.

use std::time::Duration;

use tikv::request::Response;
use tikv::{Lock, TransactionClient};
use tikv_core::wire::Command;
use tikv_mock::Failure;
use tikv_proto::kvrpcpb;
use tikv_tests::kit::{add_rule, two_phase};

use super::scene::{Exporter, Scene, abort, reply, sleep_ms, writing};

scenarios!(
    heartbeats_are_recorded_until_the_lifetime_ends,
    fair_locks_are_counted_by_their_kind,
    the_resolver_counts_its_actions,
    abandoned_commits_are_resolved_in_counted_tasks,
    resolves_by_key_and_by_region_are_counted,
    cleanups_of_readers_are_counted_while_they_run,
);

const SECOND: Duration = Duration::from_secs(1);

async fn heartbeats_are_recorded_until_the_lifetime_ends(exporter: Exporter) {
    let mut scene = Scene::small().await;
    scene.config.txn.lock_ttl = 2 * SECOND;
    scene.config.txn.max_lock_ttl = 7 * SECOND / 2;
    let client = scene.client().await;
    let txn = client.begin_pessimistic().await.unwrap();
    txn.lock_keys(["a"]).await.unwrap();
    sleep_ms(4500).await;
    exporter.expect(&[
        (r#"txn_heart_beat_count{type="ok"}"#, 3),
        ("ttl_lifetime_reach_total", 1),
        ("txn_ttl_manager_count", 1),
    ]);
    assert!((3.5..4.5).contains(&exporter.sum("txn_ttl_manager_sum")));

    let response = kvrpcpb::TxnHeartBeatResponse {
        error: abort(),
        ..Default::default()
    };
    scene.fail_once("TxnHeartBeat", reply(Response::TxnHeartBeat(response)));
    let txn = client.begin_pessimistic().await.unwrap();
    txn.lock_keys(["b"]).await.unwrap();
    sleep_ms(1500).await;
    exporter.expect(&[(r#"txn_heart_beat_count{type="err"}"#, 1)]);
}

async fn fair_locks_are_counted_by_their_kind(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    let txn = client.begin_pessimistic().await.unwrap();
    let statement = txn.fair_locking().unwrap();
    client
        .transact(async |txn| txn.put("a", "2").await)
        .await
        .unwrap();
    assert!(
        txn.lock_keys(["a"])
            .await
            .unwrap()
            .max_conflict_ts()
            .is_some()
    );
    statement.retry().await.unwrap();
    txn.lock_keys(["a"]).await.unwrap();
    txn.lock_keys(["b", "c"]).await.unwrap();
    statement.finish().await.unwrap();
    // Not in a statement.
    txn.lock_keys(["d"]).await.unwrap();
    exporter.expect(&[
        (r#"aggressive_locking_count{type="new"}"#, 3),
        (
            r#"aggressive_locking_count{type="locked_with_conflict"}"#,
            1,
        ),
        (r#"aggressive_locking_count{type="derived"}"#, 1),
        (r#"aggressive_locking_count{type="non_force_lock"}"#, 2),
    ]);
}

#[track_caller]
fn expect_actions(exporter: &Exporter, expected: &[(&str, u64)]) {
    for (action, count) in expected {
        exporter.expect(&[(
            &format!(r#"lock_resolver_actions_total{{type="{action}"}}"#),
            *count,
        )]);
    }
}

async fn the_resolver_counts_its_actions(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    scene.cluster.leave_lock("a", SECOND);
    sleep_ms(1500).await;
    let snapshot = client.snapshot().await.unwrap();
    snapshot.batch_get(["a", "a2"]).await.unwrap();
    expect_actions(
        &exporter,
        &[
            ("resolve", 1),
            ("query_txn_status", 1),
            ("query_txn_status_rolled_back", 1),
            ("expired", 1),
        ],
    );
    exporter.expect(&[
        (r#"async_batch_get_total{result="lock_error"}"#, 1),
        (r#"async_batch_get_total{result="ok"}"#, 1),
    ]);

    scene.cluster.leave_lock("b", SECOND);
    sleep_ms(10).await;
    writing(&client, two_phase(), &["b"])
        .await
        .commit()
        .await
        .unwrap();
    let waits = exporter.sum(r#"lock_resolver_actions_total{type="not_expired"}"#) as u64;
    assert!(waits > 1);
    expect_actions(
        &exporter,
        &[("resolve_for_write", waits + 1), ("expired", 2)],
    );

    scene.cluster.leave_lock("c", SECOND);
    sleep_ms(10).await;
    client.locks().resolve(..).roll_back_open().await.unwrap();
    expect_actions(&exporter, &[("batch_resolve", 1)]);
}

async fn abandoned_commits_are_resolved_in_counted_tasks(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    let tasks = |task: &str| format!(r#"lock_resolver_async_running_tasks{{type="{task}"}}"#);
    // Only the primary key `a` is committed.
    let response = kvrpcpb::CommitResponse {
        error: abort(),
        ..Default::default()
    };
    let refusal = reply(Response::Commit(response));
    add_rule(&scene.cluster, move |request| match &request.message {
        Command::Commit(_) if request.keys != [tikv::Key::from("a")] => Some(refusal.clone()),
        Command::ResolveLock(_) => Some(Failure::Delay(SECOND)),
        _ => None,
    });
    writing(&client, two_phase(), &["a", "b"])
        .await
        .commit()
        .await
        .unwrap();
    sleep_ms(100).await;
    client.snapshot().await.unwrap().get("b").await.unwrap();
    sleep_ms(100).await;
    exporter.expect(&[
        (&tasks("read_resolve"), 1),
        (r#"lock_cleanup_task_total{type="commit"}"#, 1),
    ]);
    sleep_ms(1500).await;
    exporter.expect(&[(&tasks("read_resolve"), 0)]);
    expect_actions(
        &exporter,
        &[
            ("query_txn_status_committed", 1),
            ("query_resolve_locks", 1),
            ("query_resolve_lock_lite", 1),
        ],
    );

    writing(&client, two_phase().async_commit(true), &["b", "c"])
        .await
        .commit()
        .await
        .unwrap();
    sleep_ms(4000).await;
    // A slow check of the secondaries makes the reader back off.
    scene.fail_once("CheckSecondaryLocks", Failure::Delay(3 * SECOND));
    let read = async { client.snapshot().await?.get("c").await };
    let watch = async {
        sleep_ms(500).await;
        exporter.expect(&[(&tasks("check_secondaries"), 1)]);
        expect_actions(&exporter, &[("resolve_async_commit", 1)]);
    };
    assert!(tokio::join!(read, watch).0.unwrap().is_some());
    sleep_ms(2000).await;
    exporter.expect(&[
        (&tasks("check_secondaries"), 0),
        (&tasks("resolve_async_commit"), 0),
    ]);
}

/// Commits the first of these keys of a transaction, and returns the locks that the others keep.
async fn commit_primary(client: &TransactionClient, keys: &[&'static str], size: u64) -> Vec<Lock> {
    let start_ts = client.current_timestamp().await.unwrap();
    for key in keys.iter().copied() {
        let prewrite = kvrpcpb::PrewriteRequest {
            mutations: vec![kvrpcpb::Mutation {
                key: key.into(),
                value: "1".into(),
                ..Default::default()
            }],
            primary_lock: keys[0].into(),
            start_version: start_ts.as_u64(),
            lock_ttl: 3_000,
            txn_size: size,
            ..Default::default()
        };
        let reply = client.send(prewrite).to_key(key).await.unwrap();
        assert_eq!(reply.message.errors, []);
    }
    let commit = kvrpcpb::CommitRequest {
        start_version: start_ts.as_u64(),
        keys: vec![keys[0].into()],
        commit_version: client.current_timestamp().await.unwrap().as_u64(),
        ..Default::default()
    };
    client.send(commit).to_key(keys[0]).await.unwrap();
    let (mut scan, mut locks) = (client.locks().scan(..), Vec::new());
    while let Some(lock) = scan.try_next().await.unwrap() {
        locks.extend((lock.held_by() == start_ts).then_some(lock));
    }
    assert_eq!(locks.len(), keys.len() - 1);
    locks
}

const READ_TASKS: &str = r#"lock_resolver_async_running_tasks{type="read_resolve"}"#;

/// (client-go: TestBatchLiteResolveLocksByRegion, TestResolveLockWithTiKVSideAsync)
async fn resolves_by_key_and_by_region_are_counted(exporter: Exporter) {
    let mut scene = Scene::small().await;
    scene.config.txn.resolve_lock_lite_threshold = 8;
    let client = scene.client().await;
    scene.fail_all("ResolveLock", Failure::Delay(SECOND));
    let expect_requests = |all, lite| {
        expect_actions(
            &exporter,
            &[
                ("query_resolve_locks", all),
                ("query_resolve_lock_lite", lite),
            ],
        );
    };
    for (round, is_read) in [(1, false), (2, true)] {
        let mut locks = commit_primary(&client, &["a0", "a1", "a2", "b1"], 7).await;
        locks.extend(commit_primary(&client, &["c0", "c1"], 7).await);
        locks.extend(commit_primary(&client, &["c2", "c3"], 9).await);
        let now = client.current_timestamp().await.unwrap();
        let resolve = async {
            match is_read {
                true => {
                    client
                        .locks()
                        .resolve_for_read(now, locks)
                        .await
                        .unwrap()
                        .wait
                }
                false => client.locks().resolve_for_write(now, locks).await.unwrap(),
            }
        };
        // For a reader, one background task sends all four requests that resolve the locks. For a
        // writer, the call sends them and starts no task.
        let watch = async {
            sleep_ms(500).await;
            assert_eq!(exporter.sum(READ_TASKS) as u64, u64::from(is_read));
            sleep_ms(4000).await;
        };
        assert_eq!(tokio::join!(resolve, watch).0, None);
        assert_eq!(exporter.sum(READ_TASKS) as u64, 0);
        expect_requests(4 * round, 3 * round);
    }

    // A batch that meets the locks of a large transaction sends no list of keys.
    let keys = ["a0", "a1", "a2"];
    commit_primary(&client, &keys, 20).await;
    let snapshot = client.snapshot().await.unwrap();
    snapshot.batch_get(keys).await.unwrap();
    sleep_ms(2000).await;
    expect_requests(9, 6);
}

/// (client-go: TestTryAsyncResolve)
async fn cleanups_of_readers_are_counted_while_they_run(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    let mut met = Vec::new();
    for keys in [["a0", "a1"], ["a2", "a3"], ["a4", "a5"], ["a6", "a7"]] {
        met.push(commit_primary(&client, &keys, 2).await);
    }
    let (locks, now) = (client.locks(), client.current_timestamp().await.unwrap());
    scene.fail_all("ResolveLock", Failure::Delay(2 * SECOND));
    for running in 1..=3 {
        locks.resolve_for_read(now, met.remove(0)).await.unwrap();
        sleep_ms(500).await;
        exporter.expect(&[(READ_TASKS, running)]);
    }
    sleep_ms(250).await;
    for running in [2, 1, 0] {
        sleep_ms(500).await;
        exporter.expect(&[(READ_TASKS, running)]);
    }

    // A closed client starts none.
    client.close(SECOND).await;
    let refused = locks.resolve_for_read(now, met.remove(0)).await;
    assert_eq!(refused.unwrap_err(), tikv::Error::Closed);
    sleep_ms(500).await;
    exporter.expect(&[(READ_TASKS, 0)]);
}
