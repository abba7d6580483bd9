//! The results under which calls are counted.

use std::num::NonZeroU32;
use std::time::Duration;

use futures_util::FutureExt;
use tikv::{Error, TransactionOptions};
use tikv_mock::Failure;
use tokio::time::timeout;

use super::scene::{Exporter, Scene, sleep_ms};

scenarios!(
    calls_are_counted_by_their_results,
    a_timeout_behind_a_lock_is_a_conflict,
    an_outage_is_not_blamed_on_the_closure,
    a_slow_call_that_is_dropped_is_a_timeout,
    a_call_that_is_dropped_behind_a_lock_is_no_timeout,
    the_steps_of_a_call_are_not_counted,
    raw_calls_have_their_types_and_sizes,
    refusals_are_counted_by_their_limit,
);

const SHORT: Duration = Duration::from_millis(300);
const SECOND: Duration = Duration::from_secs(1);

async fn calls_are_counted_by_their_results(exporter: Exporter) {
    let scene = Scene::small().await;
    let (client, raw) = (scene.client().await, scene.raw_client().await);
    sleep_ms(10).await;
    exporter.expect(&[
        (r#"calls_total{type="commit",result="undetermined"}"#, 0),
        (r#"calls_total{type="raw_get",result="timeout"}"#, 0),
    ]);

    let (first, second) = (client.begin().await.unwrap(), client.begin().await.unwrap());
    first.put("a", "1").await.unwrap();
    second.put("a", "2").await.unwrap();
    first.commit().await.unwrap();
    second.commit().await.unwrap_err();
    let own = async |_| Err::<(), _>(Error::protocol("of the application"));
    client.transact(own).await.unwrap_err();
    client
        .transact(async |txn| txn.get("a").await)
        .await
        .unwrap();
    let snapshot = client.snapshot().await.unwrap();
    assert!(snapshot.get("b").now_or_never().is_none());
    snapshot.scan(..).into_vec().await.unwrap();
    raw.put("r", "1").await.unwrap();
    raw.put(vec![1; 100_000], "1").await.unwrap_err();
    raw.checksum(..).await.unwrap();
    client.regions().stores().await.unwrap();

    let txn = client.begin().await.unwrap();
    txn.put("a", "3").await.unwrap();
    txn.set_timeout(SHORT);
    let slow = Failure::Delay(Duration::from_secs(5));
    scene.cluster.fail_next("a", slow);
    assert!(txn.commit().await.unwrap_err().is_undetermined());
    exporter.expect(&[
        (r#"calls_total{type="connect",result="ok"}"#, 2),
        (r#"calls_total{type="commit",result="ok"}"#, 2),
        (r#"calls_total{type="commit",result="conflict"}"#, 1),
        (r#"calls_total{type="commit",result="undetermined"}"#, 1),
        (r#"calls_total{type="transact",result="invalid"}"#, 1),
        (r#"calls_total{type="transact",result="ok"}"#, 1),
        (r#"calls_total{type="get",result="ok"}"#, 1),
        (r#"calls_total{type="get",result="dropped"}"#, 1),
        (r#"calls_total{result="dropped"}"#, 1),
        (r#"calls_total{type="raw_put",result="ok"}"#, 1),
        (r#"calls_total{type="raw_put",result="invalid"}"#, 1),
        (r#"calls_total{type="raw_checksum",result="ok"}"#, 1),
        (r#"calls_total{type="stores",result="ok"}"#, 1),
    ]);
}

async fn a_timeout_behind_a_lock_is_a_conflict(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await.with_timeout(SHORT);
    scene.cluster.leave_lock("a", Duration::from_secs(600));
    let write = async |txn: tikv::Transaction| txn.put("a", "1").await;
    client.transact(write).await.unwrap_err();
    let options = TransactionOptions::pessimistic();
    client.transact_with(options, write).await.unwrap_err();
    exporter.expect(&[
        (r#"calls_total{type="transact",result="conflict"}"#, 2),
        (r#"calls_total{type="lock_keys",result="conflict"}"#, 1),
        (r#"calls_total{result="timeout"}"#, 0),
    ]);
}

async fn an_outage_is_not_blamed_on_the_closure(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    let (store, _) = scene.served.stores().next().unwrap();
    scene.served.stop_store(store).await;
    let read = async |txn: tikv::Transaction| txn.get("a").await;
    client.with_timeout(SHORT).transact(read).await.unwrap_err();
    let patient = client.with_timeout(Duration::from_secs(3600));
    let patient = patient.with_backoff_weight(std::num::NonZeroU32::MIN);
    patient.transact(read).await.unwrap_err();
    exporter.expect(&[
        (r#"calls_total{type="transact",result="timeout"}"#, 1),
        (r#"calls_total{type="transact",result="unavailable"}"#, 1),
        (r#"calls_total{type="get",result="timeout"}"#, 1),
        (r#"calls_total{result="invalid"}"#, 0),
    ]);
}

async fn a_slow_call_that_is_dropped_is_a_timeout(exporter: Exporter) {
    let scene = Scene::small().await;
    let (client, raw) = (scene.client().await, scene.raw_client().await);
    let snapshot = client.snapshot().await.unwrap();
    let txn = client.begin().await.unwrap();
    txn.put("a", "1").await.unwrap();
    let locking = client.begin_pessimistic().await.unwrap();
    let mut watch = client.pd().watch_global_config("", None).await.unwrap();
    scene.served.pause_store(scene.store().0);
    timeout(SHORT, snapshot.get("a")).await.unwrap_err();
    timeout(SECOND, snapshot.get("b")).await.unwrap_err();
    timeout(SECOND, txn.commit()).await.unwrap_err();
    timeout(2 * SECOND, locking.put("b", "1"))
        .await
        .unwrap_err();
    timeout(SECOND, raw.get("r")).await.unwrap_err();
    timeout(2 * SECOND, watch.try_next()).await.unwrap_err();
    drop(watch);
    exporter.expect(&[
        (r#"calls_total{type="get",result="dropped"}"#, 1),
        (r#"calls_total{type="get",result="timeout"}"#, 1),
        (r#"calls_total{type="commit",result="timeout"}"#, 1),
        (r#"calls_total{type="lock_keys",result="timeout"}"#, 1),
        (r#"calls_total{type="raw_get",result="timeout"}"#, 1),
        (r#"calls_total{result="timeout"}"#, 4),
    ]);
}

async fn a_call_that_is_dropped_behind_a_lock_is_no_timeout(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    scene.cluster.leave_lock("a", 600 * SECOND);
    let txn = client.begin().await.unwrap();
    txn.put("a", "1").await.unwrap();
    timeout(3 * SECOND, txn.commit()).await.unwrap_err();
    for patience in [SECOND, 5 * SECOND / 2] {
        let txn = client.begin_pessimistic().await.unwrap();
        timeout(patience, txn.put("a", "1")).await.unwrap_err();
    }
    let slow = client.transact(async |_| std::future::pending::<tikv::Result<()>>().await);
    timeout(3 * SECOND, slow).await.unwrap_err();
    exporter.expect(&[
        (r#"calls_total{type="commit",result="dropped"}"#, 1),
        (r#"calls_total{type="lock_keys",result="dropped"}"#, 2),
        (r#"calls_total{type="transact",result="dropped"}"#, 1),
        (r#"calls_total{result="timeout"}"#, 0),
    ]);
}

async fn the_steps_of_a_call_are_not_counted(exporter: Exporter) {
    let scene = Scene::small().await;
    let (client, raw) = (scene.client().await, scene.raw_client().await);
    client.gc().status().await.unwrap();
    client.gc().run(600 * SECOND).await.unwrap();
    client.gc().delete_range("x".."y").await.unwrap();
    client.gc().unsafe_destroy_range("x".."y").await.unwrap();
    raw.batch_scan(["a".."b", "b".."d"], 10).await.unwrap();
    drop(client.pd().watch_global_config("", None).await.unwrap());
    let _worker = client.gc().worker(600 * SECOND);
    sleep_ms(100).await;
    exporter.expect(&[
        (r#"calls_total{type="connect"}"#, 2),
        (r#"calls_total{type="gc_status",result="ok"}"#, 1),
        (r#"calls_total{type="gc_run",result="ok"}"#, 1),
        (r#"calls_total{type="for_each",result="ok"}"#, 1),
        (r#"calls_total{type="unsafe_destroy_range",result="ok"}"#, 1),
        (r#"calls_total{type="raw_batch_scan",result="ok"}"#, 1),
        (r#"calls_total{type="watch",result="ok"}"#, 1),
        ("calls_total", 8),
    ]);
}

async fn raw_calls_have_their_types_and_sizes(exporter: Exporter) {
    let scene = Scene::small().await;
    let raw = scene.raw_client().await;
    raw.put("key", "value").await.unwrap();
    raw.batch_put([("a", "1")]).await.unwrap();
    raw.get("a").await.unwrap();
    raw.batch_get(["a"]).await.unwrap();
    raw.scan("a".."b").into_vec().await.unwrap();
    raw.scan("a".."b").reverse().into_vec().await.unwrap();
    raw.delete("a").await.unwrap();
    raw.batch_delete(["a"]).await.unwrap();
    scene.fail_all("RawDeleteRange", Failure::ServerIsBusy);
    raw.with_timeout(SHORT)
        .delete_range("a".."b")
        .await
        .unwrap_err();
    exporter.expect(&[
        (r#"rawkv_kv_size_bytes_sum{type="key"}"#, 3),
        (r#"rawkv_kv_size_bytes_sum{type="value"}"#, 5),
        (r#"rawkv_cmd_seconds_count{type="raw_scan"}"#, 1),
        (r#"rawkv_cmd_seconds_count{type="raw_reverse_scan"}"#, 1),
        (r#"rawkv_cmd_seconds_count{type="delete_range_error"}"#, 1),
        ("rawkv_cmd_seconds_count", 9),
    ]);
}

async fn refusals_are_counted_by_their_limit(exporter: Exporter) {
    let mut scene = Scene::small().await;
    scene.config.stores.max_in_flight = NonZeroU32::new(1);
    scene.config.stores.refresh_interval = SHORT;
    scene.config.requests.max_queued_bytes = 1000;
    let raw = scene.raw_client().await;
    scene.fail_once("RawPut", Failure::Delay(Duration::from_secs(1)));
    let refused = async {
        sleep_ms(500).await;
        assert!(exporter.sum("queued_write_bytes") >= 1000.0);
        raw.put("b", "1").await.unwrap_err();
        raw.get("a").await.unwrap_err();
    };
    tokio::join!(raw.put("a", vec![1; 1000]), refused)
        .0
        .unwrap();
    sleep_ms(500).await;
    let (store, address) = scene.store();
    let limit = format!(r#"get_store_limit_token_error{{store="{store}",address="{address}"}}"#);
    exporter.expect(&[
        (
            r#"calls_refused_total{type="raw_put",limit="max_queued_bytes"}"#,
            1,
        ),
        (
            r#"calls_refused_total{type="raw_get",limit="max_in_flight"}"#,
            1,
        ),
        (r#"calls_total{result="unavailable"}"#, 2),
        (&limit, 1),
        ("queued_write_bytes", 0),
    ]);
}
