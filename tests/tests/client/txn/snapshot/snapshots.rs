//! What snapshots do about transactions that are under way, and what they keep of their reads.

use std::time::Duration;

use tikv_core::{Error, ErrorKind, Isolation, ReplicaRead, Timestamp, TxnStatus};
use tikv_mock::cluster::inject::InjectedError;
use tikv_proto::errorpb;

use crate::replica::replica_reads::{put, read};
use crate::txn::resolver::abandoned_locks::lock_of;
use crate::{
    ClientRecord, WAY, calm, fail, keep_busy, lock_on, region_of, two_phase, until_locked, writing,
};

#[test]
fn rc_read() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        put(&client, "old").await?;
        let txn = client.begin_with(two_phase()).await?;
        txn.put("a", "new").await?;
        keep_busy(&sim, "a", "Commit", u32::MAX);
        let commit = sim.spawn(txn.commit());
        until_locked(&sim, "a").await;
        // The commit timestamp is allocated by then.
        sim.sleep(WAY * 4).await;

        let snapshot = client.snapshot().await?;
        let committed = snapshot.with_isolation(Isolation::ReadCommitted);
        let began = sim.now();
        read(&committed, "old").await?;
        assert_eq!(committed.batch_get(["a"]).await?, [Some("old".into())]);
        assert_eq!(committed.scan(..).into_vec().await?[0].value(), "old");
        assert_eq!(
            sim.now() - began,
            WAY * 6,
            "three requests, and no lock was met"
        );
        let check = snapshot.with_isolation(Isolation::ReadCommittedCheck);
        let error = check.get("a").await.unwrap_err();
        assert!(matches!(error, Error::WriteConflict(_)), "{error}");

        sim.with_cluster(|cluster, _| cluster.clear_injected_errors());
        commit.await?;
        // What was read without regard for locks is not taken for what the snapshot has.
        for reads in [&snapshot, &committed, &check] {
            read(reads, "new").await?;
        }
        Ok(())
    });
}

#[test]
fn get_and_batch_get_with_return_commit_ts() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = writing(&client, &["a", "b", "c"]).await?;
        let commit_ts = txn.commit().await?.commit_ts.expect("it has written");
        let snapshot = client.snapshot().await?;
        let one = Some(("1".into(), commit_ts));
        let many = snapshot.batch_get_with_commit_ts(["a", "b", "d"]).await?;
        assert_eq!(many, [one.clone(), one.clone(), None]);
        assert_eq!(snapshot.get_with_commit_ts("c").await?, one);
        assert_eq!(snapshot.get_with_commit_ts("e").await?, None);
        Ok(())
    });
}

#[test]
fn a_batch_fails_if_one_of_its_regions_does() {
    calm(&["b", "c"]).run(async |sim| {
        let client = sim.client().await?;
        writing(&client, &["a", "b", "c"]).await?.commit().await?;
        sim.with_cluster(|cluster, _| {
            cluster.inject_region_error(InjectedError {
                region: Some(region_of(cluster, "b")),
                command: Some("BatchGet"),
                ..InjectedError::once(errorpb::Error {
                    flashback_in_progress: Some(Default::default()),
                    ..Default::default()
                })
            });
        });
        let snapshot = client.snapshot().await?;
        let failed = snapshot.batch_get(["a", "b", "c"]).await;
        assert!(matches!(failed, Err(Error::Region(_))), "{failed:?}");
        let found = snapshot.batch_get(["a", "b", "c"]).await?;
        assert!(found.iter().all(Option::is_some), "{found:?}");
        Ok(())
    });
}

#[test]
fn the_snapshot_of_a_transaction_is_without_its_writes() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        put(&client, "1").await?;
        let txn = client.begin().await?;
        put(&client, "2").await?;
        txn.put("a", "3").await?;
        assert_eq!(txn.snapshot().timestamp(), txn.start_timestamp());
        let anywhere = txn.snapshot().with_replica_read(ReplicaRead::Mixed);
        read(&anywhere, "1").await?;
        Ok(())
    });
}

/// A reader is not delayed by the lock of a transaction that can still be made to commit after it.
#[test]
fn skip_large_txn_lock() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = writing(&client, &["a", "b"]).await?;
        keep_busy(&sim, "a", "Commit", 1);
        let lock = lock_of(txn.start_timestamp(), "a", "a", 3_000);
        let commit = sim.spawn(txn.commit());
        until_locked(&sim, "b").await;
        let reader = client.begin().await?;
        let began = sim.now();
        assert_eq!(reader.get("a").await?, None);
        assert_eq!(reader.batch_get(["b", "c"]).await?, [None, None]);
        let took = sim.now() - began;
        assert!(took < WAY * 10, "{took:?}");
        let committed = commit.await?.commit_ts;
        assert!(committed > Some(reader.start_timestamp()), "{committed:?}");
        let status = client.locks().status(&lock).await?;
        assert_eq!(Some(status), committed.map(TxnStatus::Committed));
        Ok(())
    });
}

