//! Checks on a healthy cluster that groups form, and that neither a locked key nor a call that is
//! not polled delays the other calls. All keys are in one region.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, maybe_done, select, try_join_all};
use tikv_core::{Committed, Key, Result, TransactionClient, Update};

use crate::check::{CheckResult, Violation};
use crate::sim::Sim;
use crate::workload::recorded_client::RecordedClient;

/// The number of concurrent calls.
const CALLS: u64 = 8;
/// The key of the call that is stuck, and those of the first calls, which run alone.
const STUCK: u64 = 0;
const FIRST: u64 = 9;
const SECOND: u64 = 8;
/// An attempt that fails, and one that commits in two phases.
const ROUND_TRIPS_MAX: u32 = 8;
/// The documented time for which a group waits for a closure.
const CLOSURE_WAIT: Duration = Duration::from_millis(10);

fn key(number: u64) -> Key {
    Key::from(format!("healthy/{number}"))
}

pub(super) async fn run(sim: &Sim, number: u32) -> CheckResult {
    let client = RecordedClient::without_timeout(sim, number).client().await;
    let (client, rng) = (&client.with_group_commit(), &mut sim.rng("bystanders"));
    // This loads the region and opens the connections.
    write(client, FIRST, true).await?;
    let mut holder = None;
    if rng.bool() {
        let txn = holder.insert(client.begin_pessimistic().await?);
        txn.lock_keys([key(STUCK)]).await?;
    }
    let mut first = pin!(maybe_done(write(client, FIRST, false)));
    let mut second = pin!(maybe_done(write(client, SECOND, false)));
    let mut stuck = pin!(maybe_done(write(client, STUCK, rng.bool())));
    sim.cancel_after(0, &mut first).await;
    sim.cancel_after(0, &mut second).await;
    sim.cancel_after(0, &mut stuck).await;

    // A call that is not polled must not even delay those on its own key.
    let keys = u64::from(holder.is_some())..=rng.range(1..=3);
    let others = (0..CALLS).map(|_| write(client, rng.range(keys.clone()), rng.bool()));
    let round_trip = sim.latency_max() + sim.message_time_max();
    let limit = round_trip * ROUND_TRIPS_MAX + CLOSURE_WAIT;
    let others = pin!(sim.within(limit, try_join_all(others)));
    let (rule, ended) = match &holder {
        None => ("delayed by a call that is not polled", others.await),
        Some(_) => match select(others, &mut stuck).await {
            Either::Left((ended, _)) => ("delayed by the lock on another key", ended),
            Either::Right(_) => {
                return Err(Violation::new(
                    "lock not awaited",
                    "the write has ended before it",
                ));
            }
        },
    };
    let late = || Violation::new(rule, format!("{CALLS} calls take more than {limit:?}"));
    let commits = BTreeSet::from_iter(ended.ok_or_else(late)??.iter().map(|it| it.commit_ts));
    if commits.len() as u64 > CALLS / 2 {
        let detail = format!("{CALLS} concurrent calls have the commits {commits:?}");
        return Err(Violation::new("no group has formed", detail));
    }
    if let Some(holder) = holder {
        holder.rollback().await?;
    }
    for mut call in [first, second, stuck] {
        call.as_mut().await;
        call.take_output().transpose()?;
    }
    Ok(())
}

async fn write(client: &TransactionClient, number: u64, is_update: bool) -> Result<Committed> {
    match is_update {
        true => Ok(client
            .update(key(number), |_| Update::put("1"))
            .await?
            .committed),
        false => client.put(key(number), "2").await,
    }
}
