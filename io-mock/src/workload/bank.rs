//! Clients that move money between accounts and count the total, which must never change.

use bytes::Bytes;
use tikv_core::{Error, Key, KeyRange, Mode, Result, codec};

use super::recorded_client::RecordedClient;
use super::{resolve_all_locks, under_faults, write_first};
use crate::check::{CheckResult, constant_total};
use crate::sim::Sim;

const ACCOUNTS_MAX: u64 = 24;
const BALANCE: u64 = 100;

fn account(number: u64) -> Key {
    Key::from(format!("account/{number:03}"))
}

fn accounts() -> KeyRange {
    KeyRange::prefix("account/")
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..ACCOUNTS_MAX)
        .map(|number| codec::encode(&account(number)))
        .collect()
}

/// The size of the workload.
#[derive(Clone, Copy, Debug)]
struct Size {
    accounts: u64,
    clients: u32,
    calls: u64,
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("bank");
    let size = Size {
        accounts: rng.log_uniform(2..=ACCOUNTS_MAX),
        clients: sim.limit_clients(rng.range(1..=6) as u32),
        calls: sim.limit_operations(rng.log_uniform(8..=40)),
    };
    let total = size.accounts * BALANCE;
    let accounts_at_first = (0..size.accounts).map(|it| (account(it), BALANCE.to_string().into()));
    write_first(&sim, accounts_at_first).await?;

    under_faults(&sim, size.clients, |number| {
        client(RecordedClient::new(&sim, number), size)
    })
    .await?;

    let mut auditor = RecordedClient::without_timeout(&sim, size.clients + 1);
    resolve_all_locks(&sim, &mut auditor, &accounts()).await?;
    let check = sim.check();
    check.protocol_checks()?;
    check.transactions()?;
    check.constant_total(&accounts(), total)
}

async fn client(mut client: RecordedClient, size: Size) -> CheckResult {
    for _ in 0..size.calls {
        client
            .run_or_crash(async |client: &mut RecordedClient| {
                // A call may fail; the next one tries something else.
                let _ = if client.rng.below(4) == 0 {
                    count(client).await
                } else {
                    transfer(client, size).await
                };
            })
            .await;
        client.think().await;
    }
    client
        .must_succeed_after_faults(|client| Box::pin(count(client)))
        .await?;
    client
        .must_succeed_after_faults(|client| Box::pin(transfer(client, size)))
        .await
}

/// Moves money from one account to another.
async fn transfer(client: &mut RecordedClient, size: Size) -> Result<()> {
    let from = client.rng.below(size.accounts);
    let to = (from + 1 + client.rng.below(size.accounts - 1)) % size.accounts;
    let amount = client.rng.range(1..=BALANCE / 2);
    let (from, to) = (account(from), account(to));
    let at_once = client.rng.bool();
    let sim = client.sim().clone();
    let txn = client.begin_any().await?;
    let reading = async {
        let both = [from.clone(), to.clone()];
        if txn.inner().mode() == Mode::Pessimistic {
            return txn.batch_get_for_update(&both).await;
        }
        if at_once {
            return txn.batch_get(&both).await;
        }
        Ok(vec![txn.get(&from).await?, txn.get(&to).await?])
    };
    let Some(balances) = sim.maybe_cancel(reading).await else {
        return txn.rollback().await;
    };
    let balances: Vec<u64> = balances?
        .iter()
        .flatten()
        .filter_map(constant_total::number)
        .collect();
    let [from_balance, to_balance] = balances[..] else {
        return Err(Error::protocol("an account is gone"));
    };
    if from_balance < amount {
        return txn.rollback().await;
    }
    txn.put(&from, (from_balance - amount).to_string().into())
        .await?;
    txn.put(&to, (to_balance + amount).to_string().into())
        .await?;
    txn.commit().await
}

/// Reads all accounts.
async fn count(client: &mut RecordedClient) -> Result<()> {
    let (reverse, page) = (client.rng.bool(), client.rng.log_uniform(1..=32) as u32);
    let sim = client.sim().clone();
    let txn = client.begin().await?;
    match sim
        .maybe_cancel(txn.scan(&accounts(), usize::MAX, reverse, page))
        .await
    {
        None => Ok(()),
        Some(rows) => rows.map(|_| ()),
    }
}
