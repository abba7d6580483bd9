//! The everyday calls. Reads check their results, so that a call can't gain by finding nothing.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::{
    Key, RawClient, Result, Scan, Transaction, TransactionClient, TransactionOptions, Update,
};

pub(crate) struct Case {
    pub(super) name: &'static str,
    pub(super) keys: Keys,
    pub(super) call: Call,
}

/// The keys that a call is given, in ascending order.
#[derive(Clone, Copy)]
pub(super) enum Keys {
    /// One key without a value.
    Absent,
    /// One key with a value, which is the same for all calls.
    Same,
    /// So many adjacent keys with values.
    OneRegion(u64),
    /// So many keys with values, spread over three regions.
    ThreeRegions(u64),
}

#[derive(Clone, Copy)]
pub(super) enum Call {
    Txn(for<'a> fn(&'a TransactionClient, &'a [Key]) -> Running<'a>),
    Raw(for<'a> fn(&'a RawClient, &'a [Key]) -> Running<'a>),
}

pub(super) type Running<'a> = Pin<Box<dyn Future<Output = Result<()>> + Send + 'a>>;

/// Gives each case a future of its own, so that its cost does not depend on the other cases.
macro_rules! case {
    ($name:literal, $spread:expr, $api:ident, |$client:ident, $keys:ident| $call:expr) => {
        Case {
            name: $name,
            keys: $spread,
            call: Call::$api(|$client, $keys| Box::pin(async move { $call.map(drop) })),
        }
    };
}

#[rustfmt::skip]
pub(super) const CASES: &[Case] = {
    use Keys::{Absent, OneRegion, Same, ThreeRegions};
    &[
        case!("get", OneRegion(1), Txn,
            |client, keys| client.get(first(keys)).await.map(check_value)),
        case!("snapshot get", OneRegion(1), Txn,
            |client, keys| client.snapshot().await?.get(first(keys)).await.map(check_value)),
        case!("batch_get, 12 keys", OneRegion(12), Txn,
            |client, keys| batch_get(client, keys).await),
        case!("batch_get, 12 keys in 3 regions", ThreeRegions(12), Txn,
            |client, keys| batch_get(client, keys).await),
        case!("scan, 100 rows", OneRegion(100), Txn,
            |client, keys| read_rows(client.snapshot().await?.scan(first(keys)..), keys).await),
        case!("put", OneRegion(1), Txn,
            |client, keys| client.put(first(keys), value()).await),
        case!("put, same key", Same, Txn,
            |client, keys| client.put(first(keys), value()).await),
        case!("put, with a timeout", OneRegion(1), Txn,
            |client, keys| client.with_timeout(TIMEOUT).put(first(keys), value()).await),
        case!("insert", Absent, Txn,
            |client, keys| client.insert(first(keys), value()).await),
        case!("delete", OneRegion(1), Txn,
            |client, keys| client.delete(first(keys)).await),
        case!("update", OneRegion(1), Txn,
            |client, keys| client.update(first(keys), |_| Update::put(value())).await),
        case!("update, same key", Same, Txn,
            |client, keys| client.update(first(keys), |_| Update::put(value())).await),
        case!("update, no change", OneRegion(1), Txn,
            |client, keys| client.update(first(keys), |_| Update::Keep).await),
        case!("batch_put, 12 keys", OneRegion(12), Txn,
            |client, keys| client.batch_put(pairs(keys)).await),
        case!("batch_put, 12 keys in 3 regions", ThreeRegions(12), Txn,
            |client, keys| client.batch_put(pairs(keys)).await),
        case!("transact", OneRegion(1), Txn,
            |client, keys| transact(client, keys, TransactionOptions::optimistic()).await),
        case!("transact, 3 keys in 3 regions", ThreeRegions(3), Txn,
            |client, keys| transact(client, keys, TransactionOptions::optimistic()).await),
        #[cfg(not(without_serializable))]
        case!("transact, serializable", OneRegion(1), Txn,
            |client, keys| transact(client, keys, TransactionOptions::serializable()).await),
        case!("optimistic commit, 3 keys", OneRegion(3), Txn,
            |client, keys| optimistic(client, keys).await),
        case!("optimistic commit, 3 keys in 3 regions", ThreeRegions(3), Txn,
            |client, keys| optimistic(client, keys).await),
        // Too many keys for an async commit.
        case!("optimistic commit, 300 keys in 3 regions", ThreeRegions(300), Txn,
            |client, keys| optimistic(client, keys).await),
        case!("pessimistic commit, 3 keys", OneRegion(3), Txn,
            |client, keys| pessimistic(client, keys).await),
        case!("pessimistic commit, 3 keys in 3 regions", ThreeRegions(3), Txn,
            |client, keys| pessimistic(client, keys).await),
        case!("raw get", OneRegion(1), Raw,
            |client, keys| client.get(first(keys)).await.map(check_value)),
        case!("raw put", OneRegion(1), Raw,
            |client, keys| client.put(first(keys), value()).await),
        case!("raw batch_get, 12 keys in 3 regions", ThreeRegions(12), Raw,
            |client, keys| client.batch_get(keys.to_vec()).await.map(check_values)),
        case!("raw batch_put, 12 keys in 3 regions", ThreeRegions(12), Raw,
            |client, keys| client.batch_put(pairs(keys)).await),
        case!("raw scan, 100 rows", OneRegion(100), Raw,
            |client, keys| read_rows(client.scan(first(keys)..), keys).await),
    ]
};

async fn batch_get(client: &TransactionClient, keys: &[Key]) -> Result<()> {
    let snapshot = client.snapshot().await?;
    snapshot.batch_get(keys.to_vec()).await.map(check_values)
}

async fn read_rows(scan: Scan, keys: &[Key]) -> Result<()> {
    assert_eq!(scan.limit(keys.len()).into_vec().await?.len(), keys.len());
    Ok(())
}

async fn transact(
    client: &TransactionClient,
    keys: &[Key],
    options: TransactionOptions,
) -> Result<()> {
    let body = |txn: Transaction| async move {
        for key in keys {
            check_value(txn.get(key.clone()).await?);
            txn.put(key.clone(), value()).await?;
        }
        Ok(())
    };
    client.transact_with(options, body).await
}

async fn optimistic(client: &TransactionClient, keys: &[Key]) -> Result<()> {
    let txn = client.begin_with(TransactionOptions::optimistic()).await?;
    for key in keys {
        txn.put(key.clone(), value()).await?;
    }
    txn.commit().await.map(drop)
}

async fn pessimistic(client: &TransactionClient, keys: &[Key]) -> Result<()> {
    let txn = client.begin_pessimistic().await?;
    for key in keys {
        check_value(txn.get_for_update(key.clone()).await?);
        txn.put(key.clone(), value()).await?;
    }
    txn.commit().await.map(drop)
}

pub(super) fn pairs(keys: &[Key]) -> Vec<(Key, Bytes)> {
    keys.iter().map(|key| (key.clone(), value())).collect()
}

fn first(keys: &[Key]) -> Key {
    keys[0].clone()
}

fn value() -> Bytes {
    Bytes::from_static(&[b'v'; 100])
}

fn check_value(found: Option<Bytes>) {
    assert!(found.is_some(), "a stored key has no value");
}

fn check_values(found: Vec<Option<Bytes>>) {
    found.into_iter().for_each(check_value);
}

const TIMEOUT: Duration = Duration::from_millis(500);
