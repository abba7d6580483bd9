//! Pessimistic locks: waits, deadlocks, shared locks and returned values.

use std::time::Duration;

use tikv::{Error, Result, Transaction, TxnStatus};

use crate::{MINUTE, Prefix, Target, eventually, has_no_locks, if_supported, write};

#[tokio::test(flavor = "multi_thread")]
async fn a_deadlock_fails_one_transaction() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let [a, b] = prefix.keys(["a", "b"]);
    let (first, second) = (
        client.begin_pessimistic().await?,
        client.begin_pessimistic().await?,
    );
    first.put(&a, "1").await?;
    second.put(&b, "2").await?;
    let finish = async |txn: Transaction, key: &String| {
        txn.lock_keys([key]).lock_timeout(MINUTE).await?;
        txn.commit().await
    };
    match tokio::join!(finish(first, &b), finish(second, &a)) {
        (Ok(_), Err(Error::Deadlock(deadlock))) | (Err(Error::Deadlock(deadlock)), Ok(_)) => {
            let mut keys: Vec<_> = deadlock
                .cycle
                .iter()
                .map(|wait| wait.key.to_string())
                .collect();
            keys.sort();
            assert_eq!(keys, [a, b]);
        }
        other => panic!("{other:?}"),
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_listed_and_times_out_waiters() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    let holder = client.begin_pessimistic().await?;
    holder.put(&keys[1], "1").await?;
    let waiter = client.begin_pessimistic().await?;
    for keys in [&keys[1..2], &keys[..]] {
        let error = waiter
            .lock_keys(keys)
            .lock_timeout(Duration::from_millis(50))
            .await
            .unwrap_err();
        assert!(matches!(error, Error::Locked(_)), "{error:?}");
    }
    let lock = client
        .locks()
        .scan(&*keys[1]..&*keys[2])
        .try_next()
        .await?
        .expect("the key is locked");
    assert_eq!(
        (lock.primary().to_string(), lock.held_by()),
        (keys[1].clone(), holder.start_timestamp())
    );
    assert_eq!(client.locks().status(&lock).await?, TxnStatus::Open);
    let at = holder.commit().await?.commit_ts.expect("it has written");
    assert_eq!(
        client.locks().status(&lock).await?,
        TxnStatus::Committed(at)
    );
    assert_eq!(
        waiter.batch_get_for_update(&keys).await?,
        [None, Some("1".into()), None]
    );
    waiter.rollback().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_existing_keys_are_locked_on_request() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    write(&client, &keys[1..2], "1").await?;
    let txn = client.begin_pessimistic().await?;
    for (key, value) in keys.iter().zip([None, Some("1".into()), None]) {
        let locked = txn
            .lock_keys([key])
            .return_values()
            .only_if_exists()
            .await?;
        assert_eq!(locked.into_value(key), value);
    }
    let other = client.begin_pessimistic().await?;
    other.lock_keys([&keys[0], &keys[2]]).no_wait().await?;
    let error = other.lock_keys([&keys[1]]).no_wait().await.unwrap_err();
    assert!(matches!(error, Error::Locked(_)), "{error:?}");
    other.rollback().await?;
    txn.commit().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_for_update_skip_locked_rows() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    write(&client, &keys, "1").await?;
    eventually("all keys are committed", async || {
        has_no_locks(&client, &prefix).await
    })
    .await?;
    let mut holders = Vec::new();
    for key in &keys {
        let txn = client.begin_pessimistic().await?;
        let rows = txn
            .scan_for_update(prefix.range())
            .skip_locked()
            .limit(1)
            .into_vec()
            .await?;
        assert_eq!(rows[0].key().to_string(), *key);
        holders.push(txn);
    }
    drop(holders);
    eventually("the locks are removed", async || {
        has_no_locks(&client, &prefix).await
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_locks_block_writers_but_not_readers() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a", "b", "c"]);
    write(&client, &keys[2..], "1").await?;
    let (first, second) = (
        client.begin_pessimistic().await?,
        client.begin_pessimistic().await?,
    );
    first.put(&keys[0], "1").await?;
    if if_supported(first.lock_keys(&keys[2..]).shared().await)?.is_none() {
        // This version is tested for its refusal: it leaves no lock, and the transaction continues.
        second.lock_keys(&keys[2..]).no_wait().await?;
        second.rollback().await?;
        first.commit().await?;
        let value = client.snapshot().await?.get(&keys[0]).await?;
        assert_eq!(value, Some("1".into()));
        return Ok(());
    }
    second.put(&keys[1], "1").await?;
    second.lock_keys(&keys[2..]).shared().await?;
    assert_eq!(
        client
            .snapshot()
            .await?
            .scan(prefix.range())
            .count()
            .await?,
        1
    );
    let writer = client.begin_pessimistic().await?;
    let error = writer
        .lock_keys(&keys[2..])
        .lock_timeout(Duration::from_millis(50))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Locked(_)), "{error:?}");
    tokio::try_join!(writer.put(&keys[2], "2"), first.commit(), second.rollback())?;
    writer.commit().await?;
    assert_eq!(
        client.snapshot().await?.batch_get(&keys).await?,
        [Some("1".into()), None, Some("2".into())]
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn fair_locking_reports_a_newer_version() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a"]);
    let txn = client.begin_pessimistic().await?;
    let at = write(&client, &keys, "1").await?;
    let statement = txn.fair_locking()?;
    let locked = txn
        .lock_keys(&keys)
        .for_update_ts(txn.start_timestamp())
        .await?;
    assert_eq!(locked.max_conflict_ts(), Some(at));
    statement.retry().await?;
    assert_eq!(txn.get_for_update(&keys[0]).await?, Some("1".into()));
    txn.put(&keys[0], "2").await?;
    statement.finish().await?;
    assert!(txn.commit().await?.commit_ts > Some(at));
    Ok(())
}

/// `skip_locked` relies on this list for its speed, not for its results.
#[tokio::test(flavor = "multi_thread")]
async fn pessimistic_locks_in_memory_are_listed_and_skipped() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let keys = prefix.keys(["a1", "a2", "a3", "b1", "b2", "c1", "c2"]);
    write(&client, &keys, "1").await?;
    eventually("the commit has ended", async || {
        has_no_locks(&client, &prefix).await
    })
    .await?;
    let holder = client.begin_pessimistic().await?;
    holder.lock_keys(&keys[..4]).await?;
    let (mut listed, mut locks) = (0, client.locks().scan(prefix.range()));
    while let Some(lock) = locks.try_next().await? {
        println!("{lock:?}");
        listed += 1;
    }
    assert_eq!(listed, 4);
    let worker = client.begin_pessimistic().await?;
    let free = worker.scan_for_update(prefix.range()).skip_locked();
    let expected = keys[4..].iter().map(|key| tikv::KvPair::new(key, "1"));
    assert_eq!(free.into_vec().await?, Vec::from_iter(expected));
    worker.rollback().await?;
    holder.rollback().await
}
