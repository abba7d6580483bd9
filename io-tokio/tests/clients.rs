//! The public API of the clients, against a mock cluster over gRPC.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::common::simulated::*;
use crate::common::*;
use tikv::{Config, Error, ErrorKind, KeyRange, RawClient, Result, TransactionClient};
use tikv_core::ProtocolConfig;
use tikv_core::wire::proto::kvrpcpb::ApiVersion;
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::common::descriptors::cluster_builder;

async fn connect(cluster: &GrpcCluster) -> TransactionClient {
    tikv::connect(cluster.pd_endpoints()).await.unwrap()
}

#[tokio::test]
async fn a_commit_is_visible_to_later_snapshots_of_another_client() {
    let cluster = cluster_builder().regions(["b", "c"]).start().await.unwrap();
    let client = connect(&cluster).await;
    let before = client.snapshot().await.unwrap();
    let txn = client.begin().await.unwrap();
    for key in ["a", "b", "c"] {
        txn.put(key, format!("value of {key}")).await.unwrap();
    }
    let committed = txn.commit().await.unwrap().commit_ts.unwrap();

    let other = connect(&cluster).await;
    let after = other.snapshot().await.unwrap();
    assert!(before.timestamp() < committed && committed < after.timestamp());
    assert_eq!(before.get("b").await.unwrap(), None);
    assert_eq!(
        after.get("b").await.unwrap().as_deref(),
        Some(&b"value of b"[..])
    );
    let rows = after.scan(KeyRange::all()).into_vec().await.unwrap();
    let keys: Vec<_> = rows.iter().map(|row| row.key().to_string()).collect();
    assert_eq!(keys, ["a", "b", "c"]);
    let many = after.batch_get(["c", "x", "a"]).await.unwrap();
    assert_eq!(
        many.iter().map(Option::is_some).collect::<Vec<_>>(),
        [true, false, true]
    );
    assert_eq!(client.close(PATIENCE).await.left, 0);
}

#[tokio::test]
async fn raw_calls_reach_every_region() {
    let cluster = cluster_builder().even_regions(16).start().await.unwrap();
    let client = tikv::connect_raw(cluster.pd_endpoints()).await.unwrap();
    let keys: Vec<Vec<u8>> = (0..=255).map(|first| vec![first, 1]).collect();
    client
        .batch_put(keys.iter().map(|key| (key.clone(), "v")))
        .await
        .unwrap();
    let found = client.batch_get(keys.clone()).await.unwrap();
    assert!(found.iter().all(Option::is_some));
    assert_eq!(
        client.scan(KeyRange::all()).into_vec().await.unwrap().len(),
        256
    );
    client.delete_range(KeyRange::all()).await.unwrap();
    assert_eq!(client.get(keys[0].clone()).await.unwrap(), None);
}

#[tokio::test]
async fn clients_work_in_the_keyspace_that_they_name() {
    let builder = cluster_builder().config(tikv_mock::cluster::Config {
        api_version: ApiVersion::V2,
        ..Default::default()
    });
    let builder = builder.keyspaces(["shop", "bank"]);
    let cluster = builder.start().await.unwrap();
    let pd = cluster.pd_endpoints().join(",");
    let mut config = Config::default();
    config.keyspace = Some("shop".into());
    let shop = config.clone().connect(pd.clone()).await.unwrap();
    let raw = config.connect_raw(pd.clone()).await.unwrap();
    shop.transact(async |txn| txn.put("a", "1").await)
        .await
        .unwrap();
    raw.put("a", "2").await.unwrap();
    for (keyspace, value) in [("shop", Some(&b"1"[..])), ("bank", None)] {
        let same = tikv::connect(format!("tikv://{pd}?keyspace={keyspace}"));
        let now = same.await.unwrap().snapshot().await.unwrap();
        assert_eq!(now.get("a").await.unwrap().as_deref(), value);
    }
    let unknown = tikv::connect(format!("{pd}?keyspace=none")).await;
    assert!(matches!(unknown, Err(Error::KeyspaceNotFound { .. })));
}

#[tokio::test]
async fn two_clients_may_share_one_driver() {
    let cluster = serve().await;
    let client = connect(&cluster).await;
    let (driver, config) = (client.driver(), ProtocolConfig::default());
    let raw = RawClient::connect_on(driver, cluster.pd_endpoints(), config);
    let raw = raw.await.unwrap();
    drop(client);
    raw.put("k", "v").await.unwrap();
}

/// The error of `connect`, which takes no longer than its timeout.
async fn error_of_connect(network: &Network, pd: &str) -> Error {
    let (began, config) = (Instant::now(), config_on(network));
    let limit = config.connect_timeout;
    let error = config.connect(pd).await.unwrap_err();
    assert_eq!(began.elapsed(), limit, "{error}");
    error
}

#[tokio::test(start_paused = true)]
async fn connect_fails_in_time_and_names_pd_if_it_refuses_or_does_not_respond() {
    let network = Network::new();
    let nowhere = nowhere_on(&network);
    remove_latency(&network, &nowhere);
    let error = error_of_connect(&network, &nowhere).await;
    assert!(error.to_string().contains(&nowhere), "{error}");
    assert!(error.to_string().contains("refused"), "{error}");
    let unresponsive = unresponsive_server_on(&network);
    let error = error_of_connect(&network, &unresponsive).await;
    assert!(error.to_string().contains(&unresponsive), "{error}");
    assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
}

