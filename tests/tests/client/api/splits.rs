//! Splitting regions, and scattering the new ones.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::{
    Error, Key, KeyRange, ProtocolConfig, Result, TransactionClient, TransactionOptions,
};
use tikv_mock::cluster::inject::InjectedError;
use tikv_mock::cluster::region::errors::{entry_too_large, region_not_found};

use crate::{
    Requests, WAY, calm, client_with, keep_busy, leader_of, lock_on, region_of, report, split_at,
    writing,
};

/// Where regions begin.
async fn borders(client: &TransactionClient) -> Result<Vec<String>> {
    // Another client knows nothing of the old regions.
    let regions = client.regions().locate_range(..).await?;
    let starts = regions
        .iter()
        .map(|region| region.range.start().to_string());
    Ok(starts.collect())
}

#[test]
fn each_key_begins_a_region_and_a_split_can_be_repeated() {
    calm(&["m"]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let regions = client.regions();
        let keys = ["t", "c", "m", "", "f", "c"];
        let new = regions.split_at(keys).await?;
        assert_eq!(new.len(), 3);
        sim.with_cluster(|cluster, _| {
            let ids: Vec<u64> = cluster.regions().ids().collect();
            assert!(new.iter().all(|id| ids.contains(id)) && ids.len() == 5);
            ids.iter()
                .for_each(|id| assert!(cluster.send_region_heartbeat(*id)));
        });
        assert_eq!(
            borders(&sim.client().await?).await?,
            ["", "c", "f", "m", "t"]
        );
        // One request for each region that has a key to be split at.
        assert_eq!(seen.count("SplitRegion"), 2);
        client.snapshot().await?.batch_get(keys).await?;
        assert!(regions.split_at(keys).await?.is_empty());
        assert!(regions.split_at([""; 0]).await?.is_empty());
        assert_eq!(seen.count("SplitRegion"), 2);
        Ok(())
    });
}

#[test]
fn a_split_is_retried_after_region_errors() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        client.snapshot().await?.batch_get(["a", "z"]).await?;
        // Unknown to the client, its region ends at `f` now.
        report(&sim, &split_at(&sim, &["f"]));
        sim.with_cluster(|cluster, _| {
            let region = region_of(cluster, "z");
            cluster.inject_region_error(InjectedError {
                region: Some(region),
                command: Some("SplitRegion"),
                ..InjectedError::once(region_not_found(region))
            });
        });
        keep_busy(&sim, "a", "SplitRegion", 1);
        assert_eq!(
            client.regions().split_at(["c", "f", "h", "x"]).await?.len(),
            3
        );
        let found = sim.with_cluster(|cluster, _| cluster.regions().len());
        assert_eq!(found, 6);
        Ok(())
    });
}

#[test]
fn new_regions_are_scattered_over_the_stores() {
    calm(&[]).run(async |sim| {
        let regions = sim.client().await?.regions();
        let keys: Vec<String> = (1..9).map(|n| n.to_string()).collect();
        let split = regions.split_at(&keys).group("t7");
        // PD hears of new regions from their leaders, and is asked again until then.
        let split = sim.spawn(split.wait(Duration::from_secs(60)).into_future());
        sim.sleep(Duration::from_secs(1)).await;
        let new: Vec<u64> = sim.with_cluster(|cluster, _| cluster.regions().ids().collect());
        assert_eq!(new.len(), 9);
        report(&sim, &new);
        let new = split.await?;
        assert_eq!(new.len(), 8);
        let mut led = sim.with_cluster(|cluster, _| {
            keys.iter()
                .map(|key| leader_of(cluster, key).0)
                .collect::<Vec<_>>()
        });
        led.sort_unstable();
        led.dedup();
        assert_eq!(led, [1, 2, 3]);
        assert!(!regions.is_scattering(new[0]).await?);
        assert!(!regions.is_scattering(77).await?);
        Ok(())
    });
}

#[test]
fn new_regions_are_scattered_although_the_split_of_another_region_fails() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let regions = client.regions();
        sim.with_cluster(|cluster, _| {
            let region = region_of(cluster, "x");
            cluster.inject_region_error(InjectedError {
                region: Some(region),
                command: Some("SplitRegion"),
                ..InjectedError::once(entry_too_large(region, 1))
            });
        });
        let split = regions.split_at(["c", "f", "x"]).scatter();
        let split = sim.spawn(split.into_future());
        sim.sleep(Duration::from_secs(1)).await;
        let all: Vec<u64> = sim.with_cluster(|cluster, _| cluster.regions().ids().collect());

        report(&sim, &all);
        let ended = split.await;
        assert!(matches!(ended, Err(Error::Region(_))), "{ended:?}");
        let mut scattered = 0;
        for &region_id in &all {
            let request = tikv_proto::pdpb::GetOperatorRequest {
                region_id,
                ..Default::default()
            };
            let operator = client.pd().send(request).await;
            scattered += usize::from(operator.is_ok_and(|it| it.region_id == region_id));
        }
        assert!(scattered >= 2, "{scattered}");
        assert_eq!(all.len(), 4);
        Ok(())
    });
}

