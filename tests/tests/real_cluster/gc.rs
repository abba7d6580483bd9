//! Garbage collection, and the deletion of ranges.

use std::time::Duration;

use tikv::{Error, Result, TransactionOptions};

use crate::{MINUTE, Prefix, Target, eventually, has_no_locks, write};

const KEEP: Duration = Duration::from_millis(1);

#[tokio::test(flavor = "multi_thread")]
async fn gc_stops_at_a_barrier_and_then_removes_old_locks() -> Result<()> {
    let Some(target) = Target::disposable().await else {
        return Ok(());
    };
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    let at = write(&client, &keys, "old").await?;
    let gc = client.gc();
    let barrier = gc.barrier("real", at, MINUTE).await?;
    write(&client, &keys, "new").await?;
    let locking = client.begin_pessimistic().await?;
    locking.put(&keys[0], "open").await?;
    locking.lock_keys([&keys[1]]).shared().await?;
    let flushing = client.begin_with(TransactionOptions::pipelined()).await?;
    flushing.put(&keys[2], "open").await?;
    flushing.flush().await?;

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
    assert!(locking.commit().await.is_err() && flushing.commit().await.is_err());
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
async fn a_worker_advances_the_safe_point() -> Result<()> {
    let Some(target) = Target::disposable().await else {
        return Ok(());
    };
    let client = target.client().await?;
    let before = client.gc().safe_point().await?;
    let _worker = client.gc().worker(KEEP);
    eventually("the safe point advances", async || {
        Ok(client.gc().safe_point().await? > before)
    })
    .await?;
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
