//! Clients that scan in both directions, with pages of every size, and read the same range again at
//! one version, while others put and delete.

use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Key, KeyRange, Result, Value, codec};

use super::recorded_client::RecordedClient;
use super::{resolve_all_locks, under_faults, write_first};
use crate::check::CheckResult;
use crate::sim::Sim;

const KEYS: u64 = 60;
/// The longest pause between two scans of a transaction.
const LINGER: Duration = Duration::from_secs(2);

fn key(number: u64) -> Key {
    Key::from(format!("row/{number:02}"))
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..KEYS)
        .map(|number| codec::encode(&key(number)))
        .collect()
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("scans");
    let clients = sim.limit_clients(rng.range(2..=6) as u32);
    let calls = sim.limit_operations(rng.log_uniform(4..=20));
    sim.allow_competing_writes();
    let every_other = (0..KEYS).step_by(2);
    // Sometimes the rows are so large that their bytes limit the pages.
    let length = if rng.below(8) == 0 { 300_000 } else { 1 };
    let value = Value::from("0".repeat(length));
    write_first(&sim, every_other.map(|number| (key(number), value.clone()))).await?;
    under_faults(&sim, clients, |number| {
        client(RecordedClient::new(&sim, number), number % 3 == 1, calls)
    })
    .await?;

    let mut auditor = RecordedClient::without_timeout(&sim, clients + 1);
    resolve_all_locks(&sim, &mut auditor, &KeyRange::all()).await?;
    let check = sim.check();
    check.protocol_checks()?;
    check.transactions()
}

async fn client(mut client: RecordedClient, writes: bool, calls: u64) -> CheckResult {
    for _ in 0..calls {
        client
            .run_or_crash(async |client: &mut RecordedClient| {
                // A call may fail; the next one tries something else.
                let _ = match writes {
                    true => write(client).await,
                    false => read(client).await,
                };
            })
            .await;
        client.think().await;
    }
    client
        .must_succeed_after_faults(|client| Box::pin(read(client)))
        .await
}

/// Writes consecutive keys, some of them deletions and some empty values.
async fn write(client: &mut RecordedClient) -> Result<()> {
    let (first, count) = (client.rng.below(KEYS), client.rng.range(1..=20));
    let txn = client.begin().await?;
    for number in first..first + count {
        let key = key(number % KEYS);
        match client.rng.below(4) {
            0 => txn.delete(&key).await?,
            _ => {
                let value = match client.rng.next_u64() {
                    number if number.is_multiple_of(8) => String::new(),
                    number => number.to_string(),
                };
                txn.put(&key, value.into()).await?;
            }
        }
    }
    txn.commit().await
}

/// Scans ranges at one version, some of them twice.
async fn read(client: &mut RecordedClient) -> Result<()> {
    let sim = client.sim().clone();
    let txn = client.begin().await?;
    for _ in 0..client.rng.range(1..=4) {
        let rng = &mut client.rng;
        let (from, to) = (rng.below(KEYS), rng.below(KEYS));
        let range = match rng.below(4) {
            0 => KeyRange::all(),
            1 => KeyRange::from(key(from)..),
            2 => KeyRange::from(..key(to)),
            _ => KeyRange::from(key(from.min(to))..key(from.max(to))),
        };
        let limit = match rng.bool() {
            true => usize::MAX,
            false => rng.log_uniform(1..=KEYS) as usize,
        };
        // Half of the scans have default pages, and so read several regions at once.
        let page = Some(rng.log_uniform(1..=6_400) as u32).filter(|rows| *rows <= 80);
        let page = page.unwrap_or(0);
        let reverse = rng.bool();
        for _ in 0..rng.range(1..=2) {
            match sim
                .maybe_cancel(txn.scan(&range, limit, reverse, page))
                .await
            {
                Some(rows) => drop(rows?),
                None => continue,
            }
            if rng.below(4) == 0 {
                let linger = rng.duration(Duration::ZERO..=LINGER);
                sim.sleep(linger).await;
            }
        }
    }
    txn.commit().await
}