/// A lock that an earlier snapshot could ignore is not ignored by a later one.
#[test]
fn each_snapshot_has_its_own_bypassed_locks() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        keep_busy(&sim, "a", "Commit", 1);
        keep_busy(&sim, "b", "Commit", u32::MAX);
        let commit = sim.spawn(writing(&client, &["a", "b"]).await?.commit());
        until_locked(&sim, "b").await;
        let before = client.snapshot().await?;
        assert_eq!(before.get("b").await?, None);
        commit.await?;
        assert!(lock_on(&sim, "b").is_some());
        assert!(client.snapshot().await?.get("b").await?.is_some());
        assert_eq!(before.get("b").await?, None);
        Ok(())
    });
}

/// A read does not wait for the removal of locks of committed transactions.
#[test]
fn snapshot_use_resolve_for_read() {
    for async_commit in [false, true] {
        calm(&["b"]).run(async |sim| {
            let client = sim.client().await?;
            keep_busy(&sim, "b", "Commit", u32::MAX);
            let delay = tikv_mock::Failure::Delay(Duration::from_millis(500));
            fail(&sim, "ResolveLock", delay);
            let txn = client
                .begin_with(two_phase().async_commit(async_commit))
                .await?;
            txn.batch_put([("a", "1"), ("b", "1")]).await?;
            txn.commit().await?;
            // An async commit returns before its primary is committed.
            sim.sleep(WAY * 4).await;
            for many in [false, true] {
                let snapshot = client.snapshot().await?;
                let began = sim.now();
                let found = match many {
                    false => snapshot.get("b").await?,
                    true => snapshot.batch_get(["b"]).await?.remove(0),
                };
                assert_eq!(found, Some("1".into()));
                let took = sim.now() - began;
                assert!(took < WAY * 10, "{took:?}");
                assert!(lock_on(&sim, "b").is_some());
            }
            // Its commit is still refused, so only a reader can have removed the lock.
            sim.sleep(Duration::from_secs(1)).await;
            assert!(lock_on(&sim, "b").is_none());
            Ok(())
        });
    }
}

/// What is read in the future could change: a transaction may still commit below.
#[test]
fn validate_read_ts() {
    calm(&[]).run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
        let other = sim.client().await?;
        put(&client, "1").await?;
        let now = other.current_timestamp().await?;
        let after = |ms| Timestamp::new(now.physical_ms() + ms, 0);
        let asked = || record.timestamp_count();
        let before = asked();
        read(&client.snapshot_at(Timestamp::MAX), "1").await?;
        assert_eq!(asked(), before);
        // Another client has it from PD.
        read(&client.snapshot_at(now), "1").await?;
        assert_eq!(asked(), before + 1);
        read(&client.snapshot_at(now), "1").await?;
        assert_eq!(asked(), before + 1, "now this one knows it, too");
        for ahead in [after(1_000), Timestamp::from_u64(u64::MAX - 1)] {
            let future = client.snapshot_at(ahead);
            for stale in [false, true] {
                let future = future.with_stale_read(stale);
                let errors = [
                    future.get("a").await.map(drop),
                    future.batch_get(["a"]).await.map(drop),
                    future.scan(..).into_vec().await.map(drop),
                ];
                for error in errors.map(tikv_core::Result::unwrap_err) {
                    assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
                }
            }
        }
        let soon = client.snapshot_at(after(1_000));
        sim.sleep(Duration::from_secs(1)).await;
        read(&soon, "1").await?;
        sim.sleep(Duration::from_secs(60)).await;
        for stale in [false, true] {
            read(&soon.with_stale_read(stale), "1").await?;
        }
        Ok(())
    });
}

#[test]
fn non_future_stale_tso() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for round in 0..50 {
            let stale = client.stale_snapshot(Duration::ZERO).await?.timestamp();
            let now = client.current_timestamp().await?;
            assert!(stale <= now, "{stale} {now}");
            let lag = now.physical_ms() - stale.physical_ms();
            assert!(lag <= 100, "{lag} ms");
            sim.sleep(Duration::from_millis(round * 37)).await;

            // Nor is it ahead of the clock just before or after the newest timestamp is replaced.
            let other = client.clone();
            let update = sim.spawn(async move { other.current_timestamp().await });
            sim.sleep(WAY * 2 - Duration::from_millis(round % 3)).await;
            for _ in 0..3 {
                let stale = client.stale_snapshot(Duration::ZERO).await?.timestamp();
                let clock_ms = sim.with_cluster(|_, now_ms| now_ms);
                assert!(stale.physical_ms() <= clock_ms, "{stale} at {clock_ms}");
                sim.sleep(Duration::from_millis(1)).await;
            }
            update.await?;
        }
        Ok(())
    });
}

/// A jump puts PD's timestamps ahead of its clock. They stand still until it has caught up.
#[test]
fn a_stale_snapshot_is_readable_while_timestamps_are_ahead_of_pds_clock() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().jump_tso(now_ms + 3_000));
        client.current_timestamp().await?;
        sim.sleep(Duration::from_secs(1)).await;
        let stale = client.stale_snapshot(Duration::from_millis(10)).await?;
        assert_eq!(stale.get("a").await?, None);
        Ok(())
    });
}
