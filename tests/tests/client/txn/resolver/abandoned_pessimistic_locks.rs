//! Pessimistic locks that clients have left behind or lost, and locks that block each other.

use std::time::Duration;

use bytes::Bytes;
use tikv_core::stats::Stats;
use tikv_core::wire::Command;
use tikv_core::{Error, Lock, Result, Timestamp, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_proto::kvrpcpb;

use crate::txn::resolver::abandoned_locks::{prewrite, send};
use crate::{
    Requests, WAY, add_rule, calm, fail_for_key, keep_busy, lock_on, take_prewrites, two_phase,
    until_locked, writing,
};

const MS: Duration = Duration::from_millis(1);
/// Longer than any test here takes.
const LONG_MS: u64 = 600_000;

/// Locks keys of one region for a transaction. Nothing keeps the locks alive.
async fn lock<K: AsRef<str>>(
    client: &TransactionClient,
    start_ts: Timestamp,
    primary: &'static str,
    keys: &[K],
    lock_ttl: u64,
) -> Result<()> {
    let mutation = |key: &K| kvrpcpb::Mutation {
        op: kvrpcpb::Op::PessimisticLock.into(),
        key: Bytes::copy_from_slice(key.as_ref().as_bytes()),
        ..Default::default()
    };
    let request = kvrpcpb::PessimisticLockRequest {
        mutations: keys.iter().map(mutation).collect(),
        primary_lock: primary.into(),
        start_version: start_ts.as_u64(),
        for_update_ts: start_ts.as_u64(),
        min_commit_ts: start_ts.as_u64() + 1,
        lock_ttl,
        ..Default::default()
    };
    let reply = client.send(request).to_key(keys[0].as_ref()).await?.message;
    assert!(reply.errors.is_empty(), "{reply:?}");
    Ok(())
}

/// Whether nobody holds a lock on a key.
async fn is_free(client: &TransactionClient, key: &'static str) -> Result<bool> {
    let txn = client.begin_pessimistic().await?;
    let locked = txn.lock_keys([key]).no_wait().await;
    txn.rollback().await?;
    match locked {
        Ok(_) => Ok(true),
        Err(Error::Locked(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Each of two transactions locks a key that the other one needs, too.
// client-go: testCommitterSuite/TestCommitDeadLock
#[test]
fn commit_dead_lock() {
    // Both have the same primary, or each has locked its own.
    commit_against_each_other(&["a", "z"]);
    commit_against_each_other(&["0", "a", "z"]);
}

fn commit_against_each_other(second_keys: &[&str]) {
    calm(&["1", "m"]).run(async |sim| {
        let client = sim.client().await?;
        let first = writing(&client, &["a", "z"]).await?;
        let second = writing(&client, second_keys).await?;
        let late = [
            (first.start_timestamp(), "z"),
            (second.start_timestamp(), "a"),
        ];
        add_rule(&sim, move |request| {
            let Command::Prewrite(prewrite) = &request.message else {
                return None;
            };
            let key = &prewrite.mutations[0].key;
            let is_late = late
                .iter()
                .any(|(start_ts, late)| start_ts.as_u64() == prewrite.start_version && key == late);
            (is_late && !prewrite.context.as_ref()?.is_retry_request)
                .then_some(Failure::Delay(50 * MS))
        });
        let began = sim.now();
        let commits = [first, second].map(|txn| sim.spawn(txn.commit()));
        let mut failed = Vec::new();
        let blocked = [until_locked(&sim, "a").await, until_locked(&sim, "z").await];
        assert_ne!(blocked[0].start_ts, blocked[1].start_ts);
        assert_eq!(blocked[1].primary, second_keys[0]);
        for commit in commits {
            failed.extend(commit.await.err());
        }
        assert!(
            matches!(&failed[..], [Error::WriteConflict(_)]),
            "{failed:?}"
        );
        assert!(sim.now() - began < Duration::from_secs(1));
        Ok(())
    });
}

/// The client of a transaction has crashed, and its primary has expired. That does not forbid the
/// transaction to go on, so a lock that it takes again stays.
// client-go: testCommitterSuite/TestPkNotFound
#[test]
fn pk_not_found() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        lock(&client, start_ts, "k1", &["k1", "k2", "k3"], 100).await?;
        sim.sleep(Duration::from_secs(3)).await;
        let old = Lock::from(kvrpcpb::LockInfo {
            key: "k3".into(),
            primary_lock: "k1".into(),
            lock_version: start_ts.as_u64(),
            lock_for_update_ts: start_ts.as_u64(),
            lock_type: kvrpcpb::Op::PessimisticLock.into(),
            lock_ttl: 100,
            ..Default::default()
        });
        // The first check removes the expired primary, and the next one finds nothing to do.
        // Neither leaves a rollback record.
        let assert_open = async |lock: &Lock| -> Result<()> {
            assert_eq!(
                client.locks().status(lock).await?,
                tikv_core::TxnStatus::Open
            );
            assert!(lock_on(&sim, "k1").is_none());
            let all = Bytes::new();
            let records =
                sim.with_cluster(|cluster, _| cluster.engine().histories(&all, &all).count());
            assert_eq!(records, 0);
            Ok(())
        };
        assert_open(&old).await?;
        assert_open(&old).await?;
        let began = sim.now();
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["k2"]).await?;
        // TiKV waits for a second at most.
        assert!(sim.now() - began < Duration::from_millis(1_200));

        let later = client.current_timestamp().await?;
        let again = kvrpcpb::PessimisticLockRequest {
            mutations: vec![kvrpcpb::Mutation {
                op: kvrpcpb::Op::PessimisticLock.into(),
                key: "k3".into(),
                ..Default::default()
            }],
            primary_lock: "k1".into(),
            start_version: start_ts.as_u64(),
            for_update_ts: later.as_u64(),
            lock_ttl: 10_000,
            ..Default::default()
        };
        let reply = client.send(again).to_key("k3").await?.message;
        assert!(reply.errors.is_empty(), "{reply:?}");
        // Somebody who has met the lock before removes no more than that.
        client
            .locks()
            .resolve_for_read(later, [old.clone()])
            .await?;
        sim.sleep(Duration::from_secs(1)).await;
        assert!(lock_on(&sim, "k3").is_some());
        assert!(!is_free(&client, "k3").await?);
        sim.sleep(Duration::from_secs(10)).await;
        assert!(is_free(&client, "k3").await?);
        assert_open(&old).await?;
        Ok(())
    });
}

/// Of a transaction that is about to be prewritten, the primary has only a pessimistic lock.
// client-go: testCommitterSuite/TestPushPessimisticLock
#[test]
fn push_pessimistic_lock() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        let options = TransactionOptions::pessimistic().async_commit(false);
        let txn = client.begin_with(options).await?;
        txn.lock_keys(["a", "b"]).await?;
        txn.put("b", "v2").await?;
        keep_busy(&sim, "a", "Prewrite", u32::MAX);
        let _commit = sim.spawn(txn.commit());
        sim.sleep(10 * WAY).await;
        for (key, is_pessimistic) in [("a", true), ("b", false)] {
            let lock = lock_on(&sim, key).expect("it is locked");
            assert_eq!(
                (lock.is_pessimistic(), lock.primary),
                (is_pessimistic, "a".into())
            );
        }
        let snapshot = client.snapshot().await?;
        let began = sim.now();
        assert_eq!(snapshot.get("b").await?, None);
        assert!(sim.now() - began < 500 * MS);
        let primary = lock_on(&sim, "a").expect("it is still locked");
        assert!(primary.is_pessimistic());
        assert!(primary.min_commit_ts > snapshot.timestamp().as_u64());
        Ok(())
    });
}

