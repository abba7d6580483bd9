//! Transactions of different modes on the same keys, across regions, on a healthy cluster. TiKV
//! does not see the waits of optimistic commits, so the client must end the deadlocks that include
//! one.

use std::time::Duration;

use futures_util::future::try_join_all;
use tikv_core::{Key, Result, TransactionClient, TransactionOptions};

use super::operation::{BUSY_KEY, OTHER_KEY};
use crate::check::{CheckResult, Violation};
use crate::sim::{Sim, SimRng};

/// The transactions of each caller. They are not retried.
const TRANSACTIONS: u32 = 8;
/// A little less than the TTL of an optimistic commit's locks.
const EXPIRY: Duration = Duration::from_millis(2_800);

pub(super) async fn run(sim: &Sim, clients: &[TransactionClient], rng: &mut SimRng) -> CheckResult {
    let callers = (0..rng.range(3..=6) as usize).map(|number| {
        sim.spawn(call(
            sim.clone(),
            clients[number % clients.len()].clone(),
            number,
        ))
    });
    try_join_all(callers).await.map(drop)
}

async fn call(sim: Sim, client: TransactionClient, number: usize) -> CheckResult {
    let mut rng = sim.rng(&format!("transfers of caller {number}"));
    for _ in 0..TRANSACTIONS {
        let options = match rng.below(5) {
            0 | 1 => TransactionOptions::pessimistic(),
            2 | 3 => TransactionOptions::optimistic().async_commit(rng.bool()),
            _ => TransactionOptions::serializable(),
        };
        let keys =
            [OTHER_KEY, BUSY_KEY, OTHER_KEY].map(|it| format!("{it}/{}", rng.below(2)).into());
        let began = sim.now();
        match transfer(&client, options, &keys).await {
            Err(error) if !error.is_retryable() => return Err(error.into()),
            ended if sim.now() >= began + EXPIRY => {
                let detail = format!("{keys:?} from {} ms: {ended:?}", began.as_millis());
                return Err(Violation::new(
                    "live transactions wait for locks to expire",
                    detail,
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

async fn transfer(
    client: &TransactionClient,
    options: TransactionOptions,
    [read, from, to]: &[Key; 3],
) -> Result<()> {
    let txn = client.begin_with(options).await?;
    txn.get(read).await?;
    for key in [from, to] {
        txn.put(key, txn.read_timestamp().to_string()).await?;
    }
    txn.commit().await.map(drop)
}