#[test]
fn raw_regions_are_split_at_raw_keys() {
    calm(&[]).run(async |sim| {
        let client = sim.raw_client().await?;
        assert_eq!(client.regions().split_at(["m"]).await?.len(), 1);
        let ids: Vec<u64> = sim.with_cluster(|cluster, _| cluster.regions().ids().collect());
        report(&sim, &ids);
        let found = sim.raw_client().await?.regions().locate("x").await?;
        assert_eq!(found.range, KeyRange::from("m"..));
        Ok(())
    });
}

#[test]
fn a_split_of_a_busy_region_fails_at_the_clients_timeout() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?.with_timeout(Duration::from_secs(1));
        client.regions().locate("a").await?;
        keep_busy(&sim, "a", "SplitRegion", u32::MAX);
        let began = sim.now();
        let ended = client.regions().split_at(["m"]).await;
        assert!(
            matches!(ended, Err(Error::DeadlineExceeded(_))),
            "{ended:?}"
        );
        assert!(sim.now() - began <= Duration::from_secs(1));
        Ok(())
    });
}

/// The keys of a large transaction go to several regions, whose new ones PD has spread.
#[test]
fn split_region_in_2pc() {
    for options in [
        TransactionOptions::optimistic(),
        TransactionOptions::pessimistic(),
        TransactionOptions::pipelined(),
    ] {
        let options = &options;
        calm(&[]).run(async |sim| {
            let seen = Requests::record(&sim);
            let mut config = ProtocolConfig::default();
            config.txn.presplit_keys = 500;
            config.txn.presplit_bytes = 2_000;
            (config.txn.flush_min_keys, config.txn.flush_min_bytes) = (1, 0);
            let driver = Arc::new(sim.driver());
            let client = TransactionClient::connect_on(driver, sim.pd_endpoints(), config).await?;
            let keys = async |count: u32| {
                let txn = client.begin_with(options.clone()).await?;
                let rows = (0..count).map(|key| (format!("key{key:08}"), "1"));
                txn.batch_put(rows).await?;
                // What a pipelined transaction has written before is flushed now.
                txn.put("last", "1").await?;
                txn.commit().await
            };
            keys(498).await?;
            assert_eq!(seen.count("SplitRegion"), 0);
            let mut commit = pin!(keys(500));
            assert!(sim.within(WAY * 8, commit.as_mut()).await.is_none());
            let all: Vec<u64> = sim.with_cluster(|cluster, _| cluster.regions().ids().collect());
            assert_eq!(all.len(), 3);
            assert_eq!(lock_on(&sim, "key00000000"), None, "{options:?}");
            report(&sim, &all);
            commit.await?;
            let led: BTreeSet<_> = sim.with_cluster(|cluster, _| {
                let keys = ["key00000000", "key00000499"];
                keys.map(|key| leader_of(cluster, key).0).into()
            });
            assert_eq!(led.len(), 2);
            Ok(())
        });
    }
}

#[test]
fn a_split_at_a_cached_boundary_succeeds_after_a_merge() {
    calm(&["m"]).run(async |sim| {
        let regions = sim.client().await?.regions();
        regions.warm_up(..).await?;
        assert!(sim.cluster().merge_at("m"));
        assert_eq!(regions.split_at(["m"]).await?.len(), 1);
        assert_eq!(regions.locate_range(..).await?.len(), 2);
        Ok(())
    });
}

#[test]
fn scattering_has_one_budget_for_all_regions() {
    calm(&[]).run(async |sim| {
        let regions = sim.client().await?.regions();
        regions.warm_up(..).await?;
        let (_outage, began) = (sim.cluster().stop_pd(), sim.now());
        assert!(
            regions
                .split_at((b'a'..=b'z').map(|key| [key]))
                .scatter()
                .await
                .is_err()
        );
        assert!(sim.now() - began < Duration::from_secs(300));
        Ok(())
    });
}

#[test]
fn a_presplit_that_does_not_end_leaves_time_for_the_commit() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |config| {
            (config.txn.presplit_keys, config.txn.presplit_bytes) = (2, 1);
        })
        .await?;
        let timeout = Duration::from_secs(2);
        let txn = writing(&client.with_timeout(timeout), &["a", "b"]).await?;
        keep_busy(&sim, "a", "SplitRegion", u32::MAX);
        let began = sim.now();
        txn.commit().await?;
        assert!(sim.now() - began >= timeout / 2, "no split was tried");
        Ok(())
    });
}

#[test]
fn is_scattering_does_not_retry_for_a_region_without_an_operator() {
    calm(&[]).run(async |sim| {
        let regions = sim.client().await?.regions();
        let (region, began) = (regions.locate("a").await?, sim.now());
        assert!(!regions.is_scattering(region.id).await?);
        assert_eq!(sim.now() - began, WAY * 2, "one request");
        Ok(())
    });
}

#[test]
fn the_mock_splits_a_range_evenly() {
    calm(&[]).run(async |sim| {
        for key in ["a", "k0", "k1", "k2", "k3", "k4", "k5", "k6", "z"] {
            sim.cluster().put(key, "1");
        }
        // Repeating it changes nothing.
        for _ in 0..2 {
            sim.cluster().split_evenly("k".."l", 3);
            sim.cluster().split_evenly("z".., 5);
            let found = sim.client().await?.regions().locate_range(..).await?;
            let starts = Vec::from_iter(found.iter().map(|it| it.range.start().clone()));
            assert_eq!(starts, ["", "k", "k3", "k5", "l", "z"].map(Key::from));
        }
        Ok(())
    });
}