/// What removes all locks of a large transaction from a region also removes the pessimistic ones.
// client-go: testCommitterSuite/TestResolveMixed
#[test]
fn resolve_mixed() {
    calm(&["n"]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        let keys: Vec<String> = (0..600).map(|n| format!("z{n:03}")).collect();
        let mut left = prewrite(start_ts, "absent", &keys);
        (left.txn_size, left.lock_ttl) = (keys.len() as u64, 100);
        send(&client, left).await?;
        lock(&client, start_ts, "absent", &["pessimistic"], LONG_MS).await?;
        for (key, is_pessimistic) in [("pessimistic", true), ("z000", false)] {
            let lock = lock_on(&sim, key).expect("it is locked");
            assert_eq!(
                (lock.is_pessimistic(), lock.primary),
                (is_pessimistic, "absent".into())
            );
        }
        // The old leader had the pessimistic lock in memory only, and now writes it down.
        assert!(sim.cluster().move_leader_of("pessimistic"));
        sim.sleep(Duration::from_secs(3)).await;
        crate::writing(&client, &["z000"]).await?.commit().await?;
        assert!(lock_on(&sim, "z599").is_none());
        assert!(lock_on(&sim, "pessimistic").is_none());
        assert!(is_free(&client, "pessimistic").await?);
        Ok(())
    });
}

