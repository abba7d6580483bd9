//! Writers that meet the lock of another transaction.

use std::time::Duration;

use tikv_core::{Error, Timestamp, TransactionOptions};
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;

use crate::txn::lock::heartbeats::short_lived;
use crate::{
    Requests, SECOND, WAY, calm, client_with, keep_busy, leader_of, lock_on, until_locked, writing,
};

#[test]
fn a_writer_commits_as_soon_as_an_abandoned_lock_has_expired() {
    calm(&["b"]).run(async |sim| {
        let driver = sim.driver();
        let (gone, client) = (sim.client_on(&driver).await?, sim.client().await?);
        let txn = writing(&gone, &["a", "b"]).await?;
        let commit = sim.spawn(txn.commit());
        let lock = until_locked(&sim, "a").await;
        driver.crash();
        drop(commit);

        let began = sim.now();
        let txn = client.begin().await?;
        txn.put("a", "2").await?;
        txn.commit().await?;
        let (took, ttl) = (sim.now() - began, Duration::from_millis(lock.ttl));
        assert!(
            took < ttl + Duration::from_millis(500),
            "{took:?} for a lock of {ttl:?}"
        );
        Ok(())
    });
}

/// The only key of a transaction with async commit. A client that knows how the transaction has ended must
/// still remove the lock, also after a failed attempt.
#[test]
fn a_lock_is_removed_although_the_outcome_of_its_transaction_is_cached() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        sim.with_cluster(|cluster, now_ms| {
            let (store, context) = leader_of(cluster, "a");
            let request = kvrpcpb::PrewriteRequest {
                context: Some(Box::new(context)),
                mutations: vec![kvrpcpb::Mutation {
                    op: kvrpcpb::Op::Put.into(),
                    key: "a".into(),
                    value: "left".into(),
                    ..Default::default()
                }],
                primary_lock: "a".into(),
                start_version: start_ts.as_u64(),
                lock_ttl: 10,
                txn_size: 1,
                use_async_commit: true,
                ..Default::default()
            };
            let reply = cluster.kv_prewrite(now_ms, store, request);
            assert!(reply.min_commit_ts > 0, "{reply:?}");
        });
        keep_busy(&sim, "a", "ResolveLock", u32::MAX);
        sim.sleep(Duration::from_secs(3)).await;
        let snapshot = client.snapshot().await?;
        assert_eq!(snapshot.get("a").await?.as_deref(), Some(&b"left"[..]));
        // Until the work behind the read has given up.
        sim.sleep(Duration::from_secs(1_000)).await;
        assert!(lock_on(&sim, "a").is_some());
        sim.with_cluster(|cluster, _| cluster.clear_injected_errors());

        let began = sim.now();
        let txn = client.begin().await?;
        txn.put("a", "2").await?;
        txn.commit().await?;
        let took = sim.now() - began;
        assert!(took < Duration::from_secs(1), "{took:?}");
        Ok(())
    });
}

#[test]
fn a_writer_commits_soon_after_a_live_transaction_has_ended() {
    calm(&["b"]).run(async |sim| {
        let (first, second) = (sim.client().await?, sim.client().await?);
        let txn = writing(&first, &["a", "b"]).await?;
        keep_busy(&sim, "a", "Commit", u32::MAX);
        let commit = sim.spawn(txn.commit());
        until_locked(&sim, "a").await;
        let waiting = sim.spawn({
            let sim = sim.clone();
            async move {
                second.transact(async |txn| txn.put("b", "2").await).await?;
                Ok::<_, Error>(sim.now())
            }
        });
        sim.sleep(Duration::from_secs(5)).await;
        sim.with_cluster(|cluster, _| cluster.clear_injected_errors());
        commit.await?;
        let committed_at = sim.now();
        let took = waiting.await? - committed_at;
        assert!(took <= Duration::from_millis(1_200), "{took:?}");
        Ok(())
    });
}

#[test]
fn readers_of_an_abandoned_lock_share_its_removal() {
    calm(&["b"]).run(async |sim| {
        let seen = Requests::record(&sim);
        let driver = sim.driver();
        let (gone, client) = (sim.client_on(&driver).await?, sim.client().await?);
        let commit = sim.spawn(writing(&gone, &["a", "b"]).await?.commit());
        until_locked(&sim, "a").await;
        until_locked(&sim, "b").await;
        driver.crash();
        drop(commit);
        sim.sleep(Duration::from_secs(30)).await;
        keep_busy(&sim, "b", "ResolveLock", u32::MAX);
        for _ in 0..100 {
            assert_eq!(client.snapshot().await?.get("b").await?, None);
        }
        // One task repeats its request after growing pauses.
        let sent = seen.count("ResolveLock");
        assert!((1..20).contains(&sent), "{sent}");
        Ok(())
    });
}

/// Leaves locks of a transaction of this many keys, whose primary is elsewhere and not there.
fn leave_locks(sim: &Sim, start_ts: Timestamp, txn_size: u64, keys: &[String]) {
    sim.with_cluster(|cluster, now_ms| {
        let (store, context) = leader_of(cluster, &keys[0]);
        let mutations = keys.iter().map(|key| kvrpcpb::Mutation {
            op: kvrpcpb::Op::Put.into(),
            key: key.clone().into(),
            value: "left".into(),
            ..Default::default()
        });
        let request = kvrpcpb::PrewriteRequest {
            context: Some(Box::new(context)),
            mutations: mutations.collect(),
            primary_lock: "a".into(),
            start_version: start_ts.as_u64(),
            lock_ttl: 10,
            txn_size,
            ..Default::default()
        };
        let reply = cluster.kv_prewrite(now_ms, store, request);
        assert!(reply.errors.is_empty(), "{reply:?}");
    });
}

