//! Stores that do not respond to `ready` or to a liveness check.

use std::time::Duration;

use tikv_core::Liveness;

use crate::{WAY, calm, client_with};

#[test]
fn a_store_that_was_silent_is_used_again_when_it_is_back() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.ready(Duration::from_secs(1)).await?;
        sim.with_cluster(|cluster, _| cluster.stop_store(3));
        let error = client.ready(Duration::from_secs(1)).await.unwrap_err();
        assert!(error.to_string().contains("store 3"), "{error}");

        sim.with_cluster(|cluster, now_ms| {
            cluster.start_store(now_ms, 3);
            let region = cluster.regions().ids().next().expect("there is one");
            assert!(cluster.transfer_leader(now_ms, region, 3));
            cluster.send_region_heartbeat(region);
        });
        let began = sim.now();
        let txn = client.begin().await?;
        txn.put("k", "v").await?;
        txn.commit().await?;
        let took = sim.now() - began;
        assert!(took < Duration::from_secs(3), "{took:?}");
        Ok(())
    });
}

#[test]
fn a_store_without_heartbeats_is_not_waited_for() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        sim.with_cluster(|cluster, _| cluster.stop_store(3));
        assert!(client.ready(Duration::from_secs(2)).await.is_err());
        sim.sleep(Duration::from_secs(30)).await;
        client.ready(Duration::from_secs(2)).await?;
        // With none left there is nothing to be ready.
        for store in 1..=2 {
            sim.with_cluster(|cluster, _| cluster.stop_store(store));
        }
        sim.sleep(Duration::from_secs(30)).await;
        assert!(client.ready(Duration::from_secs(2)).await.is_err());
        Ok(())
    });
}

/// A failed request, a probe, and the way to the next replica: nothing else delays the call.
#[test]
fn a_read_fails_over_from_a_stopped_leader_without_a_long_backoff() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.snapshot().await?.get("k").await?;
        sim.with_cluster(|cluster, now_ms| {
            let region = cluster.regions().iter().next().expect("there is one");
            let (id, leader) = (region.meta.id, region.leader.expect("it is led"));
            let mut others = (1..=3).filter(|store| *store != leader);
            assert!(cluster.transfer_leader(now_ms, id, others.next().expect("there are three")));
            cluster.send_region_heartbeat(id);
            cluster.stop_store(leader);
        });
        let snapshot = client.snapshot().await?;
        let began = sim.now();
        snapshot.get("k").await?;
        let took = sim.now() - began;
        assert!(took < Duration::from_millis(150), "{took:?}");
        Ok(())
    });
}

#[test]
fn a_store_that_is_slower_than_the_liveness_timeout_is_unreachable() {
    for (timeout, expected) in [
        (20 * WAY, Liveness::Reachable),
        (WAY, Liveness::Unreachable),
    ] {
        calm(&[]).run(async |sim| {
            let client = client_with(&sim, |it| it.stores.liveness_timeout = timeout).await?;
            let stores = client.regions().check_stores().await?;
            let found: Vec<_> = stores.iter().map(|store| store.liveness).collect();
            assert_eq!(found, [expected; 3]);
            Ok(())
        });
    }
}
