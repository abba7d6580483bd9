//! Which replicas answer reads, and what they may answer.

use std::time::Duration;

use tikv_core::{
    ErrorKind, Isolation, ReplicaRead, Result, Snapshot, Timestamp, TransactionClient,
};
use tikv_mock::sim::Sim;

use crate::{
    ClientRecord, Requests, WAY, calm, leader_of, lock_on, region_of, until_locked, writing,
};

const STORES: [u64; 3] = [1, 2, 3];

fn label(sim: &Sim) {
    sim.with_cluster(|cluster, _| {
        for store in STORES {
            let zone = store.to_string();
            assert!(cluster.label_store(store, "zone", &zone));
        }
    });
}

/// The store of the leader, and one of a follower.
fn places(sim: &Sim) -> (u64, u64) {
    let leader = sim.with_cluster(|cluster, _| leader_of(cluster, "a").0);
    let follower = STORES.into_iter().find(|store| *store != leader);
    (leader, follower.expect("there are three"))
}

fn load(sim: &Sim, stores: &[u64], read_wait_ms: u32) {
    sim.with_cluster(|cluster, _| {
        for store in stores {
            let store = cluster.store_mut(*store).expect("it exists");
            store.load.read_wait_ms = read_wait_ms;
        }
    });
}

/// Has the replicas learn how far their data is complete.
fn complete(sim: &Sim) {
    sim.with_cluster(|cluster, now_ms| cluster.advance_safe_ts(now_ms, region_of(cluster, "a")));
}

/// The stores that received reads while `read` ran, one for each request, ordered by their numbers.
pub(crate) async fn stores_of(
    seen: &Requests,
    read: impl Future<Output = Result<()>>,
) -> Result<Vec<u64>> {
    let stores = || seen.select(|it| it.store.filter(|_| it.is_any(&["Get", "BatchGet", "Scan"])));
    let before = stores().len();
    read.await?;
    let mut stores = stores().split_off(before);
    stores.sort_unstable();
    Ok(stores)
}

pub(crate) async fn put(client: &TransactionClient, value: &'static str) -> Result<()> {
    let txn = client.begin().await?;
    txn.put("a", value).await?;
    txn.commit().await.map(drop)
}

pub(crate) async fn read(snapshot: &Snapshot, value: &str) -> Result<()> {
    let found = snapshot.get("a").await?;
    assert_eq!(found.as_deref(), Some(value.as_bytes()));
    Ok(())
}

#[test]
fn each_replica_read_mode_uses_the_replicas_of_its_role() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        put(&client, "1").await?;
        let (leader, _) = places(&sim);
        for (replicas, at_leader, at_followers) in [
            (ReplicaRead::Leader, true, false),
            (ReplicaRead::PreferLeader, true, false),
            (ReplicaRead::Follower, false, true),
            // There is none, so any will do.
            (ReplicaRead::Learner, true, true),
            (ReplicaRead::Mixed, true, true),
        ] {
            // Reads of the newest version are never answered from memory.
            let latest = client.snapshot_at(Timestamp::MAX);
            let latest = latest.with_replica_read(replicas);
            let stores = stores_of(&seen, async {
                for _ in 0..20 {
                    read(&latest, "1").await?;
                }
                Ok(())
            });
            let stores = stores.await?;
            assert_eq!(stores.len(), 20, "{replicas:?}");
            assert_eq!(stores.contains(&leader), at_leader, "{replicas:?}");
            let followers = stores.iter().any(|store| *store != leader);
            assert_eq!(followers, at_followers, "{replicas:?}");
        }
        Ok(())
    });
}

