//! The results under which calls are counted.

use std::time::Duration;

use futures_util::FutureExt;
use tikv::{Error, TransactionOptions};
use tikv_mock::Failure;

use super::scene::{Exporter, Scene, sleep_ms};

scenarios!(
    calls_are_counted_by_their_results,
    a_timeout_behind_a_lock_is_a_conflict,
    an_outage_is_not_blamed_on_the_closure,
);

const SHORT: Duration = Duration::from_millis(300);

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
    patient.transact(read).await.unwrap_err();
    exporter.expect(&[
        (r#"calls_total{type="transact",result="timeout"}"#, 1),
        (r#"calls_total{type="transact",result="unavailable"}"#, 1),
        (r#"calls_total{type="get",result="timeout"}"#, 1),
        (r#"calls_total{result="invalid"}"#, 0),
    ]);
}
