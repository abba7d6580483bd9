//! The read options and the read timestamp of a transaction.

use std::time::Duration;

use bytes::Bytes;
use tikv_core::error::ConflictReason;
use tikv_core::wire::Command;
use tikv_core::{
    Error, ErrorKind, Isolation, KvPair, ReplicaRead, Result, Timestamp, Transaction,
    TransactionClient, TransactionOptions,
};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb::{Context, IsolationLevel};

use crate::{
    ClientRecord, Requests, add_rule, calm, fail_for_key, fail_once, leader_of, put, region_of,
    until_locked, writing,
};

fn value(text: &'static str) -> Option<Bytes> {
    Some(text.into())
}

async fn move_to_now(client: &TransactionClient, txn: &Transaction) -> Result<Timestamp> {
    let now = client.current_timestamp().await?;
    txn.set_read_timestamp(now).map(|()| now)
}

/// Checks the reads, lock requests, flushes and prewrites since the last check: they are these
/// `commands`, and each `fits`.
#[track_caller]
fn check(sent: &Requests, commands: &[&str], fits: impl Fn(u64, &Context) -> bool) {
    let sent = sent.take_selected(|request| {
        let context = match &request.message {
            Command::Get(it) => &it.context,
            Command::BatchGet(it) => &it.context,
            Command::Scan(it) => &it.context,
            Command::BufferBatchGet(it) => &it.context,
            Command::PessimisticLock(it) => &it.context,
            Command::Flush(it) => &it.context,
            Command::Prewrite(it) => &it.context,
            _ => return None,
        };
        Some((request.message.label(), request.store?, context.clone()?))
    });
    let names: Vec<_> = sent.iter().map(|(name, ..)| *name).collect();
    assert_eq!(names, commands);
    for (name, store, context) in sent {
        assert!(fits(store, &context), "{name} at {store}: {context:?}");
    }
}

/// Labels a follower with the zone `near`. Returns the stores of the leader and of that follower.
fn near_follower(sim: &Sim) -> (u64, u64) {
    sim.with_cluster(|cluster, _| {
        let leader = leader_of(cluster, "a").0;
        let follower = leader % 3 + 1;
        assert!(cluster.label_store(follower, "zone", "near"));
        (leader, follower)
    })
}

fn read_nearby(txn: &Transaction) {
    txn.set_replica_read(ReplicaRead::Mixed);
    txn.set_labels([("zone", "near")]);
    txn.set_attempt_timeout(Duration::from_millis(700));
    txn.set_busy_threshold(Duration::from_millis(900));
    txn.set_task_id(7);
    txn.set_fill_cache(false);
}

fn is_nearby(context: &Context) -> bool {
    context.replica_read
        && context.not_fill_cache
        && (context.task_id, context.busy_threshold_ms) == (7, 900)
        && context.max_execution_duration_ms == 700
}

fn has_no_read_options(context: &Context) -> bool {
    !(context.replica_read || context.stale_read || context.not_fill_cache)
        && (context.task_id, context.busy_threshold_ms) == (0, 0)
        && context.max_execution_duration_ms != 700
        && context.isolation_level() == IsolationLevel::Si
}

#[test]
fn non_locking_reads_use_the_read_options_and_see_own_writes() {
    for options in [
        TransactionOptions::optimistic(),
        TransactionOptions::pessimistic(),
    ] {
        calm(&[]).run(async move |sim| {
            let (_, follower) = near_follower(&sim);
            let client = sim.client().await?;
            writing(&client, &["a", "b", "c", "d"])
                .await?
                .commit()
                .await?;
            let txn = client.begin_with(options).await?;
            txn.put("a", "2").await?;
            txn.delete("b").await?;
            read_nearby(&txn);
            let sent = Requests::record(&sim);
            assert_eq!(txn.get("a").await?, value("2"));
            assert_eq!(txn.get("c").await?, value("1"));
            let found = txn.batch_get(["a", "b", "d"]).await?;
            assert_eq!(found, [value("2"), None, value("1")]);
            let rows = txn.scan("a".."d").into_vec().await?;
            assert_eq!(rows, [KvPair::new("a", "2"), KvPair::new("c", "1")]);
            assert_eq!(txn.snapshot().get("a").await?, value("1"));
            let reads = ["Get", "BatchGet", "Scan", "Get"];
            check(&sent, &reads, |at, context| {
                at == follower && is_nearby(context)
            });
            txn.commit().await?;
            check(&sent, &["Prewrite"], |_, context| {
                has_no_read_options(context)
            });
            Ok(())
        });
    }
}

