//! The conformance suite, counters and long scans. These tests use fixed keys, and remove them first.

use std::time::Duration;

use tikv::{Error, KeyRange, Result, TransactionClient};
use tikv_tests::conformance;

use crate::{Target, number};

/// Deletes what an earlier run has left.
async fn remove(client: &TransactionClient, range: KeyRange) -> Result<()> {
    loop {
        let rows = client
            .snapshot()
            .await?
            .scan(range.clone())
            .keys_only()
            .limit(500);
        let keys = rows.into_vec().await?;
        if keys.is_empty() {
            return Ok(());
        }
        let txn = client.begin().await?;
        for row in &keys {
            txn.delete(row.key()).await?;
        }
        txn.commit().await?;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_transactional_conformance_suite_passes() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    for prefix in [
        "rw/",
        "conflict/",
        "insert/",
        "scan/",
        "save/",
        "count",
        "mode/",
        "lock/",
        "flush/",
    ] {
        remove(&client, KeyRange::prefix(prefix)).await?;
    }
    for letter in 'a'..='z' {
        remove(&client, KeyRange::prefix(format!("{letter}/large/"))).await?;
    }
    conformance::transactions(&client).await?;
    let closed = client.close(Duration::from_secs(20)).await;
    assert_eq!(closed.left, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_increment_is_lost() -> Result<()> {
    const CALLERS: u64 = 8;
    const EACH: u64 = 25;
    let target = Target::new().await;
    let client = target.client().await?;
    let key = "real/counter";
    remove(&client, KeyRange::prefix(key)).await?;
    let callers: Vec<_> = (0..CALLERS)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move {
                let mut done = (0, 0);
                for _ in 0..EACH {
                    match increment(&client, key).await {
                        Ok(()) => done.0 += 1,
                        // It may or may not have happened.
                        Err(error) if error.is_undetermined() => done.1 += 1,
                        Err(error) => return Err(error),
                    }
                }
                Ok(done)
            })
        })
        .collect();
    let (mut certain, mut uncertain) = (0, 0);
    for caller in callers {
        let done = caller.await.expect("no caller panics")?;
        certain += done.0;
        uncertain += done.1;
    }
    let found = client.snapshot().await?.get(key).await?;
    let found = number(found.as_deref());
    assert!(
        (certain..=certain + uncertain).contains(&found),
        "{found} of {certain}"
    );
    Ok(())
}

async fn increment(client: &tikv_core::TransactionClient, key: &str) -> Result<()> {
    client
        .transact(async |txn| {
            let count = number(txn.get_for_update(key).await?.as_deref());
            txn.put(key, (count + 1).to_string()).await?;
            Ok::<_, Error>(())
        })
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn long_scans_are_complete_in_both_directions() -> Result<()> {
    const ROWS: usize = 3_000;
    let target = Target::new().await;
    let client = target.client().await?;
    let range = || KeyRange::prefix("real/rows/");
    remove(&client, range()).await?;
    for first in (0..ROWS).step_by(500) {
        let txn = client.begin().await?;
        for row in first..first + 500 {
            txn.put(format!("real/rows/{row:06}"), row.to_string())
                .await?;
        }
        txn.commit().await?;
    }
    let snapshot = client.snapshot().await?;
    let rows = snapshot.scan(range()).into_vec().await?;
    assert_eq!(rows.len(), ROWS);
    assert!(rows.windows(2).all(|pair| pair[0].key() < pair[1].key()));
    let mut reversed = snapshot
        .scan(range())
        .reverse()
        .page_size(77)
        .into_vec()
        .await?;
    reversed.reverse();
    assert_eq!(reversed, rows);
    remove(&client, range()).await?;
    assert_eq!(client.snapshot().await?.scan(range()).into_vec().await?, []);
    assert_eq!(
        snapshot.scan(range()).into_vec().await?.len(),
        ROWS,
        "a snapshot does not move"
    );
    Ok(())
}