#[test]
fn collapse_resolve_lock() {
    // The locks of a large transaction are removed region by region, those of a small one by key.
    for (txn_size, expected) in [(10_000, 1), (16, 16)] {
        calm(&["b"]).run(async |sim| {
            let seen = Requests::record(&sim);
            let client = sim.client().await?;
            let start_ts = client.current_timestamp().await?;
            let keys: Vec<String> = (0..16).map(|n| format!("key {n}")).collect();
            leave_locks(&sim, start_ts, txn_size, &keys);
            sim.sleep(Duration::from_secs(3)).await;
            let writers: Vec<_> = keys
                .into_iter()
                .map(|key| {
                    let client = client.clone();
                    sim.spawn(async move {
                        let txn = client.begin().await?;
                        txn.put(key, "new").await?;
                        txn.commit().await
                    })
                })
                .collect();
            for writer in writers {
                writer.await?;
            }
            assert_eq!(seen.count("ResolveLock"), expected, "{txn_size} keys");
            Ok(())
        });
    }
}

/// TiKV removes the record of a rollback with a later one, so that the primary says nothing of the transaction.
#[test]
fn a_lock_that_was_rolled_back_is_not_waited_for() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        let start_version = client.current_timestamp().await?.as_u64();
        let prewrite = kvrpcpb::PrewriteRequest {
            start_version,
            primary_lock: "a".into(),
            lock_ttl: 20_000,
            mutations: vec![kvrpcpb::Mutation {
                op: kvrpcpb::Op::Put.into(),
                key: "b".into(),
                value: "1".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        client.send(prewrite).to_key("b").await?;
        let reader = client.clone();
        let reading = sim.spawn(async move { reader.snapshot().await?.get("b").await });
        let began = sim.now();
        sim.sleep(Duration::from_millis(200)).await;
        let rollback = kvrpcpb::BatchRollbackRequest {
            start_version,
            keys: vec!["b".into()],
            ..Default::default()
        };
        client.send(rollback).to_key("b").await?;
        assert_eq!(reading.await?, None);
        assert!(sim.now() - began < Duration::from_secs(1));
        Ok(())
    });
}

/// A transaction may have left a lock that names an old primary. Its other locks are still held.
#[test]
fn a_missing_primary_does_not_roll_back_locks_with_another_primary() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?.as_u64();
        let later = client.current_timestamp().await?.as_u64();
        let lock = |key: &'static str, primary: &'static str, for_update_ts, lock_ttl| {
            let request = kvrpcpb::PessimisticLockRequest {
                mutations: vec![kvrpcpb::Mutation {
                    op: kvrpcpb::Op::PessimisticLock.into(),
                    key: key.into(),
                    ..Default::default()
                }],
                primary_lock: primary.into(),
                start_version: start_ts,
                for_update_ts,
                lock_ttl,
                ..Default::default()
            };
            client.send(request).to_key(key)
        };
        lock("a", "gone", start_ts, 10).await?;
        lock("z", "z", later, 60_000).await?;
        lock("b", "z", later, 60_000).await?;
        sim.sleep(Duration::from_secs(3)).await;
        let txn = writing(&client, &["a", "b"]).await?;
        let ended = sim.within(Duration::from_secs(5), txn.commit()).await;
        assert!(ended.is_none(), "{ended:?}");
        assert_eq!(lock_on(&sim, "b").map(|lock| lock.start_ts), Some(start_ts));
        Ok(())
    });
}

#[test]
fn the_first_backoff_for_a_lock_is_an_option() {
    calm(&[]).run(async |sim| {
        let second = Duration::from_secs(1);
        for (first, is_long) in [(Duration::from_millis(10), false), (2 * second, true)] {
            let client = client_with(&sim, |config| config.txn.lock_backoff = first).await?;
            let holder = client.begin_pessimistic().await?;
            holder.put("k", "1").await?;
            let writer = crate::writing(&client, &["k"]).await?;
            let began = client.runtime().now();
            let commit = sim.spawn(writer.commit());
            sim.sleep(10 * WAY).await;
            holder.rollback().await?;
            commit.await?;
            assert_eq!(client.runtime().now() - began >= second, is_long);
        }
        Ok(())
    });
}

#[test]
fn a_commit_waits_only_for_live_locks_and_names_one() {
    for limit in [Duration::ZERO, SECOND / 2] {
        calm(&[]).run(async move |sim| {
            let client = short_lived(&sim).await?;
            let pessimistic = TransactionOptions::pessimistic;
            let dead = client.begin_with(pessimistic().heartbeats(false)).await?;
            dead.put("a", "1").await?;
            sim.sleep(2 * SECOND).await;
            let live = client.begin_with(pessimistic()).await?;
            live.put("b", "1").await?;
            let strict = TransactionOptions::optimistic().fail_on_locks(true);
            let limited = TransactionOptions::optimistic().commit_lock_timeout(limit);
            for (options, holder, waited) in
                [(strict, &dead, Duration::ZERO), (limited, &live, limit)]
            {
                let txn = client.begin_with(options).await?;
                txn.batch_put([("a", "2"), ("b", "2")]).await?;
                let Err(Error::Locked(lock)) = txn.commit().await else {
                    panic!("the commit has not failed at a lock");
                };
                let found = (lock.held_by, lock.waited);
                assert_eq!(found, (holder.start_timestamp(), waited));
            }
            dead.rollback().await?;
            live.commit().await?;
            Ok(())
        });
    }
}
