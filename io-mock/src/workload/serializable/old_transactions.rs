//! Transactions that commit late, and commits that are settled late, so that the safe point of a
//! real cluster passes them.

use std::time::Duration;

use tikv_core::Result;

use super::steps::Steps;
use super::{Connection, Run};
use crate::check::CheckResult;
use crate::check::serial::Execution;
use crate::workload::calls::call;
use crate::workload::recorded_client::RecordedClient;
use crate::workload::settling::settle;

/// The time between the starts of two transactions.
const INTERVAL: Duration = Duration::from_secs(1);
/// The longest delay of a commit. Stores remove versions about 110 s after a round of GC begins.
const DELAY_SECS_MAX: u64 = 180;

/// Starts transactions on the client with this number while the faults last, and waits for them.
pub(super) async fn run(run: &Run, number: u32) -> CheckResult {
    let (sim, mut tasks) = (&run.sim, Vec::new());
    let mut client = RecordedClient::without_timeout(sim, number);
    let end = sim.now() + sim.config().fault_duration;
    while sim.now() < end {
        let (run, to) = (run.clone(), client.with_own_timeout().await);
        let delay = Duration::from_secs(client.rng.log_uniform(1..=DELAY_SECS_MAX));
        let delay = delay.min(end.since(sim.now()));
        tasks.push(sim.spawn(async move {
            // The caller has checked the errors.
            _ = commit_late(&run, &to, delay).await;
            settle_any(&run, &to).await;
        }));
        sim.sleep(INTERVAL).await;
    }
    for task in tasks {
        task.await;
    }
    Ok(())
}

/// Runs a serializable transaction with a delay before its reads, or before its commit.
async fn commit_late(run: &Run, to: &Connection, delay: Duration) -> Result<()> {
    let ((caller, client), sim, invoked) = (to, &run.sim, run.sim.now());
    let options = run.with_commit_modes(run.serializable.clone());
    let txn = call!(caller, client.begin_with(options)).await?;
    let before_reads = delay * u32::from(sim.draw(|rng| rng.below(3) == 0));
    sim.sleep(before_reads).await;
    let operations = Steps::new(sim, caller, &txn, run.keys).run(true).await?;
    sim.sleep(delay - before_reads).await;
    let index = run.add(Execution {
        is_serializable: true,
        invoked,
        read_ts: txn.start_timestamp(),
        start_ts: Some(txn.start_timestamp()),
        operations,
        ..Execution::default()
    });
    let ended = call!(caller, txn.commit()).await;
    run.end(to, index, ended.map(drop)).await
}

/// Settles a commit of any age.
async fn settle_any(run: &Run, to: &Connection) {
    let sim = &run.sim;
    let chosen = sim.draw(|rng| rng.choose(&sim.settlements().tokens).cloned());
    if let Some((start_ts, token)) = chosen {
        // The end of the run repeats a call that fails.
        _ = settle(sim, to, start_ts, &token).await;
    }
}
