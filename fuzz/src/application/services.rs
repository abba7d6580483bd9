//! The calls that run beside transactions: garbage collection and change feeds.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;
use tikv_core::{ChangeFeed, Result, TransactionClient};

use super::endings::{TIMEOUT, check};
use crate::faulty_server::KEYS;
use crate::script::Script;

/// The number of batches or errors that are read from a feed.
const BATCHES: usize = 4;

pub(super) async fn collect_garbage(client: &TransactionClient, plan: &mut Script) -> Result<()> {
    let (gc, now) = (client.gc(), client.current_timestamp().await?);
    match plan.byte_or_zero() % 6 {
        0 | 1 => gc.run_to(now).await.map(drop),
        2 => gc.barrier("fuzz", now, TIMEOUT).await.map(drop),
        3 => gc.status().await.map(drop),
        4 => gc.delete_range("b".."e").await.map(drop),
        _ => client.locks().resolve("a".."z").await.map(drop),
    }
}

/// Watches a range while it is written.
pub(super) async fn watch(client: &TransactionClient, plan: &mut Script) -> Result<()> {
    let (byte, start) = (plan.byte_or_zero(), client.current_timestamp().await?);
    // The feed gets this write from its first scan.
    client.put(*plan.pick(&KEYS), "before").await?;
    let mut watch = client.watch("a".."f").after(start);
    if byte & 1 != 0 {
        watch = watch.old_values();
    }
    if byte & 2 != 0 {
        watch = watch.barrier("feed", TIMEOUT);
    }
    let mut feed = watch.await?;
    let runtime = client.runtime();
    runtime.sleep(Duration::from_millis(500)).await;
    client.batch_put([("a", "1"), ("e", "2")]).await?;
    // A feed has no timeout: it waits for as long as its stores are away.
    select(pin!(read(&mut feed)), pin!(runtime.sleep(TIMEOUT))).await;
    Ok(())
}

/// Checks what a feed promises whatever the stores send: changes of its range, in commit order,
/// between the checkpoints of their batch.
async fn read(feed: &mut ChangeFeed) {
    for _ in 0..BATCHES {
        let before = feed.checkpoint();
        let batch = match feed.try_next().await {
            Ok(Some(batch)) => batch,
            Ok(None) => return,
            Err(error) => {
                check(Some(Err(error)));
                continue;
            }
        };
        assert!(before <= batch.checkpoint, "the checkpoint went back");
        assert!(batch.changes.is_sorted_by_key(|change| change.commit_ts));
        for change in &batch.changes {
            let is_in_batch = before < change.commit_ts && change.commit_ts <= batch.checkpoint;
            assert!(is_in_batch, "{change:?} is outside of its batch");
            assert!((&b"a"[..]..b"f").contains(&&*change.key), "{change:?}");
        }
    }
}
