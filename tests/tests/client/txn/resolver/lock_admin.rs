//! `client.locks()`: who holds locks, and their removal.

use std::future::IntoFuture;
use std::time::Duration;

use tikv_core::{
    Error, ErrorKind, KeyRange, Timestamp, Transaction, TransactionOptions, TxnStatus,
};
use tikv_mock::Failure;
use tikv_proto::kvrpcpb::{self, Op};

use crate::{
    Requests, WAY, add_rule, calm, client_with, fail_once, keep_busy, lock_on, region_of, writing,
};

#[test]
fn locks_are_found_by_range_and_age() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["a", "n"]).await?;
        let between = client.current_timestamp().await?;
        let later = client.begin_pessimistic().await?;
        later.lock_keys(["b"]).await?;

        let locks = client.locks();
        let mut all = locks.scan(KeyRange::all());
        let first = all.try_next().await?.expect("there is a lock");
        assert_eq!(first.key(), &"a".into());
        assert_eq!(first.held_by(), txn.start_timestamp());
        assert!(first.is_pessimistic() && first.ttl() >= Duration::from_secs(20));
        let mut keys = vec![first.key().clone()];
        while let Some(lock) = all.try_next().await? {
            keys.push(lock.key().clone());
        }
        assert_eq!(keys, ["a", "b", "n"].map(Into::into));
        let mut old = locks.scan("b".."z").started_before(between);
        assert_eq!(
            old.try_next().await?.map(|lock| lock.key().clone()),
            Some("n".into())
        );
        assert_eq!(old.try_next().await?, None);
        let mut until_now = locks.scan("b"..).started_before(Timestamp::MAX);
        for key in ["b", "n"] {
            let lock = until_now.try_next().await?;
            assert_eq!(lock.map(|lock| lock.key().clone()), Some(key.into()));
        }
        assert_eq!(locks.status(&first).await?, TxnStatus::Open);
        Ok(())
    });
}

/// A store that learns of a timestamp that PD has not granted stops its process.
#[test]
fn a_request_with_a_future_timestamp_is_refused_before_it_is_sent() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["a"]).await?;
        let lock = client.locks().scan("a"..).try_next().await?;
        let lock = lock.expect("it is locked");
        let now = client.current_timestamp().await?;
        let later = Timestamp::new(now.physical_ms() + 600_000, 0);
        let store = client.regions().stores().await?[0].id;
        let before = seen.count("ScanLock");
        let scan = kvrpcpb::ScanLockRequest {
            max_version: later.as_u64(),
            ..Default::default()
        };
        for refused in [
            client.send(scan.clone()).to_key("a").await.map(drop),
            client.send(scan).to_store(store).await.map(drop),
            client
                .locks()
                .resolve_for_read(later, [lock.clone()])
                .await
                .map(drop),
        ] {
            let error = refused.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        }
        assert_eq!(seen.count("ScanLock"), before);
        // The latest version is none in the future.
        let latest = Timestamp::MAX;
        client.locks().resolve_for_read(latest, [lock]).await?;
        let scan = kvrpcpb::ScanLockRequest {
            max_version: latest.as_u64(),
            ..Default::default()
        };
        let reply = client.send(scan).to_key("a").await?.message;
        assert_eq!(reply.locks.len(), 1);
        Ok(())
    });
}

/// Until TiKV has written the changes of a commit in one phase, it keeps the locks in memory, and lists none.
#[test]
fn locks_can_be_listed_while_others_commit() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["b"]).await?;
        let region = sim.with_cluster(|cluster, _| {
            let region = region_of(cluster, "a");
            cluster.pause_apply(region);
            region
        });
        let txn = client.begin().await?;
        txn.put("a", "1").await?;
        txn.commit().await?;
        let mut scan = client.locks().scan(KeyRange::all());
        let first = sim.spawn(async move { scan.try_next().await });
        sim.sleep(WAY * 10).await;
        sim.with_cluster(|cluster, now_ms| cluster.apply_pending_writes(now_ms, region));
        let first = first.await?.expect("there is a lock");
        assert_eq!(first.key(), &"b".into());
        assert!(seen.count("ScanLock") > 1);

        let writer = sim.spawn({
            let client = client.clone();
            async move {
                for value in 0..200_u32 {
                    let value = value.to_string();
                    client
                        .transact(async |txn| txn.put("a", value.clone()).await)
                        .await?;
                }
                Ok::<_, Error>(())
            }
        });
        for _ in 0..100 {
            let mut scan = client.locks().scan(KeyRange::all());
            while scan.try_next().await?.is_some() {}
        }
        writer.await?;
        Ok(())
    });
}

#[test]
fn an_open_transaction_is_rolled_back_only_on_request() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let prewrite = kvrpcpb::PrewriteRequest {
            start_version: client.current_timestamp().await?.as_u64(),
            primary_lock: "a".into(),
            lock_ttl: 60_000,
            mutations: vec![kvrpcpb::Mutation {
                op: kvrpcpb::Op::Put.into(),
                key: "a".into(),
                value: "1".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        client.send(prewrite).to_key("a").await?;
        let locks = client.locks();
        assert_eq!(locks.resolve(KeyRange::all()).await?, 0);
        assert!(lock_on(&sim, "a").is_some());
        let all = locks.resolve(KeyRange::all());
        assert_eq!(all.roll_back_open().await?, 1);
        assert!(lock_on(&sim, "a").is_none());
        assert_eq!(client.snapshot().await?.get("a").await?, None);
        Ok(())
    });
}