/// A write that was not locked first meets the lock when the transaction commits.
// client-go: testAsyncCommitSuite/TestPessimisticTxnResolveAsyncCommitLock
#[test]
fn pessimistic_txn_resolve_async_commit_lock() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        let mut left = prewrite(start_ts, "k", &["k"]);
        (left.use_async_commit, left.lock_ttl) = (true, 3_000);
        assert!(send(&client, left).await?.min_commit_ts > 0);
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["k1"]).await?;
        txn.buffer().put(b"k", b"new")?;
        txn.commit().await?;
        let found = client.snapshot().await?.get("k").await?;
        assert_eq!(found.as_deref(), Some(&b"new"[..]));
        Ok(())
    });
}

/// The time for the whole call also bounds the wait for a lock.
// client-go: testLockWithTiKVSuite/TestPessimisticLockMaxExecutionTime
#[test]
fn pessimistic_lock_max_execution_time() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let held = client.begin_pessimistic().await?;
        held.lock_keys(["k1"]).await?;
        // A wait ends a little before the deadline, so that the caller gets TiKV's response.
        for (lock_timeout, timeout, expected) in [
            (800, 0, 0..1),
            (800, 200, 191..201),
            (150, 600, 150..251),
            (900, 1_200, 900..1_001),
            (0, 600, 0..51),
        ] {
            let txn = client.begin_pessimistic().await?;
            txn.set_timeout(timeout * MS);
            let began = sim.now();
            let locked = txn.lock_keys(["k1"]).lock_timeout(lock_timeout * MS).await;
            let took = (sim.now() - began).as_millis();
            assert!(expected.contains(&took), "{lock_timeout} {timeout}: {took}");
            match locked {
                Err(Error::DeadlineExceeded(_)) if timeout < lock_timeout => {}
                Err(Error::Locked(_)) if timeout > lock_timeout => {}
                other => panic!("{lock_timeout} {timeout}: {other:?}"),
            }
            txn.set_timeout(100 * MS);
            txn.lock_keys(["k2"]).await?;
            txn.rollback().await?;
        }
        // Nobody asks after the holder of a lock for which there is no time left.
        let asked = seen.count("CheckTxnStatus");
        let txn = client.begin_pessimistic().await?;
        txn.set_timeout(2 * WAY);
        assert!(txn.lock_keys(["k1"]).await.is_err());
        assert_eq!(seen.count("CheckTxnStatus"), asked);
        sim.sleep(Duration::from_secs(1)).await;
        assert_eq!(seen.count("CheckTxnStatus"), asked);
        // Nor if the response comes 50 ms after the deadline. The delay replaces the wait in TiKV.
        let txn = client.begin_pessimistic().await?;
        crate::fail_once(&sim, "PessimisticLock", Failure::Delay(250 * MS));
        txn.set_timeout(200 * MS);
        let began = sim.now();
        let locked = txn.lock_keys(["k1"]).lock_timeout(800 * MS).await;
        assert!(
            matches!(locked, Err(Error::DeadlineExceeded(_))),
            "{locked:?}"
        );
        assert_eq!(sim.now() - began, 200 * MS);
        sim.sleep(Duration::from_secs(1)).await;
        assert_eq!(seen.count("CheckTxnStatus"), asked);
        txn.set_timeout(Duration::from_secs(1));
        txn.rollback().await?;
        held.rollback().await?;
        Ok(())
    });
}