#[test]
fn the_replicas_can_depend_on_the_number_of_keys() {
    calm(&[]).run(async |sim| {
        let (leader, _) = near_follower(&sim);
        let txn = sim.client().await?.begin().await?;
        txn.set_replica_read_by(|keys| match keys {
            1 => ReplicaRead::Leader,
            _ => ReplicaRead::Follower,
        });
        let sent = Requests::record(&sim);
        txn.get("a").await?;
        check(&sent, &["Get"], |at, _| at == leader);
        txn.batch_get(["b", "c"]).await?;
        check(&sent, &["BatchGet"], |at, _| at != leader);
        txn.set_stale_read(true);
        let error = txn.get("d").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        check(&sent, &[], |_, _| true);
        Ok(())
    });
}

#[test]
fn locking_reads_ignore_the_options() {
    let lock = "PessimisticLock";
    for (options, commands) in [
        (
            TransactionOptions::optimistic(),
            vec!["Get", "BatchGet", "Scan", "BatchGet", "Prewrite"],
        ),
        (
            TransactionOptions::pessimistic(),
            vec![lock, lock, "BatchGet", "Scan", lock, "Prewrite"],
        ),
    ] {
        calm(&[]).run(async move |sim| {
            let (leader, _) = near_follower(&sim);
            let client = sim.client().await?;
            writing(&client, &["a", "b", "c"]).await?.commit().await?;
            let txn = client.begin_with(options).await?;
            read_nearby(&txn);
            txn.set_stale_read(true);
            txn.set_isolation(Isolation::ReadCommitted);
            let sent = Requests::record(&sim);
            assert_eq!(txn.get_for_update("a").await?, value("1"));
            let found = txn.batch_get_for_update(["a", "b"]).await?;
            assert_eq!(found, [value("1"), value("1")]);
            let rows = txn.scan_for_update("c"..).into_vec().await?;
            assert_eq!(rows, [KvPair::new("c", "1")]);
            txn.put("a", "2").await?;
            txn.commit().await?;
            check(&sent, &commands, |at, context| {
                at == leader && has_no_read_options(context)
            });
            Ok(())
        });
    }
}

