//! The metrics of requests, the region cache, and the choice of replicas.

use std::time::Duration;

use tikv::request::Response;
use tikv::stats::Stats;
use tikv::{ReplicaRead, Timestamp};
use tikv_mock::Failure;
use tikv_mock::cluster::Config;
use tikv_mock::cluster::region::errors::{is_witness, recovery_in_progress};
use tikv_mock::server::GrpcCluster;
use tikv_proto::{coprocessor, errorpb, kvrpcpb};
use tikv_tests::kit::fail;

use super::scene::{Exporter, Scene, abort, reply, sleep_ms};

scenarios!(
    failed_attempts_are_counted_by_their_cause,
    lookups_at_pd_are_counted,
    outdated_responses_of_pd_are_counted,
    stale_read_metrics,
    stale_read_metrics_of_a_miss,
    network_collector,
    health_feedback_is_recorded_for_its_store,
    replica_reads_are_counted_by_role_and_zone,
    reads_are_divided_by_their_size,
    a_lost_store_invalidates_its_regions,
    the_retries_of_a_request_that_fails_are_counted,
);

const SECOND: Duration = Duration::from_secs(1);

async fn the_retries_of_a_request_that_fails_are_counted(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    fail(&scene.cluster, "Get", Failure::LoseReply);
    let snapshot = client.with_timeout(SECOND / 5).snapshot_at(Timestamp::MAX);
    snapshot.get("a").await.unwrap_err();
    exporter.expect(&[("request_retry_times_count", 1)]);
}