#[test]
fn resolving_lists_each_waiter_with_its_lock_holder() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let holder = client.begin_pessimistic().await?;
        holder.put("k", "1").await?;
        let reader = client.snapshot().await?;
        assert_eq!(reader.get("k").await?, None);
        assert!(client.locks().resolving().is_empty());

        let optimistic = writing(&client, &["k"]).await?;
        let pessimistic = client.begin_pessimistic().await?;
        let mut expected = [&optimistic, &pessimistic].map(Transaction::start_timestamp);
        let (locks, commit) = (
            pessimistic.lock_keys(["k"]).into_future(),
            optimistic.commit(),
        );
        let (locks, commit) = (sim.spawn(locks), sim.spawn(commit));
        sim.sleep(Duration::from_secs(5)).await;
        let resolving = client.locks().resolving();
        for wait in &resolving {
            assert_eq!(wait.lock.key(), &"k".into());
            assert_eq!(wait.lock.held_by(), holder.start_timestamp());
        }
        let mut waiting: Vec<_> = resolving.iter().map(|wait| wait.waiting).collect();
        waiting.sort();
        expected.sort();
        assert_eq!(waiting, expected);
        holder.rollback().await?;
        let _ = (commit.await, locks.await);
        assert!(client.locks().resolving().is_empty());
        Ok(())
    });
}

/// GC would remove the commit record that the remaining lock depends on.
#[test]
fn resolving_a_range_misses_no_lock_when_its_region_splits() {
    calm(&["b"]).run(async |sim| {
        let driver = sim.driver();
        let txn = writing(&sim.client_on(&driver).await?, &["a", "z"]).await?;
        txn.batch_put((0..600).map(|n| (format!("c{n}"), "1")))
            .await?;
        keep_busy(&sim, "z", "Commit", u32::MAX);
        txn.commit().await?;
        let open = sim.client_on(&driver).await?.begin_pessimistic().await?;
        open.lock_keys(["d", "e", "y"]).await?;
        driver.crash();

        fail_once(
            &sim,
            "CheckTxnStatus",
            Failure::Delay(Duration::from_secs(2)),
        );
        let resolve = sim.client().await?.locks().resolve("b"..).roll_back_open();
        let resolve = sim.spawn(resolve.into_future());
        sim.sleep(Duration::from_secs(1)).await;
        sim.cluster().split_at("m");
        assert_eq!(resolve.await?, 604);
        assert_eq!([lock_on(&sim, "y"), lock_on(&sim, "z")], [None, None]);
        Ok(())
    });
}

#[test]
fn long_keys_are_resolved_in_small_requests() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.batch_put((0..100).map(|n| (format!("{n:04000}"), "1")))
            .await?;
        txn.flush().await?;
        add_rule(&sim, |request| {
            assert!(request.keys.len() < 20, "{request:?}");
            None
        });
        assert_eq!(
            client
                .locks()
                .resolve(KeyRange::all())
                .roll_back_open()
                .await?,
            100
        );
        Ok(())
    });
}

#[test]
fn status_checks_do_not_count_towards_the_limit_of_a_store() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |config| {
            config.stores.max_in_flight = 1.try_into().ok()
        })
        .await?;
        for key in ["a", "b"] {
            sim.cluster().leave_lock(key, Duration::from_secs(1));
        }
        assert_eq!(
            client
                .locks()
                .resolve(KeyRange::all())
                .roll_back_open()
                .await?,
            2
        );
        Ok(())
    });
}

#[test]
fn scanned_locks_have_their_type_and_key_errors_convert_to_error_variants() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.put("a", "1").await?;
        txn.delete("b").await?;
        txn.flush().await?;
        let mut scan = client.locks().scan(..);
        for op in [Op::Put, Op::Del] {
            assert_eq!(
                scan.try_next().await?.map(|lock| lock.lock_type()),
                Some(op)
            );
        }

        let old = client.current_timestamp().await?;
        writing(&client, &["c"]).await?.commit().await?;
        let prewrite = async |key: &'static str| {
            let request = kvrpcpb::PrewriteRequest {
                mutations: vec![kvrpcpb::Mutation {
                    key: key.into(),
                    value: "2".into(),
                    ..Default::default()
                }],
                primary_lock: key.into(),
                start_version: old.into(),
                ..Default::default()
            };
            let mut errors = client.send(request).to_key(key).await?.message.errors;
            Ok::<_, Error>(Error::from_key_error(errors.remove(0)))
        };
        let (locked, conflict) = (prewrite("a").await?, prewrite("c").await?);
        assert!(
            matches!(&locked, Error::Locked(it) if it.held_by == txn.start_timestamp()),
            "{locked}"
        );
        assert!(
            matches!(&conflict, Error::WriteConflict(it) if it.start_ts == old),
            "{conflict}"
        );
        txn.rollback().await?;
        Ok(())
    });
}
