//! The clients against a served cluster that is kept from its work: members of PD that come and go,
//! stores that pause, answer in another order and lose replies, saved clusters, TLS.

use std::time::Duration;

use crate::common::*;
use tikv::{Error, Result, TransactionClient};
use tikv_mock::server::GrpcCluster;
use tokio::task::JoinSet;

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

#[tokio::test]
async fn leadership_of_pd_moves_and_timestamps_go_on() {
    let builder = GrpcCluster::builder().pd_members(3);
    let cluster = builder.start().await.unwrap();
    let client = tikv::connect(cluster.pd_endpoints()).await.unwrap();
    assert_eq!(count(&client, "k").await.unwrap(), 1);
    cluster.set_pd_leader(Some(2));
    assert_eq!(count(&client, "k").await.unwrap(), 2);
    // Stopped while it leads: the first of the others takes over.
    cluster.stop_pd_member(2).await;
    assert_eq!(count(&client, "k").await.unwrap(), 3);
    cluster.start_pd_member(2).await.unwrap();
    cluster.set_pd_leader(None);
    let (counted, ()) = tokio::join!(count(&client, "k"), async {
        tokio::task::yield_now().await;
        cluster.set_pd_leader(Some(1));
    });
    assert_eq!(counted.unwrap(), 4);
}

