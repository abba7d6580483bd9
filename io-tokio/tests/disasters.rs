//! A cluster whose stores are all stopped, all paused, or restarted one after the other. Every call
//! returns within its timeout, and an error names a server and its failure.

use std::time::Duration;

use crate::common::simulated::*;
use crate::common::*;
use tikv::{KeyRange, RawClient, Result, TransactionClient};
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tokio::task::JoinSet;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(2);
/// The time to get a timestamp before the call that is measured.
const BEGIN: Duration = ROUND_TRIP.saturating_mul(2);
const CALLS: [&str; 6] = ["get", "batch_get", "scan", "commit", "transact", "raw"];

async fn call(client: TransactionClient, raw: RawClient, name: &str) -> Result<()> {
    match name {
        "get" => client.snapshot().await?.get("k").await.map(drop),
        "batch_get" => client
            .snapshot()
            .await?
            .batch_get(["a", "z"])
            .await
            .map(drop),
        "scan" => {
            let scan = client.snapshot().await?.scan(KeyRange::all());
            scan.into_vec().await.map(drop)
        }
        "commit" => {
            let txn = client.begin().await?;
            txn.put("a", "1").await?;
            txn.put("z", "1").await?;
            txn.commit().await.map(drop)
        }
        "transact" => client.transact(async |txn| txn.put("k", "1").await).await,
        _ => raw.put("k", "1").await,
    }
}

/// Makes all calls concurrently, checks that each returns in time, and returns their errors.
async fn call_all(client: &TransactionClient, raw: &RawClient) -> Vec<(&'static str, String)> {
    let mut calls = JoinSet::new();
    for name in CALLS {
        let (client, raw) = (client.clone(), raw.clone());
        calls.spawn(async move {
            let began = Instant::now();
            let result = call(client, raw, name).await;
            let took = began.elapsed();
            assert!(took <= BEGIN + TIMEOUT, "{name} took {took:?}: {result:?}");
            (name, result)
        });
    }
    let ended = calls.join_all().await.into_iter();
    let failed = ended.filter_map(|(name, result)| Some((name, result.err()?.to_string())));
    failed.collect()
}

async fn connected(network: &Network) -> (GrpcCluster, TransactionClient, RawClient) {
    let builder = GrpcCluster::builder()
        .network(network)
        .stores(3)
        .regions(["m"]);
    let cluster = builder.start().await.unwrap();
    let pd = cluster.pd_endpoints();
    let client = config_on(network).connect(pd.clone()).await.unwrap();
    let raw = config_on(network).connect_raw(pd).await.unwrap();
    let (client, raw) = (client.with_timeout(TIMEOUT), raw.with_timeout(TIMEOUT));
    assert_eq!(call_all(&client, &raw).await, []);
    (cluster, client, raw)
}

/// Checks that each call has failed, and that its error has one of these words and names a store.
fn all_failed(failed: &[(&str, String)], words: &[&str]) {
    assert_eq!(failed.len(), CALLS.len(), "{failed:?}");
    for (name, error) in failed {
        let is_clear = words.iter().any(|word| error.contains(word));
        assert!(is_clear && error.contains("store "), "{name}: {error}");
        assert!(error.contains("127.0.0.1:"), "{name}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn calls_end_while_all_stores_are_down() {
    let network = Network::new();
    let (cluster, client, raw) = connected(&network).await;
    let stores: Vec<u64> = cluster.stores().map(|(store, _)| store).collect();
    for store in &stores {
        remove_latency(&network, address(&cluster, *store));
        cluster.stop_store(*store).await;
    }
    for _ in 0..2 {
        all_failed(&call_all(&client, &raw).await, &["refused"]);
    }
    for store in stores {
        cluster.start_store(store).await.unwrap();
    }
    client.ready(PATIENCE).await.unwrap();
    assert_eq!(call_all(&client, &raw).await, []);
}

#[tokio::test(start_paused = true)]
async fn calls_end_while_all_stores_are_paused() {
    let network = Network::new();
    let (cluster, client, raw) = connected(&network).await;
    let stores: Vec<u64> = cluster.stores().map(|(store, _)| store).collect();
    stores.iter().for_each(|store| cluster.pause_store(*store));
    for _ in 0..2 {
        all_failed(&call_all(&client, &raw).await, &["no response", "deadline"]);
    }
    stores.iter().for_each(|store| cluster.resume_store(*store));
    client.ready(PATIENCE).await.unwrap();
    assert_eq!(call_all(&client, &raw).await, []);
}

#[tokio::test(start_paused = true)]
async fn calls_end_while_stores_are_restarted_one_after_the_other() {
    let network = Network::new();
    let (cluster, client, raw) = connected(&network).await;
    let stores: Vec<u64> = cluster.stores().map(|(store, _)| store).collect();
    for store in stores {
        cluster.stop_store(store).await;
        call_all(&client, &raw).await;
        cluster.fail_over(store);
        cluster.start_store(store).await.unwrap();
        client.ready(PATIENCE).await.unwrap();
        assert_eq!(call_all(&client, &raw).await, [], "after store {store}");
    }
}
