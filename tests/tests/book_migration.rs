//! The programs of the book's pages on moving from `tikv-client` and from client-go.

use std::time::Duration;

use tikv::{Config, Connector, KeyRange, ReplicaRead, Result, TransactionOptions};
use tikv_mock::Cluster;
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;

/// In virtual time, because a round of GC takes 100 s.
#[tokio::test(start_paused = true)]
async fn from_tikv_client() -> Result<()> {
    let network = Network::new();
    let servers = GrpcCluster::builder().network(&network).start().await;
    let servers = servers.expect("the network has free addresses");
    let connector = Connector::new(move |to| network.connect(to.address(), None));
    let config = Config::default().with_connector(connector);
    let client = config.connect(servers.pd_endpoints()).await?;
    let raw = Cluster::builder().raw_ttl().start().raw_client().await?;
    // ANCHOR: tikv_client
    let txn = client.begin_pessimistic().await?;
    txn.batch_put([("a", "1"), ("b", "2")]).await?; // batch_mutate
    txn.insert("c", "3").await?;
    assert_eq!(txn.get_for_update("d").await?, None);
    let committed = txn.commit().await?.commit_ts.expect("it has written");

    let snapshot = client.snapshot_at(committed); // snapshot(timestamp, options)
    let keys = snapshot.scan("a"..).reverse().keys_only(); // scan_keys_reverse
    assert_eq!(keys.limit(2).count().await?, 2);
    // One result for each key, in their order.
    assert_eq!(
        snapshot.batch_get(["d", "a"]).await?,
        [None, Some("1".into())]
    );

    client.locks().resolve(..).await?; // cleanup_locks
    client.gc().run(Duration::from_secs(600)).await?; // gc(safepoint)

    let raw = raw.with_atomic(); // with_atomic_for_cas
    raw.put_with_ttl("k", "1", Duration::from_secs(60)).await?;
    assert!(raw.ttl("k").await?.is_some()); // get_key_ttl_secs
    assert!(raw.compare_and_swap("k", Some("1"), "2").await?.swapped);
    // ANCHOR_END: tikv_client
    Ok(())
}

#[tokio::test]
async fn from_client_go() -> Result<()> {
    let client = Cluster::start().client().await?;
    // ANCHOR: client_go
    let client = client.with_timeout(Duration::from_secs(30)); // context.WithTimeout
    client.regions().split_at(["user/5"]).await?; // SplitRegions

    let options = TransactionOptions::pessimistic().one_pc(false); // SetPessimistic, SetEnable1PC
    let txn = client.begin_with(options).await?;
    let statement = txn.fair_locking()?; // StartAggressiveLocking
    txn.lock_keys(["user/1"]).no_wait().await?; // LockKeys with LockNoWait
    statement.finish().await?; // DoneAggressiveLocking
    txn.insert("user/1", "ann").await?; // SetWithFlags with SetPresumeKeyNotExists
    let savepoint = txn.savepoint(); // Checkpoint
    txn.put("user/7", "bob").await?; // LockKeys and Set
    txn.rollback_to(savepoint)?; // RevertToCheckpoint
    txn.commit().await?;

    let snapshot = client.snapshot().await?; // CurrentTimestamp and GetSnapshot
    let snapshot = snapshot.with_replica_read(ReplicaRead::Mixed); // SetReplicaRead
    assert_eq!(snapshot.get("user/7").await?, None); // ErrNotExist
    let rows = snapshot.scan(KeyRange::prefix("user/")); // Iter
    assert_eq!(rows.count().await?, 1);
    // ANCHOR_END: client_go
    Ok(())
}