/// The pessimistic locks of a transaction in a region are removed by one request, however many
/// there are. What it has prewritten stays.
// client-go: testLockWithTiKVSuite/TestPessimisticRollbackWithRead
#[test]
fn pessimistic_rollback_with_read() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        lock(&client, start_ts, "a1", &["a1", "a2", "a3"], 10).await?;
        assert!(
            ["a1", "a2", "a3"]
                .iter()
                .all(|key| lock_on(&sim, key).is_some())
        );
        let mut scan = client.locks().scan("a3"..);
        let last = scan.try_next().await?.expect("it is locked");
        let writer = client.current_timestamp().await?;
        assert_eq!(
            client.locks().resolve_for_write(writer, [last]).await?,
            None
        );
        assert_eq!(client.locks().scan(..).try_next().await?, None);
        assert_eq!(seen.count("PessimisticRollback"), 1);

        let start_ts = client.current_timestamp().await?;
        let keys = |odd| {
            (0..600)
                .filter(move |n| n % 2 == odd)
                .map(|n| format!("k{n:03}"))
        };
        let (locked, written): (Vec<_>, Vec<_>) = (keys(0).collect(), keys(1).collect());
        lock(&client, start_ts, "k000", &locked, 100).await?;
        let mut left = prewrite(start_ts, "k000", &written);
        left.txn_size = 600;
        send(&client, left).await?;
        sim.sleep(Duration::from_secs(3)).await;
        crate::writing(&client, &["k002"]).await?.commit().await?;
        assert_eq!(seen.count("PessimisticRollback"), 2);
        assert!(locked.iter().all(|key| lock_on(&sim, key).is_none()));
        assert!(written.iter().all(|key| lock_on(&sim, key).is_some()));
        Ok(())
    });
}

