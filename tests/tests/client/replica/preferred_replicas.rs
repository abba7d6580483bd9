//! Reads find the replicas that they prefer, also those that are added later.

use std::time::Duration;

use tikv_core::{ReplicaRead, Result, Snapshot, TransactionClient};
use tikv_mock::{Cluster, Failure};
use tikv_proto::metapb::PeerRole;
use tokio::time::sleep;

use crate::{Requests, add_rule};

type Preference = fn(Snapshot) -> Snapshot;

const REGIONS: usize = 200;

#[tokio::test(start_paused = true)]
async fn a_new_replica_is_found_within_a_minute_with_few_requests() -> Result<()> {
    let preferences: [Preference; 4] = [
        |it| {
            it.with_replica_read(ReplicaRead::Mixed)
                .with_labels([("zone", "near")])
        },
        |it| it.with_replica_read(ReplicaRead::Mixed).with_stores([2]),
        |it| it.with_replica_read(ReplicaRead::Learner),
        |it| it.with_replica_read(ReplicaRead::Follower),
    ];
    for (index, prefer) in preferences.into_iter().enumerate() {
        let keys = Vec::from_iter((0..REGIONS).map(|n| format!("{n:03}")));
        let cluster = Cluster::builder().stores(2).split_at(&keys[1..]).start();
        let regions = cluster.with(|it, now| {
            let regions = Vec::from_iter(it.regions().ids());
            for region in &regions {
                it.transfer_leader(now, *region, 1);
                assert!(it.remove_peer(now, *region, 2));
            }
            assert!(it.label_store(2, "zone", "near"));
            regions
        });
        let (client, seen) = (cluster.client().await?, Requests::record(&cluster));
        // Returns the number of region lookups.
        let read_for = async |seconds: u64| -> Result<usize> {
            seen.take();
            for _ in 0..seconds / 15 {
                prefer(client.snapshot().await?).batch_get(&keys).await?;
                sleep(Duration::from_secs(15)).await;
            }
            Ok(seen.count("BatchScanRegions"))
        };
        read_for(15).await?;
        let lookups = read_for(60).await?;
        assert!((1..=6).contains(&lookups), "{index}: {lookups}");

        for region in regions {
            assert!(cluster.with(|it, now| it.add_peer(now, region, 2, PeerRole::Learner)) > 0);
        }
        read_for(45).await?;
        assert_eq!(read_for(45).await?, 0, "{index}");
        let near = seen.count_if(|it| it.is("BatchGet") && it.store == Some(2));
        assert_eq!(near, 3 * REGIONS, "{index}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_replacement_of_a_replica_that_hangs_is_found() -> Result<()> {
    let (cluster, region) = cluster_with_an_empty_store();
    let client = cluster.client().await?.with_timeout(Duration::from_secs(5));
    let seen = Requests::record(&cluster);
    let hang = Failure::Delay(Duration::from_secs(7200));
    add_rule(&cluster, move |it| {
        (it.store == Some(3) && it.is("Get")).then(|| hang.clone())
    });
    for second in 0..50 {
        if second == 10 {
            assert!(cluster.with(|it, now| it.add_peer(now, region, 4, PeerRole::Voter)) > 0);
        }
        let snapshot = client
            .snapshot()
            .await?
            .with_replica_read(ReplicaRead::Mixed);
        snapshot.with_stores([3, 4]).get("k").await?;
        sleep(Duration::from_secs(1)).await;
    }
    assert!(seen.count_if(|it| it.is("Get") && it.store == Some(4)) >= 10);
    Ok(())
}

/// Reads a key once a second for this time, and prefers a store.
async fn read_at(client: &TransactionClient, store: u64, seconds: u64) -> Result<()> {
    for _ in 0..seconds {
        let snapshot = client.snapshot().await?;
        let snapshot = snapshot.with_replica_read(ReplicaRead::Mixed);
        snapshot.with_stores([store]).get("k").await?;
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Four stores, and one region that has no replica on store 4.
fn cluster_with_an_empty_store() -> (Cluster, u64) {
    let cluster = Cluster::builder().stores(4).start();
    let region = cluster.with(|it, _| it.regions().ids().next().unwrap());
    assert!(cluster.with(|it, now| it.remove_peer(now, region, 4)));
    (cluster, region)
}

#[tokio::test(start_paused = true)]
async fn the_time_between_two_searches_does_not_delay_the_second() -> Result<()> {
    for gap in [30, 120, 400, 600, 700] {
        let (cluster, region) = cluster_with_an_empty_store();
        let (client, seen) = (cluster.client().await?, Requests::record(&cluster));
        read_at(&client, 4, 3).await?;
        read_at(&client, 3, gap).await?;
        read_at(&client, 4, 30).await?;
        assert!(cluster.with(|it, now| it.add_peer(now, region, 4, PeerRole::Voter)) > 0);
        read_at(&client, 4, 40).await?;
        let near = seen.count_if(|it| it.is("Get") && it.store == Some(4));
        assert!(near > 0, "{gap}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_search_becomes_rarer_also_if_pd_fails_its_lookups() -> Result<()> {
    for is_failing in [false, true] {
        let (cluster, _) = cluster_with_an_empty_store();
        let client = cluster.client().await?;
        read_at(&client, 4, 1).await?;
        let seen = Requests::record(&cluster);
        let hang = Failure::Delay(Duration::from_secs(120));
        add_rule(&cluster, move |it| {
            (is_failing && it.is("BatchScanRegions")).then(|| hang.clone())
        });
        read_at(&client, 4, 1_800).await?;
        let lookups = seen.count("BatchScanRegions");
        assert!((8..=12).contains(&lookups), "{is_failing}: {lookups}");
    }
    Ok(())
}