#[test]
fn flushed_writes_are_read_from_the_leader() {
    calm(&[]).run(async |sim| {
        let (leader, follower) = near_follower(&sim);
        let client = sim.client().await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        read_nearby(&txn);
        let sent = Requests::record(&sim);
        txn.put("a", "own").await?;
        txn.flush().await?;
        put(&client, "new").await?;
        move_to_now(&client, &txn).await?;
        let own = txn.get_with_commit_ts("a").await?;
        assert_eq!(own, Some(("own".into(), None)));
        check(
            &sent,
            &["Flush", "Prewrite", "BufferBatchGet"],
            |at, context| at == leader && has_no_read_options(context),
        );
        assert_eq!(txn.get("k").await?, value("new"));
        // Its own lock does not block a read at the new timestamp.
        assert_eq!(txn.snapshot().get("a").await?, None);
        let own = [txn.start_timestamp().as_u64()];
        check(&sent, &["Get", "Get"], |at, context| {
            at == follower && is_nearby(context) && context.resolved_locks == own
        });
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn a_stale_read_sees_own_writes() {
    calm(&[]).run(async |sim| {
        let (_, follower) = near_follower(&sim);
        let client = sim.client().await?;
        put(&client, "1").await?;
        let txn = client.begin_pessimistic().await?;
        sim.sleep(Duration::from_secs(1)).await;
        sim.with_cluster(|cluster, now| cluster.advance_safe_ts(now, region_of(cluster, "k")));
        txn.put("a", "own").await?;
        txn.set_stale_read(true);
        txn.set_labels([("zone", "near")]);
        let sent = Requests::record(&sim);
        assert_eq!(txn.batch_get(["a", "k"]).await?, [value("own"), value("1")]);
        check(&sent, &["BatchGet"], |at, context| {
            at == follower && context.stale_read
        });
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn only_pessimistic_transactions_write_after_reads_that_may_miss_a_commit() {
    type Switch = fn(&Transaction, bool);
    let read_committed: Switch = |txn, on| match on {
        true => txn.set_isolation(Isolation::ReadCommitted),
        false => txn.set_isolation(Isolation::Snapshot),
    };
    for switch in [Transaction::set_stale_read as Switch, read_committed] {
        calm(&[]).run(async move |sim| {
            let client = sim.client().await?;
            let begin = async |options| {
                let txn = client.begin_with(options).await?;
                switch(&txn, true);
                Ok::<_, Error>(txn)
            };
            for read in 0..3 {
                let txn = begin(TransactionOptions::optimistic()).await?;
                match read {
                    0 => drop(txn.get("k").await?),
                    1 => drop(txn.batch_get(["k"]).await?),
                    _ => drop(txn.scan(..).into_vec().await?),
                }
                switch(&txn, false);
                txn.put("k", "1").await?;
                let error = txn.commit().await.unwrap_err();
                assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
                assert_eq!(sim.cluster().get("k"), None);
            }
            let read_only = begin(TransactionOptions::optimistic()).await?;
            read_only.get("k").await?;
            assert_eq!(read_only.commit().await?.commit_ts, None);

            let only_own = begin(TransactionOptions::optimistic()).await?;
            only_own.put("k", "1").await?;
            assert_eq!(only_own.get("k").await?, value("1"));
            assert_eq!(only_own.batch_get(["k"]).await?, [value("1")]);
            only_own.commit().await?;

            let pipelined = begin(TransactionOptions::pipelined()).await?;
            let error = pipelined.get("k").await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");

            let pessimistic = begin(TransactionOptions::pessimistic()).await?;
            assert_eq!(pessimistic.get("k").await?, value("1"));
            pessimistic.put("a", "1").await?;
            pessimistic.commit().await?;
            Ok(())
        });
    }
}

#[test]
fn read_committed_check_reports_a_newer_version() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.set_isolation(Isolation::ReadCommittedCheck);
        put(&client, "1").await?;
        match txn.get("k").await {
            Err(Error::WriteConflict(conflict)) => {
                assert_eq!(conflict.reason, ConflictReason::ReadCommittedCheck);
            }
            other => panic!("{other:?}"),
        }
        move_to_now(&client, &txn).await?;
        assert_eq!(txn.get("k").await?, value("1"));
        Ok(())
    });
}

#[test]
fn own_writes_have_no_commit_timestamp() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let committed = writing(&client, &["a", "b", "c"]).await?.commit().await?;
        let stored = Some(("1".into(), committed.commit_ts));
        let txn = client.begin().await?;
        txn.put("a", "2").await?;
        txn.delete("b").await?;
        // Cached without its timestamp.
        txn.get("c").await?;
        let expected = [Some(("2".into(), None)), None, stored.clone(), None, stored];
        let keys = ["a", "b", "c", "d", "c"];
        assert_eq!(txn.batch_get_with_commit_ts(keys).await?, expected);
        for (key, expected) in keys.into_iter().zip(expected) {
            assert_eq!(txn.get_with_commit_ts(key).await?, expected);
        }
        Ok(())
    });
}

#[test]
fn moving_the_timestamp_drops_cached_values_and_keeps_earlier_views() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        put(&client, "1").await?;
        let txn = client.begin_pessimistic().await?;
        let start_ts = txn.start_timestamp();
        txn.put("own", "x").await?;
        assert_eq!(txn.batch_get(["a", "k"]).await?, [None, value("1")]);
        let (snapshot, scan) = (txn.snapshot(), txn.scan("a".."l"));
        writing(&client, &["a"]).await?.commit().await?;
        put(&client, "2").await?;

        let now = move_to_now(&client, &txn).await?;
        assert_eq!(
            (txn.start_timestamp(), txn.read_timestamp()),
            (start_ts, now)
        );
        assert_eq!(txn.snapshot().timestamp(), now);
        let found = txn.batch_get(["a", "k", "own"]).await?;
        assert_eq!(found, [value("1"), value("2"), value("x")]);
        assert_eq!(txn.scan(..).count().await?, 3);
        assert_eq!(snapshot.get("k").await?, value("1"));
        assert_eq!(scan.into_vec().await?, [KvPair::new("k", "1")]);

        txn.set_read_timestamp(start_ts)?;
        assert_eq!(txn.get("k").await?, value("1"));
        assert!(txn.commit().await?.commit_ts > Some(now));
        Ok(())
    });
}

