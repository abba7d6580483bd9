//! How many requests are sent, and which of them together.

use std::time::Duration;

use tikv_core::{Committed, Result, TransactionClient};
use tikv_mock::cluster::inject::InjectedError;
use tikv_mock::cluster::region::errors::region_not_found;
use tikv_mock::sim::{Sim, SpawnedTask};
use tikv_proto::kvrpcpb;

use crate::{
    Requests, WAY, calm, keep_busy, leader_of, lock_on, region_of, report, split_at, until_locked,
    writing,
};

const KEYS: [&str; 9] = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
/// A request and its answer.
const ROUND: Duration = WAY.saturating_mul(2);

#[test]
fn keys_in_the_batch_of_the_primary_are_not_committed_again() {
    calm(&["c"]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let txn = client.begin().await?;
        for key in ["a", "b", "c", "d"] {
            txn.put(key, "1").await?;
        }
        txn.commit().await?;
        sim.sleep(Duration::from_secs(1)).await;
        let commits = seen.select(|it| it.is("Commit").then(|| it.keys.clone()));
        assert_eq!(
            commits,
            [["a", "b"], ["c", "d"]].map(|keys| keys.map(tikv_core::Key::from))
        );
        sim.cluster().assert_no_locks();
        Ok(())
    });
}

#[test]
fn secondaries_are_committed_although_the_primarys_region_is_lost() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = writing(&client, &["a", "b"]).await?;
        let commit = sim.spawn(txn.commit());
        until_locked(&sim, "b").await;
        commit.await?;
        sim.with_cluster(|cluster, _| cluster.clear_leader(region_of(cluster, "a")));
        sim.sleep(Duration::from_secs(1)).await;
        assert!(lock_on(&sim, "b").is_none());
        Ok(())
    });
}

#[test]
fn regions_that_are_not_cached_are_loaded_together() {
    let borders: Vec<&str> = (1..200).map(|n| &*format!("{n:03}").leak()).collect();
    calm(&borders).run(async move |sim| {
        let snapshot = sim.client().await?.snapshot().await?;
        let began = sim.now();
        snapshot.batch_get(borders).await?;
        // The first region, its stores, 128 more regions with theirs; one region, and the rest; 128 reads
        // at once, and the others.
        let rounds = sim.now().since(began).as_millis() / ROUND.as_millis();
        assert!(rounds <= 8, "{rounds}");
        Ok(())
    });
}

#[test]
fn the_parts_of_a_region_that_was_split_are_sent_together() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.snapshot().await?.get("a").await?;
        let (snapshot, txn) = (client.snapshot().await?, client.begin().await?);
        for key in KEYS {
            txn.put(key, "1").await?;
        }
        let parts = split_at(&sim, &KEYS[1..]);
        assert_eq!(parts.len(), KEYS.len());
        report(&sim, &parts);

        // The first round shows that the region was split; PD may have to name a store.
        let began = sim.now();
        snapshot.batch_get(KEYS).await?;
        let took = sim.now() - began;
        assert!(took <= ROUND * 4, "{took:?}");

        let began = sim.now();
        txn.commit().await?;
        let took = sim.now() - began;
        assert!(took <= ROUND * 5, "{took:?}");
        Ok(())
    });
}

#[test]
fn a_prewrite_keeps_its_txn_size_after_a_region_error() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = writing(&client, &["a", "b"]).await?;
        sim.with_cluster(|cluster, _| {
            let region = region_of(cluster, "a");
            cluster.inject_region_error(InjectedError {
                command: Some("Prewrite"),
                ..InjectedError::once(region_not_found(region))
            });
        });
        keep_busy(&sim, "a", "Commit", 1);
        let commit = sim.spawn(txn.commit());
        assert_eq!(until_locked(&sim, "a").await.txn_size, 2);
        commit.await?;
        Ok(())
    });
}

#[test]
fn a_snapshot_reads_a_key_once() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let txn = writing(&client, &["a"]).await?;
        txn.commit().await?;
        let snapshot = client.snapshot().await?;
        for _ in 0..3 {
            assert_eq!(snapshot.get("a").await?.as_deref(), Some(&b"1"[..]));
            assert_eq!(snapshot.get("b").await?, None);
            let both = snapshot.batch_get(["a", "b"]).await?;
            assert_eq!((both[0].is_some(), both[1].is_some()), (true, false));
        }
        assert_eq!(seen.count("Get") + seen.count("BatchGet"), 2);
        // The newest version is another one each time.
        let latest = client.snapshot_at(tikv_core::Timestamp::MAX);
        latest.get("a").await?;
        latest.get("a").await?;
        assert_eq!(seen.count("Get"), 4);
        Ok(())
    });
}

type Commit = SpawnedTask<Result<Committed>>;

/// Writes a key in each of nine regions; the locks of all are written when this returns.
async fn lock_nine_regions(sim: &Sim, client: &TransactionClient) -> Result<Commit> {
    let txn = writing(client, &KEYS).await?;
    let commit = sim.spawn(txn.commit());
    for key in KEYS {
        until_locked(sim, key).await;
    }
    Ok(commit)
}

#[test]
fn the_secondaries_of_many_regions_are_committed_together() {
    calm(&KEYS[1..]).run(async |sim| {
        let client = sim.client().await?;
        lock_nine_regions(&sim, &client).await?.await?;
        sim.sleep(ROUND).await;
        assert!(KEYS.iter().all(|key| lock_on(&sim, key).is_none()));
        Ok(())
    });
}

#[test]
fn the_locks_of_a_transaction_in_many_regions_are_removed_together() {
    calm(&KEYS[1..]).run(async |sim| {
        let (driver, reader) = (sim.driver(), sim.client().await?);
        reader.snapshot().await?.batch_get(KEYS).await?;
        let commit = lock_nine_regions(&sim, &sim.client_on(&driver).await?).await?;
        driver.crash();
        drop(commit);
        sim.sleep(Duration::from_secs(30)).await;

        let snapshot = reader.snapshot().await?;
        let began = sim.now();
        let found = snapshot.batch_get(KEYS).await?;
        assert!(found.iter().all(Option::is_none), "{found:?}");
        // The read, a timestamp, the status of the transaction, and the read again.
        let took = sim.now() - began;
        assert!(took <= ROUND * 4, "{took:?}");
        sim.sleep(ROUND).await;
        assert!(KEYS.iter().all(|key| lock_on(&sim, key).is_none()));
        Ok(())
    });
}

#[test]
fn expired_pessimistic_locks_of_a_region_are_removed_by_one_request() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        sim.with_cluster(|cluster, now_ms| {
            let (store, context) = leader_of(cluster, "a");
            let lock = |key: &'static str| kvrpcpb::Mutation {
                op: kvrpcpb::Op::PessimisticLock.into(),
                key: key.into(),
                ..Default::default()
            };
            let request = kvrpcpb::PessimisticLockRequest {
                context: Some(Box::new(context)),
                mutations: KEYS.map(lock).to_vec(),
                primary_lock: "a".into(),
                start_version: start_ts.as_u64(),
                for_update_ts: start_ts.as_u64(),
                lock_ttl: 10,
                ..Default::default()
            };
            let reply = cluster.kv_pessimistic_lock(now_ms, store, request);
            assert!(reply.errors.is_empty(), "{reply:?}");
        });
        sim.sleep(Duration::from_secs(3)).await;
        writing(&client, &KEYS).await?.commit().await?;
        assert_eq!(seen.count("PessimisticRollback"), 1);
        Ok(())
    });
}
