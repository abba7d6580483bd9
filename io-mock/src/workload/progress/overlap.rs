//! Transactions on several keys that partly overlap, on a healthy cluster. If they hold some keys
//! while they wait for others, many callers can be much slower than one.

use std::time::Duration;

use futures_util::future::try_join_all;
use tikv_core::{Key, Result, Transaction, TransactionClient};

use super::operation::{BUSY_KEY, OTHER_KEY};
use crate::check::{CheckResult, Violation};
use crate::sim::{Sim, SimRng};

/// The calls of each of many callers, and those of a single one.
const CALLS: u32 = 5;
const MEASURED_CALLS: u32 = 20;

pub(super) async fn run(sim: &Sim, clients: &[TransactionClient], rng: &mut SimRng) -> CheckResult {
    let (callers, written) = (rng.range(8..=32) as u32, rng.range(2..=5));
    // Two transactions overlap in at most about a quarter of the cases.
    let keys = written * written * rng.range(4..=8);
    let load = Load {
        sim: sim.clone(),
        clients: clients.to_vec(),
        keys,
        written,
    };
    let alone = load.time_per_commit(1, MEASURED_CALLS).await?;
    let together = load.time_per_commit(callers, CALLS).await?;
    let detail = format!(
        "{written} of {keys} keys: a commit takes {alone:?}, and {together:?} with {callers} callers"
    );
    sim.log(|| detail.clone());
    match together * 8 <= alone * 10 {
        true => Ok(()),
        false => Err(Violation::new("overlap lowers the rate of commits", detail)),
    }
}

#[derive(Clone)]
struct Load {
    sim: Sim,
    clients: Vec<TransactionClient>,
    keys: u64,
    /// The number of keys that each transaction draws.
    written: u64,
}

impl Load {
    async fn time_per_commit(&self, callers: u32, calls: u32) -> Result<Duration> {
        let began = self.sim.now();
        try_join_all(
            (0..callers as usize).map(|number| self.sim.spawn(self.clone().call(number, calls))),
        )
        .await?;
        Ok(self.sim.now().since(began) / (callers * calls))
    }

    async fn call(self, number: usize, calls: u32) -> Result<()> {
        let mut rng = self.sim.rng(&format!("caller {number}"));
        for _ in 0..calls {
            let key =
                |it: u64| Key::from(format!("{}/{it}", [BUSY_KEY, OTHER_KEY][it as usize % 2]));
            let keys = &Vec::from_iter((0..self.written).map(|_| key(rng.below(self.keys))));
            let body = |txn: Transaction| async move {
                txn.batch_get(keys.clone()).await?;
                txn.batch_delete(keys.clone()).await
            };
            self.clients[number % self.clients.len()]
                .transact(body)
                .await?;
        }
        Ok(())
    }
}
