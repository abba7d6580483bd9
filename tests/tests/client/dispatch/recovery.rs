//! Calls succeed again once the cluster can serve them.

use std::time::Duration;

use tikv_core::driver::Event;
use tikv_core::wire::Response;
use tikv_core::{Liveness, ReplicaRead};
use tikv_mock::Failure;
use tikv_proto::{errorpb, kvrpcpb, metapb};

use crate::{
    ClientRecord, Requests, calm, client_with, fail, keep_busy, leader_of, region_of, slow_calls,
};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn connecting_waits_for_pd_as_long_as_configured() {
    calm(&[]).run(async |sim| {
        let (outage, later) = (sim.cluster().stop_pd(), sim.clone());
        let _start = sim.spawn(async move {
            later.sleep(60 * SECOND).await;
            drop(outage);
        });
        client_with(&sim, |config| config.connect_timeout = 300 * SECOND).await?;
        Ok(())
    });
}

#[test]
fn after_an_atomic_write_gets_no_response_the_next_finds_the_new_leader() {
    calm(&[]).run(async |sim| {
        let raw = sim.raw_client().await?.with_atomic();
        raw.put("k", "1").await?;
        let old = sim.with_cluster(|cluster, _| leader_of(cluster, "k").0);
        sim.partition_from_clients(old, 600 * SECOND);
        assert!(sim.cluster().move_leader_of("k"));
        assert!(raw.put("k", "2").await.unwrap_err().is_undetermined());
        raw.put("k", "3").await?;
        Ok(())
    });
}

#[test]
fn a_region_that_expires_during_a_backoff_is_loaded_again() {
    // The backoff for a busy store is at least a second.
    for (ttl, expected) in [(SECOND / 4, 2), (60 * SECOND, 1)] {
        calm(&[]).run(async |sim| {
            let client = client_with(&sim, |config| {
                config.regions.ttl = ttl;
                config.regions.ttl_jitter = Duration::ZERO;
            })
            .await?;
            let requests = Requests::record(&sim);
            keep_busy(&sim, "k", "Get", 1);
            let snapshot = client.with_timeout(5 * SECOND).snapshot().await?;
            assert_eq!(snapshot.get("k").await?, None);
            assert_eq!(
                requests.count("BatchScanRegions"),
                expected,
                "with a TTL of {ttl:?}"
            );
            Ok(())
        });
    }
}

#[test]
fn a_store_that_returns_is_used_while_pd_is_down() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let snapshot = client.snapshot().await?;
        snapshot.get("a").await?;
        let leader = sim.with_cluster(|cluster, _| leader_of(cluster, "k").0);
        let outage = sim.cluster().stop_pd();
        sim.with_cluster(|cluster, _| cluster.stop_store(leader));
        snapshot.with_timeout(SECOND).get("b").await.unwrap_err();
        sim.with_cluster(|cluster, now_ms| cluster.start_store(now_ms, leader));
        sim.sleep(10 * SECOND).await;
        drop(outage);
        let stores = client.regions().stores().await?;
        assert!(
            stores
                .iter()
                .all(|store| store.liveness == Liveness::Reachable)
        );
        Ok(())
    });
}

#[test]
fn the_leader_is_read_while_followers_wait_for_their_data() {
    calm(&[]).run(async |sim| {
        sim.with_cluster(|cluster, _| {
            let (region, leader) = (region_of(cluster, "k"), leader_of(cluster, "k").0);
            for store in (1..=3).filter(|store| *store != leader) {
                assert!(cluster.set_peer_state(region, store, |peer| peer.wait_data = true));
            }
        });
        let snapshot = sim.client().await?.with_timeout(SECOND).snapshot().await?;
        snapshot
            .with_replica_read(ReplicaRead::Follower)
            .get("k")
            .await?;
        Ok(())
    });
}

#[test]
fn an_epoch_error_that_names_no_usable_region_uses_up_the_budget() {
    calm(&[]).run(async |sim| {
        let current_regions = vec![metapb::Region {
            id: 999,
            ..Default::default()
        }];
        let error = errorpb::Error {
            epoch_not_match: Some(errorpb::EpochNotMatch { current_regions }),
            ..Default::default()
        };
        let response = Response::Get(kvrpcpb::GetResponse {
            region_error: Some(error.into()),
            ..Default::default()
        });
        fail(&sim, "Get", Failure::Reply(response.clone().into()));
        let snapshot = sim.client().await?.snapshot().await?;
        let read = sim.within(100 * SECOND, snapshot.get("k")).await;
        assert!(read.is_some_and(|read| read.is_err()));
        Ok(())
    });
}

#[test]
fn the_probes_of_a_hung_store_are_not_reported_as_slow_calls() {
    let run = calm(&[]).configure(|config| config.fault_duration = 600 * SECOND);
    run.run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
        let leader = sim.with_cluster(|cluster, _| leader_of(cluster, "k").0);
        sim.delay_replies(leader, 300 * SECOND);
        let snapshot = client.with_timeout(60 * SECOND).snapshot().await?;
        snapshot.get("k").await.unwrap_err();
        sim.sleep(10 * SECOND).await;
        let is_unreachable = |event: &Event| matches!(event, Event::StoreUnreachable { .. });
        assert_eq!(record.events.count_if(is_unreachable), 1);
        assert_eq!(slow_calls(&record), ["get"]);
        Ok(())
    });
}
