//! The background requests for stale reads, and these reads without PD.

use std::time::Duration;

use tikv_core::{Error, Result, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{ClientRecord, Requests, calm, fail_for_key, lock_on, until_locked, writing};

const SECOND: Duration = Duration::from_secs(1);

async fn read_each_second(sim: &Sim, client: &TransactionClient, times: u32) -> Result<()> {
    for _ in 0..times {
        client.stale_snapshot(30 * SECOND).await?.get("k").await?;
        client.oracle().low_resolution().await?;
        client.oracle().safe_timestamp(None).await?;
        sim.sleep(SECOND).await;
    }
    Ok(())
}

#[test]
fn the_refreshes_end_soon_after_the_last_read_or_with_the_client() {
    for (reads, end, idle_after) in [
        (1, "idle", 0),
        (9, "idle", 20),
        (9, "close", 1),
        (9, "drop", 1),
    ] {
        calm(&[]).run(async |sim| {
            let seen = Requests::record(&sim);
            let (record, client) = ClientRecord::connect(&sim).await?;
            read_each_second(&sim, &client, reads).await?;
            match end {
                "close" => _ = client.clone().close(SECOND).await,
                "drop" => drop(client),
                _ => {}
            }
            sim.sleep(idle_after * SECOND).await;
            let sent = || {
                (
                    record.timestamp_count(),
                    seen.count("GetGcState"),
                    seen.count("GetStoreSafeTs"),
                )
            };
            let before = sent();
            assert!(
                (1..=70).contains(&before.0) && (1..=40).contains(&before.1),
                "{before:?}"
            );
            sim.sleep(100 * SECOND).await;
            assert_eq!(sent(), before, "{reads} reads, {end}");
            Ok(())
        });
    }
}

#[test]
fn a_stale_read_fails_a_second_after_the_safe_point_has_passed_it() {
    for phase in 0..10 {
        calm(&[]).run(async |sim| {
            let (client, collector) = (sim.client().await?, sim.client().await?);
            read_each_second(&sim, &client, 3).await?;
            sim.sleep(SECOND * phase / 10).await;
            let now = collector.current_timestamp().await?;
            sim.spawn(async move { collector.gc().run_to(now).await });
            while client.gc().safe_point().await?.is_zero() {}
            sim.sleep(SECOND).await;
            let read = read_each_second(&sim, &client, 1).await;
            assert!(
                matches!(read, Err(Error::SnapshotTooOld { .. })),
                "{read:?}"
            );
            Ok(())
        });
    }
}

#[test]
fn a_read_passes_the_lock_of_a_committed_transaction_without_pd() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?.with_timeout(SECOND);
        client.snapshot().await?.batch_get(["a", "z"]).await?;
        let writer = sim.client().await?;
        fail_for_key(&sim, "Commit", "z", Failure::Delay(60 * SECOND));
        writing(&writer, &["a", "z"]).await?.commit().await?;
        sim.sleep(10 * SECOND).await;
        client.current_timestamp().await?;
        let _outage = sim.cluster().stop_pd();
        sim.sleep(5 * SECOND).await;
        assert!(lock_on(&sim, "z").is_some());
        let snapshot = client.stale_snapshot(10 * SECOND).await?;
        assert_eq!(snapshot.get("z").await?, Some("1".into()));
        Ok(())
    });
}

#[test]
fn a_read_with_an_old_timestamp_finds_that_an_async_commit_has_expired() {
    calm(&["m"]).run(async |sim| {
        let (client, driver) = (sim.client().await?.with_timeout(SECOND), sim.driver());
        let writer = sim.client_on(&driver).await?;
        fail_for_key(&sim, "Prewrite", "z", Failure::Delay(60 * SECOND));
        sim.spawn(async move { writer.batch_put([("a", "1"), ("z", "1")]).await });
        assert!(until_locked(&sim, "a").await.async_commit);
        driver.crash();
        let snapshot = client.snapshot().await?;
        sim.sleep(30 * SECOND).await;
        assert_eq!(snapshot.get("a").await?, None);
        Ok(())
    });
}

#[test]
fn frequent_reads_send_few_requests_to_a_pd_without_a_leader() {
    calm(&[]).run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
        read_each_second(&sim, &client, 3).await?;
        let (_outage, seen) = (sim.cluster().stop_pd(), Requests::record(&sim));
        let (end, before) = (sim.now() + 10 * SECOND, record.timestamp_count());
        while sim.now() < end {
            client.stale_snapshot(30 * SECOND).await?.get("k").await?;
        }
        let sent = (record.timestamp_count() - before, seen.count("GetGcState"));
        assert!(sent.0 <= 21 && sent.1 <= 14, "{sent:?}");
        Ok(())
    });
}
