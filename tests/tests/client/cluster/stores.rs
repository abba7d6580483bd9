//! What a client finds out about stores and PD, and how it keeps up with changes.

use std::time::Duration;

use tikv_core::{Engine, Liveness, Store, TransactionClient};
use tikv_mock::sim::Sim;
use tikv_proto::{kvrpcpb, metapb, pdpb};

use crate::replica::replica_reads::{read, stores_of};
use crate::txn::resolver::abandoned_locks::lock_of;
use crate::{Requests, SECOND, WAY, calm, client_with, keep_busy, leader_of, region_of, writing};

#[test]
fn stores_are_listed_with_their_labels() {
    calm(&[]).run(async |sim| {
        let regions = sim.client().await?.regions();
        sim.with_cluster(|cluster, _| {
            assert!(cluster.label_store(2, "zone", "b"));
            assert!(cluster.label_store(3, "engine", "tiflash"));
        });
        let stores = regions.stores().await?;
        assert_eq!(
            stores.iter().map(|store| store.id).collect::<Vec<_>>(),
            [1, 2, 3]
        );
        assert!(
            stores
                .iter()
                .all(|store| store.liveness == Liveness::Reachable)
        );
        assert!(!stores[0].address.is_empty() && stores[0].labels.is_empty());
        assert_eq!(stores[1].labels.get("zone").map(String::as_str), Some("b"));
        assert_eq!(
            [stores[1].engine, stores[2].engine],
            [Engine::Tikv, Engine::Tiflash]
        );
        Ok(())
    });
}

#[test]
fn a_stopped_store_is_listed_as_not_reachable_and_a_tombstone_is_omitted() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.snapshot().await?.get("a").await?;
        sim.with_cluster(|cluster, _| cluster.stop_store(leader_of(cluster, "a").0));
        let stopped = sim.with_cluster(|cluster, _| {
            let mut stores = cluster.store_ids();
            stores.find(|store| !cluster.is_up(*store))
        });
        // Requests are what finds out.
        let read = client.with_timeout(Duration::from_secs(5));
        let _ = read.snapshot().await?.get("a").await;
        let stores = client.regions().stores().await?;
        let silent = stores
            .iter()
            .find(|store| store.liveness != Liveness::Reachable);
        assert_eq!(silent.map(|store| store.id), stopped);

        sim.with_cluster(|cluster, now_ms| {
            let new = cluster.add_store(now_ms);
            cluster.set_store_offline(new);
            assert!(cluster.remove_store(now_ms, new));
        });
        assert_eq!(client.regions().stores().await?.len(), 3);
        Ok(())
    });
}

#[test]
fn stores_are_listed_every_ten_seconds_until_the_client_is_closed() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let driver = sim.driver();
        let client = sim.client_on(&driver).await?;
        let other = sim.client_on(&driver).await?;
        sim.sleep(Duration::from_secs(25)).await;
        // Each has listed them when it connected, too.
        assert_eq!(seen.count("GetAllStores"), 6);
        client.close(Duration::ZERO).await;
        sim.sleep(Duration::from_secs(20)).await;
        assert_eq!(seen.count("GetAllStores"), 8);
        drop(other);
        sim.sleep(Duration::from_secs(20)).await;
        assert_eq!(seen.count("GetAllStores"), 8);
        Ok(())
    });
}

/// Changes what PD says of a store.
pub(crate) fn change(sim: &Sim, store: u64, change: impl FnOnce(&mut metapb::Store)) {
    sim.with_cluster(|cluster, now_ms| {
        let mut meta = cluster.store(store).expect("it exists").meta.clone();
        change(&mut meta);
        let header = pdpb::RequestHeader {
            cluster_id: cluster.config().cluster_id,
            ..Default::default()
        };
        let put = pdpb::PutStoreRequest {
            header: Some(header),
            store: Some(Box::new(meta)),
        };
        let put = cluster.pd_put_store(now_ms, 0, put).expect("PD leads");
        assert_eq!(put.header.and_then(|header| header.error), None);
    });
}

/// A store moves to another address while nobody asks it for anything.
#[test]
fn the_periodic_refresh_loads_a_new_address_before_a_request_fails() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.snapshot().await?.get("a").await?;
        let leader = sim.with_cluster(|cluster, _| leader_of(cluster, "a").0);
        change(&sim, leader, |store| {
            store.address = "elsewhere:20160".into()
        });
        sim.sleep(Duration::from_secs(12)).await;
        let began = sim.now();
        let get = client.send(kvrpcpb::GetRequest::default()).to_key("a");
        let reply = get.await?;
        assert_eq!((reply.store, &*reply.address), (leader, "elsewhere:20160"));
        assert_eq!(sim.now() - began, WAY * 2);
        Ok(())
    });
}

