//! `simulate` with each kind of transaction: what it checks by itself must hold for all of them.

use tikv_core::{Result, TransactionOptions};
use tikv_mock::Simulation;
use tikv_mock::sim::Sim;

const RUNS: u64 = 60;

/// Increments a counter by several tasks at once, each in its own way.
async fn count(sim: Sim, options: &[TransactionOptions]) -> Result<()> {
    sim.cluster().put("n", "100");
    let client = sim.client().await?;
    let increment = async |txn: tikv_core::Transaction| {
        let count = txn.get_for_update("n").await?.unwrap_or_default();
        let count: u64 = String::from_utf8_lossy(&count).parse().expect("a number");
        txn.put("n", (count + 1).to_string()).await
    };
    sim.race(4, async |task| {
        let options = options[task % options.len()].clone();
        client.transact_with(options, increment).await
    })
    .await;
    sim.stop_faults().await;
    Ok(())
}

pub(super) fn no_update_is_lost_in_any_mode() {
    count_in_every_mode(RUNS);
}

pub(super) fn a_pipelined_load_is_all_or_nothing() {
    load_pipelined(RUNS);
}

fn count_in_every_mode(runs: u64) {
    let (optimistic, pessimistic) = (
        TransactionOptions::optimistic(),
        TransactionOptions::pessimistic(),
    );
    for options in [
        vec![optimistic.clone()],
        vec![pessimistic.clone()],
        vec![optimistic, pessimistic],
    ] {
        let simulation = Simulation::new("no_update_is_lost_in_any_mode").runs(runs);
        simulation.run(async |sim| count(sim, &options).await);
    }
}

fn load_pipelined(runs: u64) {
    let simulation = Simulation::new("a_pipelined_load_is_all_or_nothing").runs(runs);
    simulation.run(async |sim| {
        let client = sim.client().await?;
        sim.race(2, async |task| {
            let load = async |txn: tikv_core::Transaction| {
                for row in 0..50 {
                    txn.put(format!("row/{row}"), task.to_string()).await?;
                }
                Ok::<_, tikv_core::Error>(())
            };
            client
                .transact_with(TransactionOptions::pipelined(), load)
                .await
        })
        .await;
        sim.stop_faults().await;
        let rows = client
            .snapshot()
            .await?
            .scan("row/".."row0")
            .into_vec()
            .await?;
        assert!(rows.is_empty() || rows.len() == 50);
        assert!(rows.iter().all(|row| row.value() == rows[0].value()));
        Ok(())
    });
}

/// These tests have the names of the searches, because a failure prints a command with that name.
#[cfg(test)]
mod tests {
    #[test]
    fn no_update_is_lost_in_any_mode() {
        super::count_in_every_mode(4);
    }

    #[test]
    fn a_pipelined_load_is_all_or_nothing() {
        super::load_pipelined(4);
    }
}