#[test]
fn reads_with_a_zone_label_stay_in_the_zone_and_see_the_latest_commit() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        label(&sim);
        let client = sim.client().await?;
        for store in STORES {
            put(&client, "old").await?;
            put(&client, "new").await?;
            let near = |snapshot: Snapshot| {
                let near = snapshot.with_replica_read(ReplicaRead::Mixed);
                near.with_labels([("zone", store.to_string())])
            };
            let (get, batch_get, scan) = (
                near(client.snapshot().await?),
                near(client.snapshot().await?),
                near(client.snapshot().await?),
            );
            let stores = stores_of(&seen, async {
                read(&get, "new").await?;
                assert_eq!(batch_get.batch_get(["a"]).await?, [Some("new".into())]);
                assert_eq!(scan.scan(..).into_vec().await?[0].value(), "new");
                Ok(())
            });
            assert_eq!(stores.await?, [store; 3]);
        }
        let (_, follower) = places(&sim);
        sim.with_cluster(|cluster, _| cluster.stop_store(follower));
        let snapshot = client.snapshot().await?;
        let snapshot = snapshot.with_replica_read(ReplicaRead::Mixed);
        let near = snapshot.with_labels([("zone", follower.to_string())]);
        read(&near, "new").await?;
        Ok(())
    });
}

#[test]
fn a_stale_read_has_the_requested_age_and_uses_a_follower_that_has_the_data() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        label(&sim);
        let (record, client) = ClientRecord::connect(&sim).await?;
        let (leader, follower) = places(&sim);
        let zone = [("zone", follower.to_string())];
        put(&client, "oldest").await?;
        sim.sleep(Duration::from_secs(10)).await;
        put(&client, "old").await?;
        sim.sleep(Duration::from_secs(6)).await;
        complete(&sim);
        put(&client, "new").await?;

        let asked = record.timestamp_count();
        let snapshot = client.stale_snapshot(Duration::from_secs(5)).await?;
        assert_eq!(record.timestamp_count(), asked, "the time is known");
        let near = snapshot.with_labels(zone.clone());
        assert_eq!(stores_of(&seen, read(&near, "old")).await?, [follower]);
        let at = snapshot.timestamp().physical_ms();
        let now = client.current_timestamp().await?.physical_ms();
        assert!((5_000..5_100).contains(&(now - at)), "{}", now - at);

        // The follower does not have that yet.
        let now = client.snapshot().await?.with_stale_read(true);
        let stores = stores_of(&seen, read(&now.with_labels(zone), "new")).await?;
        let mut both = [leader, follower];
        both.sort_unstable();
        assert_eq!(stores, both);
        Ok(())
    });
}

#[test]
fn a_busy_replica_is_skipped_and_the_leader_is_read_if_all_are_busy() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        put(&client, "1").await?;
        let (leader, _) = places(&sim);
        let latest = client.snapshot_at(Timestamp::MAX);
        let latest = latest.with_busy_threshold(Duration::from_millis(100));
        load(&sim, &[leader], 2_000);
        let stores = stores_of(&seen, read(&latest, "1")).await?;
        assert_eq!(stores.len(), 2, "the leader refuses it: {stores:?}");
        let stores = stores_of(&seen, read(&latest, "1")).await?;
        assert!(stores.len() == 1 && stores[0] != leader, "{stores:?}");
        load(&sim, &STORES, 2_000);
        for replicas in [
            ReplicaRead::Leader,
            ReplicaRead::Follower,
            ReplicaRead::Mixed,
            ReplicaRead::PreferLeader,
        ] {
            let asked = seen.count("BatchScanRegions");
            let latest = latest.with_replica_read(replicas);
            let stores = stores_of(&seen, read(&latest, "1")).await?;
            assert!(stores.contains(&leader), "{replicas:?}: {stores:?}");
            assert_eq!(seen.count("BatchScanRegions"), asked, "{replicas:?}");
        }
        Ok(())
    });
}

#[test]
fn a_read_that_times_out_tries_each_replica() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        put(&client, "1").await?;
        let (leader, _) = places(&sim);
        let latest = client.snapshot_at(Timestamp::MAX);
        let latest = latest.with_attempt_timeout(Duration::from_millis(50));
        // A store drops a read that would take longer than its client waits.
        load(&sim, &[leader], 60);
        let began = sim.now();
        let stores = stores_of(&seen, read(&latest, "1")).await?;
        assert_eq!(stores.len(), 2, "{stores:?}");
        // Without a pause. The second store asks the leader how far it has to be.
        assert_eq!(sim.now() - began, WAY * 6);
        load(&sim, &STORES, 60);
        let mut stores = stores_of(&seen, read(&latest, "1")).await?;
        assert_eq!(stores.len(), 4, "{stores:?}");
        stores.dedup();
        assert_eq!(stores, STORES, "each, and then one for as long as it takes");
        Ok(())
    });
}

