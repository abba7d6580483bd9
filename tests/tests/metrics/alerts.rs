//! The counters of the shipped alerts exist before their first event, which `increase()` and
//! `rate()` would miss otherwise. `.ci/release-check alerts` tests the rules themselves.

use std::time::Duration;

use tikv_mock::Failure;

use super::scene::{self, Exporter, Scene, Scrape, Selector, sleep_ms};
use super::selected;

/// The series in the arguments of `increase()` and `rate()`.
fn counters_of_alerts() -> Vec<Selector> {
    let rules = include_str!("../../../docs/prometheus-alerts.yml");
    let arguments = ["increase(", "rate("].map(|function| rules.split(function).skip(1));
    let arguments = arguments.into_iter().flatten();
    let counters = arguments.flat_map(|rest| selected(rest.split(['[', ')']).next().unwrap()));
    let counters: Vec<_> = counters.collect();
    assert!(counters.len() >= 15, "{counters:?}");
    counters
}

/// Returns what the driver writes in a second to a recorder that has no series, as after an idle
/// timeout or a late installation.
async fn written_anew() -> Scrape {
    let recorder = scene::recorder();
    let _installed = metrics::set_default_local_recorder(&recorder);
    sleep_ms(1100).await;
    Exporter(recorder.handle()).scrape()
}

async fn assert_counters_exist(scene: &Scene) {
    let scrape = written_anew().await;
    let mut missing = Vec::new();
    for counter in counters_of_alerts() {
        let mut wanted = vec![counter.clone()];
        if counter.name.ends_with("_err_total") {
            wanted.extend(scene.served.stores().map(|(store, _)| {
                let mut of_store = counter.clone();
                (of_store.labels).insert("store".into(), Some(store.to_string()));
                of_store
            }));
        }
        let exists = |it: &Selector| scrape.samples.iter().any(|(series, _)| it.matches(series));
        missing.extend(wanted.into_iter().filter(|it| !exists(it)));
    }
    assert!(missing.is_empty(), "{missing:?}");
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_has_the_counters_of_all_alerts_for_each_store() {
    let scene = Scene::small().await;
    let client = scene.client().await;
    assert_counters_exist(&scene).await;
    tokio::time::sleep(Duration::from_secs(700)).await;
    assert_counters_exist(&scene).await;

    scene.served.add_store().await.unwrap();
    client.regions().stores().await.unwrap();
    tokio::time::sleep(scene.config.stores.refresh_interval).await;
    assert_counters_exist(&scene).await;

    // The idle timeout removes them when no client knows the store any more.
    client.clone().close(Duration::ZERO).await;
    tokio::time::sleep(2 * scene.config.stores.refresh_interval).await;
    assert_eq!(written_anew().await.sum("rpc_err_total"), None);
}

#[tokio::test(start_paused = true)]
async fn the_first_write_of_each_type_may_be_undetermined() {
    let scene = Scene::small().await;
    let client = scene.client().await.with_timeout(Duration::from_secs(5));
    let raw = scene.raw_client().await.with_atomic();
    let before = written_anew().await;
    let txn = client.begin().await.unwrap();
    txn.put("a", "v").await.unwrap();

    let recorder = scene::recorder();
    let _installed = metrics::set_default_local_recorder(&recorder);
    scene.cluster.on_request(|request| {
        let is_write = ["Raw", "Prewrite"].map(|it| request.command.starts_with(it));
        is_write.contains(&true).then_some(Failure::LoseReply)
    });
    _ = txn.commit().await;
    _ = client.put("b", "v").await;
    _ = client.insert("c", "v").await;
    _ = client.delete("d").await;
    _ = client.batch_put([("e", "v")]).await;
    _ = client.update("f", |_| tikv::Update::Put("v".into())).await;
    _ = raw.put("r", "v").await;
    _ = raw.batch_put([("r", "v")]).await;
    _ = raw.compare_and_delete("r", "v").await;
    _ = raw.delete("r").await;
    _ = raw.batch_delete(["r"]).await;

    let undetermined = Selector::parse("calls_total{result=undetermined}");
    let mut after = Exporter(recorder.handle()).scrape().samples;
    after.retain(|(series, count)| undetermined.matches(series) && *count > 0.0);
    assert_eq!(after.len(), 11, "{after:?}");
    after.retain(|(series, _)| !before.samples.iter().any(|(it, _)| series.matches(it)));
    assert!(after.is_empty(), "{after:?}");
}
