//! Tests of the GC fault of the built-in workloads, which removes versions at once.

use std::time::Duration;

use tikv_core::TransactionOptions;

use crate::Failure;
use crate::sim::{Sim, Simulation};

/// Lets GC pass every transaction that has begun. One leap of the clock may fall short of that.
fn run_gc_past_now(sim: &Sim) {
    let mut state = sim.shared.lock();
    state.run_gc();
    state.run_gc();
}

/// The number of commit and rollback records of all keys.
fn records(sim: &Sim) -> usize {
    sim.with_cluster(|cluster, _| {
        let all = bytes::Bytes::new();
        let histories = cluster.engine().histories(&all, &all);
        histories
            .map(|(_, versions)| versions.from(u64::MAX).count())
            .sum()
    })
}

#[test]
fn a_commit_record_stays_until_its_commit_has_ended() {
    let run = Simulation::seed(1).start_without_faults().with_abrupt_gc();
    run.run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(TransactionOptions::optimistic()).await?;
        // GC keeps no record of a commit that has only locked its key.
        txn.lock_keys(["k"]).await?;
        sim.cluster().fail_next("k", Failure::LoseReply);
        let commit = sim.spawn(txn.commit());
        while records(&sim) == 0 {
            sim.sleep(Duration::from_micros(10)).await;
        }
        let now_ms = sim.with_cluster(|_, now_ms| now_ms);

        run_gc_past_now(&sim);
        assert_eq!(records(&sim), 1);
        // The repeated prewrite finds the commit from before the leap.
        let commit_ts = commit.await?.commit_ts.expect("a key was locked");
        assert!(commit_ts.physical_ms() <= now_ms);

        run_gc_past_now(&sim);
        assert_eq!(records(&sim), 0);
        Ok(())
    });
}