/// Followers can't resolve locks, nor can they say how a transaction stands.
#[test]
fn locks_that_a_replica_read_meets_are_resolved_at_the_leader() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let (driver, reader) = (sim.driver(), sim.client().await?);
        let txn = writing(&sim.client_on(&driver).await?, &["a", "b"]).await?;
        let commit = sim.spawn(txn.commit());
        until_locked(&sim, "a").await;
        driver.crash();
        drop(commit);
        sim.sleep(Duration::from_secs(30)).await;
        let (leader, _) = places(&sim);
        let snapshot = reader.snapshot().await?;
        let follower = snapshot.with_replica_read(ReplicaRead::Follower);
        assert_eq!(follower.get("b").await?, None);
        sim.sleep(WAY * 4).await;
        assert!(lock_on(&sim, "b").is_none());
        for command in ["CheckTxnStatus", "ResolveLock"] {
            let all = seen.count(command);
            let at_leader = seen.count_if(|it| it.is(command) && it.store == Some(leader));
            assert_eq!(at_leader, all, "{command}");
            assert!(all > 0);
        }
        Ok(())
    });
}

#[test]
fn the_number_of_keys_can_choose_the_replica() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        put(&client, "1").await?;
        let (leader, _) = places(&sim);
        let snapshot = client.snapshot().await?;
        let snapshot = snapshot.with_replica_read_by(|keys| match keys {
            1 => ReplicaRead::Leader,
            _ => ReplicaRead::Follower,
        });
        assert_eq!(stores_of(&seen, read(&snapshot, "1")).await?, [leader]);
        let many = async { snapshot.batch_get(["b", "c", "d"]).await.map(drop) };
        let stores = stores_of(&seen, many).await?;
        assert!(stores.len() == 1 && stores[0] != leader, "{stores:?}");
        Ok(())
    });
}

#[test]
fn options_that_can_not_work_together_fail_before_anything_is_sent() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let snapshot = client.snapshot().await?;
        snapshot.get("a").await?;
        let check = snapshot.with_isolation(Isolation::ReadCommittedCheck);
        let asked = stores_of(&seen, async {
            for wrong in [
                snapshot.with_labels([("zone", "1")]),
                check.with_replica_read(ReplicaRead::Follower),
                snapshot.with_attempt_timeout(Duration::ZERO),
                client.snapshot_at(Timestamp::MAX).with_stale_read(true),
            ] {
                let errors = [
                    wrong.get("a").await.map(drop),
                    wrong.batch_get(["a"]).await.map(drop),
                    wrong.scan(..).into_vec().await.map(drop),
                ];
                for error in errors.map(Result::unwrap_err) {
                    assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
                }
            }
            let sampled = client.begin().await?.scan(..).sample(3).into_vec().await;
            assert_eq!(sampled.unwrap_err().kind(), ErrorKind::InvalidArgument);
            assert!(client.stale_snapshot(Duration::MAX).await.is_err());
            Ok(())
        });
        assert!(asked.await?.is_empty());
        Ok(())
    });
}

#[test]
fn a_call_that_is_dropped_leaves_its_region_in_use() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        put(&client, "1").await?;
        let loaded = seen.count("BatchScanRegions");
        let latest = client.snapshot_at(Timestamp::MAX);
        for _ in 0..5 {
            assert!(sim.within(WAY / 2, latest.get("a")).await.is_none());
            read(&latest, "1").await?;
        }
        assert_eq!(seen.count("BatchScanRegions"), loaded);
        Ok(())
    });
}

