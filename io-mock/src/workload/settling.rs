//! Settles commits, and checks the results.
//!
//! Every workload settles its undetermined commits after its own checks: an earlier call would
//! remove locks that the clients have to resolve. `serializable` also settles under faults.

use std::time::Duration;

use tikv_core::{CommitToken, Outcome, Result, Timestamp, TransactionClient};

use super::calls::{Caller, call};
use super::recorded_client::RecordedClient;
use crate::check::CheckResult;
use crate::check::settled::{Settlement, outcomes_are_true};
use crate::sim::Sim;

/// The number of the client that settles at the end.
const SETTLER: u32 = 2_000;
/// The time in which the locks of a settled async commit are removed.
const CLEANUP: Duration = Duration::from_secs(5);

/// Settles a commit by the text of its token, and records the result.
pub(super) async fn settle(
    sim: &Sim,
    (caller, client): &(Caller, TransactionClient),
    start_ts: Timestamp,
    token: &CommitToken,
) -> Result<Outcome> {
    let token: CommitToken = token
        .to_string()
        .parse()
        .expect("the text of a token is valid");
    let outcome = call!(caller, client.settle(&token)).await?;
    sim.log(|| format!("transaction {start_ts} is settled: {outcome:?}"));
    let safe_point = match outcome {
        // The check of the other outcomes needs no safe point.
        Outcome::TooOld if sim.on_real_cluster().is_some() => client.gc().safe_point().await?,
        _ => sim
            .with_cluster(|cluster, _| cluster.pd().gc().txn_safe_point)
            .into(),
    };
    sim.count(match outcome {
        Outcome::Committed(_) => "settled (committed)",
        Outcome::NotCommitted => "settled (not committed)",
        Outcome::TooOld => "settled (too old)",
    });
    sim.settlements().results.push(Settlement {
        start_ts,
        outcome,
        safe_point,
    });
    Ok(outcome)
}

/// Settles all commits whose tokens the run has kept, and checks all results.
pub(super) async fn settle_all(sim: &Sim) -> CheckResult {
    let tokens = std::mem::take(&mut sim.settlements().tokens);
    if !tokens.is_empty() {
        let client = RecordedClient::without_timeout(sim, SETTLER)
            .with_own_timeout()
            .await;
        for (start_ts, token) in &tokens {
            _ = settle(sim, &client, *start_ts, token).await?;
        }
        sim.sleep(CLEANUP).await;
    }
    let results = sim.settlements().results.clone();
    match results.is_empty() {
        true => Ok(()),
        false => outcomes_are_true(&results, &sim.ground_truth()),
    }
}