/// The lock of a transaction is lost, the key is written by another one, and then a late copy of
/// the request locks it again. The first transaction must not overwrite what it has not seen.
// client-go: testLockWithTiKVSuite/TestPrewriteCheckForUpdateTS
#[test]
fn prewrite_check_for_update_ts() {
    let plain = || {
        TransactionOptions::pessimistic()
            .async_commit(false)
            .one_pc(false)
    };
    for options in [
        plain(),
        plain().async_commit(true),
        plain().async_commit(true).one_pc(true),
        plain().async_commit(true).causal_consistency(true),
    ] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let requests = Requests::record(&sim);
            let txn = client.begin_with(options.clone()).await?;
            let statement = txn.fair_locking()?;
            for key in ["k1", "k2", "k3"] {
                txn.lock_keys([key]).await?;
            }
            statement.finish().await?;
            txn.put("k1", "first").await?;
            let mut locks = requests.select(|request| match &request.message {
                Command::PessimisticLock(lock) => Some(lock.clone()),
                _ => None,
            });
            let mut late = locks.remove(0);
            late.context = None;
            let rollback = kvrpcpb::PessimisticRollbackRequest {
                start_version: txn.start_timestamp().as_u64(),
                for_update_ts: u64::MAX,
                keys: vec!["k1".into()],
                ..Default::default()
            };
            client.send(rollback).to_key("k1").await?;
            assert!(is_free(&client, "k1").await?);
            let other = client.begin_with(two_phase()).await?;
            other.put("k1", "other").await?;
            let committed = other.commit().await?.commit_ts.expect("it has written");
            let reply = client.send(late).to_key("k1").await?.message;
            assert_eq!(reply.results[0].locked_with_conflict_ts, committed.as_u64());

            let error = txn.commit().await.unwrap_err();
            assert!(matches!(error, Error::Restart { .. }), "{error:?}");
            assert!(
                error.to_string().contains("PessimisticLockNotFound"),
                "{error}"
            );
            let found = client.snapshot_at(committed).get("k1").await?;
            assert_eq!(found.as_deref(), Some(&b"other"[..]));
            let before = client.snapshot_at((committed.as_u64() - 1).into());
            assert_eq!(before.get("k1").await?, None);

            // What the transaction has seen does not stop it, although it began before.
            let txn = client.begin_with(options.clone()).await?;
            client
                .transact(async |other| other.put("k2", "other").await)
                .await?;
            let statement = txn.fair_locking()?;
            txn.lock_keys(["k2"]).await?;
            txn.lock_keys(["k3"]).await?;
            let now = client.current_timestamp().await?;
            txn.lock_keys(["k4"]).for_update_ts(now).await?;
            statement.finish().await?;
            txn.batch_put([("k2", "first"), ("k3", "first")]).await?;
            let commit_ts = txn.commit().await?.commit_ts.expect("it has written");
            let at = async |ts: u64| {
                let found = client
                    .snapshot_at(ts.into())
                    .batch_get(["k2", "k3"])
                    .await?;
                let found = found
                    .into_iter()
                    .map(|value| value.map(|value| value.to_vec()));
                Ok::<_, Error>(found.collect::<Vec<_>>())
            };
            let first = Some(b"first".to_vec());
            assert_eq!(at(commit_ts.as_u64()).await?, [first.clone(), first]);
            let other = Some(b"other".to_vec());
            assert_eq!(at(commit_ts.as_u64() - 1).await?, [other, None]);
            Ok(())
        });
    }
}

/// One region is prewritten before the other one finds that its lock is lost.
#[test]
fn a_failed_commit_leaves_neither_pessimistic_nor_prewritten_locks() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.batch_put([("a", "1"), ("z", "1")]).await?;
        let rollback = kvrpcpb::PessimisticRollbackRequest {
            start_version: txn.start_timestamp().as_u64(),
            for_update_ts: u64::MAX,
            keys: vec!["z".into()],
            ..Default::default()
        };
        client.send(rollback).to_key("z").await?;
        writing(&client, &["z"]).await?.commit().await?;
        fail_for_key(&sim, "Prewrite", "z", Failure::Delay(100 * MS));
        let commit = sim.spawn(txn.commit());
        sim.sleep(50 * MS).await;
        assert!(lock_on(&sim, "a").is_some_and(|lock| !lock.is_pessimistic()));
        let error = commit.await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
        sim.sleep(Duration::from_secs(1)).await;
        assert_eq!((lock_on(&sim, "a"), lock_on(&sim, "z")), (None, None));
        Ok(())
    });
}

/// A transaction commits after all that it has seen.
// client-go: TestSetMinCommitTSInAsyncCommit
#[test]
fn set_min_commit_ts_in_async_commit() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let requests = Requests::record(&sim);
        let least = || {
            let prewrites = take_prewrites(&requests);
            assert!(prewrites.iter().all(|it| it.use_async_commit));
            prewrites.last().expect("it has committed").min_commit_ts
        };
        let plain = || TransactionOptions::optimistic().one_pc(false);
        let txn = client.begin_with(plain().causal_consistency(true)).await?;
        let start_ts = txn.start_timestamp().as_u64();
        txn.put("k", "v").await?;
        txn.commit().await?;
        assert_eq!(least(), start_ts + 1);

        let options = TransactionOptions::pessimistic().one_pc(false);
        let txn = client.begin_with(options.causal_consistency(true)).await?;
        sim.sleep(5 * MS).await;
        let locked_at = client.current_timestamp().await?;
        txn.lock_keys(["k"]).for_update_ts(locked_at).await?;
        txn.put("k", "v").await?;
        txn.commit().await?;
        assert_eq!(least(), locked_at.as_u64() + 1);

        // Without causal consistency, also after all commits that were acknowledged before.
        let txn = client.begin_with(plain()).await?;
        txn.put("k", "v").await?;
        // PD's clock stands still, so the commit's own timestamp is the next one.
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().jump_tso(now_ms + 500));
        let before = client.current_timestamp().await?;
        txn.commit().await?;
        assert_eq!(least(), before.next().as_u64() + 1);
        Ok(())
    });
}

