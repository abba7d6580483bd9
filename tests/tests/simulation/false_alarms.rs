//! `simulate` passes correct programs, or its report says why it may be wrong.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use tikv::{Error, KeyRange, Result, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::{Fault, Faults, Sim, Simulation};
use tikv_tests::searches::calm::SECOND;

use crate::applications::failure;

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

#[test]
fn a_feed_has_no_change_of_a_competing_transaction() {
    let faults = Faults::none().with(Fault::CompetingTxns);
    let simulation = Simulation::new("false_alarms").runs(12).faults(faults);
    simulation.run(async |sim| {
        let client = sim.client().await?;
        let start = client.current_timestamp().await?;
        sim.start_faults();
        for value in ["new", "paid"] {
            for key in ["order/1", "order/2"] {
                client.put(key, value).await?;
                sim.sleep(SECOND).await;
            }
        }
        sim.stop_faults().await;
        let end = client.current_timestamp().await?;
        let mut feed = client
            .watch(KeyRange::prefix("order/"))
            .after(start)
            .await?;
        let mut changes = 0;
        while feed.checkpoint() < end {
            changes += feed.try_next().await?.unwrap().changes.len();
        }
        assert_eq!(changes, 4);
        Ok(())
    });
}

fn with_undetermined_commits() -> Simulation {
    let faults = Faults::none().with(Fault::UndeterminedCommit);
    Simulation::new("false_alarms").runs(24).faults(faults)
}

#[test]
fn a_test_that_expects_commits_to_succeed_survives_an_undetermined_one() {
    with_undetermined_commits().run(async |sim| {
        let client = sim.client().await?;
        let puts = sim.race(8, async |key| client.put(key.to_string(), "v").await);
        assert!(puts.await.iter().all(Result::is_ok));
        Ok(())
    });
}

#[test]
fn an_undetermined_commit_gives_no_other_error_and_keeps_no_retry_waiting() {
    for async_commit in [false, true] {
        let errors = AtomicU32::new(0);
        with_undetermined_commits().run(async |sim| {
            let client = sim.client().await?;
            sim.cluster().split_at("b");
            sim.cluster().split_at("c");
            let options = TransactionOptions::optimistic().async_commit(async_commit);
            let write = async |txn: Transaction| {
                for key in ["a", "b", "c"] {
                    txn.put(key, "v").await?;
                }
                Ok::<_, Error>(())
            };
            sim.start_faults();
            for _ in 0..8 {
                let began = sim.now();
                while let Err(error) = client.transact_with(options.clone(), write).await {
                    // An assertion here would fail with both outcomes, which is only a warning.
                    let is_expected =
                        error.is_undetermined() && sim.now().since(began) < SECOND * 30;
                    errors.fetch_add(if is_expected { 1 } else { 1000 }, Relaxed);
                }
            }
            Ok(())
        });
        let errors = errors.into_inner();
        assert!((1..1000).contains(&errors), "{errors}");
    }
}

#[test]
fn a_program_that_guesses_the_outcome_of_such_a_commit_fails() {
    for guess in [false, true] {
        let body = async |sim: Sim| {
            let client = sim.client().await?;
            let puts = sim.race(8, async |key| client.put(key.to_string(), "v").await);
            for (key, result) in puts.await.into_iter().enumerate() {
                let is_stored = sim.cluster().get(key.to_string()).is_some();
                assert!(
                    result.is_ok() || is_stored == guess,
                    "wrong after {result:?}"
                );
            }
            Ok(())
        };
        let test = AssertUnwindSafe(|| with_undetermined_commits().run(body));
        let report: Box<String> = catch_unwind(test).unwrap_err().downcast().unwrap();
        assert!(report.contains("wrong after"), "{report}");
    }
}

#[test]
fn a_report_names_a_jump_of_the_clock_as_a_likely_cause() {
    let report = failure(async |sim| {
        let client = sim.client().await?;
        let first = client.current_timestamp().await?;
        sim.start_faults();
        sim.sleep(SECOND * 10).await;
        if let Ok(last) = client.current_timestamp().await {
            assert!(last.physical_ms() - first.physical_ms() < 300_000);
        }
        Ok(())
    });
    for part in [
        "`Fault::Gc` moves PD's clock",
        "that jump is the likely cause",
    ] {
        assert!(report.contains(part), "{report}");
    }
}

#[test]
fn a_report_names_a_task_that_has_outlived_its_crash_as_the_likely_cause() {
    let report = failure(async |sim| {
        sim.start_faults();
        let main = async |client: TransactionClient| {
            let (sender, mut rows) = tokio::sync::mpsc::channel(1);
            tokio::spawn(async move {
                for row in 0..4 {
                    sender.send(row).await.expect("the writer reads all rows");
                }
            });
            while let Some(row) = rows.recv().await {
                _ = client.put(format!("row/{row}"), "v").await;
            }
        };
        sim.process("importer", main).await;
        Ok(())
    });
    for part in ["\"importer\" has crashed", "The panic is in a tokio task"] {
        assert!(report.contains(part), "{report}");
    }
}

#[test]
fn the_cluster_shows_a_write_that_was_acknowledged_before_it_was_applied() {
    let faults = Faults::none().with(Fault::AsyncApply);
    let simulation = Simulation::new("false_alarms").runs(12).faults(faults);
    simulation.run(async |sim| {
        let client = sim.client().await?;
        sim.start_faults();
        for value in ["1", "2", "3"] {
            client.batch_put([("a", value), ("b", value)]).await?;
            assert_eq!(sim.cluster().get("b"), Some(value.into()));
            sim.cluster().assert_no_locks();
        }
        Ok(())
    });
}

#[test]
fn a_single_run_has_no_undetermined_commit_without_a_timeout() {
    let faults = Faults::none().with(Fault::UndeterminedCommit);
    for seed in 0..20 {
        Simulation::seed(seed).faults(faults).run(async |sim| {
            let client = sim.client().await?;
            let puts = sim.race(8, async |key| client.put(key.to_string(), "v").await);
            assert!(puts.await.iter().all(Result::is_ok));
            Ok(())
        });
    }
}

/// Locks and releases one key `count` times in each run, and expects no lock once the faults have
/// stopped.
fn leaves_no_lock(runs: u64, count: u32) {
    let faults = Faults::none().with(Fault::Duplicate);
    let simulation = Simulation::new("false_alarms").faults(faults);
    simulation.runs(runs).run(async |sim| {
        let client = sim.client().await?;
        sim.start_faults();
        for _ in 0..count {
            let txn = client.begin_pessimistic().await?;
            txn.lock_keys(["k"]).await?;
            txn.rollback().await?;
        }
        sim.stop_faults().await;
        sim.cluster().assert_no_locks();
        Ok(())
    });
}

#[test]
fn no_lock_of_a_late_duplicate_is_left_after_the_faults() {
    leaves_no_lock(20, 20);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: `just slow` runs it"]
    fn no_lock_is_left_when_many_late_duplicates_wait_for_one_key() {
        leaves_no_lock(200, 400);
    }
}
