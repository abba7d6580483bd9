//! `txn.local_latches`: commits of one client on the same keys.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::error::Why;
use tikv_core::stats::Stats;
use tikv_core::{Error, ProtocolConfig, Result, TransactionClient};
use tikv_mock::sim::Sim;

use crate::{Requests, WAY, calm, keep_busy, writing};

async fn client_with_latches(sim: &Sim) -> Result<TransactionClient> {
    let mut config = ProtocolConfig::default();
    config.txn.local_latches = NonZeroUsize::new(100);
    TransactionClient::connect_on(Arc::new(sim.driver()), sim.pd_endpoints(), config).await
}

fn is_conflict_with(error: &Error, other: u64) -> bool {
    match error {
        Error::WriteConflict(conflict) => conflict.conflict_start_ts.as_u64() == other,
        _ => false,
    }
}

#[test]
fn a_conflict_at_a_latch_fails_the_commit_without_a_prewrite() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = client_with_latches(&sim).await?;
        let [first, second] = [
            writing(&client, &["a", "k"]).await?,
            writing(&client, &["k", "z"]).await?,
        ];
        let other = first.start_timestamp().as_u64();
        first.commit().await?;
        let (began, prewrites) = (sim.now(), seen.count("Prewrite"));
        let error = second.commit().await.unwrap_err();
        assert!(is_conflict_with(&error, other), "{error}");
        assert_eq!((sim.now(), seen.count("Prewrite")), (began, prewrites));
        writing(&client, &["k", "z"]).await?.commit().await?;
        Ok(())
    });
}

#[test]
fn commits_of_the_same_key_run_one_after_the_other() {
    calm(&[]).run(async |sim| {
        let client = client_with_latches(&sim).await?;
        client.snapshot().await?.get("k").await?;
        let first = writing(&client, &["k"]).await?;
        let second = writing(&client, &["a", "k"]).await?;
        let third = writing(&client, &["z"]).await?;
        let other = first.start_timestamp().as_u64();
        let stats = Stats::new();
        second.set_stats(&stats);
        let began = sim.now();
        // The caller of the first does not wait for its end.
        assert!(sim.within(WAY, first.commit()).await.is_none());
        let (second, third) = (sim.spawn(second.commit()), sim.spawn(third.commit()));
        let error = second.await.unwrap_err();
        assert!(is_conflict_with(&error, other), "{error}");
        assert_eq!(sim.now() - began, WAY * 6, "three round trips");
        let report = stats.report();
        assert_eq!(report.commit.local_latch, WAY * 5);
        assert!(!report.commands.contains_key("Prewrite"));
        third.await?;
        assert_eq!(sim.now() - began, WAY * 7, "it has waited for nobody");
        Ok(())
    });
}

#[test]
fn a_commit_waits_for_others_no_longer_than_its_caller() {
    calm(&[]).run(async |sim| {
        let client = client_with_latches(&sim).await?;
        let slow = writing(&client, &["k"]).await?;
        keep_busy(&sim, "k", "Prewrite", 3);
        let slow = sim.spawn(slow.commit());
        sim.sleep(WAY).await;
        let hasty = client.with_timeout(Duration::from_millis(100));
        match writing(&hasty, &["k"]).await?.commit().await {
            Err(Error::DeadlineExceeded(late)) => assert_eq!(late.waiting_for, Why::Turn),
            other => panic!("{other:?}"),
        }
        let dropped = writing(&client, &["k"]).await?.commit();
        assert!(sim.within(WAY, dropped).await.is_none());
        let last = writing(&client, &["k"]).await?;
        slow.await?;
        // Not in the way any more.
        assert!(last.commit().await.is_err_and(|error| error.is_conflict()));
        writing(&client, &["k"]).await?.commit().await?;
        Ok(())
    });
}
