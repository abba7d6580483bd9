//! Metrics for Prometheus, at http://127.0.0.1:9000/metrics, while transactions run.
//!
//! ```text
//! cargo run -p tikv-tests --example metrics                     # on an embedded cluster
//! cargo run -p tikv-tests --example metrics -- 127.0.0.1:2379   # on a real one
//! ```

#[path = "../../io-tokio/examples/support/mod.rs"]
mod support;

use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let target = support::Target::new(support::pd_from_args()).await?;
    // ANCHOR: prometheus
    use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};

    // Without buckets, times are exported as summaries, which `histogram_quantile` cannot use.
    let buckets: Vec<f64> = (0..20).map(|n| 0.0005 * 2_f64.powi(n)).collect();
    PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &buckets)?
        .with_http_listener(([127, 0, 0, 1], 9000))
        .idle_timeout(
            metrics_util::MetricKindMask::ALL,
            Some(Duration::from_secs(600)),
        )
        .install()?;
    // ANCHOR_END: prometheus
    let client = tikv::connect(target.pd.clone()).await?;
    println!("http://127.0.0.1:9000/metrics");
    for number in 0_u64.. {
        let write = async |txn: tikv::Transaction| {
            let before = txn.get("counter").await?.unwrap_or_default();
            txn.put("counter", number.to_string()).await?;
            Ok::<_, tikv::Error>(before)
        };
        client.transact(write).await?;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}
