//! Reads whose rows do not arrive within the timeout of one request.

use tikv::{Config, Connector};
use tikv_client::{RawClient, TransactionClient, TransactionOptions};
use tikv_mock::network::{Link, Network};
use tikv_mock::server::GrpcCluster;
use tokio::time::Instant;

use super::{SECOND, key};

const ROWS: u32 = 1_000;

fn row(number: u32) -> String {
    format!("k{number:03}")
}

/// A cluster behind a link that needs 2.7 s for all rows, and the layer's timeouts of 2 s.
async fn slow_cluster() -> (GrpcCluster, Config) {
    let network = Network::new();
    network.set_default_link(Link::default().bytes_per_second(250_000));
    let cluster = GrpcCluster::builder().network(&network).start().await;
    let connector = Connector::new(move |to| network.connect(to.address(), None));
    let mut config = Config::default().with_connector(connector);
    (config.requests.timeout, config.requests.range_timeout) = (2 * SECOND, 2 * SECOND);
    config.requests.write_execution_limit = SECOND * 9 / 5;
    (cluster.unwrap(), config)
}

#[tokio::test(start_paused = true)]
async fn transactional_reads_ask_for_fewer_rows_after_a_timeout() {
    for call in ["scan", "scan_reverse", "batch_get"] {
        let (served, config) = slow_cluster().await;
        (0..ROWS).for_each(|number| served.cluster().put(row(number), vec![7; 670]));
        let client = TransactionClient::from(config.connect(served.pd_endpoints()).await.unwrap());
        let now = client.current_timestamp().await.unwrap();
        let mut snapshot = client.snapshot(now, TransactionOptions::default());
        let (all, began) = (key("k")..key("l"), Instant::now());
        let rows = match call {
            "scan" => Vec::from_iter(snapshot.scan(all, ROWS).await.unwrap()),
            "scan_reverse" => Vec::from_iter(snapshot.scan_reverse(all, ROWS).await.unwrap()),
            _ => Vec::from_iter(snapshot.batch_get((0..ROWS).map(row)).await.unwrap()),
        };
        let mut keys = Vec::from_iter(rows.into_iter().map(|pair| pair.0));
        keys.sort();
        assert!(keys.into_iter().eq((0..ROWS).map(|it| key(&row(it)))));
        // Only the first request has timed out.
        assert!(began.elapsed() < 7 * SECOND, "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_raw_scan_succeeds_on_a_slow_link_and_a_batch_get_names_the_timeout() {
    let (served, config) = slow_cluster().await;
    let native = config.connect_raw(served.pd_endpoints()).await.unwrap();
    for number in 0..ROWS {
        native.put(row(number), vec![7; 670]).await.unwrap();
    }
    let raw = RawClient::from(native);
    let rows = raw.scan(key("k")..key("l"), ROWS).await.unwrap();
    assert_eq!(rows.len(), ROWS as usize);

    let error = raw.batch_get((0..ROWS).map(row)).await.unwrap_err();
    assert!(error.to_string().contains("Config::timeout"), "{error}");
}
