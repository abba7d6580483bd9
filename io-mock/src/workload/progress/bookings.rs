//! Serializable transactions that write to the range that they scan, on a healthy cluster. Only one
//! can commit at a time, so a crowd of them must take turns.

use futures_util::future::try_join_all;
use tikv_core::{KeyRange, Result, Transaction, TransactionClient, TransactionOptions};

use super::transaction_time;
use crate::check::{CheckResult, Violation};
use crate::sim::{Sim, SimRng};

pub(super) async fn run(sim: &Sim, clients: &[TransactionClient], rng: &mut SimRng) -> CheckResult {
    let (callers, began) = (rng.range(20..=40) as usize, sim.now());
    let calls = (0..callers).map(|it| sim.spawn(book(clients[it % clients.len()].clone(), it)));
    let mut seen = try_join_all(calls).await?;
    let each = sim.now().since(began) / callers as u32;
    seen.sort_unstable();
    if !seen.iter().copied().eq(0..callers as u64) {
        return Err(Violation::new(
            "not serializable",
            format!("bookings counted {seen:?}"),
        ));
    }
    // A booking takes up to two short transactions.
    match each <= transaction_time(sim) * 3 {
        true => Ok(()),
        false => Err(Violation::new(
            "a crowd lowers the rate of commits",
            format!("each of {callers} bookings takes {each:?}"),
        )),
    }
}

/// Adds a booking, and returns the number of those before it.
async fn book(client: TransactionClient, number: usize) -> Result<u64> {
    let body = |txn: Transaction| async move {
        let before = txn.scan(KeyRange::prefix("booking/")).count().await?;
        txn.put(format!("booking/{number}"), "1")
            .await
            .map(|()| before)
    };
    client
        .transact_with(TransactionOptions::serializable(), body)
        .await
}
