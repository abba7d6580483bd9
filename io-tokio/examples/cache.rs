//! A cache that follows a prefix: a snapshot, and then the change feed after it.
//!
//! ```text
//! cargo run --example cache                     # on an embedded cluster
//! cargo run --example cache -- 127.0.0.1:2379   # on a real one
//! cargo test --example cache
//! ```
//!
//! **Never watch a cluster with API v1 that takes raw writes**: they can crash a store.

#[path = "support/mod.rs"]
mod support;

use std::collections::BTreeMap;
use std::time::Duration;

use tikv::{Error, Key, KeyRange, Result, Timestamp, TransactionClient, Value};
use tokio::sync::watch::{Receiver, Sender};

/// The rows of a range, as a snapshot at `checkpoint` has them.
#[derive(Default)]
struct Cache {
    rows: BTreeMap<Key, Value>,
    checkpoint: Timestamp,
}

/// Keeps the cache current until the client is closed.
async fn follow(client: TransactionClient, range: KeyRange, cache: Sender<Cache>) -> Result<()> {
    loop {
        match load_and_follow(&client, &range, &cache).await {
            // The feed can't go on without a gap, but a new snapshot has everything.
            Err(error @ (Error::SnapshotTooOld { .. } | Error::ChangesTooLarge { .. })) => {
                eprintln!("loading again: {error}");
            }
            Err(error) if error.is_temporary() => eprintln!("can't load yet: {error}"),
            ended => return ended,
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn load_and_follow(
    client: &TransactionClient,
    range: &KeyRange,
    cache: &Sender<Cache>,
) -> Result<()> {
    let mut feed = client.watch(range.clone()).await?;
    let checkpoint = feed.checkpoint();
    let mut scan = client.snapshot_at(checkpoint).scan(range.clone());
    let mut rows = BTreeMap::new();
    while let Some(row) = scan.try_next().await? {
        // Without a copy, a row keeps its whole response in memory.
        let (key, value) = row.copied().into_parts();
        rows.insert(key, value.into());
    }
    cache.send_replace(Cache { rows, checkpoint });
    loop {
        match feed.try_next().await {
            // Readers see all of a batch or nothing, and so never a part of a transaction.
            Ok(Some(batch)) => cache.send_modify(|cache| {
                for change in batch.changes {
                    match change.value {
                        Some(value) => cache.rows.insert(change.key, value),
                        None => cache.rows.remove(&change.key),
                    };
                }
                cache.checkpoint = batch.checkpoint;
            }),
            Ok(None) => return Ok(()),
            // The feed keeps trying, and loses nothing.
            Err(error) if error.is_temporary() => eprintln!("the cache is behind: {error}"),
            Err(error) => return Err(error),
        }
    }
}

/// Waits until the cache has all earlier commits, and lists its rows.
async fn current(client: &TransactionClient, cache: &mut Receiver<Cache>) -> Result<Vec<String>> {
    let now = client.current_timestamp().await?;
    let cache = cache.wait_for(|cache| cache.checkpoint >= now).await;
    let rows = &cache.map_err(|_| Error::Closed)?.rows;
    let row = |(key, value): (&Key, &Value)| format!("{key}={}", String::from_utf8_lossy(value));
    Ok(rows.iter().map(row).collect())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let target = support::Target::new(support::pd_from_args()).await?;
    let client = tikv::connect(target.pd.clone()).await?;
    client.put("price/tea", "3").await?;

    let (sender, mut cache) = tokio::sync::watch::channel(Cache::default());
    let follower = follow(client.clone(), KeyRange::prefix("price/"), sender);
    let application = async {
        println!("loaded: {:?}", current(&client, &mut cache).await?);
        client.put("price/coffee", "4").await?;
        client.delete("price/tea").await?;
        println!("changed: {:?}", current(&client, &mut cache).await?);
        client.clone().close(Duration::from_secs(5)).await;
        Ok(())
    };
    tokio::try_join!(follower, application)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tikv_mock::Cluster;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_cache_follows_through_an_outage_and_garbage_collection() -> Result<()> {
        let cluster = Cluster::start();
        let (client, service) = (cluster.client().await?, cluster.change_data());
        cluster.put("price/tea", "3");
        let (sender, mut cache) = tokio::sync::watch::channel(Cache::default());
        let follower = tokio::spawn(follow(client.clone(), KeyRange::prefix("price/"), sender));
        assert_eq!(current(&client, &mut cache).await?, ["price/tea=3"]);

        let outage = cluster.stop_leader_of("price/");
        tokio::time::sleep(Duration::from_secs(120)).await;
        drop(outage);
        client.put("price/coffee", "4").await?;
        let both = ["price/coffee=4", "price/tea=3"];
        assert_eq!(current(&client, &mut cache).await?, both);

        service.withhold_resolved_ts(true);
        client.delete("price/tea").await?;
        tokio::time::sleep(Duration::from_secs(5)).await;
        client.gc().run(Duration::from_secs(1)).await?;
        service.clear_faults();
        assert_eq!(current(&client, &mut cache).await?, ["price/coffee=4"]);

        client.close(Duration::ZERO).await;
        follower.await.expect("no panic")
    }
}
