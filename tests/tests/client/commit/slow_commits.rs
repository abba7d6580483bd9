//! Transactions that are delayed, also until garbage collection has passed their start timestamp.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tikv_core::wire::Command;
use tikv_core::{Error, Key, Result, Timestamp, Transaction, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::{SeededRun, Sim};

use crate::{add_rule, calm, client_with, two_phase};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

fn patient(regions: &[&'static str]) -> SeededRun {
    calm(regions).configure(|config| config.call_deadline_after_faults = HOUR)
}

/// A transaction that has read `k` and writes it, although another one has deleted it since.
async fn overtaken_by_a_deletion(sim: &Sim, options: TransactionOptions) -> Result<Transaction> {
    sim.cluster().put("k", "1");
    let client = client_with(sim, |_| {}).await?;
    let old = client.begin_with(options).await?;
    assert!(old.get("k").await?.is_some());
    old.put("k", "2").await?;
    client.transact(async |txn| txn.delete("k").await).await?;
    sim.sleep(590 * SECOND).await;
    // The client loads the safe point.
    old.get("l").await?;
    Ok(old)
}

/// Advances the safe point to now, and collects the garbage 101 s later.
async fn collect_garbage(sim: &Sim, safe_point: Timestamp) {
    let safe_point = safe_point.as_u64();
    sim.with_cluster(|cluster, now_ms| {
        let advanced = cluster.pd_mut().advance_safe_points(now_ms, safe_point);
        advanced.expect("no barrier is set");
    });
    sim.sleep(101 * SECOND).await;
    sim.with_cluster(|cluster, _| cluster.run_gc_to(safe_point));
}

async fn assert_too_old(sim: &Sim, commit: impl Future<Output = Result<tikv_core::Committed>>) {
    let ended = commit.await;
    assert!(
        matches!(ended, Err(Error::SnapshotTooOld { .. })),
        "{ended:?}"
    );
    assert_eq!(sim.cluster().get("k"), None);
}

#[test]
fn the_safe_point_is_checked_after_a_wait_for_pd() {
    patient(&[]).run(async |sim| {
        let other = sim.client().await?;
        let old = overtaken_by_a_deletion(&sim, TransactionOptions::optimistic()).await?;
        let now = other.current_timestamp().await?;
        let (outage, waiting) = (sim.cluster().stop_pd(), sim.clone());
        let commit = sim.spawn(async move {
            // The cached safe point is still accepted.
            waiting.sleep(85 * SECOND).await;
            old.commit().await
        });
        collect_garbage(&sim, now).await;
        drop(outage);
        assert_too_old(&sim, commit).await;
        Ok(())
    });
}

#[test]
fn the_safe_point_is_checked_after_the_wait_for_commit_after() {
    patient(&[]).run(async |sim| {
        let other = sim.client().await?;
        let old = overtaken_by_a_deletion(&sim, TransactionOptions::optimistic()).await?;
        let now = other.current_timestamp().await?;
        old.set_commit_after(Timestamp::new(now.physical_ms() + 110_000, 0), 200 * SECOND);
        let commit = sim.spawn(old.commit());
        sim.sleep(SECOND).await;
        collect_garbage(&sim, now).await;
        assert_too_old(&sim, commit).await;
        Ok(())
    });
}

#[test]
fn the_safe_point_is_checked_after_a_wait_for_a_busy_store() {
    patient(&[]).run(async |sim| {
        let other = sim.client().await?;
        let options = TransactionOptions::optimistic().causal_consistency(true);
        let old = overtaken_by_a_deletion(&sim, options).await?;
        let now = other.current_timestamp().await?;
        let is_busy = busy_for(&sim, "Prewrite");
        let commit = sim.spawn(old.commit());
        sim.sleep(SECOND).await;
        collect_garbage(&sim, now).await;
        is_busy.store(false, Ordering::Relaxed);
        assert_too_old(&sim, commit).await;
        Ok(())
    });
}

/// Refuses these requests as long as the result is `true`.
fn busy_for(sim: &Sim, command: &'static str) -> Arc<AtomicBool> {
    let is_busy = Arc::new(AtomicBool::new(true));
    let refuses = is_busy.clone();
    add_rule(sim, move |request| {
        let is_refused = request.is(command) && refuses.load(Ordering::Relaxed);
        is_refused.then_some(Failure::ServerIsBusy)
    });
    is_busy
}

#[test]
fn the_recovery_of_an_async_commit_does_not_mistake_a_collected_record_for_a_rollback() {
    for overwritten in [&["m"][..], &["m", "x"]] {
        patient(&["m", "x"]).run(async move |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let other = client_with(&sim, |_| {}).await?;
            let is_busy = Arc::new(AtomicBool::new(true));
            let refuses = is_busy.clone();
            add_rule(&sim, move |request| match &request.message {
                Command::Commit(_) if request.keys == [Key::from("a")] => {
                    Some(Failure::Delay(10 * SECOND))
                }
                Command::CheckSecondaryLocks(_) if refuses.load(Ordering::Relaxed) => {
                    Some(Failure::ServerIsBusy)
                }
                _ => None,
            });
            let all = [("a", "1"), ("m", "1"), ("x", "1")];
            other.transact(async |txn| txn.batch_put(all).await).await?;
            sim.sleep(SECOND).await;
            for key in overwritten {
                other.transact(async |txn| txn.put(*key, "2").await).await?;
            }
            sim.sleep(4 * SECOND).await;

            // The lock on the primary has expired. It is committed five seconds later.
            let snapshot = client.snapshot().await?;
            let version = snapshot.timestamp();
            let read = sim.spawn(async move { snapshot.get("a").await });
            sim.sleep(7 * SECOND).await;
            assert!(other.gc().run(9 * SECOND).await?.safe_point < version);
            sim.with_cluster(|cluster, _| cluster.run_gc());
            is_busy.store(false, Ordering::Relaxed);
            assert_eq!(read.await, Ok(Some("1".into())));
            Ok(())
        });
    }
}

#[test]
fn a_late_status_check_does_not_mistake_a_collected_record_for_a_second_outcome() {
    patient(&["m"]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let other = client_with(&sim, |_| {}).await?;
        let is_first_check = AtomicBool::new(true);
        add_rule(&sim, move |request| {
            let is_late = match &request.message {
                Command::Commit(_) => request.keys == [Key::from("z")],
                Command::CheckTxnStatus(_) => is_first_check.swap(false, Ordering::Relaxed),
                _ => false,
            };
            is_late.then_some(Failure::Delay(10 * SECOND))
        });
        let txn = other.begin_with(two_phase()).await?;
        txn.batch_put([("a", "1"), ("z", "1")]).await?;
        txn.commit().await?;
        other.put("a", "2").await?;
        sim.sleep(5 * SECOND).await;

        let snapshot = client.snapshot().await?;
        let late_read = sim.spawn(async move { snapshot.get("z").await });
        sim.sleep(SECOND).await;
        let locks = other.locks().scan(..).into_vec().await?;
        assert_eq!(client.get("z").await?, Some("1".into()));
        other.gc().run(3 * SECOND).await?;
        sim.with_cluster(|cluster, _| cluster.run_gc());
        // It finds no record of the primary, and so writes a rollback record.
        client_with(&sim, |_| {})
            .await?
            .locks()
            .status(&locks[0])
            .await?;
        assert_eq!(late_read.await, Ok(Some("1".into())));
        Ok(())
    });
}

#[test]
fn a_flush_that_fails_leaves_no_lock_even_if_the_application_does_nothing() {
    calm(&["m", "x"]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.put("a", "1").await?;
        txn.flush().await?;
        client.transact(async |txn| txn.put("m", "2").await).await?;
        txn.batch_put([("m", "1"), ("x", "1")]).await?;
        // It arrives after the conflict on `m` is known.
        sim.cluster().fail_next("x", Failure::Delay(SECOND / 2));
        assert!(txn.flush().await.is_err_and(|error| error.is_conflict()));
        sim.sleep(SECOND).await;
        sim.cluster().assert_no_locks();
        assert!(txn.commit().await.is_err_and(|error| error.is_conflict()));
        Ok(())
    });
}