#[tokio::test]
async fn a_key_beyond_the_limit_is_a_clear_error() {
    let cluster = serve().await;
    let client = connect(&cluster).await;
    let txn = client.begin().await.unwrap();
    // TiKV limits an encoded key to 8 KiB. The encoding turns every eight bytes into nine.
    let limit = 7_279;
    let error = txn.put(vec![b'k'; limit + 1], "v").await.unwrap_err();
    let size = limit + 1;
    assert_eq!(error, Error::KeyTooLarge { size, limit });
    txn.put(vec![b'k'; limit], "v").await.unwrap();
    let error = txn.put("k", vec![b'v'; 10 << 20]).await.unwrap_err();
    assert!(matches!(error, Error::EntryTooLarge { .. }), "{error}");
    txn.put("k", "v").await.unwrap();
    txn.commit().await.unwrap();

    let raw = tikv::connect_raw(cluster.pd_endpoints()).await.unwrap();
    let limit = 8_192;
    let error = raw.put(vec![b'k'; limit + 1], "v").await.unwrap_err();
    let size = limit + 1;
    assert_eq!(error, Error::KeyTooLarge { size, limit });
    raw.put(vec![b'k'; limit], "v").await.unwrap();
}

/// By default, gRPC libraries refuse messages above 4 MiB.
#[tokio::test]
async fn requests_and_responses_may_be_larger_than_four_mebibytes() {
    let cluster = serve().await;
    let raw = tikv::connect_raw(cluster.pd_endpoints()).await.unwrap();
    let size = 5 << 20;
    raw.put("k", vec![b'v'; size]).await.unwrap();
    let found = raw.get("k").await.unwrap();
    assert_eq!(found.map(|value| value.len()), Some(size));
}

/// Adds one to a counter.
async fn increment(client: &TransactionClient, key: &str) -> Result<()> {
    client
        .transact(async |txn| {
            let value = txn.get(key).await?.unwrap_or_default();
            let count: u64 = String::from_utf8_lossy(&value).parse().unwrap_or(0);
            txn.put(key, (count + 1).to_string()).await
        })
        .await
}

#[tokio::test(start_paused = true)]
async fn no_increment_is_lost_while_stores_die_and_regions_move() {
    let network = Network::new();
    let cluster = GrpcCluster::builder()
        .network(&network)
        .regions(["counter/4"])
        .start()
        .await
        .unwrap();
    let client = config_on(&network)
        .connect(cluster.pd_endpoints())
        .await
        .unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicU64::new(0));
    let mut callers = JoinSet::new();
    for n in 0..8 {
        let (client, stop, done) = (client.clone(), stop.clone(), done.clone());
        callers.spawn(async move {
            // Few keys, so that transactions conflict.
            let key = format!("counter/{}", n % 4 * 2);
            let (mut sure, mut unsure) = (0_u64, 0_u64);
            while !stop.load(Ordering::Relaxed) {
                match increment(&client, &key).await {
                    Ok(()) => sure += 1,
                    Err(error) if error.is_undetermined() => unsure += 1,
                    Err(error) => panic!("{error}"),
                }
                done.fetch_add(1, Ordering::Relaxed);
            }
            (sure, unsure)
        });
    }
    for round in 0..3 {
        let goal = done.load(Ordering::Relaxed) + 50;
        eventually("increments go on", || done.load(Ordering::Relaxed) >= goal).await;
        let store = round + 1;
        cluster.stop_store(store).await;
        cluster.fail_over(store);
        let goal = done.load(Ordering::Relaxed) + 50;
        eventually("others take over", || done.load(Ordering::Relaxed) >= goal).await;
        cluster.start_store(store).await.unwrap();
        let key = format!("counter/{}", round * 2 + 1);
        cluster.cluster().split_at(key);
    }
    stop.store(true, Ordering::Relaxed);
    let (mut sure, mut unsure) = (0, 0);
    for (more_sure, more_unsure) in callers.join_all().await {
        (sure, unsure) = (sure + more_sure, unsure + more_unsure);
    }
    let rows = client
        .snapshot()
        .await
        .unwrap()
        .scan(KeyRange::prefix("counter/"));
    let counted: u64 = rows
        .into_vec()
        .await
        .unwrap()
        .iter()
        .map(|row| String::from_utf8_lossy(row.value()).parse::<u64>().unwrap())
        .sum();
    assert!(
        (sure..=sure + unsure).contains(&counted),
        "{sure} + {unsure}, counted {counted}"
    );
    client.close(PATIENCE).await;
}

#[tokio::test(start_paused = true)]
async fn a_call_fails_at_its_timeout_when_all_stores_are_down() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let client = config_on(&network)
        .connect(cluster.pd_endpoints())
        .await
        .unwrap();
    let now = client.current_timestamp().await.unwrap();
    let timeout = Duration::from_millis(300);
    let client = client.with_timeout(timeout);
    let snapshot = client.snapshot_at(now);
    for (store, _) in cluster.stores() {
        cluster.stop_store(store).await;
    }
    let began = Instant::now();
    let error = snapshot.get("k").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
    assert_eq!(began.elapsed(), timeout);
}
