//! The checks of `simulate` pass correct programs that use the less common calls.

use tikv::{KeyRange, Result};
use tikv_mock::{Faults, Sim, Simulation};

fn passes(body: impl AsyncFn(Sim) -> Result<()> + Sync) {
    Simulation::new("false_alarms")
        .runs(3)
        .faults(Faults::none())
        .run(body);
}

#[test]
fn transactions_may_share_a_lock() {
    passes(async |sim| {
        let client = sim.client().await?;
        let write = async |index| {
            let txn = client.begin_pessimistic().await?;
            txn.put(format!("child/{index}"), "v").await?;
            txn.lock_keys(["parent"]).shared().await?;
            txn.commit().await.map(drop)
        };
        sim.race(3, write).await.into_iter().collect()
    });
}

#[test]
fn a_range_may_be_erased() {
    passes(async |sim| {
        let client = sim.client().await?;
        client.put("table/1", "long".repeat(100)).await?;
        client.gc().delete_range(KeyRange::prefix("table/")).await?;
        assert_eq!(client.snapshot().await?.get("table/1").await?, None);
        Ok(())
    });
}
