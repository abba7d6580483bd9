//! After `stop_faults`, the cluster serves calls that have a short timeout.

use std::time::Duration;

use tikv_core::TransactionOptions;
use tikv_mock::Simulation;

/// `TIKV_SIM_RUNS` searches longer.
pub(super) fn calls_with_a_production_timeout_succeed_after_stop_faults() {
    write_during_and_after_faults(24);
}

fn write_during_and_after_faults(runs: u64) {
    let test = Simulation::new("calls_with_a_production_timeout_succeed_after_stop_faults");
    test.runs(runs).run(async |sim| {
        let mode = match sim.config().seed % 2 {
            0 => TransactionOptions::optimistic,
            _ => TransactionOptions::pessimistic,
        };
        let client = sim.client().await?.with_timeout(Duration::from_secs(2));
        let keys = ["a", "b", "c", "d"];
        let write_all = async || {
            let rows = keys.map(|key| (key, "v"));
            let write = client.transact_with(mode(), async |txn| txn.batch_put(rows).await);
            write.await
        };
        let write = async |n: usize| {
            let key = keys[n];
            for _ in 0..3 {
                let _ = client.transact(async |txn| txn.put(key, "v").await).await;
                let _ = sim.maybe_cancel(write_all()).await;
            }
        };
        sim.race(4, write).await;
        sim.stop_faults().await;
        client.snapshot().await?.batch_get(keys).await?;
        write_all().await
    });
}

#[cfg(test)]
mod tests {
    /// It has the name of the search, because the command that replays a failure names this test.
    #[test]
    fn calls_with_a_production_timeout_succeed_after_stop_faults() {
        super::write_during_and_after_faults(2);
    }
}
