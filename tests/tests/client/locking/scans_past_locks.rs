//! `scan_for_update` over rows that other transactions are committing.

use std::sync::Arc;
use std::time::Duration;

use tikv_core::{
    Error, KeyRange, KvPair, ProtocolConfig, Result, TransactionClient, TransactionOptions,
};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{calm, client_with, until_locked};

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
fn a_row_that_an_open_transaction_has_inserted_is_not_waited_for() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        sim.cluster().put("b", "1");
        let load = client.begin_with(TransactionOptions::pipelined()).await?;
        load.put("a", "1").await?;
        load.flush().await?;
        until_locked(&sim, "a").await;
        let txn = client.with_timeout(SECOND).begin_pessimistic().await?;
        let rows = txn.scan_for_update(..).into_vec().await?;
        assert_eq!(rows, [KvPair::new("b", "1")]);
        Ok(())
    });
}