#[test]
fn a_call_moves_from_a_stopped_store_to_the_new_leader() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        put(&client, "1").await?;
        let (leader, follower) = places(&sim);
        sim.with_cluster(|cluster, now_ms| {
            cluster.stop_store(leader);
            assert!(cluster.elect(now_ms, region_of(cluster, "a"), follower));
        });
        let began = sim.now();
        put(&client, "2").await?;
        let took = sim.now() - began;
        assert!(took < Duration::from_secs(1), "{took:?}");
        read(&client.snapshot().await?, "2").await?;
        Ok(())
    });
}

/// A replica that PD reports as down is not read, and is read again once the region has been reloaded.
#[test]
fn tikv_recovered_from_down() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        label(&sim);
        let (_, follower) = places(&sim);
        let report = |down| {
            sim.with_cluster(|cluster, _| {
                let region = region_of(cluster, "a");
                assert!(cluster.set_peer_state(region, follower, |peer| peer.down = down));
                assert!(cluster.send_region_heartbeat(region));
            });
        };
        report(true);
        let client = sim.client().await?;
        put(&client, "1").await?;
        let latest = client.snapshot_at(Timestamp::MAX);
        let near = latest.with_replica_read(ReplicaRead::Mixed);
        let near = near.with_labels([("zone", follower.to_string())]);
        // As often as it takes the region to be reloaded.
        for _ in 0..70 {
            assert!(
                !stores_of(&seen, read(&near, "1"))
                    .await?
                    .contains(&follower)
            );
            sim.sleep(Duration::from_secs(10)).await;
        }
        report(false);
        // The region is never idle, so only its down peer lets it expire.
        for _ in 0..67 {
            read(&near, "1").await?;
            sim.sleep(Duration::from_secs(10)).await;
        }
        assert_eq!(stores_of(&seen, read(&near, "1")).await?, [follower]);
        Ok(())
    });
}

#[test]
fn reads_return_to_a_replica_whose_store_has_restarted() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        label(&sim);
        let client = sim.client().await?;
        put(&client, "1").await?;
        let (_, follower) = places(&sim);
        let latest = client.snapshot_at(Timestamp::MAX);
        let near = latest.with_replica_read(ReplicaRead::Mixed);
        let near = near.with_labels([("zone", follower.to_string())]);
        assert_eq!(stores_of(&seen, read(&near, "1")).await?, [follower]);
        sim.with_cluster(|cluster, _| cluster.stop_store(follower));
        read(&near, "1").await?;
        sim.with_cluster(|cluster, now_ms| cluster.start_store(now_ms, follower));
        // One read finds the replica outdated, the next has the region loaded again.
        let mut reads = 1;
        loop {
            sim.sleep(Duration::from_secs(30)).await;
            if stores_of(&seen, read(&near, "1")).await? == [follower] {
                break;
            }
            reads += 1;
            assert!(reads <= 3, "the replica is still avoided");
        }
        Ok(())
    });
}

#[test]
fn follower_reads_find_a_follower_that_was_added_to_a_region_without_one() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let (leader, follower) = places(&sim);
        let region = sim.with_cluster(|cluster, now_ms| {
            let region = region_of(cluster, "a");
            for store in STORES.into_iter().filter(|store| *store != leader) {
                assert!(cluster.remove_peer(now_ms, region, store));
            }
            cluster.send_region_heartbeat(region);
            region
        });
        let client = sim.client().await?;
        put(&client, "1").await?;
        sim.with_cluster(|cluster, now_ms| {
            let voter = tikv_proto::metapb::PeerRole::Voter;
            assert_ne!(cluster.add_peer(now_ms, region, follower, voter), 0);
            cluster.send_region_heartbeat(region);
        });
        let latest = client.snapshot_at(Timestamp::MAX);
        let latest = latest.with_replica_read(ReplicaRead::Follower);
        assert_eq!(stores_of(&seen, read(&latest, "1")).await?, [leader]);
        for _ in 0..30 {
            sim.sleep(Duration::from_secs(1)).await;
            read(&latest, "1").await?;
        }
        assert_eq!(stores_of(&seen, read(&latest, "1")).await?, [follower]);
        Ok(())
    });
}
