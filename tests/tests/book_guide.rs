//! The programs of the guide, each run against the simulated cluster.

use std::collections::BTreeSet;

use tikv::Key;
use tikv_mock::server::GrpcCluster;
use tikv_mock::{Cluster, Failure};

// ANCHOR: first
use std::time::Duration;
use tikv::{KeyRange, Result, Transaction, TransactionClient};

async fn first_steps(pd: &str) -> Result<()> {
    let client = tikv::connect(pd).await?; // Such as "127.0.0.1:2379".
    let client = client.with_timeout(Duration::from_secs(5));

    client.put("user/7", "Ada").await?;
    assert_eq!(client.get("user/7").await?, Some("Ada".into()));

    // Changes one key, depending on its value.
    let visit = client.update("visits", |old| match old {
        None => tikv::Update::put("1"),
        Some(_) => tikv::Update::Keep,
    });
    println!("before: {:?}", visit.await?.previous);

    // Writes both keys or neither.
    let txn = client.begin().await?;
    txn.delete("user/7").await?;
    txn.put("former/7", "Ada").await?;
    txn.commit().await?;

    client.close(Duration::from_secs(5)).await;
    Ok(())
}
// ANCHOR_END: first

#[tokio::test]
async fn the_first_program_moves_a_value() -> Result<()> {
    let served = GrpcCluster::builder().start().await.unwrap();
    first_steps(&served.pd_endpoints()[0]).await?;
    assert_eq!(served.cluster().get("user/7"), None);
    assert_eq!(served.cluster().get("former/7"), Some("Ada".into()));
    Ok(())
}

#[tokio::test]
async fn a_client_connects_to_a_keyspace() -> Result<()> {
    let cluster = Cluster::builder().keyspace("shop").start();
    cluster.serve().await.unwrap();
    let pd = cluster.pd_endpoints();
    // ANCHOR: connect
    let mut config = tikv::Config::default();
    config.timeout = Some(Duration::from_secs(5));
    config.keyspace = Some("shop".into()); // Only with API v2.
    let client = config.connect(pd).await?; // Such as "pd0:2379,pd1:2379".
    // ANCHOR_END: connect
    client.put("k", "v").await?;
    assert_eq!(cluster.get("k"), Some("v".into()));
    Ok(())
}

// ANCHOR: transact
/// Sells one item, if there is any.
async fn sell(client: &TransactionClient) -> Result<bool> {
    let sale = async |txn: Transaction| {
        let stock = txn.get_for_update("stock/7").await?.unwrap_or_default();
        let stock: u64 = String::from_utf8_lossy(&stock).parse().unwrap_or(0);
        if stock > 0 {
            txn.put("stock/7", (stock - 1).to_string()).await?;
        }
        Ok(stock > 0)
    };
    client.transact(sale).await
}
// ANCHOR_END: transact

#[tokio::test]
async fn no_item_is_sold_twice() -> Result<()> {
    let cluster = Cluster::start();
    let client = cluster.client().await?;
    cluster.put("stock/7", "2");
    let sold = tokio::try_join!(sell(&client), sell(&client), sell(&client))?;
    assert_eq!(u8::from(sold.0) + u8::from(sold.1) + u8::from(sold.2), 2);
    assert_eq!(cluster.get("stock/7"), Some("0".into()));
    Ok(())
}

#[tokio::test]
async fn a_closure_changes_a_variable() -> Result<()> {
    let client = Cluster::start().client().await?;
    // ANCHOR: closure
    let mut attempts = 0;
    let body = tikv::transact_fn!(async |txn| {
        attempts += 1;
        txn.put("stock/7", "41").await
    });
    client.transact(body).await?;
    // ANCHOR_END: closure
    assert_eq!(attempts, 1);
    Ok(())
}

async fn logged<T, F>(client: &TransactionClient, body: impl FnMut(Transaction) -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let result = client.transact(body).await;
    result.inspect_err(|error| eprintln!("the transaction failed: {error}"))
}

