//! Clients on a mock cluster over gRPC, with PD members that stop and restart, stores that pause or
//! reorder and lose responses, copied clusters, and TLS.

use std::time::Duration;

use crate::common::simulated::*;
use crate::common::*;
use tikv::error::BackoffKind;
use tikv::{Error, Result, TransactionClient};
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tokio::task::JoinSet;

use crate::common::descriptors::cluster_builder;

/// Adds one to a number and returns it.
async fn count(client: &TransactionClient, key: &str) -> Result<u64> {
    client
        .transact(async |txn| {
            let found = txn.get(key).await?;
            let text = found.as_deref().map(String::from_utf8_lossy);
            let next = text.map_or(0, |text| text.parse::<u64>().unwrap()) + 1;
            txn.put(key, next.to_string()).await?;
            Ok::<_, Error>(next)
        })
        .await
}

#[tokio::test(start_paused = true)]
async fn transactions_continue_when_the_pd_leader_changes() {
    let network = Network::new();
    let builder = GrpcCluster::builder().network(&network).pd_members(3);
    let cluster = builder.start().await.unwrap();
    let client = config_on(&network)
        .connect(cluster.pd_endpoints())
        .await
        .unwrap();
    assert_eq!(count(&client, "k").await.unwrap(), 1);
    cluster.set_pd_leader(Some(2));
    assert_eq!(count(&client, "k").await.unwrap(), 2);
    // When the leader stops, the first remaining member becomes the leader.
    cluster.stop_pd_member(2).await;
    assert_eq!(count(&client, "k").await.unwrap(), 3);
    cluster.start_pd_member(2).await.unwrap();
    cluster.set_pd_leader(None);
    let (counted, ()) = tokio::join!(count(&client, "k"), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.set_pd_leader(Some(1));
    });
    assert_eq!(counted.unwrap(), 4);
}

