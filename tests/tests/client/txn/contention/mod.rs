//! Calls on a key that many callers write, with the timing of a data centre: round trips of 0.4 ms,
//! and slower writes.

mod bystanders;
mod crowds;
mod fairness;
mod locked_attempts;
mod overload;
mod stuck_calls;
mod transact;

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all, try_join_all};
use tikv_core::{Result, Transaction, TransactionClient, TransactionOptions, Update};
use tikv_mock::Failure;
use tikv_mock::sim::{SeededRun, Sim};

use crate::{calm, client_with, fail};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The keys `k` and `z` are in different regions.
fn data_centre() -> SeededRun {
    calm(&["m"]).configure(|config| {
        let (latency, way) = (&mut config.latency, Duration::from_micros(200));
        (latency.min, latency.typical, latency.max) = (way, way, way);
    })
}

fn slow_writes(sim: &Sim, time: Duration) {
    let cluster = sim.cluster();
    fail(cluster, "Prewrite", Failure::Delay(time));
}

async fn clients(sim: &Sim, count: usize) -> Result<Vec<TransactionClient>> {
    try_join_all((0..count).map(|_| client_with(sim, |_| {}))).await
}

/// Begins a transaction whose locks look like those that `transact` takes on a busy key.
async fn brief_holder(sim: &Sim) -> Result<Transaction> {
    let client = client_with(sim, |config| config.txn.lock_ttl = ms(3_000)).await?;
    client.begin_pessimistic().await
}

fn number(value: Option<Bytes>) -> usize {
    value.map_or(0, |it| String::from_utf8_lossy(&it).parse().unwrap())
}

fn plus_one(value: Option<Bytes>) -> String {
    (number(value) + 1).to_string()
}

/// A way to write the key `k`. All but `Put` increment it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Write {
    Put,
    Update,
    /// With this much work between the read and the write.
    Transact(Duration),
    /// Also increments `z`.
    TwoKeys,
    Pessimistic(Duration),
}

impl Write {
    async fn run(self, client: &TransactionClient) -> Result<()> {
        let (options, work) = match self {
            Write::Put => return client.put("k", "0").await.map(drop),
            Write::Update => {
                return client
                    .update("k", |old| Update::put(plus_one(old)))
                    .await
                    .map(drop);
            }
            Write::Transact(work) => (TransactionOptions::optimistic(), work),
            Write::TwoKeys => (TransactionOptions::optimistic(), ms(0)),
            Write::Pessimistic(work) => (TransactionOptions::pessimistic(), work),
        };
        let body = async |txn: Transaction| {
            let old = txn.get_for_update("k").await?;
            client.runtime().sleep(work).await;
            if self == Write::TwoKeys {
                txn.put("z", plus_one(txn.get("z").await?)).await?;
            }
            txn.put("k", plus_one(old)).await
        };
        client.transact_with(options, body).await
    }
}

/// Runs `call` while four callers of each client repeat a write. Also returns their commits.
async fn among<T>(
    sim: &Sim,
    clients: &[TransactionClient],
    write: Write,
    call: impl Future<Output = T>,
) -> (T, usize) {
    let (is_done, commits) = (Cell::new(false), Cell::new(0));
    let writers = join_all((0..4 * clients.len()).map(async |index| {
        sim.sleep(ms(3 * index as u64)).await;
        while !is_done.get() {
            write.run(&clients[index % clients.len()]).await.unwrap();
            commits.set(commits.get() + 1);
        }
    }));
    let own = async {
        sim.sleep(ms(200)).await;
        let output = call.await;
        is_done.set(true);
        output
    };
    (join(writers, own).await.1, commits.get())
}