async fn store(client: &TransactionClient, id: u64) -> tikv_core::Result<Store> {
    let stores = client.regions().stores().await?;
    Ok(stores
        .into_iter()
        .find(|store| store.id == id)
        .expect("it is listed"))
}

#[test]
fn a_restarted_store_is_reachable_with_its_new_address_and_labels() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.snapshot().await?.get("a").await?;
        let lost = sim.with_cluster(|cluster, _| leader_of(cluster, "a").0);
        sim.with_cluster(|cluster, _| cluster.stop_store(lost));
        let impatient = client.with_timeout(Duration::from_secs(5));
        let _ = impatient.snapshot().await?.get("a").await;
        assert_ne!(store(&client, lost).await?.liveness, Liveness::Reachable);
        change(&sim, lost, |store| {
            store.address = "elsewhere:20160".into();
            store.labels = vec![metapb::StoreLabel {
                key: "host".into(),
                value: "elsewhere".into(),
            }];
        });
        sim.with_cluster(|cluster, now_ms| cluster.start_store(now_ms, lost));
        sim.sleep(Duration::from_secs(15)).await;
        let found = store(&client, lost).await?;
        assert_eq!(
            (&*found.address, found.liveness),
            ("elsewhere:20160", Liveness::Reachable)
        );
        assert_eq!(
            found.labels.get("host").map(String::as_str),
            Some("elsewhere")
        );
        Ok(())
    });
}

/// Such a store never answers again.
#[test]
fn a_removed_store_is_no_longer_probed() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        writing(&client, &["a"]).await?.commit().await?;
        let (region, lost) =
            sim.with_cluster(|cluster, _| (region_of(cluster, "a"), leader_of(cluster, "a").0));
        sim.with_cluster(|cluster, now_ms| {
            let next = cluster.store_ids().find(|store| *store != lost);
            assert!(cluster.transfer_leader(now_ms, region, next.expect("there are three")));
            cluster.stop_store(lost);
        });
        read(&client.snapshot().await?, "1").await?;
        let probes = || seen.count("HealthCheck");
        let before = probes();
        sim.sleep(Duration::from_secs(5)).await;
        assert!(probes() > before);
        sim.with_cluster(|cluster, now_ms| {
            assert!(cluster.remove_peer(now_ms, region, lost));
            assert!(cluster.set_store_offline(lost));
            assert!(cluster.remove_store(now_ms, lost));
        });
        sim.sleep(Duration::from_secs(20)).await;
        let before = probes();
        sim.sleep(Duration::from_secs(60)).await;
        assert_eq!(probes(), before);
        Ok(())
    });
}

#[test]
fn fail_busy_server_kv() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        writing(&client, &["a"]).await?.commit().await?;
        keep_busy(&sim, "a", "Get", 1);
        let snapshot = client.snapshot().await?;
        let stores = stores_of(&seen, read(&snapshot, "1")).await?;
        let test_reads = seen.count_if(|it| it.is_test_read());
        assert_eq!(stores.len() - test_reads, 2, "one refuses: {stores:?}");
        Ok(())
    });
}

/// Timestamps rise, also over a time without a leader of PD.
#[test]
fn oracle() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let [first, second] = [
            client.current_timestamp().await?,
            client.current_timestamp().await?,
        ];
        assert!(first < second);
        let oracle = client.oracle();
        let old = oracle.low_resolution().await?;
        sim.sleep(Duration::from_secs(3)).await;
        let recent = oracle.low_resolution().await?;
        assert!(second <= old && old < recent);
        let lock = lock_of(recent, "a", "a", 50);
        assert!(oracle.time_left(&lock) > Duration::ZERO);

        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_leader(now_ms, None));
        let third = sim.spawn(async move { client.current_timestamp().await });
        sim.sleep(Duration::from_millis(100)).await;
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_leader(now_ms, Some(0)));
        assert!(third.await? > recent);
        assert_eq!(oracle.time_left(&lock), Duration::ZERO);
        Ok(())
    });
}

#[test]
fn stores_are_listed_once_in_each_refresh_interval() {
    for (interval, lists) in [(10, 6), (3, 20), (100, 0)] {
        calm(&[]).run(async |sim| {
            let requests = Requests::record(&sim);
            let count = || requests.count("GetAllStores");
            let _client =
                client_with(&sim, |it| it.stores.refresh_interval = interval * SECOND).await?;
            // Connecting lists them once.
            assert_eq!(count(), 1);
            sim.sleep(61 * SECOND).await;
            assert_eq!(count(), 1 + lists, "{interval}");
            Ok(())
        });
    }
}
