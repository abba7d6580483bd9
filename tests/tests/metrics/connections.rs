//! The metrics of connections and batch streams.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use tikv::driver::{ProtocolConfig, TokioDriver};
use tikv::{RawClient, Timestamp};
use tikv_mock::Failure;
use tikv_mock::network::Link;
use tikv_mock::server::GrpcCluster;

use super::scene::{Exporter, Scene, Selector, sleep_ms};

scenarios!(
    streams_count_their_requests,
    connections_show_their_state,
    batch_request_terminal_outcome,
    visit_batch_request_observations,
    forwarded_requests_name_both_stores,
    a_panic_of_a_stream_is_counted,
    the_gauges_of_a_dropped_client_are_zero,
);

const SECOND: Duration = Duration::from_secs(1);

/// One store with one connection, and a client that has located its keys.
async fn connected(change: impl FnOnce(&mut tikv::Config)) -> (Scene, RawClient) {
    let mut scene = Scene::small().await;
    scene.config.grpc.connections = 1;
    change(&mut scene.config);
    let raw = scene.raw_client().await;
    raw.get("a").await.unwrap();
    (scene, raw)
}

/// (client-go: TestChannelzCollectorCollect)
async fn streams_count_their_requests(exporter: Exporter) {
    let (scene, raw) = connected(|config| config.metrics.pending_requests_histogram = true).await;
    try_join_all((0..10).map(|_| raw.get("a"))).await.unwrap();
    scene.fail_once("RawGet", Failure::Delay(2 * SECOND));
    raw.with_timeout(SECOND / 2).get("a").await.unwrap_err();
    sleep_ms(1000).await;
    let address = scene.store().1;
    let stream =
        |name| format!(r#"batch_stream_{name}{{target="{address}",conn="0",forward="0"}}"#);
    exporter.expect(&[
        ("batch_requests_sum", 12),
        ("batch_requests_count", 3),
        ("batch_pending_requests_sum", 12),
        ("batch_head_arrival_interval_seconds_count", 2),
        (&stream("tracked_request_count"), 12),
        (&stream("completed_response_count"), 11),
        (&stream("retired_request_count"), 11),
        (&stream("outdated_response_count"), 0),
        ("requests_in_flight", 1),
    ]);
    sleep_ms(2000).await;
    exporter.expect(&[
        (&stream("completed_response_count"), 12),
        (&stream("retired_request_count"), 12),
        (&stream("canceled_entry_tail_latency_seconds_count"), 1),
        (&stream("recv_tail_latency_seconds_count"), 1),
    ]);

    // The client has dropped the request by the time of its response.
    scene.fail_once("RawGet", Failure::Delay(22 * SECOND));
    raw.with_timeout(SECOND / 2).get("a").await.unwrap_err();
    sleep_ms(23_000).await;
    exporter.expect(&[
        (&stream("outdated_response_count"), 1),
        (&stream("retired_request_count"), 13),
    ]);

    // The delay from TiKV is measured by wall clocks, so real time passes while it is on its way.
    scene.served.report_send_times(scene.store().0);
    scene
        .network
        .set_link(address, Link::default().latency(SECOND / 10));
    let block = async {
        sleep_ms(150).await;
        std::thread::sleep(Duration::from_millis(15));
    };
    tokio::join!(raw.get("a"), block).0.unwrap();
    assert!(exporter.sum(&stream("tikv_send_tail_latency_seconds_sum")) >= 0.015);
}

/// (client-go: TestChannelzCollectorChannelOptions)
async fn connections_show_their_state(exporter: Exporter) {
    let (scene, raw) = connected(|config| config.grpc.idle_timeout = 5 * SECOND).await;
    let address = scene.store().1;
    let expect = async |state: &str| {
        sleep_ms(1100).await;
        let of =
            format!(r#"grpc_connection_state{{connection_id="{address}-0",store_ip="{address}""#);
        exporter.expect(&[
            (&format!(r#"{of},grpc_state="{state}"}}"#), 1),
            (&format!("{of}}}"), 1),
        ]);
    };
    expect("READY").await;
    sleep_ms(5000).await;
    expect("IDLE").await;
    exporter.expect(&[("batch_client_reset_count", 1)]);

    scene
        .network
        .set_link(address, Link::default().latency(SECOND * 4 / 10));
    raw.get("a").await.unwrap();
    exporter.expect(&[
        ("batch_send_tail_latency_seconds_count", 1),
        ("batch_client_wait_connection_establish_count", 2),
    ]);

    scene.network.set_link(address, Link::default());
    scene.network.reset(address);
    scene.network.refuse_connects(address);
    raw.with_timeout(SECOND).get("a").await.unwrap_err();
    expect("TRANSIENT_FAILURE").await;
    scene.network.heal(address);
    raw.get("a").await.unwrap();
    expect("READY").await;
    exporter.expect(&[("batch_client_unavailable_seconds_count", 1)]);
    assert!(exporter.sum("batch_client_unavailable_seconds_sum") > 2.0);

    drop(raw);
    sleep_ms(10).await;
    exporter.expect(&[("grpc_connection_state", 0)]);
}

fn stage(value: &str, stage: &str, result: &str) -> String {
    format!(r#"batch_request_stage_duration_seconds_{value}{{stage="{stage}",result="{result}"}}"#)
}

/// (client-go: TestBatchRequestTerminalOutcome)
async fn batch_request_terminal_outcome(exporter: Exporter) {
    let scene = Scene::small().await;
    let driver = std::sync::Arc::new(TokioDriver::new(&scene.config).unwrap());
    let raw = RawClient::connect_on(
        driver.clone(),
        scene.served.pd_endpoints(),
        ProtocolConfig::default(),
    );
    let raw = raw.await.unwrap();
    scene.fail_once("RawGet", Failure::LoseReply);
    raw.get("a").await.unwrap();
    scene.fail_all("RawGet", Failure::Delay(5 * SECOND));
    raw.with_timeout(SECOND).get("a").await.unwrap_err();
    tokio::time::timeout(SECOND, raw.get("a"))
        .await
        .unwrap_err();
    let close = async {
        sleep_ms(100).await;
        driver.close().await;
    };
    tokio::join!(raw.get("a"), close).0.unwrap_err();
    for result in ["ok", "failed", "timeout", "canceled", "closed"] {
        exporter.expect(&[(&stage("count", "recv_wait", result), 1)]);
    }
    // A request without a response is in flight until its caller stops waiting, and is never done.
    for (result, seconds) in [("timeout", 1.0), ("canceled", 1.0), ("closed", 0.1)] {
        let found = exporter.sum(&stage("sum", "recv_wait", result));
        assert!((found - seconds).abs() < 0.02, "{result}: {found}");
    }
    exporter.expect(&[
        (&stage("count", "batch_wait", "ok"), 5),
        (&stage("count", "done", "ok"), 1),
        ("batch_request_stage_duration_seconds_count", 11),
    ]);
}

/// A request goes from the queue straight to the stream, so there is no stage `send_wait`.
/// (client-go: TestVisitBatchRequestObservations)
async fn visit_batch_request_observations(exporter: Exporter) {
    let (scene, raw) = connected(|config| config.grpc.max_in_flight = Some(1)).await;
    let sum = |name, result| exporter.sum(&stage("sum", name, result));
    let before = [sum("batch_wait", "ok"), sum("recv_wait", "ok")];
    scene.fail_once("RawGet", Failure::Delay(2 * SECOND));
    let hasty = raw.with_timeout(SECOND);
    let (first, expired, second) = tokio::join!(raw.get("a"), hasty.get("a"), raw.get("a"));
    assert!(first.is_ok() && expired.is_err() && second.is_ok());
    exporter.expect(&[
        (&stage("count", "batch_wait", "timeout"), 1),
        (&stage("count", "batch_wait", "ok"), 3),
        (&stage("count", "recv_wait", "ok"), 3),
        (&stage("count", "done", "ok"), 3),
        ("batch_request_stage_duration_seconds_count", 10),
    ]);
    let is_near = |found: f64, seconds: f64| (found - seconds).abs() < 0.02;
    assert!(is_near(sum("batch_wait", "timeout"), 1.0));
    // The second has waited in the queue for as long as the first was in flight.
    assert!(is_near(sum("batch_wait", "ok") - before[0], 2.0));
    assert!(is_near(sum("recv_wait", "ok") - before[1], 2.0));
    assert!(is_near(
        sum("done", "ok"),
        sum("batch_wait", "ok") + sum("recv_wait", "ok")
    ));
}

async fn forwarded_requests_name_both_stores(exporter: Exporter) {
    let mut scene = Scene::start(GrpcCluster::builder().stores(3)).await;
    scene.config.forwarding = true;
    let client = scene.client().await;
    let leader = client
        .regions()
        .locate("a")
        .await
        .unwrap()
        .leader
        .unwrap()
        .store;
    let (_, address) = scene.served.stores().find(|(id, _)| *id == leader).unwrap();
    scene.network.refuse_connects(address);
    let snapshot = client.snapshot_at(Timestamp::MAX);
    let hasty = snapshot.with_timeout(SECOND);
    // The second request arrives while all connections are in their reconnect backoff.
    let second = async {
        sleep_ms(3).await;
        hasty.get("b").await
    };
    tokio::try_join!(snapshot.get("a"), second).unwrap();
    let forwarded = format!(
        r#"forward_request_counter{{from_store,to_store="{leader}",type="Get",result="ok"}}"#
    );
    exporter.expect(&[
        (&forwarded, 2),
        (r#"batch_stream_tracked_request_count{forward="1"}"#, 2),
    ]);
}

async fn a_panic_of_a_stream_is_counted(exporter: Exporter) {
    let is_first = AtomicBool::new(true);
    connected(|config| {
        config.connector = config.connector.clone().with_headers(move |headers| {
            let is_stream = headers.method().ends_with("BatchCommands");
            assert!(
                !(is_stream && is_first.swap(false, Ordering::Relaxed)),
                "of the application"
            );
            Ok(())
        });
    })
    .await;
    exporter.expect(&[(r#"panic_total{type="batch-recv-loop"}"#, 1)]);
}

#[test]
fn the_connections_of_a_store_that_has_left_are_reset_and_become_idle_series() {
    super::scene::run(async |exporter| {
        let mut scene = Scene::start(GrpcCluster::builder().stores(3)).await;
        scene.config.forwarding = true;
        let raw = scene.raw_client().await;
        raw.get("a").await.unwrap();
        let state = |address: SocketAddr| format!("grpc_connection_state{{store_ip={address}}}");
        sleep_ms(1100).await;
        let mut stores = scene.served.stores();
        let (store, address) = stores.find(|it| exporter.sum(&state(it.1)) > 0.0).unwrap();

        // Connections that forward to the store have the address of a proxy, which stays.
        scene.served.stop_store(store).await;
        raw.with_timeout(SECOND).get("a").await.unwrap_err();
        sleep_ms(1100).await;
        let (direct, forwarded) = (address.to_string(), format!("-to-{store}"));
        let has_label = |series: &Selector, end: &str| {
            series.labels.values().flatten().any(|it| it.ends_with(end))
        };
        let samples = exporter.scrape().samples;
        assert!(samples.iter().any(|it| has_label(&it.0, &forwarded)));

        scene.served.with(|cluster, now| {
            assert!(cluster.set_store_offline(store) && cluster.remove_store(now, store));
        });
        sleep_ms(120_000).await;
        exporter.expect(&[(&state(address), 0)]);

        // An exporter that has dropped its idle series is like a new one.
        let empty = super::scene::recorder();
        let _installed = metrics::set_default_local_recorder(&empty);
        sleep_ms(2100).await;
        let scrape = Exporter(empty.handle()).scrape();
        assert!(scrape.sum("store_info").is_some());
        let names_it = |series| has_label(series, &direct) || has_label(series, &forwarded);
        let left = Vec::from_iter(scrape.samples.iter().filter(|it| names_it(&it.0)));
        assert!(left.is_empty(), "{left:?}");
    });
}

async fn the_gauges_of_a_dropped_client_are_zero(exporter: Exporter) {
    let (scene, raw) = connected(|_| {}).await;
    scene.network.partition(scene.store().1);
    raw.with_timeout(2 * SECOND).get("a").await.unwrap_err();
    assert!(exporter.sum("requests_in_flight") > 0.0);
    drop(raw);
    sleep_ms(60_000).await;
    exporter.expect(&[("requests_in_flight", 0), ("background_tasks", 0)]);
}
