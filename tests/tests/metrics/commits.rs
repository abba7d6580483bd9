//! The metrics of commits.

use std::num::NonZeroUsize;
use std::time::Duration;

use tikv::buffer::FlagOp;
use tikv::request::Response;
use tikv::{RequestSource, Timestamp, TransactionOptions};
use tikv_mock::Failure;
use tikv_proto::{coprocessor, kvrpcpb};
use tikv_tests::kit::two_phase;

use super::scene::{Exporter, Scene, abort, reply, sleep_ms, writing};

scenarios!(
    txn_commit_counter,
    failed_commits_are_counted_by_their_protocol,
    steps_have_their_scope_and_regions,
    a_commit_records_its_assertions_and_waits,
    waits_for_the_clock_of_pd_are_recorded,
    flushes_are_recorded,
    the_sizes_of_groups_are_recorded,
    a_conflict_at_a_local_latch_is_counted,
    failed_rollbacks_without_a_commit_are_counted,
);

const SECOND: Duration = Duration::from_secs(1);

fn protocols() -> [TransactionOptions; 3] {
    [
        two_phase(),
        two_phase().async_commit(true),
        two_phase().one_pc(true),
    ]
}

/// (client-go: TestTxnCommitCounter)
async fn txn_commit_counter(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    let expected = [[1.0, 0.0, 0.0], [1.0, 1.0, 0.0], [1.0, 1.0, 1.0]];
    for ((options, key), expected) in protocols().into_iter().zip(["k", "k1", "k2"]).zip(expected) {
        writing(&client, options, &[key])
            .await
            .commit()
            .await
            .unwrap();
        let count = |name| exporter.sum(&format!(r#"{name}_txn_counter{{type="ok"}}"#));
        assert_eq!(["commit", "async_commit", "one_pc"].map(count), expected);
    }
}

async fn the_sizes_of_groups_are_recorded(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    client.put("a", "1").await.unwrap();
    assert_eq!(exporter.sum("txn_group_commit_calls_count"), 0.0);

    let client = client.with_group_commit();
    client.put("a", "2").await.unwrap();
    exporter.expect(&[
        ("txn_group_commit_calls_count", 1),
        ("txn_group_commit_calls_sum", 1),
    ]);

    let puts = (0..20).map(|n| client.put(format!("a{n}"), "3"));
    futures_util::future::try_join_all(puts).await.unwrap();
    let groups = exporter.sum("txn_group_commit_calls_count") as u64;
    assert!(groups < 10, "{groups}");
    exporter.expect(&[
        ("txn_group_commit_calls_sum", 21),
        // These two include the call without the option.
        (r#"one_pc_txn_counter{type="ok"}"#, groups + 1),
        (r#"calls_total{type="put"}"#, 22),
    ]);
}

async fn failed_commits_are_counted_by_their_protocol(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    let error = abort();
    scene.fail_once(
        "BatchRollback",
        reply(Response::BatchRollback(kvrpcpb::BatchRollbackResponse {
            error,
            ..Default::default()
        })),
    );
    for options in protocols() {
        let txn = writing(&client, options, &["a"]).await;
        client
            .transact(async |txn| txn.put("a", "2").await)
            .await
            .unwrap();
        assert!(txn.commit().await.unwrap_err().is_conflict());
    }
    sleep_ms(100).await;

    // A read after the safe window makes TiKV decline the commit in one phase.
    let txn = writing(&client, two_phase().one_pc(true), &["b"]).await;
    scene.fail_once("Prewrite", Failure::Delay(3 * SECOND));
    let read = async {
        sleep_ms(2500).await;
        client.snapshot().await?.get("b").await
    };
    tokio::try_join!(txn.commit(), read).unwrap();
    exporter.expect(&[
        (r#"commit_txn_counter{type="err"}"#, 1),
        (r#"async_commit_txn_counter{type="err"}"#, 1),
        (r#"one_pc_txn_counter{type="err"}"#, 1),
        (r#"one_pc_txn_counter{type="fallback"}"#, 1),
        (r#"commit_txn_counter{type="ok"}"#, 1),
        (r#"lock_cleanup_task_total{type="rollback"}"#, 1),
        ("txn_write_conflict_counter", 3),
    ]);
}

async fn steps_have_their_scope_and_regions(exporter: Exporter) {
    let scene = Scene::small().await;
    let general = scene.client().await;
    let internal = general.with_request_source(RequestSource::internal("gc"));
    scene.fail_all(
        "Coprocessor",
        reply(Response::Coprocessor(Default::default())),
    );
    for (client, scope) in [(general, "general"), (internal, "internal")] {
        let late = writing(&client, two_phase(), &["a"]).await;
        writing(&client, two_phase(), &["a", "a2", "b", "c"])
            .await
            .commit()
            .await
            .unwrap();
        late.commit().await.unwrap_err();
        sleep_ms(100).await;
        let txn = client.begin_pessimistic().await.unwrap();
        txn.get("c").await.unwrap();
        txn.batch_get(["a", "b"]).await.unwrap();
        txn.lock_keys(["a", "b"]).await.unwrap();
        txn.lock_keys(["c"]).shared().await.unwrap();
        let start_ts = txn.start_timestamp().into();
        txn.rollback().await.unwrap();

        let request = coprocessor::Request {
            start_ts,
            ..Default::default()
        };
        let mut replies = client.send(request).over(["a".."d"]).stream();
        while replies.try_next().await.unwrap().is_some() {}
        let regions = vec![Default::default(); 2];
        let batch = coprocessor::BatchRequest {
            start_ts,
            regions,
            ..Default::default()
        };
        // Only TiFlash serves it, but it is counted before it is sent.
        let _ = client
            .send(batch)
            .to_store(scene.store().0)
            .stream()
            .try_next()
            .await;

        for (step, regions) in [
            ("2pc_prewrite", 4),
            ("2pc_commit", 3),
            ("2pc_cleanup", 1),
            ("snapshot", 2),
            ("2pc_pessimistic_lock", 3),
            ("2pc_pessimistic_rollback", 3),
            ("coprocessor", 3),
            ("batch_coprocessor", 2),
        ] {
            let series = format!(r#"txn_regions_num_sum{{type="{step}",scope="{scope}"}}"#);
            exporter.expect(&[(&series, regions)]);
        }
        for call in [
            "get",
            "batch_get",
            "lock_keys",
            "shared_lock_keys",
            "rollback",
        ] {
            let series =
                format!(r#"txn_cmd_duration_seconds_count{{type="{call}",scope="{scope}"}}"#);
            exporter.expect(&[(&series, 1)]);
        }
        exporter.expect(&[
            (&format!(r#"txn_write_kv_num_sum{{scope="{scope}"}}"#), 5),
            (
                &format!(r#"txn_write_size_bytes_sum{{scope="{scope}"}}"#),
                11,
            ),
        ]);
    }
    exporter.expect(&[
        (
            r#"source_request_seconds_count{type="Get",source="unknown",scope="false"}"#,
            1,
        ),
        (
            r#"source_request_seconds_count{type="Get",source="leader_internal_gc",scope="true"}"#,
            1,
        ),
        (r#"request_seconds_count{type="Cop"}"#, 6),
    ]);
}

async fn a_commit_records_its_assertions_and_waits(exporter: Exporter) {
    let mut scene = Scene::small().await;
    scene.config.txn.local_latches = NonZeroUsize::new(100);
    scene.config.txn.commit_concurrency = 1;
    let client = scene.client().await;
    scene.cluster.put("c", "0");
    let txn = writing(&client, two_phase(), &["a", "b"]).await;
    for (key, assertion) in [
        (b"c", FlagOp::SetAssertExist),
        (b"d", FlagOp::SetAssertNotExist),
        (b"e", FlagOp::SetAssertUnknown),
    ] {
        txn.buffer()
            .put_with_flags(key, b"1", &[assertion])
            .unwrap();
    }
    scene.cluster.fail_next("b", Failure::DiskFull);
    txn.commit().await.unwrap();
    exporter.expect(&[
        (r#"prewrite_assertion_count{type="none"}"#, 2),
        (r#"prewrite_assertion_count{type="exist"}"#, 1),
        (r#"prewrite_assertion_count{type="not-exist"}"#, 1),
        (r#"prewrite_assertion_count{type="unknown"}"#, 1),
        ("local_latch_wait_seconds_count", 1),
        ("txn_commit_backoff_count_sum", 1),
    ]);
    let backoff = exporter.sum(r#"backoff_seconds_sum{type="tikvDiskFull"}"#);
    assert!(backoff > 0.1 && exporter.sum("txn_commit_backoff_seconds_sum") == backoff);
    // The last region had to wait for the one before it.
    assert!(exporter.sum("batch_executor_token_wait_duration_sum") > backoff * 1e9);
}

async fn waits_for_the_clock_of_pd_are_recorded(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    // The samples so far of both histograms, for commits that succeed and that fail.
    for (ahead_ms, max_lag, is_ok, samples) in [
        (0, SECOND, true, [0.0, 0.0]),
        (200, SECOND, true, [1.0, 0.0]),
        (10_000, SECOND, false, [1.0, 1.0]),
        (200, Duration::ZERO, false, [1.0, 2.0]),
    ] {
        let txn = writing(&client, two_phase(), &["a"]).await;
        let after = Timestamp::new(txn.start_timestamp().physical_ms() + ahead_ms, 0);
        txn.set_commit_after(after, max_lag);
        assert_eq!(txn.commit().await.is_ok(), is_ok);
        for name in ["wait_seconds", "attempt"] {
            let count = |result| {
                exporter.sum(&format!(
                    r#"txn_lag_commit_ts_{name}_count{{result="{result}"}}"#
                ))
            };
            assert_eq!(["ok", "err"].map(count), samples, "{name}, {ahead_ms} ms");
        }
    }
    let backoffs = exporter.sum(r#"backoff_seconds_count{type="commitTSLag"}"#) as u64;
    exporter.expect(&[
        (
            r#"txn_lag_commit_ts_attempt_count_sum{result="ok"}"#,
            backoffs + 1,
        ),
        (r#"txn_lag_commit_ts_attempt_count_sum{result="err"}"#, 2),
    ]);
    let waited = exporter.sum(r#"txn_lag_commit_ts_wait_seconds_sum{result="ok"}"#);
    assert!((0.1..0.6).contains(&waited), "{waited}");

    // Too large a lag in the other modes, and a wait that ends with the timeout.
    let both = TransactionOptions::optimistic;
    for (options, ahead_ms, failures) in [
        (both(), 10_000, 3),
        (both().causal_consistency(true), 10_000, 4),
        (two_phase(), 900, 5),
    ] {
        let txn = writing(&client, options, &["a"]).await;
        let after = Timestamp::new(txn.start_timestamp().physical_ms() + ahead_ms, 0);
        txn.set_commit_after(after, SECOND);
        txn.set_timeout(SECOND / 4);
        txn.commit().await.unwrap_err();
        sleep_ms(2000).await;
        for name in ["wait_seconds", "attempt"] {
            let series = |result| format!(r#"txn_lag_commit_ts_{name}_count{{result="{result}"}}"#);
            exporter.expect(&[(&series("ok"), 1), (&series("err"), failures)]);
        }
    }
}

async fn flushes_are_recorded(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    let txn = writing(
        &client,
        TransactionOptions::pipelined().write_throttle(0.5),
        &["a", "b"],
    )
    .await;
    txn.flush().await.unwrap();
    txn.put("c", "1").await.unwrap();
    txn.commit().await.unwrap();
    sleep_ms(100).await;
    exporter.expect(&[
        ("pipelined_flush_len_count", 2),
        ("pipelined_flush_len_sum", 3),
        (r#"txn_regions_num_sum{type="2pc_prewrite"}"#, 3),
        (r#"txn_regions_num_sum{type="2pc_commit"}"#, 3),
        (r#"txn_regions_num_count{type="2pc_commit"}"#, 1),
    ]);
    // Its commit has only the primary key, which is not the size of the transaction.
    let commits = exporter.scrape().sum("txn_write_kv_num_count");
    assert_eq!(commits.unwrap_or_default(), 0.0);
}

async fn a_conflict_at_a_local_latch_is_counted(exporter: Exporter) {
    let mut scene = Scene::small().await;
    scene.config.txn.local_latches = NonZeroUsize::new(100);
    let client = scene.client().await;
    let late = writing(&client, two_phase(), &["a"]).await;
    let first = writing(&client, two_phase(), &["a"]).await;
    first.commit().await.unwrap();
    assert!(late.commit().await.unwrap_err().is_conflict());
    exporter.expect(&[
        ("txn_write_conflict_counter", 1),
        (r#"txn_regions_num_count{type="2pc_prewrite"}"#, 1),
    ]);
}

async fn failed_rollbacks_without_a_commit_are_counted(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    let txn = writing(&client, TransactionOptions::pessimistic(), &["a"]).await;
    let refusal = kvrpcpb::PessimisticRollbackResponse {
        errors: vec![*abort().unwrap()],
        ..Default::default()
    };
    scene.fail_all(
        "PessimisticRollback",
        reply(Response::PessimisticRollback(refusal)),
    );
    txn.rollback().await.unwrap();

    let txn = writing(&client, TransactionOptions::pipelined(), &["b"]).await;
    txn.flush().await.unwrap();
    let refusal = kvrpcpb::ResolveLockResponse {
        error: abort(),
        ..Default::default()
    };
    scene.fail_all("ResolveLock", reply(Response::ResolveLock(refusal)));
    txn.rollback().await.unwrap();
    sleep_ms(100).await;
    exporter.expect(&[(r#"lock_cleanup_task_total{type="rollback"}"#, 2)]);
}
