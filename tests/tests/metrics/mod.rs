//! The metrics that the recorder of an application gets. Each scenario asserts its important
//! values, and the tests here and in `client_go` check the union of their scrapes.

#[macro_use]
pub(crate) mod scene;

mod admin;
mod alerts;
mod calls;
mod client_go;
mod commits;
mod connections;
mod feeds;
mod liveness;
mod lock_timeouts;
mod locks;
mod recorders;
mod routing;
mod threads;

use std::collections::BTreeSet;

use metrics_exporter_prometheus::PrometheusBuilder;
use tikv::Config;
use tikv_mock::server::GrpcCluster;

use self::scene::{Scrape, Selector};

fn scrapes() -> Vec<&'static Scrape> {
    let all = [
        admin::SCRAPES,
        calls::SCRAPES,
        commits::SCRAPES,
        connections::SCRAPES,
        feeds::SCRAPES,
        liveness::SCRAPES,
        lock_timeouts::SCRAPES,
        locks::SCRAPES,
        routing::SCRAPES,
    ];
    all.into_iter().flatten().map(|scrape| scrape()).collect()
}

/// The series that the PromQL in a text selects. Each alternative of a regular expression counts as
/// one; variables, patterns and the labels that Prometheus adds are ignored.
fn selected(text: &str) -> Vec<Selector> {
    let text = text.replace("\\\"", "\"");
    let is_part = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let mut selected = Vec::new();
    for rest in text.split("tikv_client_").skip(1) {
        let (name, rest) = rest.split_at(rest.find(|it| !is_part(it)).unwrap_or(rest.len()));
        if name.is_empty() {
            continue;
        }
        selected.push(Selector::parse(name));
        let matchers = rest.strip_prefix('{').and_then(|rest| rest.split_once('}'));
        for matcher in matchers.map_or("", |(matchers, _)| matchers).split(',') {
            let (label, values) = matcher.split_once('=').unwrap_or_default();
            let (label, values) = (label.trim(), values.trim_matches(['~', '"', ' ']));
            if label.chars().all(is_part) && !["", "job", "instance", "le"].contains(&label) {
                let values = values.split('|').filter(|it| it.chars().all(is_part));
                selected
                    .extend(values.map(|it| Selector::parse(&format!("{name}{{{label}={it}}}"))));
            }
        }
    }
    selected
}

#[test]
fn every_panel_of_the_dashboard_has_data() {
    let docs = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let scrapes = scrapes();
    let alerts = Some("prometheus-alerts.yml").filter(|file| docs.join(file).exists());
    for file in alerts.into_iter().chain(["grafana-dashboard.json"]) {
        let mut wanted = selected(&std::fs::read_to_string(docs.join(file)).unwrap());
        assert!(wanted.len() >= 5, "{file}");
        let samples = || scrapes.iter().flat_map(|scrape| &scrape.samples);
        wanted.retain(|wanted| !samples().any(|(series, _)| wanted.matches(series)));
        assert!(wanted.is_empty(), "{file}: {wanted:?}");
    }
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
        r#"{type="commit",scope="general"} 1"#,
        r#"{type="connect",scope="general"} 2"#,
        r#"{type="delete_range"} 1"#,
        r#"{type="lock_keys",scope="general"} 2"#,
        r#"{type="rollback",scope="general"} 1"#,
        r#"{type="timestamp",scope="general"} 2"#,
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
    let taken = [
        "store", "scope", "type", "target", "result", "address", "quantile",
    ];
    let labels = taken.map(|name| (name.to_owned(), "own".to_owned()));
    config.metrics.labels.extend(labels);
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
        let labels = line.split(['{', ',']).filter_map(|it| it.split_once('='));
        let names: Vec<&str> = labels.map(|(name, _)| name).collect();
        assert_eq!(BTreeSet::from_iter(&names).len(), names.len(), "{line}");
    }
}
