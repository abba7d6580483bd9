//! Leaders that a client can't reach, but other stores can.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::{Error, ProtocolConfig, Result, Timestamp, TransactionClient};
use tikv_mock::sim::Sim;

use crate::replica::replica_reads::{put, read};
use crate::{WAY, calm, leader_of, region_of, two_phase};

/// A client with other options, which gives requests up after two seconds.
async fn client(sim: &Sim, change: impl FnOnce(&mut ProtocolConfig)) -> Result<TransactionClient> {
    let mut config = ProtocolConfig::default();
    config.requests.timeout = Duration::from_secs(2);
    config.requests.write_execution_limit = Duration::from_secs(1);
    change(&mut config);
    TransactionClient::connect_on(Arc::new(sim.driver()), sim.pd_endpoints(), config).await
}

#[test]
fn a_leader_behind_a_partition_is_reached_through_another_store() {
    calm(&[]).run(async |sim| {
        let direct = client(&sim, |_| {}).await?;
        let forwarding = client(&sim, |config| config.forwarding = true).await?;
        put(&direct, "1").await?;
        put(&forwarding, "2").await?;
        let (leader, _) = sim.with_cluster(|cluster, _| leader_of(cluster, "a"));
        let latest = forwarding.snapshot_at(Timestamp::MAX);

        sim.partition_from_clients(leader, Duration::from_secs(60));
        read(&latest, "2").await?;
        put(&forwarding, "3").await?;
        let began = sim.now();
        read(&latest, "3").await?;
        assert!(sim.now() - began <= WAY * 4, "it knows the way by now");
        let impatient = direct.with_timeout(Duration::from_secs(20));
        // In two phases, so that nothing can be committed later.
        let txn = impatient.begin_with(two_phase()).await?;
        txn.put("a", "4").await?;
        assert!(txn.commit().await.is_err());

        // Reached again, the leader is asked itself: nobody else is there.
        sim.sleep(Duration::from_secs(60)).await;
        read(&latest, "3").await?;
        for store in (1..=3).filter(|store| *store != leader) {
            sim.partition_from_clients(store, Duration::from_secs(10));
        }
        let began = sim.now();
        read(&latest, "3").await?;
        assert!(sim.now() - began <= WAY * 4);

        // No store reaches one that is down. The region is located again.
        sim.sleep(Duration::from_secs(20)).await;
        sim.with_cluster(|cluster, now_ms| {
            let region = region_of(cluster, "a");
            let next = (1..=3).find(|store| *store != leader).expect("three");
            assert!(cluster.transfer_leader(now_ms, region, next));
            assert!(cluster.send_region_heartbeat(region));
            cluster.stop_store(leader);
        });
        put(&forwarding, "5").await?;
        Ok(())
    });
}

#[test]
fn a_request_above_max_in_flight_is_refused() {
    calm(&[]).run(async |sim| {
        let one = |config: &mut ProtocolConfig| config.stores.max_in_flight = Some(NonZeroU32::MIN);
        let client = client(&sim, one).await?;
        put(&client, "1").await?;
        let (leader, _) = sim.with_cluster(|cluster, _| leader_of(cluster, "a"));
        let latest = client.snapshot_at(Timestamp::MAX);
        let (first, second) = futures_util::join!(latest.get("a"), latest.get("a"));
        assert!(first.is_ok());
        let (store, limit) = (leader, 1);
        assert_eq!(second, Err(Error::TooManyRequests { store, limit }));
        read(&latest, "1").await?;
        Ok(())
    });
}
