//! Requests to a leader of PD that only the other members can reach.

use tikv_core::{Error, ProtocolConfig, Result, TransactionClient};
use tikv_mock::sim::Sim;

use super::{Routed, SECOND, url_of, with_members};
use crate::writing;

async fn connect(sim: &Sim, driver: &Routed, forwarding: bool) -> Result<TransactionClient> {
    let mut config = ProtocolConfig::default();
    config.forwarding = forwarding;
    let client = TransactionClient::connect_on(driver.driver(), url_of(sim, 1), config).await?;
    Ok(client.with_timeout(10 * SECOND))
}

/// Whether a new timestamp comes through a follower.
async fn is_forwarded(client: &TransactionClient, driver: &Routed) -> Result<bool> {
    let before = driver.routes().forwarded;
    client.current_timestamp().await?;
    Ok(driver.routes().forwarded > before)
}

#[test]
fn a_follower_forwards_until_the_leader_is_reachable_again() {
    for version in ["8.5.6", "master"] {
        with_members(3).server_version(version).run(async |sim| {
            let driver = Routed::new(&sim);
            let client = connect(&sim, &driver, true).await?;
            assert!(!is_forwarded(&client, &driver).await?);
            let back = sim.now() + 200 * SECOND;
            sim.partition_pd_from_clients(0, 200 * SECOND);
            assert!(is_forwarded(&client, &driver).await?);
            while sim.now() < back {
                writing(&client, &["a", "z"]).await?.commit().await?;
                // Reads of an old snapshot need the safe point.
                let snapshot = client.snapshot().await?;
                sim.sleep(2 * SECOND).await;
                assert!(snapshot.get("a").await?.is_some());
            }
            sim.sleep(2 * SECOND).await;
            client.current_timestamp().await?;
            sim.sleep(SECOND).await;
            assert!(!is_forwarded(&client, &driver).await?);
            Ok(())
        });
    }
}

#[test]
fn the_safe_point_is_read_through_a_follower() {
    for version in ["8.5.6", "master"] {
        with_members(3).server_version(version).run(async |sim| {
            let (driver, collector) = (Routed::new(&sim), sim.client().await?);
            driver.refuse(&url_of(&sim, 0));
            let old = connect(&sim, &driver, true).await?.snapshot().await?;
            sim.sleep(2 * SECOND).await;
            collector.gc().run(SECOND).await?;
            let read = old.get("a").await;
            assert!(
                matches!(read, Err(Error::SnapshotTooOld { .. })),
                "{read:?}"
            );
            Ok(())
        });
    }
}

#[test]
fn forwarding_survives_the_loss_of_the_follower_and_a_new_leader() {
    with_members(3).run(async |sim| {
        let driver = Routed::new(&sim);
        driver.refuse(&url_of(&sim, 0));
        let client = connect(&sim, &driver, true).await?;
        assert!(is_forwarded(&client, &driver).await?);
        sim.partition_pd_from_clients(1, 100 * SECOND);
        writing(&client, &["a"]).await?.commit().await?;
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_leader(now_ms, Some(2)));
        writing(&client, &["z"]).await?.commit().await?;
        assert!(!is_forwarded(&client, &driver).await?);
        Ok(())
    });
}

#[test]
fn timestamp_requests_are_forwarded_only_if_the_option_and_the_driver_allow_it() {
    with_members(3).run(async |sim| {
        for forwarding in [false, true] {
            let (driver, leader) = (Routed::new(&sim), url_of(&sim, 0));
            driver.routes().lacks_forwarding = forwarding;
            driver.refuse(&leader);
            let client = connect(&sim, &driver, forwarding).await?;
            let error = client.current_timestamp().await.unwrap_err().to_string();
            assert!(error.contains(&format!("connect to {leader}")), "{error}");
            driver.routes().refused.clear();
            assert!(!is_forwarded(&client, &driver).await?);
        }
        Ok(())
    });
}
