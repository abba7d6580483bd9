//! Clients that load many keys in pipelined transactions, beside others that read and write the
//! same keys.
//!
//! A client that crashes during a load leaves hundreds of locks. The others resolve them by the
//! status of the primary.

use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Key, KeyRange, Result, codec};

use super::recorded_client::RecordedClient;
use super::{resolve_all_locks, under_faults, write_first};
use crate::check::CheckResult;
use crate::sim::Sim;

const KEYS_MAX: u64 = 120;
/// The longest pause during a load, in which its locks may expire without heartbeats.
const PAUSE_MAX: Duration = Duration::from_secs(3);

fn key(number: u64) -> Key {
    Key::from(format!("bulk/{number:04}"))
}

fn everything() -> KeyRange {
    KeyRange::prefix("bulk/")
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..KEYS_MAX)
        .step_by(3)
        .map(|number| codec::encode(&key(number)))
        .collect()
}

/// The size of the workload.
#[derive(Clone, Copy, Debug)]
struct Size {
    keys: u64,
    changes: u64,
    loads: u64,
    calls: u64,
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("pipelined load");
    let size = Size {
        keys: rng.log_uniform(8..=KEYS_MAX),
        changes: rng.log_uniform(2..=400),
        loads: sim.limit_operations(rng.range(1..=8)),
        calls: sim.limit_operations(rng.log_uniform(4..=24)),
    };
    let loaders = rng.range(1..=2) as u32;
    let clients = sim.limit_clients(loaders + rng.range(1..=4) as u32);
    let every_other = (0..size.keys).step_by(2);
    write_first(&sim, every_other.map(|number| (key(number), "0".into()))).await?;

    under_faults(&sim, clients, |number| {
        let sim = sim.clone();
        async move {
            match number <= loaders {
                true => loader(RecordedClient::new(&sim, number), size).await,
                false => bystander(RecordedClient::new(&sim, number), size).await,
            }
        }
    })
    .await?;

    let mut auditor = RecordedClient::without_timeout(&sim, clients + 1);
    resolve_all_locks(&sim, &mut auditor, &everything()).await?;
    let check = sim.check();
    check.protocol_checks()?;
    check.transactions()
}

/// A client with small transactions.
async fn bystander(mut client: RecordedClient, size: Size) -> CheckResult {
    for n in 0..size.calls {
        client
            .run_or_crash(async |client: &mut RecordedClient| {
                // A call may fail; the next one tries something else.
                let _ = if client.rng.bool() {
                    look(client).await
                } else {
                    touch(client, size, n).await
                };
            })
            .await;
        client.think().await;
    }
    client
        .must_succeed_after_faults(|client| Box::pin(look(client)))
        .await?;
    client
        .must_succeed_after_faults(|client| Box::pin(touch(client, size, u64::MAX)))
        .await
}

/// Reads some keys, or all of them.
async fn look(client: &mut RecordedClient) -> Result<()> {
    let sim = client.sim().clone();
    let (reverse, page) = (client.rng.bool(), client.rng.log_uniform(1..=64) as u32);
    let some = [0, 1, 2].map(|_| key(client.rng.below(KEYS_MAX)));
    let whole = client.rng.bool();
    let txn = client.begin().await?;
    let range = everything();
    let reading = async {
        match whole {
            true => txn
                .scan(&range, usize::MAX, reverse, page)
                .await
                .map(|_| ()),
            false => txn.batch_get(&some).await.map(|_| ()),
        }
    };
    sim.maybe_cancel(reading).await.unwrap_or(Ok(()))
}

/// Writes one or two keys.
async fn touch(client: &mut RecordedClient, size: Size, n: u64) -> Result<()> {
    let number = client.number();
    let txn = client.begin().await?;
    for half in 0..client.rng.range(1..=2) {
        let key = key(client.rng.below(size.keys));
        match client.rng.below(4) {
            0 => txn.delete(&key).await?,
            _ => txn.put(&key, format!("{number}.{n}.{half}").into()).await?,
        }
    }
    txn.commit().await
}

/// A client with pipelined transactions.
async fn loader(mut client: RecordedClient, size: Size) -> CheckResult {
    for n in 0..size.loads {
        client
            .run_or_crash(async |client: &mut RecordedClient| {
                let changes = client.rng.range(1..=size.changes);
                // It may fail; the next one tries something else.
                let _ = load(client, size.keys, changes, &n.to_string()).await;
            })
            .await;
        client.think().await;
    }
    client
        .must_succeed_after_faults(|client| Box::pin(load(client, size.keys, 3, "last")))
        .await
}

/// Writes many keys in one transaction, and reads some of them back.
async fn load(client: &mut RecordedClient, keys: u64, changes: u64, name: &str) -> Result<()> {
    let sim = client.sim().clone();
    let number = client.number();
    let txn = client.begin_pipelined().await?;
    for n in 0..changes {
        let rng = &mut client.rng;
        let key = key(rng.below(keys));
        let value = match rng.below(16) {
            // Too long for the lock itself.
            0 => format!("{number}.{name}.{n}/{}", "x".repeat(300)),
            _ => format!("{number}.{name}.{n}"),
        };
        match rng.below(16) {
            0..=2 => txn.delete(&key).await?,
            3 | 4 if txn.get(&key).await?.is_none() => txn.insert(&key, value.into()).await?,
            5 => {
                let others = [key, self::key(rng.below(keys)), self::key(KEYS_MAX)];
                txn.batch_get(&others).await?;
            }
            _ => txn.put(&key, value.into()).await?,
        }
        if rng.below(60) == 0 {
            txn.flush().await?;
        }
        if rng.below(30) == 0 {
            sim.sleep(rng.duration(Duration::ZERO..=PAUSE_MAX)).await;
        }
    }
    match client.rng.below(12) {
        0 => txn.rollback().await,
        _ => txn.commit().await,
    }
}
