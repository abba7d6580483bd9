//! What clients of clusters with the next-generation storage engine do differently.

use std::time::Duration;

use tikv_core::stats::Stats;
use tikv_core::wire::Command;
use tikv_core::{ReplicaRead, RequestSource, ResourceGroup};
use tikv_proto::coprocessor;
use tikv_proto::kvrpcpb::PessimisticLockWakeUpMode;

use crate::{add_rule, calm, client_with, leader_of};

#[test]
fn the_read_options_of_a_snapshot_do_not_leave_the_leader() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |config| config.next_gen = true).await?;
        let (leader, _) = sim.with_cluster(|cluster, _| leader_of(cluster, "a"));
        add_rule(&sim, move |request| {
            if let Command::Get(get) = &request.message {
                let context = get.context.as_ref().unwrap();
                assert!(!context.replica_read && !context.stale_read);
                assert_eq!(
                    (request.store, context.busy_threshold_ms),
                    (Some(leader), 0)
                );
            }
            None
        });
        let (snapshot, short) = (client.snapshot().await?, Duration::from_millis(1));
        snapshot
            .with_replica_read(ReplicaRead::Follower)
            .get("a")
            .await?;
        snapshot.with_stale_read(true).get("b").await?;
        snapshot.with_busy_threshold(short).get("c").await?;
        snapshot.with_attempt_timeout(short).get("d").await?;
        Ok(())
    });
}

#[test]
fn fair_locking_is_refused_and_lock_requests_use_the_normal_wake_up_mode() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |config| config.next_gen = true).await?;
        add_rule(&sim, |request| {
            if let Command::PessimisticLock(lock) = &request.message {
                assert_eq!(
                    lock.wake_up_mode(),
                    PessimisticLockWakeUpMode::WakeUpModeNormal
                );
            }
            None
        });
        let txn = client.begin_pessimistic().await?;
        assert!(txn.fair_locking().is_err());
        sim.cluster().put("a", "newer");
        assert_eq!(txn.get_for_update("a").await?, Some("newer".into()));
        Ok(())
    });
}

#[test]
fn collecting_statistics_uses_no_request_units() {
    calm(&[]).run(async |sim| {
        for next_gen in [false, true] {
            let (client, stats) = (
                client_with(&sim, |config| config.next_gen = next_gen).await?,
                Stats::new(),
            );
            client
                .pd()
                .put_resource_group(ResourceGroup::new("g", 100))
                .await?;
            let analyze = client.send(coprocessor::Request {
                tp: 104,
                ..Default::default()
            });
            let analyze = analyze
                .request_source(RequestSource::internal("stats"))
                .resource_group("g");
            analyze.stats(&stats).to_key("a").await?;
            assert_eq!(stats.take().request_units.read == 0.0, next_gen);
        }
        Ok(())
    });
}