async fn failed_attempts_are_counted_by_their_cause(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    let snapshot = client.snapshot_at(Timestamp::MAX);
    scene.cluster.fail_next("a", Failure::LoseReply);
    snapshot.get("a").await.unwrap();
    exporter.expect(&[
        (r#"rpc_err_total{type="broken"}"#, 1),
        (r#"async_send_req_total{result="rpc_error"}"#, 1),
        (r#"async_send_req_total{result="ok"}"#, 1),
        (r#"backoff_seconds_count{type="tikvRPC"}"#, 1),
        (r#"kv_status_api_count{result="ok"}"#, 1),
        ("request_retry_times_sum", 1),
    ]);
    // These bytes are not the response to a get.
    let data = vec![0xFF].into();
    let wrong_type = reply(Response::Coprocessor(coprocessor::Response {
        data,
        ..Default::default()
    }));
    for failure in [
        Failure::ServerIsBusy,
        Failure::NotLeader,
        Failure::RegionNotFound,
        wrong_type,
    ] {
        scene.cluster.fail_next("a", failure);
        let _ = snapshot.get("a").await;
    }
    for error in [is_witness(1), recovery_in_progress(1)] {
        scene.inject(error);
        snapshot.get("a").await.unwrap();
    }
    exporter.expect(&[
        (r#"region_err_total{type="server_is_busy"}"#, 1),
        (r#"backoff_seconds_count{type="serverBusy"}"#, 1),
        (r#"async_send_req_total{result="region_error"}"#, 5),
    ]);

    scene.cluster.split_at("a2");
    snapshot.batch_get(["a", "a3"]).await.unwrap();
    let response = kvrpcpb::BatchGetResponse {
        error: abort(),
        ..Default::default()
    };
    scene.fail_once("BatchGet", reply(Response::BatchGet(response)));
    snapshot.batch_get(["a", "a1"]).await.unwrap_err();
    exporter.expect(&[
        (r#"async_batch_get_total{result="region_error"}"#, 1),
        (r#"async_batch_get_total{result="other_error"}"#, 1),
    ]);
}

async fn lookups_at_pd_are_counted(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await.with_timeout(5 * SECOND);
    let (regions, ids) = (client.regions(), scene.served.regions());
    client.snapshot_at(Timestamp::MAX).get("a").await.unwrap();
    regions.locate_id(ids[1]).await.unwrap().unwrap();
    exporter.expect(&[
        (r#"load_region_total{type="ByKey",reason="Missing"}"#, 1),
        (r#"load_region_total{type="ByID",reason="Missing"}"#, 1),
        (
            r#"region_cache_operations_total{type="get_region_when_miss",result="ok"}"#,
            1,
        ),
    ]);
    scene.served.stop_pd().await;
    let restart = async {
        sleep_ms(50).await;
        scene.served.start_pd().await.unwrap();
    };
    tokio::join!(regions.warm_up(..), restart).0.unwrap();
    exporter.expect(&[
        (
            r#"region_cache_operations_total{type="batch_scan_regions",result="err"}"#,
            1,
        ),
        (
            r#"region_cache_operations_total{type="batch_scan_regions",result="ok"}"#,
            1,
        ),
    ]);

    // A store that has joined since the last list.
    let added = scene.served.add_store().await.unwrap();
    let request = || {
        client
            .send(kvrpcpb::GetHealthFeedbackRequest::default())
            .to_store(added)
    };
    scene.fail_once("GetStore", Failure::LoseReply);
    request().await.unwrap();

    let client = scene.client().await.with_timeout(SECOND);
    scene.served.stop_pd().await;
    client
        .snapshot_at(Timestamp::MAX)
        .get("a")
        .await
        .unwrap_err();
    client.regions().locate_id(ids[1]).await.unwrap_err();
    exporter.expect(&[
        (
            r#"region_cache_operations_total{type="get_region_when_miss",result="err"}"#,
            1,
        ),
        (
            r#"region_cache_operations_total{type="get_region_by_id",result="err"}"#,
            1,
        ),
    ]);
}

async fn outdated_responses_of_pd_are_counted(exporter: Exporter) {
    let mut scene = Scene::small().await;
    (scene.config.regions.ttl, scene.config.regions.ttl_jitter) = (SECOND, Duration::ZERO);
    let client = scene.client().await;
    let (snapshot, regions) = (client.snapshot_at(Timestamp::MAX), client.regions());
    // A store reports buckets that PD does not know, and that exceed the region.
    let buckets = errorpb::BucketVersionNotMatch {
        version: 7,
        keys: vec![Default::default(); 2],
    };
    scene.inject(errorpb::Error {
        bucket_version_not_match: Some(buckets),
        ..Default::default()
    });
    snapshot.get("b").await.unwrap();
    regions.locate("b").await.unwrap();
    exporter.expect(&[("bucket_clamped", 1)]);
    sleep_ms(2500).await;
    regions.locate("b").await.unwrap();
    exporter.expect(&[("stale_bucket_from_pd", 1)]);

    // The client learns of a split before PD does.
    let config = Config {
        immediate_region_heartbeat: false,
        ..Config::default()
    };
    let scene = Scene::start(GrpcCluster::builder().config(config)).await;
    let client = scene.client().await;
    let (snapshot, regions) = (client.snapshot_at(Timestamp::MAX), client.regions());
    let (region, at) = (
        regions.locate("a").await.unwrap().id,
        tikv::codec::encode(b"a2"),
    );
    scene
        .served
        .with(|cluster, now| cluster.split(now, region, &[at]));
    snapshot.get("a").await.unwrap();
    regions.for_each("a".."b", async |_| Ok(())).await.unwrap();
    exporter.expect(&[("stale_region_from_pd", 1)]);
}

/// Three stores in zones of their own. The client is in that of a follower, or of the leader.
async fn in_zones(is_near_leader: bool) -> (Scene, tikv::TransactionClient, String) {
    let mut scene = Scene::start(GrpcCluster::builder().stores(3)).await;
    for (store, _) in scene.served.stores() {
        scene
            .served
            .with(|cluster, _| cluster.label_store(store, "zone", &format!("zone{store}")));
    }
    scene.cluster.put("key", "value");
    let region = scene.client().await.regions().locate("key").await.unwrap();
    let is_wanted =
        |peer: &&tikv::regions::Peer| (Some(*peer) == region.leader.as_ref()) == is_near_leader;
    let zone = format!("zone{}", region.peers.iter().find(is_wanted).unwrap().store);
    scene.config.zone = Some(zone.clone());
    let client = scene.client().await;
    (scene, client, zone)
}

/// Makes a stale read from the replica in the client's zone.
async fn stale_read(is_near_leader: bool, is_ready: bool) {
    let (scene, client, zone) = in_zones(is_near_leader).await;
    let snapshot = client.snapshot().await.unwrap();
    sleep_ms(10).await;
    let region = scene.served.regions()[0];
    scene
        .served
        .with(|cluster, now| cluster.advance_safe_ts(now, region));
    if !is_ready {
        scene.inject(errorpb::Error {
            data_is_not_ready: Some(Default::default()),
            ..Default::default()
        });
    }
    let snapshot = snapshot.with_stale_read(true).with_labels([("zone", zone)]);
    assert_eq!(snapshot.get("key").await.unwrap().unwrap(), "value");
}

/// The hits, the misses, and for the local and the other zones the requests, the received bytes and
/// the sent bytes.
fn stale_reads(exporter: &Exporter) -> ([f64; 2], [[f64; 3]; 2]) {
    let reads = |result| exporter.sum(&format!("stale_read_counter{{result={result}}}"));
    let traffic = |zone| {
        let bytes = |way| {
            exporter.sum(&format!(
                "stale_read_bytes{{result={zone},direction={way}}}"
            ))
        };
        [
            exporter.sum(&format!("stale_read_req_counter{{type={zone}}}")),
            bytes("in"),
            bytes("out"),
        ]
    };
    (
        ["hit", "miss"].map(reads),
        ["local", "cross-zone"].map(traffic),
    )
}

/// (client-go: TestStaleReadMetrics)
async fn stale_read_metrics(exporter: Exporter) {
    let mut before = [0.0; 3];
    for (is_near_leader, count) in [(true, 1.0), (false, 2.0)] {
        stale_read(is_near_leader, true).await;
        let (reads, [local, remote]) = stale_reads(&exporter);
        assert_eq!((reads, local[0], remote), ([count, 0.0], count, [0.0; 3]));
        assert!(local[1] > before[1] && local[2] > before[2]);
        before = local;
    }
}

/// (client-go: TestStaleReadMetrics)
async fn stale_read_metrics_of_a_miss(exporter: Exporter) {
    let mut before = [[0.0; 3]; 2];
    for (is_near_leader, count) in [(true, 1.0), (false, 2.0)] {
        stale_read(is_near_leader, false).await;
        let (reads, traffic) = stale_reads(&exporter);
        assert_eq!((reads, traffic.map(|it| it[0])), ([0.0, count], [count; 2]));
        let mut values = traffic.as_flattened().iter().zip(before.as_flattened());
        assert!(values.all(|(value, before)| value > before));
        before = traffic;
    }
}

/// Only the stale read counts, with the exact sizes of its messages.
/// (client-go: TestNetworkCollectorOnReq, TestNetworkCollectorOnResp)
async fn network_collector(exporter: Exporter) {
    let (scene, client, zone) = in_zones(false).await;
    let (stats, snapshot) = (Stats::new(), client.snapshot().await.unwrap());
    let busy = snapshot.with_busy_threshold(Duration::from_millis(50));
    busy.get("key").await.unwrap();
    assert_eq!(stale_reads(&exporter).1, [[0.0; 3]; 2]);

    let response = kvrpcpb::GetResponse {
        value: "stale-value".into(),
        ..Default::default()
    };
    scene.fail_once("Get", reply(Response::Get(response)));
    let stale = snapshot.with_stale_read(true).with_labels([("zone", zone)]);
    stale.with_stats(&stats).get("kez").await.unwrap();
    // The value takes 13 bytes, and the store adds 12 with the times of the request.
    let traffic = stats.report().traffic.kv;
    assert!(
        traffic.sent > 0 && traffic.received == 13 + 12,
        "{traffic:?}"
    );
    let local = [1.0, traffic.received as f64, traffic.sent as f64];
    assert_eq!(stale_reads(&exporter).1, [local, [0.0; 3]]);
}

/// The feedback in a frame of responses changes the health of its store only.
/// (client-go: TestRegionCacheHandleHealthStatus)
async fn health_feedback_is_recorded_for_its_store(exporter: Exporter) {
    let scene = Scene::start(GrpcCluster::builder().stores(2)).await;
    let client = scene.client().await;
    client.regions().locate("k").await.unwrap();
    let health = |store| {
        let store = client.regions().cached_store(store).unwrap();
        (store.slow_score, store.is_slow)
    };
    assert_eq!(health(1), (None, false));
    // The second report comes too soon.
    for (after_ms, reported, score, is_slow) in [
        (0, 100, 100, true),
        (0, 90, 100, true),
        (1_000, 90, 90, true),
        (1_000, 50, 50, false),
    ] {
        sleep_ms(after_ms).await;
        let served = &scene.served;
        served.with(|cluster, _| cluster.set_slow_score(1, reported));
        let request = client.send(kvrpcpb::GetHealthFeedbackRequest::default());
        request.to_store(1).await.unwrap();
        assert_eq!([1, 2].map(health), [(Some(score), is_slow), (None, false)]);
    }
    sleep_ms(10_500).await;
    exporter.expect(&[("feedback_slow_score", 50)]);
}

async fn replica_reads_are_counted_by_role_and_zone(exporter: Exporter) {
    for is_near_leader in [true, false] {
        let (_scene, client, zone) = in_zones(is_near_leader).await;
        let snapshot = client.snapshot().await.unwrap();
        snapshot.get("a").await.unwrap();
        let followers = match is_near_leader {
            true => snapshot,
            false => snapshot.with_labels([("zone", zone)]),
        };
        followers
            .with_replica_read(ReplicaRead::Follower)
            .get("b")
            .await
            .unwrap();
    }
    exporter.expect(&[
        (
            r#"read_request_bytes_count{type="leader",result="local"}"#,
            1,
        ),
        (
            r#"read_request_bytes_count{type="leader",result="cross-zone"}"#,
            1,
        ),
        (
            r#"read_request_bytes_count{type="follower",result="local"}"#,
            1,
        ),
        (
            r#"read_request_bytes_count{type="follower",result="cross-zone"}"#,
            1,
        ),
    ]);

    let (_scene, client, _) = in_zones(true).await;
    let snapshot = client
        .snapshot()
        .await
        .unwrap()
        .with_replica_read(ReplicaRead::PreferLeader);
    snapshot.get("a").await.unwrap();
    snapshot.get("b").await.unwrap();
    sleep_ms(10_500).await;
    exporter.expect(&[
        (r#"prefer_leader_flows_gauge{type="ToLeader"}"#, 2),
        (r#"prefer_leader_flows_gauge{type="ToFollower"}"#, 0),
    ]);
}

async fn reads_are_divided_by_their_size(exporter: Exporter) {
    let scene = Scene::small().await;
    let snapshot = scene.client().await.snapshot_at(Timestamp::MAX);
    for processed_versions_size in [100, 4 << 20] {
        let mut details = kvrpcpb::ExecDetailsV2::default();
        details
            .time_detail_v2
            .get_or_insert_default()
            .kv_read_wall_time_ns = 2_000_000_000;
        let scan = details.scan_detail_v2.get_or_insert_default();
        (scan.processed_versions, scan.processed_versions_size) = (1, processed_versions_size);
        let response = kvrpcpb::GetResponse {
            exec_details_v2: Some(details.into()),
            ..Default::default()
        };
        scene.fail_once("Get", reply(Response::Get(response)));
        snapshot.get("a").await.unwrap();
    }
    exporter.expect(&[
        ("sli_tikv_small_read_duration_sum", 2),
        ("sli_tikv_read_throughput_sum", 2 << 20),
    ]);
}

async fn a_lost_store_invalidates_its_regions(exporter: Exporter) {
    let scene = Scene::small().await;
    let snapshot = scene
        .client()
        .await
        .with_timeout(SECOND)
        .snapshot_at(Timestamp::MAX);
    let (store, address) = scene.store();
    scene
        .served
        .with(|cluster, _| cluster.set_slow_score(store, 90));
    snapshot.get("a").await.unwrap();
    scene.fail_once("GetHealthFeedback", Failure::LoseReply);
    sleep_ms(10_500).await;
    exporter.expect(&[
        ("feedback_slow_score", 90),
        ("store_slow_score", 1),
        (r#"health_feedback_ops_counter{type="active_update"}"#, 1),
        (
            r#"health_feedback_ops_counter{type="active_update_err"}"#,
            1,
        ),
    ]);
    scene.served.stop_store(store).await;
    snapshot.get("a").await.unwrap_err();
    sleep_ms(10_000).await;
    exporter.expect(&[
        ("store_slow_score", 100),
        (
            r#"region_cache_operations_total{type="invalidate_store_regions"}"#,
            1,
        ),
    ]);
    assert!(
        exporter.sum(&format!(
            r#"kv_status_api_duration_count{{store="{address}"}}"#
        )) > 1.0
    );
    assert!(exporter.sum(r#"replica_selector_failure_counter{type="exhausted"}"#) > 0.0);
}
