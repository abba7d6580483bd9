//! A transaction returns no cached or prefetched value that it would not read now.

use std::time::Duration;

use tikv_core::{KvPair, Result, Transaction};
use tikv_mock::Failure;
use tikv_mock::sim::Simulation;

use crate::{Requests, calm, client_with};

const SCANS: &[&str] = &["Scan", "ScanLock", "BatchScanRegions"];

#[test]
fn a_stale_read_of_its_snapshot_does_not_change_the_reads_of_a_transaction() {
    // The seed chooses the replica.
    for seed in 1..=12 {
        let run = Simulation::seed(seed).start_without_faults();
        run.configure(|config| config.stores = 3).run(async |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let other = client_with(&sim, |_| {}).await?;
            sim.cluster().put("k", "10");
            client.snapshot().await?.get("k").await?;
            assert!(sim.cluster().move_leader_of("k"));

            let writer = other.begin().await?;
            writer.get("k").await?;
            writer.put("k", "11").await?;
            let delay = Duration::from_secs(1);
            sim.cluster().fail_next("k", Failure::Delay(delay));
            let written = sim.spawn(writer.commit());
            sim.sleep(delay / 2).await;

            let txn = client.begin().await?;
            let stale = txn.snapshot().with_stale_read(true);
            match sim.now().as_millis() % 2 {
                0 => _ = stale.get("k").await?,
                _ => _ = stale.batch_get(["k"]).await?,
            }
            written.await?;
            let exact = other.snapshot_at(txn.start_timestamp()).get("k").await?;
            assert_eq!(txn.get("k").await?, exact);
            Ok(())
        });
    }
}

/// The rest of a scan in either direction, after it has returned `m` and these writes were undone.
async fn rows_after_undo(txn: &Transaction, kind: &str, reverse: bool) -> Result<Vec<KvPair>> {
    let savepoint = txn.savepoint();
    let [changed, deleted, added] = if reverse {
        ["c", "d", "b"]
    } else {
        ["x", "w", "y"]
    };
    txn.batch_put([(changed, "undone"), (added, "undone")])
        .await?;
    txn.delete(deleted).await?;
    let range = if reverse { "a".."n" } else { "m".."z" };
    if kind == "scan" || kind == "prefetch" {
        let mut rows = txn.scan(range);
        if kind == "prefetch" {
            rows = rows.page_size(1).prefetch(4);
        }
        let mut rows = if reverse { rows.reverse() } else { rows };
        assert_eq!(rows.try_next().await?, Some(KvPair::new("m", "1")));
        txn.rollback_to(savepoint)?;
        assert!(rows.remaining().contains(deleted.as_bytes()));
        return rows.into_vec().await;
    }
    let mut rows = txn.scan_for_update(range);
    if kind == "skip_locked" {
        rows = rows.skip_locked();
    }
    let mut rows = if reverse { rows.reverse() } else { rows };
    assert_eq!(rows.try_next().await?, Some(KvPair::new("m", "1")));
    txn.rollback_to(savepoint)?;
    rows.into_vec().await
}

#[test]
fn no_scan_returns_a_write_that_was_undone() {
    for kind in [
        "scan",
        "prefetch",
        "optimistic",
        "pessimistic",
        "skip_locked",
    ] {
        for (reverse, expected) in [(false, ["w", "x"]), (true, ["d", "c"])] {
            calm(&[]).run(async move |sim| {
                for key in ["c", "d", "m", "w", "x"] {
                    sim.cluster().put(key, "1");
                }
                let client = client_with(&sim, |_| {}).await?;
                let txn = match kind {
                    "pessimistic" | "skip_locked" => client.begin_pessimistic().await?,
                    _ => client.begin().await?,
                };
                let rows = rows_after_undo(&txn, kind, reverse).await?;
                assert_eq!(rows, expected.map(|key| KvPair::new(key, "1")), "{kind}");
                Ok(())
            });
        }
    }
}

#[test]
fn an_undo_of_writes_made_during_a_scan_fetches_no_page_again() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let txn = client_with(&sim, |_| {}).await?.begin().await?;
        txn.batch_put([("a", "1"), ("b", "1"), ("c", "1")]).await?;
        let (mut rows, mut count) = (txn.scan(..), 0);
        let mut scans = None;
        while let Some(row) = rows.try_next().await? {
            let savepoint = txn.savepoint();
            txn.delete(row.key().clone()).await?;
            txn.rollback_to(savepoint)?;
            scans.get_or_insert(seen.count_any(SCANS));
            count += 1;
        }
        assert_eq!((count, scans), (3, Some(seen.count_any(SCANS))));
        Ok(())
    });
}

#[test]
fn an_undo_of_writes_to_other_keys_fetches_no_page_again() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let txn = client_with(&sim, |_| {}).await?.begin().await?;
        txn.batch_put([("a", "1"), ("b", "1")]).await?;
        let savepoint = txn.savepoint();
        txn.put("z", "undone").await?;
        let (mut rows, mut for_update) = (txn.scan("a".."m"), txn.scan_for_update("a".."m"));
        assert!(rows.try_next().await?.is_some() && for_update.try_next().await?.is_some());
        let scans = seen.count_any(SCANS);
        txn.rollback_to(savepoint)?;
        assert_eq!(rows.into_vec().await?, for_update.into_vec().await?);
        assert_eq!(seen.count_any(SCANS), scans);
        Ok(())
    });
}
