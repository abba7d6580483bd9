//! Commits that are answered by `stale_command`. A leader that steps down returns it for everything that
//! it has proposed, and the next leader may have the proposal: without another answer, the outcome is
//! undetermined.

use std::time::Duration;

use bytes::Bytes;
use tikv_mock::cluster::inject::InjectedError;
use tikv_mock::cluster::region::errors::stale_command;
use tikv_mock::cluster::region::{RegionId, StoreId};
use tikv_mock::cluster::store::{CrashKind, CrashPoint};
use tikv_mock::sim::{Sim, Simulation};

use crate::two_phase;

/// Has every request of this name called stale, and commits with less patience than that takes.
async fn commit_under(sim: &Sim, command: &'static str) -> tikv_core::Error {
    let client = sim.client().await.expect("all is well");
    let client = client.with_timeout(Duration::from_secs(2));
    let txn = client.begin_with(two_phase()).await.expect("all is well");
    txn.put("k", "v").await.expect("nothing is sent");
    sim.with_cluster(|cluster, _| {
        cluster.inject_region_error(InjectedError {
            command: Some(command),
            times: u32::MAX,
            ..InjectedError::once(stale_command())
        });
    });
    txn.commit().await.expect_err("nobody takes it")
}

#[test]
fn a_commit_that_always_gets_stale_command_is_undetermined() {
    Simulation::seed(1).start_without_faults().run(async |sim| {
        let error = commit_under(&sim, "Commit").await;
        assert!(error.is_undetermined(), "{error}");
        Ok(())
    });
}

#[test]
fn a_prewrite_that_always_gets_stale_command_is_a_definite_failure() {
    Simulation::seed(1).start_without_faults().run(async |sim| {
        let error = commit_under(&sim, "Prewrite").await;
        assert!(!error.is_undetermined(), "{error}");
        Ok(())
    });
}

/// Has the leader of the first region step down over the commit of the transaction that is about to
/// lock its keys.
async fn end_the_commit(sim: &Sim, point: CrashPoint) -> (RegionId, StoreId) {
    let all = Bytes::new();
    while sim.with_cluster(|cluster, _| cluster.engine().locks(&all, &all).next().is_none()) {
        sim.sleep(Duration::from_millis(1)).await;
    }
    sim.with_cluster(|cluster, _| {
        let region = cluster.regions().iter().next().expect("there is one");
        let (id, leader) = (region.meta.id, region.leader.expect("it is led"));
        cluster.crash_next_write_at(leader, CrashKind::LeaderStepDown, point);
        (id, leader)
    })
}

#[test]
fn a_commit_is_undetermined_if_no_leader_responds_after_stale_command() {
    for (point, held) in [
        (CrashPoint::Applied, Some("1")),
        (CrashPoint::Proposed { survives: true }, Some("1")),
        (CrashPoint::Proposed { survives: false }, None),
    ] {
        Simulation::seed(1).start_without_faults().run(async |sim| {
            let client = sim.client().await.expect("all is well");
            let txn = client.begin_with(two_phase()).await.expect("all is well");
            txn.set_timeout(Duration::from_secs(10));
            txn.put("a", "1").await.expect("it is only buffered");
            let commit = sim.spawn(txn.commit());
            // After that nobody leads for longer than the transaction waits.
            let (region, leader) = end_the_commit(&sim, point).await;
            let error = commit.await.expect_err("there is no answer");
            assert!(error.is_undetermined(), "{point:?}: {error}");

            sim.with_cluster(|cluster, now_ms| {
                cluster.elect(now_ms, region, leader);
                cluster.send_region_heartbeat(region);
            });
            let snapshot = client.snapshot().await.expect("all is well again");
            let value = snapshot.get("a").await.expect("all is well again");
            assert_eq!(value.as_deref(), held.map(str::as_bytes), "{point:?}");
            Ok(())
        });
    }
}

/// The commit is done and its answer lost. Then so much time passes that what it wrote is collected as
/// garbage, and its repetition is refused.
#[test]
fn a_retried_commit_is_undetermined_if_gc_has_removed_its_record() {
    Simulation::seed(1).start_without_faults().run(async |sim| {
        let client = sim.client().await.expect("all is well");
        let txn = client.begin_with(two_phase()).await.expect("all is well");
        txn.delete("a").await.expect("it is only buffered");
        let commit = sim.spawn(txn.commit());
        let (region, leader) = end_the_commit(&sim, CrashPoint::Applied).await;
        let is_led = |sim: &Sim| {
            sim.with_cluster(|cluster, _| {
                cluster.region(region).is_some_and(|it| it.leader.is_some())
            })
        };
        while is_led(&sim) {
            sim.sleep(Duration::from_millis(1)).await;
        }
        sim.with_cluster(|cluster, now_ms| {
            let pd = cluster.pd_mut();
            // TiDB lets garbage live for ten minutes.
            let minutes = |count: u64| count * 60 * 1_000;
            let physical_ms = pd.next_tso(now_ms) >> 18;
            pd.jump_tso(physical_ms + minutes(15));
            let safe_point = pd.next_tso(now_ms) - (minutes(10) << 18);
            let reached = pd.advance_safe_points(now_ms, safe_point);
            assert_eq!(reached, Ok(safe_point));
            cluster.run_gc();
            cluster.elect(now_ms, region, leader);
            cluster.send_region_heartbeat(region);
        });
        let error = commit.await.expect_err("its trace is gone");
        assert!(error.is_undetermined(), "{error}");
        Ok(())
    });
}