/// Its connections stay open. Only the missing responses show that it has stopped.
#[tokio::test]
async fn a_leader_of_pd_that_hangs_is_replaced() {
    let builder = GrpcCluster::builder().pd_members(3);
    let cluster = builder.start().await.unwrap();
    let mut config = tikv::Config::default();
    config.pd.timeout = Duration::from_millis(200);
    let client = config.connect(cluster.pd_endpoints()).await.unwrap();
    cluster.set_pd_leader(Some(0));
    assert_eq!(count(&client, "k").await.unwrap(), 1);
    cluster.pause_pd(0, true);
    cluster.set_pd_leader(Some(1));
    assert_eq!(count(&client, "k").await.unwrap(), 2);
    cluster.pause_pd(0, false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_in_any_order_reach_who_asked() {
    let builder = GrpcCluster::builder().even_regions(4);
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

#[tokio::test]
async fn a_call_outlives_a_pause() {
    let cluster = serve().await;
    let client = tikv::connect_raw(cluster.pd_endpoints()).await.unwrap();
    client.put("k", "before").await.unwrap();
    cluster.pause_store(1);
    let mut call = tokio::spawn({
        let client = client.clone();
        async move { client.put("k", "after").await }
    });
    // Long enough for the request to be there, far too short for its deadline.
    let early = tokio::time::timeout(Duration::from_millis(20), &mut call).await;
    assert!(early.is_err(), "{early:?}");
    cluster.resume_store(1);
    call.await.unwrap().unwrap();
    let found = client.get("k").await.unwrap();
    assert_eq!(found.as_deref(), Some(&b"after"[..]));
}

#[tokio::test]
async fn a_copied_cluster_has_what_was_committed_until_then() {
    let cluster = serve().await;
    let client = tikv::connect(cluster.pd_endpoints()).await.unwrap();
    assert_eq!(count(&client, "k").await.unwrap(), 1);
    let copy = cluster.with(|cluster, _| cluster.clone());
    assert_eq!(count(&client, "k").await.unwrap(), 2);
    cluster.stop().await;

    let builder = GrpcCluster::builder().from_cluster(copy);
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
    let builder = GrpcCluster::builder().pd_members(2).tls(&directory);
    let cluster = builder.start().await.unwrap();
    let file = directory.join("cert.pem");
    let ca = std::fs::read(&file).unwrap();
    let short = Duration::from_millis(500);
    let connect = |tls, timeout| {
        let mut config = Config::default();
        config.connect_timeout = timeout;
        config.tls = tls;
        config.connect_raw(cluster.pd_endpoints())
    };
    let client = connect(Some(Tls::ca_pem(ca.clone())), PATIENCE)
        .await
        .unwrap();
    client.put("k", "v").await.unwrap();
    cluster.set_pd_leader(Some(1));
    let found = client.get("k").await.unwrap();
    assert_eq!(found.as_deref(), Some(&b"v"[..]));

    let elsewhere = Tls::ca_pem(ca.clone()).server_name("elsewhere");
    assert!(connect(Some(elsewhere), short).await.is_err());
    assert!(connect(None, short).await.is_err(), "without TLS");

    // Files are read when they are needed, not when they are named.
    let from_file = Tls::ca_file(&file).identity_files(&file, directory.join("key.pem"));
    std::fs::write(&file, "").unwrap();
    let error = connect(Some(from_file.clone()), short).await.unwrap_err();
    assert!(error.to_string().contains("cert.pem"), "{error}");
    std::fs::write(&file, ca).unwrap();
    let client = connect(Some(from_file), PATIENCE).await.unwrap();
    client.get("k").await.unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn renewed_certificates_are_read_when_servers_restart_with_theirs() {
    use tikv::{Config, Tls};

    let name = format!("tikv-renewal-{}", std::process::id());
    let directory = std::env::temp_dir().join(name);
    let before = GrpcCluster::builder().tls(&directory).start().await;
    let before = before.unwrap();
    let config = Config::default().with_tls(Tls::ca_file(directory.join("cert.pem")));
    let client = config.connect(before.pd_endpoints()).await.unwrap();
    client.current_timestamp().await.unwrap();

    before.stop().await;
    std::fs::remove_dir_all(&directory).unwrap();
    let builder = GrpcCluster::builder().pd_address(before.pd_address());
    let _after = builder.tls(&directory).start().await.unwrap();
    client.current_timestamp().await.unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
}

/// Passes bytes on after `delay`, in order.
#[cfg(feature = "tls")]
async fn pass_on(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    delay: Duration,
) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::{Instant, sleep_until};

    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut bytes = vec![0; 16 * 1024];
        while let Ok(count @ 1..) = from.read(&mut bytes).await {
            let part = bytes[..count].to_vec();
            if sender.send((Instant::now() + delay, part)).is_err() {
                return;
            }
        }
    });
    while let Some((at, part)) = receiver.recv().await {
        sleep_until(at).await;
        if to.write_all(&part).await.is_err() {
            return;
        }
    }
}

/// A handshake and a request together take longer than one request to PD may. The second attempt
/// goes on with the connection of the first.
#[cfg(feature = "tls")]
#[tokio::test]
async fn a_slow_link_is_connected_in_several_attempts() {
    use tikv::{Config, Tls};
    use tokio::net::{TcpListener, TcpStream};

    const DELAY: Duration = Duration::from_millis(300);

    let name = format!("tikv-slow-{}", std::process::id());
    let directory = std::env::temp_dir().join(name);
    let cluster = GrpcCluster::builder().tls(&directory).start().await;
    let cluster = cluster.unwrap();
    let ca = std::fs::read(directory.join("cert.pem")).unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
    let pd = cluster.pd_endpoints().remove(0);
    let (_, address) = pd.rsplit_once('/').unwrap_or(("", &pd));
    let address = address.to_owned();

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(&address).await.unwrap();
            let (from_client, to_client) = client.into_split();
            let (from_server, to_server) = server.into_split();
            tokio::spawn(pass_on(from_client, to_server, DELAY));
            tokio::spawn(pass_on(from_server, to_client, DELAY));
        }
    });
    let config = Config::default().with_tls(Tls::ca_pem(ca));
    let client = config.connect_raw(format!("https://{near}"));
    client.await.unwrap().put("k", "v").await.unwrap();
}

/// At first, the address of each store leads to another one, as outdated DNS records do after a restart.
#[tokio::test]
async fn close_connection_on_store_not_match() {
    let cluster = serve().await;
    let stores: Vec<_> = cluster.stores().collect();
    for (&(id, right), &(_, wrong)) in stores.iter().zip(stores.iter().cycle().skip(1)) {
        let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = proxy.local_addr().unwrap().to_string();
        cluster.with(|cluster, _| cluster.store_mut(id).unwrap().meta.address = address);
        tokio::spawn(async move {
            for target in std::iter::once(wrong).chain(std::iter::repeat(right)) {
                let (mut near, _) = proxy.accept().await.unwrap();
                let mut far = tokio::net::TcpStream::connect(target).await.unwrap();
                tokio::spawn(
                    async move { tokio::io::copy_bidirectional(&mut near, &mut far).await },
                );
            }
        });
    }
    let mut config = tikv::Config::default();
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

#[tokio::test]
async fn regions_come_from_followers_of_pd_and_else_from_its_leader() {
    let builder = GrpcCluster::builder().pd_members(3).raw_regions(["b", "c"]);
    let cluster = builder.start().await.unwrap();
    let mut config = tikv::Config::default();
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
