//! The short examples of the book. All are compiled, and `book.rs` runs `pay_once`.

use std::time::Duration;

use tikv::{Config, KeyRange, ReplicaRead, Result, Tls, TransactionClient};

fn file() -> std::result::Result<tikv::Config, Box<dyn std::error::Error>> {
    // ANCHOR: file
    let config: tikv::Config = toml::from_str(&std::fs::read_to_string("tikv.toml")?)?;
    // ANCHOR_END: file
    Ok(config)
}

async fn getting_started() -> Result<()> {
    // ANCHOR: one_call
    let client = tikv::connect("127.0.0.1:2379").await?;
    let client = client.with_timeout(Duration::from_secs(5));

    client.put("user/7", "Ada").await?;
    let name = client.get("user/7").await?;
    client.batch_put([("a", "1"), ("b", "2")]).await?;
    client.delete("user/7").await?;

    let claim = client.update("job/7", |state| match state.as_deref() {
        Some(b"waiting") => tikv::Update::put("running"),
        _ => tikv::Update::Keep,
    });
    let is_mine = claim.await?.previous.as_deref() == Some(b"waiting");
    // ANCHOR_END: one_call

    // ANCHOR: transaction
    let txn = client.begin().await?;
    let stock = txn.get("stock/7").await?;
    // Kept in memory until the commit, which writes all or nothing.
    txn.put("stock/7", "41").await?;
    txn.commit().await?;

    // Before the process exits, let background commits finish.
    client.close(Duration::from_secs(5)).await;
    // ANCHOR_END: transaction
    Ok(())
}

async fn guide(client: TransactionClient, key: String) -> Result<()> {
    // ANCHOR: transact
    let left = client
        .transact(async |txn| {
            let stock = txn.get_for_update("stock/7").await?.unwrap_or_default();
            let stock: u64 = String::from_utf8_lossy(&stock).parse().unwrap_or(0);
            let left = stock.saturating_sub(1);
            txn.put("stock/7", left.to_string()).await?;
            Ok::<_, tikv::Error>(left)
        })
        .await?;
    // ANCHOR_END: transact

    // ANCHOR: closure
    let mut attempts = 0;
    let body = tikv::transact_fn!(async |txn| {
        attempts += 1;
        txn.get(&key).await
    });
    let value = client.transact(body).await?;
    // ANCHOR_END: closure

    // ANCHOR: pessimistic
    let txn = client.begin_pessimistic().await?;
    // Waits until no other transaction has a lock, locks the key, and reads its newest version.
    let stock = txn.get_for_update("stock/7").await?;
    txn.put("stock/7", "40").await?;
    txn.commit().await?;
    // ANCHOR_END: pessimistic

    let txn = client.begin_pessimistic().await?;
    // ANCHOR: queue
    let jobs = txn.scan_for_update(KeyRange::prefix("job/"));
    let mut free = jobs.skip_locked().limit(1);
    if let Some(job) = free.try_next().await? {
        txn.delete(job.key().clone()).await?;
    }
    // ANCHOR_END: queue

    // ANCHOR: pipelined
    let options = tikv::TransactionOptions::pipelined();
    let txn = client.begin_with(options).await?;
    for number in 0..5_000_000_u64 {
        // Waits when TiKV falls behind.
        txn.put(number.to_be_bytes(), "a row").await?;
    }
    txn.commit().await?;
    // ANCHOR_END: pipelined

    // ANCHOR: snapshot
    // The data as it is now; `snapshot_at` takes another timestamp.
    let snapshot = client.snapshot().await?;
    let values = snapshot.batch_get(["a", "b"]).await?;

    let mut rows = snapshot.scan(KeyRange::prefix("stock/")).limit(1_000);
    while let Some(row) = rows.try_next().await? {
        println!("{} = {:?}", row.key(), row.value());
    }
    // ANCHOR_END: snapshot

    // ANCHOR: replicas
    let snapshot = client.snapshot().await?;
    let nearby = snapshot
        .with_replica_read(ReplicaRead::Mixed)
        .with_labels([("zone", "eu-1")]);
    // ANCHOR_END: replicas

    // ANCHOR: raw
    let raw = tikv::connect_raw("127.0.0.1:2379").await?;
    raw.put("k", "v").await?;
    assert_eq!(raw.get("k").await?.as_deref(), Some(&b"v"[..]));

    let hour = Duration::from_secs(3_600);
    raw.put_with_ttl("session/9", "token", hour).await?;
    if let Some(tikv::Ttl::In(left)) = raw.ttl("session/9").await? {
        println!("expires in {left:?}");
    }
    // ANCHOR_END: raw

    Ok(())
}

async fn stats(client: TransactionClient) -> Result<()> {
    // ANCHOR: stats
    let stats = tikv::stats::Stats::new();
    let snapshot = client.snapshot().await?.with_stats(&stats);
    snapshot.get("stock/7").await?;
    // Get:{num_rpc:1, total_time:412µs}, reads:{leader:1}, time_detail:{tikv_wall_time:97µs}, ..
    println!("{}", stats.report());
    // ANCHOR_END: stats

    Ok(())
}

