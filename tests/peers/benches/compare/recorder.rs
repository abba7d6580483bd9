//! The Prometheus recorder of the client `tikv-metrics`.

use std::time::Duration;

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};

/// Runs a load with the buckets that the book advises.
pub async fn record(load: impl Future<Output = ()>) {
    let buckets = Vec::from_iter((0..20).map(|n| 0.0005 * 2_f64.powi(n)));
    let builder = PrometheusBuilder::new();
    let builder = builder.set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &buckets);
    let handle = builder.unwrap().install_recorder().unwrap();
    let upkeep = handle.clone();
    // Samples are sorted into their buckets only here, and a short run must pay for that too.
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_millis(250)).await;
            upkeep.run_upkeep();
        }
    });
    load.await;
    let has_series = handle.render().contains("calls_total");
    assert!(
        has_series,
        "build this program with `--features tikv/metrics`"
    );
}