#[tokio::test]
async fn a_closure_ends_in_ok_and_a_wrapper_can_be_spawned() -> Result<()> {
    let client = Cluster::start().client().await?;
    // ANCHOR: unit
    let restock = async |txn: Transaction| {
        txn.put("stock/7", "41").await?;
        Ok::<_, tikv::Error>(())
    };
    client.transact(restock).await?;
    // ANCHOR_END: unit
    let read = async move { logged(&client, async |txn| txn.get("stock/7").await).await };
    assert_eq!(tokio::spawn(read).await.unwrap()?.unwrap(), "41");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn concurrent_updates_share_commits() -> Result<()> {
    let client = Cluster::start().client().await?;
    // ANCHOR: group_commit
    let client = client.with_group_commit();
    // In a service, each request handler would make one of these calls.
    let visits = (0..100).map(|_| {
        client.update("visits", |old| {
            let old = old.unwrap_or_default();
            let count: u64 = String::from_utf8_lossy(&old).parse().unwrap_or(0);
            tikv::Update::put((count + 1).to_string())
        })
    });
    let updates = futures_util::future::try_join_all(visits).await?;
    assert_eq!(client.get("visits").await?, Some("100".into()));
    // ANCHOR_END: group_commit
    let values = BTreeSet::from_iter(updates.iter().map(|update| &update.value));
    assert_eq!(values.len(), 100);
    let commits = BTreeSet::from_iter(updates.iter().map(|update| update.committed.commit_ts));
    assert!(!commits.contains(&None));
    assert!(commits.len() < 10, "{} commits", commits.len());
    Ok(())
}

// ANCHOR: pagination
/// Returns up to 100 orders. For the next page, pass the last key of this one.
async fn orders(snapshot: &tikv::Snapshot, after: Option<&[u8]>) -> Result<Vec<tikv::KvPair>> {
    let start = after.map(|key| tikv::Key::from(key).next());
    let rest = KeyRange::from(start.unwrap_or_default()..);
    let range = KeyRange::prefix("order/").intersect(&rest);
    snapshot.scan(range).limit(100).into_vec().await
}
// ANCHOR_END: pagination

#[tokio::test]
async fn pages_continue_after_their_last_key() -> Result<()> {
    let cluster = Cluster::start();
    (0..150).for_each(|id| cluster.put(format!("order/{id:03}"), "1"));
    cluster.put("stock/7", "1");
    let snapshot = cluster.client().await?.snapshot().await?;
    let first = orders(&snapshot, None).await?;
    let second = orders(&snapshot, Some(first[99].key())).await?;
    assert_eq!((first.len(), second.len()), (100, 50));
    assert_eq!(*second[0].key(), Key::from("order/100"));
    Ok(())
}

// ANCHOR: queue
/// Completes one job that no other worker has locked, if there is any.
async fn work_once(client: &TransactionClient) -> Result<bool> {
    let take = async |txn: Transaction| {
        let jobs = txn.scan_for_update(KeyRange::prefix("job/"));
        let Some(job) = jobs.skip_locked().limit(1).try_next().await? else {
            return Ok(false);
        };
        let id = &job.key()["job/".len()..];
        txn.put([b"done/", id].concat(), "ok").await?;
        txn.delete(job.key().clone()).await?;
        Ok(true)
    };
    let options = tikv::TransactionOptions::pessimistic();
    client.transact_with(options, take).await
}
// ANCHOR_END: queue

#[tokio::test]
async fn two_workers_take_different_jobs() -> Result<()> {
    let cluster = Cluster::start();
    let client = cluster.client().await?;
    client.batch_put([("job/1", "a"), ("job/2", "b")]).await?;
    let worked = tokio::try_join!(work_once(&client), work_once(&client))?;
    assert_eq!((worked, work_once(&client).await?), ((true, true), false));
    assert_eq!(cluster.get("done/1"), Some("ok".into()));
    assert_eq!(cluster.get("done/2"), Some("ok".into()));
    Ok(())
}

/// Uses a coupon, unless it is missing or the price has changed since it was read.
async fn redeem(txn: &Transaction) -> Result<bool> {
    let read_at = txn.read_timestamp();
    let price = txn.get("price/7").await?.unwrap_or_default();

    // A missing coupon is not locked, so another transaction can still create it.
    let locked = txn.lock_keys(["coupon/7"]).only_if_exists().await?;
    if locked.into_value("coupon/7").is_none() {
        return Ok(false);
    }
    // Fails with `WriteConflict` if the price was written after `read_at`.
    txn.lock_keys(["price/7"]).for_update_ts(read_at).await?;

    txn.delete("coupon/7").await?;
    txn.put("refund/7", price).await?;
    Ok(true)
}

#[tokio::test]
async fn a_coupon_is_used_once_at_the_current_price() -> Result<()> {
    let client = Cluster::start().client().await?;
    let rows = [("price/7", "5"), ("coupon/7", "valid")];
    client.batch_put(rows).await?;
    let outdated = client.begin_pessimistic().await?;
    client.put("price/7", "6").await?;
    let error = redeem(&outdated).await.unwrap_err();
    assert!(matches!(error, tikv::Error::WriteConflict(_)), "{error}");
    outdated.rollback().await?;

    for is_redeemed in [true, false] {
        let txn = client.begin_pessimistic().await?;
        assert_eq!(redeem(&txn).await?, is_redeemed);
        txn.commit().await?;
    }
    assert_eq!(client.get("refund/7").await?, Some("6".into()));
    Ok(())
}

// ANCHOR: fair_locking
/// Appends to a value, as one statement of a pessimistic transaction.
async fn append(txn: &Transaction, key: &str, suffix: &[u8]) -> Result<()> {
    let statement = txn.fair_locking()?;
    let old = loop {
        txn.set_read_timestamp(txn.for_update_timestamp())?;
        let old = txn.get(key).await?.unwrap_or_default();
        // Locks the key, even if another transaction has written it meanwhile.
        let locked = txn.lock_keys([key]).await?;
        if locked.max_conflict_ts().is_none() {
            break old;
        }
        // `old` is outdated. The key stays locked during the next attempt.
        statement.retry().await?;
    };
    txn.put(key, [&old[..], suffix].concat()).await?;
    statement.finish().await
}
// ANCHOR_END: fair_locking

#[tokio::test]
async fn a_statement_is_retried_with_the_newer_value() -> Result<()> {
    let client = Cluster::start().client().await?;
    client.put("log", "a").await?;
    let txn = client.begin_pessimistic().await?;
    client.put("log", "ab").await?;
    append(&txn, "log", b"c").await?;
    append(&txn, "log", b"d").await?;
    txn.commit().await?;
    assert_eq!(client.get("log").await?, Some("abcd".into()));
    Ok(())
}

// ANCHOR: serializable
/// Books a seat. No number of concurrent calls can overbook the flight.
async fn book(client: &TransactionClient, name: &str) -> Result<bool> {
    let booking = async |txn: Transaction| {
        let has_room = txn.scan(KeyRange::prefix("flight/7/")).count().await? < 180;
        if has_room {
            txn.put(format!("flight/7/{name}"), "booked").await?;
        }
        Ok(has_room)
    };
    let options = tikv::TransactionOptions::serializable();
    client.transact_with(options, booking).await
}
// ANCHOR_END: serializable

#[tokio::test]
async fn the_last_seat_is_booked_once() -> Result<()> {
    let client = Cluster::start().client().await?;
    let booked = (0..179).map(|seat| (format!("flight/7/{seat}"), "booked"));
    client.batch_put(booked).await?;
    let (first, second) = tokio::try_join!(book(&client, "a"), book(&client, "b"))?;
    assert_ne!(first, second);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_write_whose_response_is_lost_has_committed() -> Result<()> {
    let cluster = Cluster::start();
    let client = cluster.client().await?.with_timeout(Duration::from_secs(1));
    cluster.on_request(|request| (request.command == "Commit").then_some(Failure::LoseReply));
    assert!(book(&client, "a").await.unwrap_err().is_undetermined());
    // ANCHOR: settle
    let client = client.with_auto_settle(Duration::from_secs(30));
    // ANCHOR_END: settle
    assert!(book(&client, "b").await?);
    (0..178).for_each(|seat| cluster.put(format!("flight/7/{seat}"), "booked"));
    assert!(!book(&client, "c").await?);
    Ok(())
}

// ANCHOR: once
/// Takes a payment once, however often it is called with the same id.
async fn pay_once(client: &TransactionClient, id: &str) -> Result<()> {
    let marker = format!("paid/{id}");
    let pay = async |txn: Transaction| {
        if txn.get_for_update(marker.as_str()).await?.is_none() {
            txn.put(marker.as_str(), "yes").await?;
            // The other writes of the payment go here.
        }
        Ok(())
    };
    client.transact(pay).await
}
// ANCHOR_END: once

#[tokio::test]
async fn a_payment_can_be_repeated_after_an_undetermined_commit() -> Result<()> {
    let cluster = Cluster::start();
    let client = cluster.client().await?;
    cluster.on_request(|request| (request.command == "Prewrite").then_some(Failure::LoseReply));
    let hasty = client.with_timeout(Duration::from_secs(1));
    let error = pay_once(&hasty, "7").await.unwrap_err();
    assert!(error.is_undetermined(), "{error}");

    cluster.on_request(|_| None);
    let before = client.snapshot().await?;
    let before = before.get_with_commit_ts("paid/7").await?;
    pay_once(&client, "7").await?;
    let after = client.snapshot().await?;
    assert!(before.is_some());
    assert_eq!(after.get_with_commit_ts("paid/7").await?, before);
    Ok(())
}

#[tokio::test]
async fn a_snapshot_is_read_from_leaders_and_other_replicas() -> Result<()> {
    let client = Cluster::start().client().await?;
    client.put("stock/7", "41").await?;
    // ANCHOR: snapshot
    let snapshot = client.snapshot().await?;
    // One result for each key, in their order. A missing key is `None`.
    let values = snapshot.batch_get(["stock/7", "stock/8"]).await?;

    let mut rows = snapshot.scan(KeyRange::prefix("stock/")).limit(1_000);
    while let Some(row) = rows.try_next().await? {
        println!("{} = {:?}", row.key(), row.value());
    }
    // ANCHOR_END: snapshot
    assert_eq!(values, [Some("41".into()), None]);

    // ANCHOR: replicas
    let nearby = snapshot
        .with_replica_read(tikv::read::ReplicaRead::Mixed)
        .with_labels([("zone", "eu-1")]);
    // ANCHOR_END: replicas
    assert_eq!(nearby.get("stock/7").await?, Some("41".into()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_stale_read_returns_the_value_of_the_past() -> Result<()> {
    let client = Cluster::start().client().await?;
    client.put("price/7", "old").await?;
    tokio::time::sleep(Duration::from_secs(40)).await;
    client.put("price/7", "new").await?;
    // ANCHOR: zones
    let past = client.stale_snapshot(Duration::from_secs(30)).await?;
    let price = past.with_labels([("zone", "eu-1")]).get("price/7").await?;
    // ANCHOR_END: zones
    assert_eq!(price, Some("old".into()));
    Ok(())
}

// ANCHOR: feed
type Cache = std::sync::Mutex<std::collections::BTreeMap<tikv::Key, tikv::Value>>;

/// Keeps a cache current until the client is closed.
async fn keep_current(client: &TransactionClient, cache: &Cache) -> Result<()> {
    loop {
        match follow(client, cache).await {
            Err(error) if error.is_temporary() => {} // It could not start.
            // These need a new snapshot.
            Err(tikv::Error::SnapshotTooOld { .. } | tikv::Error::ChangesTooLarge { .. }) => {}
            ended => return ended,
        }
        client.runtime().sleep(Duration::from_secs(1)).await;
    }
}

async fn follow(client: &TransactionClient, cache: &Cache) -> Result<()> {
    let range = KeyRange::prefix("stock/");
    let mut feed = client.watch(range.clone()).await?;
    // The feed has exactly the changes after this snapshot.
    let scan = client.snapshot_at(feed.checkpoint()).scan(range);
    let rows = scan.into_vec().await?.into_iter();
    let rows = rows.map(|row| (row.key().clone(), row.value().clone().into()));
    *cache.lock().unwrap() = rows.collect();
    loop {
        let batch = match feed.try_next().await {
            Ok(Some(batch)) => batch,
            Ok(None) => return Ok(()),
            Err(error) if error.is_temporary() => continue,
            Err(error) => return Err(error),
        };
        let mut cache = cache.lock().unwrap();
        for change in batch.changes {
            match change.value {
                Some(value) => cache.insert(change.key, value),
                None => cache.remove(&change.key),
            };
        }
    }
}
// ANCHOR_END: feed

#[tokio::test(start_paused = true)]
async fn a_cache_follows_the_feed_after_an_outage_at_its_start() -> Result<()> {
    let cluster = Cluster::start();
    let client = cluster.client().await?;
    client
        .batch_put([("stock/6", "1"), ("stock/7", "41")])
        .await?;
    let (cache, outage) = (Cache::default(), cluster.stop_pd());
    let hasty = client.with_timeout(Duration::from_secs(1));
    let application = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        drop(outage);
        tokio::time::sleep(Duration::from_secs(10)).await;
        client.put("stock/8", "3").await?;
        client.delete("stock/7").await?;
        tokio::time::sleep(Duration::from_secs(5)).await;
        Ok(client.clone().close(Duration::ZERO).await)
    };
    tokio::try_join!(keep_current(&hasty, &cache), application)?;
    let expected = [("stock/6", "1"), ("stock/8", "3")];
    let expected = expected.map(|(key, value)| (key.into(), value.into()));
    assert_eq!(cache.into_inner().unwrap(), expected.into());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_feed_is_resumed() -> Result<()> {
    let client = Cluster::start().client().await?;
    let saved = client.current_timestamp().await?;
    client.put("order/7", "paid").await?;
    // ANCHOR: feed_resume
    let watch = client.watch(KeyRange::prefix("order/")).after(saved);
    let watch = watch.spill_to("/var/tmp", 20 << 30);
    let downtime = Duration::from_secs(3_600);
    let mut feed = watch.barrier("order index", downtime).await?;
    // ANCHOR_END: feed_resume
    let mut keys = Vec::new();
    for _ in 0..3 {
        let changes = feed.try_next().await?.unwrap().changes;
        keys.extend(changes.into_iter().map(|change| change.key));
    }
    assert_eq!(keys, [Key::from("order/7")]);
    Ok(())
}

#[tokio::test]
async fn raw_values_expire_and_are_swapped() -> Result<()> {
    let cluster = Cluster::builder().keyspace("shop").start();
    cluster.serve().await.unwrap();
    let pd = format!("{}?keyspace=shop", cluster.pd_endpoints()[0]);
    // ANCHOR: raw
    let raw = tikv::connect_raw(pd).await?;
    raw.put("city/osl", "Oslo").await?;
    assert_eq!(raw.get("city/osl").await?, Some("Oslo".into()));

    let hour = Duration::from_secs(3_600);
    raw.put_with_ttl("session/9", "token", hour).await?;

    // Writes the key only if it has the expected value.
    let atomic = raw.with_atomic();
    atomic.put("leader", "ann").await?;
    let swap = atomic.compare_and_swap("leader", Some("ann"), "bob");
    assert!(swap.await?.swapped);
    // ANCHOR_END: raw
    cluster.advance_time(2 * hour);
    assert_eq!(raw.get("session/9").await?, None);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_call_ends_at_its_timeout() -> Result<()> {
    let cluster = Cluster::builder().stores(1).start();
    let client = cluster.client().await?;
    let _outage = cluster.stop_leader_of("user/7");
    // ANCHOR: timeout
    let hasty = client.with_timeout(Duration::from_millis(200));
    let name = match hasty.get("user/7").await {
        Err(error) if error.is_temporary() => Some("a guest".into()),
        result => result?,
    };
    // ANCHOR_END: timeout
    assert_eq!(name, Some("a guest".into()));
    Ok(())
}

// ANCHOR: errors
fn http_status(error: &tikv::Error) -> u16 {
    match error.kind() {
        tikv::ErrorKind::Conflict | tikv::ErrorKind::Constraint => 409,
        // The write may have taken effect, so the caller must not simply repeat it.
        tikv::ErrorKind::Undetermined => 500,
        tikv::ErrorKind::Restart => 503,
        // `Closed` reaches the requests that still run when this instance shuts down.
        _ if error.is_temporary() || *error == tikv::Error::Closed => 503,
        _ => 500,
    }
}
// ANCHOR_END: errors

#[tokio::test(start_paused = true)]
async fn errors_have_a_status() -> Result<()> {
    let cluster = Cluster::start();
    let client = cluster.client().await?;
    client.insert("user/7", "Ada").await?;
    assert_eq!(
        http_status(&client.insert("user/7", "Bob").await.unwrap_err()),
        409
    );
    let _outage = cluster.stop_pd();
    assert_eq!(http_status(&client.begin().await.unwrap_err()), 503);
    client.clone().close(Duration::ZERO).await;
    assert_eq!(http_status(&client.get("user/7").await.unwrap_err()), 503);
    Ok(())
}

// ANCHOR: probe
async fn is_ready(client: &TransactionClient) -> bool {
    let client = client.with_timeout(Duration::from_secs(2));
    client.current_timestamp().await.is_ok()
}
// ANCHOR_END: probe

#[tokio::test(start_paused = true)]
async fn a_readiness_probe_passes_while_one_store_is_down() -> Result<()> {
    let cluster = Cluster::start();
    let client = cluster.client().await?;
    let _outage = cluster.stop_leader_of("user/7");
    assert!(client.ready(Duration::from_secs(2)).await.is_err());
    assert!(is_ready(&client).await);
    client.clone().close(Duration::ZERO).await;
    assert!(!is_ready(&client).await);
    Ok(())
}

#[tokio::test]
async fn a_barrier_protects_a_long_read() -> Result<()> {
    let client = Cluster::start().client().await?;
    client.put("order/7", "paid").await?;
    // ANCHOR: barrier
    let snapshot = client.snapshot().await?;
    let (at, ttl) = (snapshot.timestamp(), Duration::from_secs(600));
    let name = format!("report at {at}");
    let barrier = client.gc().barrier(&name, at, ttl).await?;
    let rows = snapshot.scan(KeyRange::prefix("order/")).count().await?;
    drop(barrier);
    // ANCHOR_END: barrier
    assert_eq!(rows, 1);
    Ok(())
}

#[tokio::test]
async fn a_service_starts_and_shuts_down() -> Result<()> {
    let served = GrpcCluster::builder().start().await.unwrap();
    let pd = served.pd_endpoints().join(",");
    let serve = async |client: &TransactionClient| client.put("k", "v").await.unwrap();
    // ANCHOR: service
    let client = tikv::connect(pd).await?;
    let client = client.with_timeout(Duration::from_secs(5));
    // Waits until PD and the stores respond.
    client.ready(Duration::from_secs(30)).await?;
    // Only on a cluster without TiDB. Old versions stay readable for an hour.
    let gc = client.gc().worker(Duration::from_secs(3_600));

    serve(&client).await; // Returns when the last request of the service has ended.

    drop(gc);
    let closed = client.close(Duration::from_secs(10)).await;
    println!("{} commits or rollbacks did not finish", closed.left);
    // ANCHOR_END: service
    assert_eq!(closed.left, 0);
    served.cluster().assert_no_locks();
    Ok(())
}
