//! What the recorder of an application gets.

#[macro_use]
#[allow(dead_code, reason = "not every scenario needs all of it")]
mod scene;

mod calls;
mod liveness;

use std::collections::BTreeSet;
use std::time::Duration;

use metrics_exporter_prometheus::PrometheusBuilder;
use tikv::{Config, Connector, Transaction, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;

/// The names in an expression of the dashboard, without what Prometheus adds to them.
fn names(text: &str) -> BTreeSet<&str> {
    let is_part = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let words = text.split(|letter| !is_part(letter));
    words
        .filter(|word| word.starts_with("tikv_client_"))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn every_panel_of_the_dashboard_has_data() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let network = Network::new();
    let cluster = GrpcCluster::builder().network(&network);
    let cluster = cluster.start().await.unwrap();
    let connector =
        Connector::new(move |to| network.connect(to.address(), Some(to.user_timeout())));
    let config = Config::default().with_connector(connector);
    let client = config
        .clone()
        .connect(cluster.pd_address().to_string())
        .await
        .unwrap();
    let raw = config
        .connect_raw(cluster.pd_address().to_string())
        .await
        .unwrap();

    client
        .transact(async |txn| txn.put("k", "1").await)
        .await
        .unwrap();
    for failure in [Failure::ServerIsBusy, Failure::LoseReply] {
        cluster.cluster().fail_next("k", failure);
        client.snapshot().await.unwrap().get("k").await.unwrap();
    }
    let options = TransactionOptions::optimistic().one_pc(false);
    let write = async |txn: Transaction| txn.put("k", "2").await;
    client.transact_with(options, write).await.unwrap();
    let options = TransactionOptions::pessimistic().one_pc(false);
    let holder = client
        .begin_with(options.async_commit(false))
        .await
        .unwrap();
    holder.put("k", "3").await.unwrap();
    let late = client.begin().await.unwrap();
    late.put("k", "4").await.unwrap();
    let release = async {
        while client.locks().resolving().is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        holder.commit().await
    };
    let (late, released) = tokio::join!(late.commit(), release);
    assert!(late.is_err() && released.is_ok());
    raw.put("r", "1").await.unwrap();

    let text = recorder.handle().render();
    for counter in [
        r#"backoff_seconds_count{type="serverBusy"} 1"#,
        r#"commit_txn_counter{type="ok"} 1"#,
        r#"commit_txn_counter{type="err"} 1"#,
        r#"async_commit_txn_counter{type="ok"} 1"#,
        r#"one_pc_txn_counter{type="ok"} 1"#,
    ] {
        let line = format!("tikv_client_{counter}");
        assert!(text.lines().any(|found| found == line), "{line} in\n{text}");
    }
    let dashboard = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/grafana-dashboard.json"
    );
    let dashboard = std::fs::read_to_string(dashboard).unwrap();
    let (wanted, found) = (names(&dashboard), names(&text));
    let missing: Vec<_> = wanted.difference(&found).collect();
    assert!(missing.is_empty(), "{missing:?} in\n{text}");
}

/// A call is one sample, whatever it does in the background or region by region.
#[tokio::test]
async fn each_call_is_measured_once() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let cluster = GrpcCluster::builder().regions(["b", "c"]);
    let cluster = cluster.start().await.unwrap();
    let client = tikv::connect(cluster.pd_address().to_string());
    let client = client.await.unwrap();
    let raw = tikv::connect_raw(cluster.pd_address().to_string());
    let raw = raw.await.unwrap();

    let txn = client.begin_pessimistic().await.unwrap();
    txn.get_for_update("a").await.unwrap();
    txn.buffer().put(b"a", b"1").unwrap();
    txn.commit().await.unwrap();
    let txn = client.begin_pessimistic().await.unwrap();
    txn.lock_keys(["a", "b", "c"]).await.unwrap();
    txn.rollback().await.unwrap();
    raw.delete_range(..).await.unwrap();
    raw.checksum(..).await.unwrap();

    let text = recorder.handle().render();
    let samples = text.lines().filter_map(|line| {
        let (_, call) = line.split_once("cmd_")?;
        call.split_once("seconds_count")
            .map(|(_, call)| call.to_owned())
    });
    let samples: BTreeSet<String> = samples.collect();
    let expected = [
        r#"{type="raw_checksum"} 1"#,
        r#"{type="commit"} 1"#,
        r#"{type="connect"} 2"#,
        r#"{type="delete_range"} 1"#,
        r#"{type="lock_keys"} 2"#,
        r#"{type="rollback"} 1"#,
        r#"{type="timestamp"} 2"#,
    ];
    assert_eq!(samples, BTreeSet::from(expected.map(str::to_owned)));
}

#[tokio::test]
async fn all_series_have_the_prefix_and_labels_of_their_client() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let cluster = GrpcCluster::builder().start().await.unwrap();
    let mut config = Config::default();
    config.metrics.prefix = "shop_".into();
    config.metrics.labels.insert("client".into(), "cart".into());
    let raw = config.connect_raw(cluster.pd_endpoints()).await.unwrap();
    raw.put("k", "v").await.unwrap();

    let text = recorder.handle().render();
    assert!(text.contains("shop_rawkv_cmd_seconds"), "{text}");
    for line in text
        .lines()
        .filter(|line| line.starts_with(char::is_alphabetic))
    {
        assert!(
            line.starts_with("shop_") && line.contains(r#"client="cart""#),
            "{line}"
        );
    }
}