/// What lock calls have cost is summed up, also the pauses and the locks in their way.
// client-go: TestLockKeysDetailsMerge
#[test]
fn lock_statistics_include_backoffs_and_resolved_locks() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        lock(&client, start_ts, "b", &["b"], 10).await?;
        sim.sleep(Duration::from_secs(3)).await;
        let stats = Stats::new();
        let txn = client.with_stats(&stats).begin_pessimistic().await?;
        txn.lock_keys(["a", "z"]).await?;
        let first = stats.report();
        assert_eq!(first.commands["PessimisticLock"].count, 2);
        assert_eq!((first.backoffs.len(), first.resolved_locks.count), (0, 0));
        // One request is refused, and one meets the lock.
        keep_busy(&sim, "b", "PessimisticLock", 1);
        txn.lock_keys(["b"]).await?;
        let both = stats.report();
        assert_eq!(both.commands["PessimisticLock"].count, 5);
        assert!(both.commands["PessimisticLock"].time > first.commands["PessimisticLock"].time);
        assert_eq!((both.backoffs.len(), both.resolved_locks.count), (1, 1));
        Ok(())
    });
}

#[test]
fn a_lost_lock_after_an_undetermined_prewrite_is_a_definite_failure() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("k", "1").await?;
        let rollback = kvrpcpb::PessimisticRollbackRequest {
            start_version: txn.start_timestamp().as_u64(),
            for_update_ts: u64::MAX,
            keys: vec!["k".into()],
            ..Default::default()
        };
        client.send(rollback).to_key("k").await?;
        writing(&client, &["k"]).await?.commit().await?;
        sim.cluster().fail_next("k", Failure::StaleCommand);
        let error = txn.commit().await.unwrap_err();
        assert!(!error.is_undetermined(), "{error}");
        Ok(())
    });
}

#[test]
fn removing_a_lock_of_a_failed_call_keeps_later_locks() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let (txn, holder) = (
            client.begin_pessimistic().await?,
            client.begin_pessimistic().await?,
        );
        holder.lock_keys(["a"]).await?;
        assert!(txn.lock_keys(["a", "b"]).no_wait().await.is_err());
        holder.rollback().await?;
        txn.put("x", "1").await?;
        // As if a request of the failed call had arrived late.
        lock(&client, txn.start_timestamp(), "a", &["b"], 100).await?;
        sim.sleep(Duration::from_secs(3)).await;
        assert!(is_free(&client, "b").await?);
        assert!(lock_on(&sim, "x").is_some());
        Ok(())
    });
}

#[test]
fn removing_a_lock_of_a_dropped_statement_keeps_later_locks() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for is_in_statement in [false, true] {
            let txn = client.begin_pessimistic().await?;
            let statement = txn.fair_locking()?;
            txn.lock_keys(["a"]).await?;
            txn.lock_keys(["b"]).await?;
            drop(statement);
            let _next = is_in_statement.then(|| txn.fair_locking()).transpose()?;
            txn.lock_keys(["c"]).await?;
            txn.lock_keys(["a"]).await?;
            // As if the removal of this lock had failed.
            lock(&client, txn.start_timestamp(), "a", &["b"], 100).await?;
            sim.sleep(Duration::from_secs(3)).await;
            assert!(is_free(&client, "b").await?);
            assert!(lock_on(&sim, "c").is_some() && lock_on(&sim, "a").is_some());
        }
        Ok(())
    });
}
