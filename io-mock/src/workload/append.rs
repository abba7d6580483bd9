//! Transactions that read lists and append to them. What a transaction reads of a list shows which
//! others came before it, so the dependencies between transactions follow from the history alone.

use bytes::Bytes;
use tikv_core::{Key, KeyRange, Result, codec};

use super::recorded_client::RecordedClient;
use super::recorded_transaction::RecordedTransaction;
use super::{resolve_all_locks, under_faults, write_first};
use crate::check::{CheckResult, append};
use crate::sim::{CoveragePoint, Sim};

const LISTS_MAX: u64 = 12;

fn list(number: u64) -> Key {
    Key::from(format!("list/{number:02}"))
}

fn lists() -> KeyRange {
    KeyRange::prefix("list/")
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..LISTS_MAX)
        .map(|number| codec::encode(&list(number)))
        .collect()
}

/// The size of the workload.
#[derive(Clone, Copy, Debug)]
struct Size {
    lists: u64,
    steps: u64,
    clients: u32,
    calls: u64,
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("append");
    let size = Size {
        lists: rng.log_uniform(1..=LISTS_MAX),
        steps: rng.range(1..=6),
        clients: sim.limit_clients(rng.range(1..=6) as u32),
        calls: sim.limit_operations(rng.log_uniform(6..=40)),
    };
    let every_other = (0..size.lists).step_by(2);
    write_first(
        &sim,
        every_other.map(|number| (list(number), format!("0.{number}").into())),
    )
    .await?;
    under_faults(&sim, size.clients, |number| {
        client(RecordedClient::new(&sim, number), size)
    })
    .await?;

    let mut auditor = RecordedClient::without_timeout(&sim, size.clients + 1);
    resolve_all_locks(&sim, &mut auditor, &lists()).await?;
    let check = sim.check();
    check.protocol_checks()?;
    if append::dependencies(&sim.history().lock())? == append::WriteSkew::Found {
        sim.hit(CoveragePoint::WriteSkew);
    }
    check.transactions()
}

async fn client(mut client: RecordedClient, size: Size) -> CheckResult {
    let mut counted = 0;
    for _ in 0..size.calls {
        let counted = &mut counted;
        client
            .run_or_crash(async |client: &mut RecordedClient| {
                // A call may fail; the next one tries something else.
                let _ = transaction(client, size, counted).await;
            })
            .await;
        client.think().await;
    }
    client
        .must_succeed_after_faults(|client| Box::pin(read_all(client)))
        .await
}

async fn read_all(client: &mut RecordedClient) -> Result<()> {
    let txn = client.begin().await?;
    txn.scan(&lists(), usize::MAX, client.rng.bool(), 3).await?;
    txn.commit().await
}

async fn transaction(client: &mut RecordedClient, size: Size, counted: &mut u64) -> Result<()> {
    let steps = client.rng.range(1..=size.steps);
    let sim = client.sim().clone();
    let txn = client.begin().await?;
    for _ in 0..steps {
        let key = list(client.rng.below(size.lists));
        let appends = client.rng.below(5) < 3;
        let step = async {
            if !appends {
                return txn.get(&key).await.map(|_| ());
            }
            *counted += 1;
            append_one(&txn, &key, format!("{}.{counted}", client.number())).await
        };
        match sim.maybe_cancel(step).await {
            Some(result) => result?,
            None => continue,
        }
        if client.rng.below(4) == 0 {
            client.think().await;
        }
    }
    txn.commit().await
}

async fn append_one(txn: &RecordedTransaction, key: &Key, element: String) -> Result<()> {
    let longer = match txn.get(key).await? {
        None => element,
        Some(value) => format!("{} {element}", String::from_utf8_lossy(&value)),
    };
    txn.put(key, longer.into()).await
}
