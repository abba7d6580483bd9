//! Garbage collection, and the deletion of ranges.

use std::time::Duration;

use tikv::{Error, Result, TransactionOptions};

use crate::{MINUTE, Prefix, Target, eventually, has_no_locks, if_supported, write};

const KEEP: Duration = Duration::from_millis(1);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "each round of GC takes 100 s of real time"]
async fn gc_stops_at_a_barrier_and_then_removes_old_locks() -> Result<()> {
    collect_past_a_barrier(&Target::disposable().await).await
}

#[tokio::test(start_paused = true)]
async fn gc_stops_at_a_barrier_on_the_mock_in_virtual_time() -> Result<()> {
    let (target, _served) = Target::in_virtual_time().await;
    collect_past_a_barrier(&target).await
}

async fn collect_past_a_barrier(target: &Target) -> Result<()> {
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    let at = write(&client, &keys, "old").await?;
    let gc = target.outside_keyspace().await?.gc();
    let barrier = client.gc().barrier("real", at, MINUTE).await?;
    write(&client, &keys, "new").await?;
    let locking = client.begin_pessimistic().await?;
    locking.put(&keys[0], "open").await?;
    if_supported(locking.lock_keys([&keys[1]]).shared().await)?;
    let flushing = if_supported(client.begin_with(TransactionOptions::pipelined()).await)?;
    if let Some(txn) = &flushing {
        txn.put(&keys[2], "open").await?;
        txn.flush().await?;
    }

    eventually("PD's time advances", async || {
        Ok(client.current_timestamp().await?.physical_ms() > at.physical_ms() + 1)
    })
    .await?;
    assert!(gc.run(KEEP).await?.blocker.is_some());
    assert_eq!(
        client.snapshot_at(at).get(&keys[0]).await?,
        Some("old".into())
    );
    drop(barrier);
    // The barrier is removed in the background, perhaps only during the next round.
    if gc.run(KEEP).await?.blocker.is_some() {
        assert_eq!(gc.run(KEEP).await?.blocker, None);
    }
    assert!(has_no_locks(&client, &prefix).await?);
    for txn in flushing.into_iter().chain([locking]) {
        assert!(txn.commit().await.is_err());
    }
    assert_eq!(
        client.snapshot().await?.batch_get(&keys).await?,
        vec![Some("new".into()); 3]
    );
    let other = target.client().await?;
    for error in [
        other.snapshot_at(at).get(&keys[0]).await.unwrap_err(),
        other.gc().barrier("real", at, MINUTE).await.unwrap_err(),
    ] {
        assert!(matches!(error, Error::SnapshotTooOld { .. }), "{error:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_has_to_check_the_safe_point_reads_and_commits() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let keys = Prefix::new(&client).await?.keys(["a"]);
    write(&client, &keys, "old").await?;
    let txn = client.begin().await?;
    let old_ms = txn.start_timestamp().physical_ms() + 1_500;
    eventually("the transaction is old", async || {
        Ok(client.current_timestamp().await?.physical_ms() > old_ms)
    })
    .await?;
    assert_eq!(txn.get(&keys[0]).await?, Some("old".into()));
    txn.put(&keys[0], "new").await?;
    txn.commit().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_advances_the_safe_point() -> Result<()> {
    let target = Target::disposable().await;
    let client = target.client().await?;
    let before = client.gc().safe_point().await?;
    let _worker = target.outside_keyspace().await?.gc().worker(KEEP);
    eventually("the safe point advances", async || {
        Ok(client.gc().safe_point().await? > before)
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_lists_a_barrier() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let at = client.current_timestamp().await?;
    let name = format!("real at {at}");
    let barrier = client.gc().barrier(&name, at, MINUTE).await?;
    let status = client.gc().status().await?;
    let listed = status.barriers.iter().find(|it| it.name.starts_with(&name));
    let listed = listed.unwrap_or_else(|| panic!("{status:?}"));
    assert_eq!(listed.at, at.previous());
    assert!(
        listed
            .ttl
            .is_some_and(|ttl| ttl > MINUTE / 2 && ttl < 2 * MINUTE)
    );
    drop(barrier);
    assert_eq!(client.close(MINUTE).await.left, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_are_deleted_and_destroyed() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c", "d"]);
    write(&client, &keys, "1").await?;
    eventually("all keys are committed", async || {
        has_no_locks(&client, &prefix).await
    })
    .await?;
    client.gc().delete_range(&*keys[0]..&*keys[2]).await?;
    assert_eq!(
        client
            .snapshot()
            .await?
            .scan(prefix.range())
            .count()
            .await?,
        2
    );
    client
        .gc()
        .unsafe_destroy_range(&*keys[2]..&*keys[3])
        .await?;
    assert_eq!(
        client.snapshot().await?.batch_get(&keys).await?,
        [None, None, None, Some("1".into())]
    );
    Ok(())
}