async fn tls() -> Result<()> {
    // ANCHOR: tls
    let tls = Tls::ca_file("/etc/tikv/ca.pem")
        .identity_files("/etc/tikv/client.pem", "/etc/tikv/client-key.pem");
    let config = Config::default().with_tls(tls);
    let client = config.connect("pd0:2379,pd1:2379,pd2:2379").await?;
    // ANCHOR_END: tls
    Ok(())
}

async fn address_map() -> Result<()> {
    // ANCHOR: address_map
    let mut config = Config::default();
    let map = &mut config.grpc.address_map;
    map.insert("pd0".into(), "127.0.0.1".into()); // Keeps the port.
    map.insert("tikv1:20160".into(), "127.0.0.1:20161".into());
    let client = config.connect("127.0.0.1:2379").await?;
    // ANCHOR_END: address_map
    Ok(())
}

async fn connector() -> Result<()> {
    use tikv::Connector;
    use tokio::io::AsyncWriteExt;

    // ANCHOR: connector
    let connector = Connector::new(|target| async move {
        // This gateway reads the destination from the first line.
        let mut stream = target.connect_tcp("gateway:7000").await?;
        let line = format!("{}\n", target.address());
        stream.write_all(line.as_bytes()).await?;
        Ok(stream)
    })
    .with_headers(|headers| headers.insert("x-tenant", "shop"));
    let config = Config::default().with_connector(connector);
    let client = config.connect("pd0:2379").await?;
    // ANCHOR_END: connector
    Ok(())
}

// ANCHOR: once
/// Takes a payment once, however often it is called with the same id.
pub(crate) async fn pay_once(client: &TransactionClient, id: &str) -> Result<()> {
    let receipt = format!("receipt/{id}");
    let pay = async |txn: tikv::Transaction| {
        if txn.get_for_update(receipt.as_str()).await?.is_none() {
            txn.put(receipt.as_str(), "paid").await?;
            // The other writes of the payment go here.
        }
        Ok(())
    };
    client.transact(pay).await
}
// ANCHOR_END: once

async fn service(config: Config, serve: impl AsyncFn(&TransactionClient)) -> Result<()> {
    // ANCHOR: service
    let client = config.connect("pd0:2379,pd1:2379,pd2:2379").await?;
    let client = client.with_timeout(Duration::from_secs(5));
    client.ready(Duration::from_secs(30)).await?;
    // Only on a cluster without TiDB. Old versions stay readable for an hour.
    let gc = client.gc().worker(Duration::from_secs(3_600));

    serve(&client).await; // Returns when the last request of the service has ended.

    drop(gc);
    let closed = client.close(Duration::from_secs(10)).await;
    println!("{} commits or rollbacks did not finish", closed.left);
    // ANCHOR_END: service
    Ok(())
}

async fn feed(client: TransactionClient, saved: tikv::Timestamp) -> Result<()> {
    // ANCHOR: feed
    let range = KeyRange::prefix("stock/");
    let mut feed = client.watch(range.clone()).await?;
    // The feed has exactly the changes after this snapshot.
    let rows = client.snapshot_at(feed.checkpoint()).scan(range);
    println!("{} rows", rows.count().await?);
    loop {
        let batch = match feed.try_next().await {
            Ok(Some(batch)) => batch,
            Ok(None) => break, // The client is closed.
            Err(error) if error.is_temporary() => continue,
            Err(error) => return Err(error),
        };
        for change in batch.changes {
            println!("{} is now {:?}", change.key, change.value);
        }
    }
    // ANCHOR_END: feed

    // ANCHOR: feed_resume
    let watch = client.watch(KeyRange::prefix("order/")).after(saved);
    let downtime = Duration::from_secs(3600);
    let feed = watch.barrier("order index", downtime).await?;
    // ANCHOR_END: feed_resume
    Ok(())
}

async fn barrier(client: TransactionClient) -> Result<()> {
    // ANCHOR: barrier
    let snapshot = client.snapshot().await?;
    let (at, ttl) = (snapshot.timestamp(), Duration::from_secs(600));
    let name = format!("export at {at}");
    let barrier = client.gc().barrier(&name, at, ttl).await?;
    let rows = snapshot.scan(KeyRange::prefix("order/")).count().await?;
    drop(barrier);
    // ANCHOR_END: barrier
    Ok(())
}

async fn requests(client: TransactionClient) -> Result<()> {
    // ANCHOR: group
    let group = tikv::ResourceGroup::new("reports", 500); // Request units per second.
    client.pd().put_resource_group(group).await?;
    let reports = client.with_resource_group("reports");
    // ANCHOR_END: group

    // ANCHOR: send
    use tikv::request::proto::kvrpcpb::MvccGetByKeyRequest;

    let request = MvccGetByKeyRequest {
        key: "user/7".into(),
        ..Default::default()
    };
    let reply = client.send(request).to_key("user/7").await?;
    println!("store {} has {:?}", reply.store, reply.message.info);
    // ANCHOR_END: send
    Ok(())
}

fn without_a_runtime(pd: &str) -> Result<()> {
    // ANCHOR: blocking
    use tikv::blocking::{Wait, connect, rows};

    let client = connect(pd)?;
    let txn = client.begin().wait()?;
    txn.put("stock/7", "41").wait()?;
    txn.commit().wait()?;
    for row in rows(client.snapshot().wait()?.scan("stock/".."stock0")) {
        println!("{}", row?.key());
    }
    // ANCHOR_END: blocking
    Ok(())
}