/// (client-go: TestResetSnapshotTS)
#[test]
fn a_lock_that_was_bypassed_is_checked_again_at_a_later_timestamp() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        sim.cluster().put("a", "0");
        sim.cluster().put("z", "0");
        let writer = writing(&client, &["a", "z"]).await?;
        let txn = client.begin().await?;
        fail_once(&sim, "Commit", Failure::Delay(Duration::from_millis(500)));
        let commit = sim.spawn(writer.commit());
        until_locked(&sim, "z").await;
        assert_eq!(txn.get("z").await?, value("0"));
        // The secondary key stays locked after the commit.
        let delay = Failure::Delay(Duration::from_secs(5));
        fail_for_key(&sim, "Commit", "z", delay);
        txn.set_read_timestamp(commit.await?.commit_ts.expect("it has written"))?;
        assert!(crate::lock_on(&sim, "z").is_some());
        assert_eq!(txn.get("z").await?, value("1"));
        Ok(())
    });
}

#[test]
fn an_optimistic_commit_conflicts_with_a_version_that_it_has_read() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin().await?;
        put(&client, "1").await?;
        move_to_now(&client, &txn).await?;
        assert_eq!(txn.get("k").await?, value("1"));
        txn.put("k", "2").await?;
        assert!(txn.commit().await.unwrap_err().is_conflict());
        Ok(())
    });
}

/// The store of the written key has not seen the read, so its `max_ts` does not order the commit.
#[test]
fn a_causal_commit_is_above_the_versions_that_it_has_read() {
    calm(&["j"]).run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
        while sim.with_cluster(|it, _| leader_of(it, "a").0 == leader_of(it, "k").0) {
            assert!(sim.cluster().move_leader_of("k"));
        }
        sim.sleep(Duration::from_secs(1)).await;
        let options = TransactionOptions::optimistic().causal_consistency(true);
        let txn = client.begin_with(options).await?;
        let written_at = put(&client, "1").await?;
        move_to_now(&client, &txn).await?;
        assert_eq!(txn.get("k").await?, value("1"));
        txn.set_read_timestamp(txn.start_timestamp())?;
        txn.put("a", "copy of k").await?;
        let before = record.timestamp_count();
        assert!(txn.commit().await?.commit_ts > Some(written_at));
        assert!(record.timestamp_count() > before);
        Ok(())
    });
}

#[test]
fn unsafe_read_timestamps_are_refused() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin().await?;
        let start_ts = txn.start_timestamp();
        for read_ts in [Timestamp::ZERO, start_ts.previous(), Timestamp::MAX] {
            let error = txn.set_read_timestamp(read_ts).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
            assert_eq!(txn.read_timestamp(), start_ts);
        }
        let future = Timestamp::new(start_ts.physical_ms() + 60_000, 0);
        txn.set_read_timestamp(future)?;
        let error = txn.get("k").await.unwrap_err();
        assert!(error.to_string().contains("in the future"), "{error}");
        txn.put("k", "1").await?;
        assert!(txn.commit().await?.commit_ts < Some(future));
        Ok(())
    });
}

#[test]
fn the_timestamp_of_a_stale_or_read_committed_read_is_refused_as_for_update_ts() {
    for is_stale in [false, true] {
        calm(&["m"]).run(async move |sim| {
            let client = sim.client().await?;
            sim.cluster().put("x", "0");
            let mut delay = Some(Failure::Delay(Duration::from_secs(1)));
            add_rule(&sim, move |request| {
                let is_secondary = request.is("Commit") && request.keys == ["x".into()];
                delay.take_if(|_| is_secondary)
            });
            writing(&client, &["a", "x"]).await?.commit().await?;
            let txn = client.begin_pessimistic().await?;
            txn.set_stale_read(is_stale);
            if is_stale {
                txn.get("x").await?;
            } else {
                txn.set_isolation(Isolation::ReadCommitted);
                assert_eq!(txn.get("x").await?, value("0"), "it misses the commit");
            }
            txn.set_stale_read(false);
            txn.set_isolation(Isolation::Snapshot);
            sim.sleep(Duration::from_secs(2)).await;
            let lock = || txn.lock_keys(["x"]).for_update_ts(txn.read_timestamp());
            let error = lock().await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");

            move_to_now(&client, &txn).await?;
            assert_eq!(txn.get("x").await?, value("1"));
            lock().await?;
            txn.put("x", "2").await?;
            txn.commit().await?;
            Ok(())
        });
    }
}