/// The leader's connections stay open. Only the missing responses show that it hangs.
#[tokio::test(start_paused = true)]
async fn a_leader_of_pd_that_hangs_is_replaced() {
    let network = Network::new();
    let builder = GrpcCluster::builder().network(&network).pd_members(3);
    let cluster = builder.start().await.unwrap();
    let config = config_on(&network);
    let client = config.connect(cluster.pd_endpoints()).await.unwrap();
    cluster.set_pd_leader(Some(0));
    assert_eq!(count(&client, "k").await.unwrap(), 1);
    cluster.pause_pd(0, true);
    cluster.set_pd_leader(Some(1));
    assert_eq!(count(&client, "k").await.unwrap(), 2);
    cluster.pause_pd(0, false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reordered_responses_reach_their_callers() {
    let builder = cluster_builder().even_regions(4);
    let cluster = builder.start().await.unwrap();
    for (store, _) in cluster.stores() {
        cluster.reorder_replies(store, true);
    }
    let client = tikv::connect_raw(cluster.pd_endpoints()).await.unwrap();
    let mut calls = JoinSet::new();
    for number in 0..200u32 {
        let client = client.clone();
        calls.spawn(async move {
            let key = vec![number as u8, (number >> 8) as u8];
            client.put(key.clone(), number.to_string()).await.unwrap();
            let found = client.get(key).await.unwrap();
            assert_eq!(found.as_deref(), Some(number.to_string().as_bytes()));
        });
    }
    while let Some(call) = calls.join_next().await {
        call.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_succeeds_when_its_paused_store_resumes() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let client = config_on(&network)
        .connect_raw(cluster.pd_endpoints())
        .await
        .unwrap();
    client.put("k", "before").await.unwrap();
    cluster.pause_store(1);
    let mut call = tokio::spawn({
        let client = client.clone();
        async move { client.put("k", "after").await }
    });
    // Longer than the keepalive timeout, and shorter than the request's timeout.
    let early = tokio::time::timeout(Duration::from_secs(20), &mut call).await;
    assert!(early.is_err(), "{early:?}");
    cluster.resume_store(1);
    call.await.unwrap().unwrap();
    let found = client.get("k").await.unwrap();
    assert_eq!(found.as_deref(), Some(&b"after"[..]));
}

#[tokio::test]
async fn a_copied_cluster_has_only_the_commits_before_the_copy() {
    let cluster = serve().await;
    let client = tikv::connect(cluster.pd_endpoints()).await.unwrap();
    assert_eq!(count(&client, "k").await.unwrap(), 1);
    let copy = cluster.with(|cluster, _| cluster.clone());
    assert_eq!(count(&client, "k").await.unwrap(), 2);
    cluster.stop().await;

    let builder = cluster_builder().from_cluster(copy);
    let again = builder.start().await.unwrap();
    let client = tikv::connect(again.pd_endpoints()).await.unwrap();
    assert_eq!(
        count(&client, "k").await.unwrap(),
        2,
        "what came later is gone"
    );
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn connections_to_stores_and_pd_are_encrypted() {
    use tikv::{Config, Tls};

    let name = format!("tikv-tls-{}", std::process::id());
    let directory = std::env::temp_dir().join(name);
    let builder = cluster_builder().pd_members(2).tls(&directory);
    let cluster = builder.start().await.unwrap();
    let file = directory.join("cert.pem");
    let ca = std::fs::read(&file).unwrap();
    let connect = |tls| {
        let mut config = Config::default();
        config.tls = tls;
        config.connect_raw(cluster.pd_endpoints())
    };
    let client = connect(Some(Tls::ca_pem(ca.clone()))).await.unwrap();
    client.put("k", "v").await.unwrap();
    cluster.set_pd_leader(Some(1));
    let found = client.get("k").await.unwrap();
    assert_eq!(found.as_deref(), Some(&b"v"[..]));

    let elsewhere = Tls::ca_pem(ca.clone()).server_name("elsewhere");
    assert!(connect(Some(elsewhere)).await.is_err());
    assert!(connect(None).await.is_err(), "without TLS");

    // The files are read on use, not when the options are built.
    let from_file = Tls::ca_file(&file).identity_files(&file, directory.join("key.pem"));
    std::fs::write(&file, "").unwrap();
    let error = connect(Some(from_file.clone())).await.unwrap_err();
    assert!(error.to_string().contains("cert.pem"), "{error}");
    std::fs::write(&file, ca).unwrap();
    let client = connect(Some(from_file)).await.unwrap();
    client.get("k").await.unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
}

#[cfg(feature = "tls")]
#[tokio::test(start_paused = true)]
async fn renewed_certificates_are_read_when_servers_restart_with_theirs() {
    use tikv::Tls;

    let network = Network::new();
    let name = format!("tikv-renewal-{}", std::process::id());
    let directory = std::env::temp_dir().join(name);
    let before = GrpcCluster::builder()
        .network(&network)
        .tls(&directory)
        .start()
        .await;
    let before = before.unwrap();
    let config = config_on(&network).with_tls(Tls::ca_file(directory.join("cert.pem")));
    let client = config.connect(before.pd_endpoints()).await.unwrap();
    client.current_timestamp().await.unwrap();

    before.stop().await;
    std::fs::remove_dir_all(&directory).unwrap();
    let builder = GrpcCluster::builder()
        .network(&network)
        .pd_address(before.pd_address());
    let _after = builder.tls(&directory).start().await.unwrap();
    client.current_timestamp().await.unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
}

/// A handshake and a request together exceed the timeout of a request to PD. The second attempt
/// reuses the connection of the first.
#[cfg(feature = "tls")]
#[tokio::test(start_paused = true)]
async fn a_slow_link_is_connected_in_several_attempts() {
    use tikv::Tls;
    use tikv_mock::network::Link;

    let network = Network::new();
    let name = format!("tikv-slow-{}", std::process::id());
    let directory = std::env::temp_dir().join(name);
    let cluster = GrpcCluster::builder()
        .network(&network)
        .tls(&directory)
        .start()
        .await;
    let cluster = cluster.unwrap();
    let ca = std::fs::read(directory.join("cert.pem")).unwrap();
    std::fs::remove_dir_all(&directory).unwrap();

    let near = "tunnel:2379";
    network.alias(near, cluster.pd_address());
    network.set_link(near, Link::default().latency(Duration::from_millis(300)));
    let config = config_on(&network).with_tls(Tls::ca_pem(ca).server_name("localhost"));
    let client = config.connect_raw(format!("https://{near}"));
    client.await.unwrap().put("k", "v").await.unwrap();
    // After a second, the driver began a second, concurrent attempt to connect.
    assert_eq!(network.connections_made(near), 2);
}

/// Requests in batches time out at each replica, and the next one has the client's timeout.
/// (client-go: TestTiKVClientReadTimeout)
#[tokio::test(start_paused = true)]
async fn reads_in_batches_time_out_at_each_replica() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let config = config_on(&network);
    let client = config.connect(cluster.pd_endpoints()).await.unwrap();
    client.ready(PATIENCE).await.unwrap();
    let (snapshot, stats) = (client.snapshot().await.unwrap(), tikv::stats::Stats::new());
    for (store, _) in cluster.stores() {
        cluster.set_store_latency(store, Duration::from_millis(100));
    }
    let hasty = snapshot.with_attempt_timeout(Duration::from_millis(10));
    assert_eq!(hasty.with_stats(&stats).get("key").await.unwrap(), None);
    let report = stats.report();
    assert_eq!(report.commands["Get"].count, 4, "{report}");
    assert_eq!(Vec::from_iter(report.errors), [("deadline", 3)]);
    assert!(!report.backoffs.contains_key(&BackoffKind::TikvRpc));
}

/// At first, the address of each store leads to another one, as outdated DNS records do after a restart.
#[tokio::test(start_paused = true)]
async fn an_address_that_leads_to_another_store_is_resolved_again() {
    let network = Network::new();
    let cluster = serve_on(&network).await;
    let stores: Vec<_> = cluster.stores().collect();
    for (&(id, right), &(_, wrong)) in stores.iter().zip(stores.iter().cycle().skip(1)) {
        let name = format!("tikv{id}:20160");
        network.alias(&name, wrong);
        cluster.advertise_store(id, &name);
        let network = network.clone();
        tokio::spawn(async move {
            while network.connections_made(&name) == 0 {
                tokio::time::sleep(ROUND_TRIP / 2).await;
            }
            network.alias(name, right);
        });
    }
    let mut config = config_on(&network);
    config.grpc.connections = 1;
    let client = config.connect_raw(cluster.pd_endpoints()).await.unwrap();
    let stats = tikv::stats::Stats::new();
    client
        .with_timeout(PATIENCE)
        .with_stats(&stats)
        .put("k", "v")
        .await
        .unwrap();
    let report = stats.report().to_string();
    assert!(report.contains("store_not_match"), "{report}");
}

#[tokio::test(start_paused = true)]
async fn region_lookups_use_pd_followers_and_fall_back_to_the_leader() {
    let network = Network::new();
    let builder = GrpcCluster::builder()
        .network(&network)
        .pd_members(3)
        .raw_regions(["b", "c"]);
    let cluster = builder.start().await.unwrap();
    let mut config = config_on(&network);
    config.pd.follower_reads = true;
    let client = config
        .connect_raw(cluster.pd_endpoints())
        .await
        .unwrap()
        .with_timeout(PATIENCE);
    client.get("a").await.unwrap();
    cluster.pause_pd(0, true);
    client.get("b").await.unwrap();
    cluster.pause_pd(0, false);
    cluster.stop_pd_member(1).await;
    cluster.stop_pd_member(2).await;
    client.get("c").await.unwrap();
}
