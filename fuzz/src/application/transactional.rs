//! The calls of a transactional client: transactions of every mode, and reads of every replica.

use std::time::Duration;

use futures_util::future::{join, join_all};
use tikv_core::{
    Error, KeyRange, ReplicaRead, Result, Transaction, TransactionClient, TransactionOptions,
    Update,
};

use super::endings::{GRACE, TIMEOUT, cancelled_after, check, polls_of};
use super::services;
use crate::faulty_server::KEYS;
use crate::script::Script;

const REPLICAS: [ReplicaRead; 5] = [
    ReplicaRead::Leader,
    ReplicaRead::Follower,
    ReplicaRead::Mixed,
    ReplicaRead::Learner,
    ReplicaRead::PreferLeader,
];

pub(super) async fn run(client: TransactionClient, mut plan: Script) {
    while let Some(byte) = plan.byte() {
        let polls = polls_of(byte, &mut plan);
        check(cancelled_after(polls, call(&client, byte, &mut plan)).await);
    }
    let closed = client.close(GRACE).await;
    let _ = format!("{closed:?}");
}

async fn call(client: &TransactionClient, byte: u8, plan: &mut Script) -> Result<()> {
    match byte % 16 {
        0..=2 => transaction(client, plan).await,
        3 | 4 => {
            // Two at the same time, over the same keys.
            let mut other = plan.split_off_head(8);
            let both = join(transaction(client, plan), transaction(client, &mut other));
            let (first, second) = both.await;
            first.and(second)
        }
        5 => transfer(client, options(plan)).await,
        6 | 7 => reads(client, plan).await,
        8 => scan(client, plan).await,
        9 | 10 => group(client, plan).await,
        11 => services::collect_garbage(client, plan).await,
        12 => services::watch(client, plan).await,
        13 => client.regions().warm_up("a".."e").await.map(drop),
        14 => client.ready(Duration::from_secs(5)).await,
        _ => client.current_timestamp().await.map(drop),
    }
}

/// One of the four modes, with or without async and one-phase commits.
fn options(plan: &mut Script) -> TransactionOptions {
    let byte = plan.byte_or_zero();
    let options = match byte % 4 {
        0 => TransactionOptions::optimistic(),
        1 => TransactionOptions::pessimistic(),
        2 => return TransactionOptions::pipelined(),
        _ => return TransactionOptions::serializable(),
    };
    options.async_commit(byte & 4 == 0).one_pc(byte & 8 == 0)
}

async fn transaction(client: &TransactionClient, plan: &mut Script) -> Result<()> {
    let txn = client.begin_with(options(plan)).await?;
    let savepoint = txn.savepoint();
    let shape = plan.byte_or_zero();
    for _ in 0..shape % 6 {
        let step = plan.byte_or_zero();
        let key = KEYS[usize::from(step) % KEYS.len()];
        match step / 8 % 16 {
            0..=4 => txn.put(key, "value").await?,
            5 => txn.insert(key, "value").await?,
            6 => txn.delete(key).await?,
            7 => drop(txn.get(key).await?),
            8 => drop(txn.get_for_update(key).await?),
            9 => drop(txn.lock_keys([key, "c"]).return_values().await?),
            10 => drop(txn.lock_keys([key]).shared().await?),
            11 => drop(txn.scan_for_update(key..).limit(3).into_vec().await?),
            12 => drop(txn.scan(key..).limit(3).into_vec().await?),
            13 => statement(&txn, key).await?,
            // Long enough for a heartbeat.
            14 => client.runtime().sleep(Duration::from_secs(11)).await,
            _ => txn.rollback_to(savepoint)?,
        }
    }
    if shape >= 192 {
        return txn.rollback().await;
    }
    match txn.commit().await {
        Err(Error::Undetermined(commit)) => match commit.token() {
            Some(token) => client.settle(token).await.map(drop),
            None => Err(Error::Undetermined(commit)),
        },
        ended => ended.map(drop),
    }
}

/// A statement with fair locking, which is repeated once.
async fn statement(txn: &Transaction, key: &str) -> Result<()> {
    let statement = txn.fair_locking()?;
    txn.lock_keys([key]).await?;
    statement.retry().await?;
    txn.lock_keys([key]).await?;
    statement.finish().await
}

async fn transfer(client: &TransactionClient, options: TransactionOptions) -> Result<()> {
    // It is repeated on conflicts, and wrong timestamps can make all attempts conflict.
    let client = client.with_timeout(TIMEOUT);
    let transfer = client.transact_with(options, async |txn| {
        let from = txn.get("a").await?;
        txn.put("a", from.as_deref().unwrap_or(b"1")).await?;
        txn.put("e", "2").await
    });
    transfer.await
}

/// Concurrent calls that can share their commits.
async fn group(client: &TransactionClient, plan: &mut Script) -> Result<()> {
    let client = &client.with_timeout(TIMEOUT).with_group_commit();
    let calls = plan.take(4).iter().map(async |byte| {
        let key = KEYS[usize::from(*byte) % KEYS.len()];
        match byte / 8 % 5 {
            0 => client.put(key, "value").await.map(drop),
            1 => client.insert(key, "value").await.map(drop),
            2 => client.delete(key).await.map(drop),
            3 => client.update(key, |_| Update::Keep).await.map(drop),
            _ => client.update(key, |_| Update::put("1")).await.map(drop),
        }
    });
    for result in join_all(calls).await {
        check(Some(result));
    }
    Ok(())
}

async fn reads(client: &TransactionClient, plan: &mut Script) -> Result<()> {
    let byte = plan.byte_or_zero();
    let snapshot = match byte % 4 {
        0 => client.stale_snapshot(Duration::from_secs(1)).await?,
        _ => client.snapshot().await?,
    };
    let snapshot = snapshot.with_replica_read(*plan.pick(&REPLICAS));
    let keys: Vec<&str> = (0..byte / 4 % 5).map(|_| *plan.pick(&KEYS)).collect();
    let values = snapshot.batch_get(keys.clone()).await?;
    assert_eq!(values.len(), keys.len(), "one result for each key");
    snapshot.get(*plan.pick(&KEYS)).await.map(drop)
}

async fn scan(client: &TransactionClient, plan: &mut Script) -> Result<()> {
    let txn = client.begin().await?;
    txn.set_replica_read(*plan.pick(&REPLICAS));
    txn.put(*plan.pick(&KEYS), "own").await?;
    let byte = plan.byte_or_zero();
    let limit = usize::from(byte % 8);
    let scan = txn.scan(KeyRange::all()).limit(limit);
    let scan = if byte & 8 == 0 { scan } else { scan.reverse() };
    let rows = scan.into_vec().await?;
    assert!(rows.len() <= limit);
    Ok(())
}
