//! `scan_for_update` over rows that other transactions are committing.

use std::sync::Arc;
use std::time::Duration;

use tikv_core::{
    Error, KeyRange, KvPair, ProtocolConfig, Result, TransactionClient, TransactionOptions,
};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{calm, client_with, fail};

const SECOND: Duration = Duration::from_secs(1);

/// Leaves the lock of an async commit on `job/1`. `job/2` is free.
async fn crash_in_a_commit(sim: &Sim) -> Result<()> {
    sim.cluster().put("job/1", "a");
    sim.cluster().put("job/2", "b");
    let (driver, config) = (sim.driver(), ProtocolConfig::default());
    let worker =
        TransactionClient::connect_on(Arc::new(driver.clone()), sim.pd_endpoints(), config);
    let txn = worker.await?.begin_pessimistic().await?;
    txn.delete("job/1").await?;
    txn.put("done/1", "a").await?;
    sim.cluster().fail_next("done/1", Failure::ServerIsBusy);
    let _commit = sim.spawn(txn.commit());
    sim.sleep(SECOND / 5).await;
    driver.crash();
    Ok(())
}

#[test]
fn skip_locked_does_not_wait_for_a_commit() {
    calm(&["job/"]).run(async |sim| {
        crash_in_a_commit(&sim).await?;
        let txn = client_with(&sim, |_| {}).await?.begin_pessimistic().await?;
        let began = sim.now();
        let jobs = txn.scan_for_update(KeyRange::prefix("job/")).skip_locked();
        assert_eq!(jobs.into_vec().await?, [KvPair::new("job/2", "b")]);
        assert!(sim.now() - began < SECOND);
        Ok(())
    });
}

#[test]
fn the_lock_timeout_limits_the_wait_for_a_commit() {
    calm(&["job/"]).run(async |sim| {
        crash_in_a_commit(&sim).await?;
        let options = TransactionOptions::pessimistic().lock_timeout(SECOND);
        let txn = client_with(&sim, |_| {}).await?.begin_with(options).await?;
        let began = sim.now();
        let job = txn.scan_for_update(..).try_next().await;
        assert!(matches!(job, Err(Error::Locked(_))), "{job:?}");
        assert!(sim.now() - began < 2 * SECOND);
        Ok(())
    });
}

#[test]
fn the_rows_of_open_pipelined_transactions_are_skipped_without_a_request_for_each() {
    for skip_locked in [false, true] {
        calm(&[]).run(async move |sim| {
            let client = client_with(&sim, |_| {}).await?;
            sim.cluster().put("c", "1");
            let mut loads = Vec::new();
            for (prefix, rows) in [("a", 600), ("b", 1)] {
                let load = client.begin_with(TransactionOptions::pipelined()).await?;
                load.batch_put((0..rows).map(|n| (format!("{prefix}{n}"), "1")))
                    .await?;
                load.flush().await?;
                loads.push(load);
            }
            let txn = client.with_timeout(SECOND).begin_pessimistic().await?;
            let rows = txn.scan_for_update(..);
            let rows = if skip_locked {
                rows.skip_locked()
            } else {
                rows
            };
            assert_eq!(rows.into_vec().await?, [KvPair::new("c", "1")]);
            Ok(())
        });
    }
}

#[test]
fn skip_locked_finds_a_job_whose_commit_has_just_returned() {
    calm(&["m"]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        fail(&sim, "Commit", Failure::Delay(SECOND / 10));
        let jobs = [("job/1", "a"), ("z", "a")];
        client
            .transact(async |txn| txn.batch_put(jobs).await)
            .await?;
        let txn = client.begin_pessimistic().await?;
        let jobs = txn.scan_for_update(KeyRange::prefix("job/")).skip_locked();
        assert_eq!(jobs.into_vec().await?, [KvPair::new("job/1", "a")]);
        Ok(())
    });
}
