//! Consumers of the change feed that miss or repeat a change.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::pin::pin;

use futures_util::future::select;
use tikv_core::{Error, KeyRange, Result, Timestamp, Transaction, TransactionClient};
use tikv_mock::Sim;
use tikv_mock::check::CheckResult;

use super::support::{SECOND, add, check_eq, connect, number, retry, service, stored};

const ORDERS: i64 = 5;

/// Places the orders under faults while `consumer` runs, and gives it time to catch up.
async fn place_orders(sim: &Sim, consumer: impl Future<Output = ()>) -> Result<()> {
    let shop = connect(sim).await?;
    let start = shop.current_timestamp().await?;
    let _barrier = shop.gc().barrier("orders", start, 600 * SECOND).await?;
    shop.put("checkpoint", start.as_u64().to_string()).await?;
    sim.start_faults();
    let producer = async {
        for id in 0..ORDERS {
            retry(sim, async || shop.put(format!("order/{id}"), "1").await).await;
            sim.sleep(SECOND).await;
        }
        sim.stop_faults().await;
        sim.sleep(60 * SECOND).await;
    };
    select(pin!(producer), pin!(consumer)).await;
    Ok(())
}

/// Follows the feed from the saved checkpoint. Passes the number of new orders of each batch that
/// has some to `apply`, with the saved checkpoint and the new one.
async fn count_orders(
    client: &TransactionClient,
    apply: impl AsyncFn(i64, Timestamp, Timestamp) -> Result<()>,
) -> Result<()> {
    let mut saved = Timestamp::from(number(client.get("checkpoint").await?) as u64);
    let orders = client.watch(KeyRange::prefix("order/"));
    let mut feed = orders.old_values().after(saved).await?;
    while let Some(batch) = feed.try_next().await? {
        let changes = batch.changes.iter();
        let new_orders = changes.filter(|it| it.old_value.is_none()).count();
        if new_orders > 0 {
            apply(new_orders as i64, saved, batch.checkpoint).await?;
            saved = batch.checkpoint;
        }
    }
    Ok(())
}

/// Adds to the count and moves the checkpoint, unless a late commit has moved it already.
async fn commit_count(
    client: &TransactionClient,
    new_orders: i64,
    from: Timestamp,
    to: Timestamp,
) -> Result<()> {
    let commit = async |txn: Transaction| {
        if number(txn.get("checkpoint").await?) as u64 != from.as_u64() {
            return Err(Error::invalid_argument("the checkpoint has moved"));
        }
        add(&txn, "count", new_orders).await?;
        txn.put("checkpoint", to.as_u64().to_string()).await
    };
    client.transact(commit).await
}

/// Bug: a consumer, which never crashes, saves its checkpoint before its result. Twin: one
/// transaction saves both.
pub(super) async fn checkpoint_saved_early(sim: &Sim, has_bug: bool) -> CheckResult {
    let client = connect(sim).await?;
    let apply = async |new_orders, from, to| {
        if !has_bug {
            return commit_count(&client, new_orders, from, to).await;
        }
        commit_count(&client, 0, from, to).await?;
        commit_count(&client, new_orders, to, to).await
    };
    place_orders(sim, retry(sim, async || count_orders(&client, apply).await)).await?;
    check_eq("the count", stored(sim, "count"), ORDERS)
}

/// Bug: a consumer saves its checkpoint after its result, which is not idempotent. Twin: one
/// transaction saves both.
pub(super) async fn checkpoint_saved_late(sim: &Sim, has_bug: bool) -> CheckResult {
    let consumer = service(sim, "counter", async |client| {
        count_orders(client, async |new_orders, from, to| {
            if !has_bug {
                return commit_count(client, new_orders, from, to).await;
            }
            commit_count(client, new_orders, from, from).await?;
            commit_count(client, 0, from, to).await
        })
        .await
    });
    place_orders(sim, consumer).await?;
    check_eq("the count", stored(sim, "count"), ORDERS)
}

/// Bug: a cache is loaded by a scan, and then follows the changes from now on. Twin: it follows
/// those after the scan's snapshot.
pub(super) async fn cache_loaded_before_the_feed(sim: &Sim, has_bug: bool) -> CheckResult {
    let cache = RefCell::new(BTreeSet::new());
    let consumer = service(sim, "cache", async |client| {
        let range = KeyRange::prefix("order/");
        let snapshot = client.snapshot().await?;
        let orders = snapshot.scan(range.clone()).into_vec().await?;
        cache.replace(orders.iter().map(|order| order.key().clone()).collect());
        let mut feed = if has_bug {
            client.watch(range).await?
        } else {
            client.watch(range).after(snapshot.timestamp()).await?
        };
        while let Some(batch) = feed.try_next().await? {
            let keys = batch.changes.into_iter().map(|change| change.key);
            cache.borrow_mut().extend(keys);
        }
        Ok(())
    });
    place_orders(sim, consumer).await?;
    check_eq("the cached orders", cache.take().len() as i64, ORDERS)
}
