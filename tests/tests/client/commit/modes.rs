//! Commits by prewrites: with async commit, and in one phase.

use std::time::Duration;

use tikv_core::wire::Command;
use tikv_core::{
    CommitMode, Committed, Error, ErrorKind, KeyRange, Result, Timestamp, TransactionClient,
    TransactionOptions, TxnStatus,
};
use tikv_mock::Failure;
use tikv_mock::cluster::inject::InjectedError;
use tikv_mock::sim::Sim;
use tikv_proto::{errorpb, kvrpcpb};

use crate::txn::gc::safe_point::collect_garbage;
use crate::{
    Requests, WAY, add_rule, calm, fail_once, keep_busy, leader_of, lock_on, split_at, two_phase,
    until_locked,
};

fn async_commit() -> TransactionOptions {
    two_phase().async_commit(true)
}

fn one_pc() -> TransactionOptions {
    two_phase().one_pc(true)
}

async fn commit(
    client: &TransactionClient,
    options: TransactionOptions,
    writes: &[(&'static str, &'static str)],
) -> Result<Committed> {
    let txn = client.begin_with(options).await?;
    for (key, value) in writes {
        txn.put(*key, *value).await?;
    }
    let start_ts = txn.start_timestamp();
    let committed = txn.commit().await?;
    assert!(committed.commit_ts > Some(start_ts));
    Ok(committed)
}

async fn assert_value(client: &TransactionClient, at: Timestamp, key: &str, value: Option<&str>) {
    let found = client.snapshot_at(at).get(key.to_owned()).await;
    let found = found.expect("it can be read");
    assert_eq!(found.as_deref(), value.map(str::as_bytes), "{key} at {at}");
}

fn before(ts: Timestamp) -> Timestamp {
    Timestamp::from(ts.as_u64() - 1)
}

/// Refuses requests, and leaves open whether they were executed.
fn lose(sim: &Sim, command: &'static str, times: u32) {
    sim.with_cluster(|cluster, _| {
        cluster.inject_region_error(InjectedError {
            command: Some(command),
            times,
            ..InjectedError::once(errorpb::Error {
                undetermined_result: Some(Default::default()),
                ..Default::default()
            })
        });
    });
}

/// A read by another client whose clock is wrong. Its store no longer commits before that version.
fn read_in_the_future(sim: &Sim, key: &'static str) {
    sim.with_cluster(|cluster, now_ms| {
        let (store, context) = leader_of(cluster, key);
        let request = kvrpcpb::GetRequest {
            context: Some(Box::new(context)),
            key: key.into(),
            version: Timestamp::new(now_ms + 5_000, 0).as_u64(),
            ..Default::default()
        };
        let reply = cluster.kv_get(now_ms, store, request);
        assert!(reply.not_found, "{reply:?}");
    });
}

#[test]
fn each_mode_takes_its_round_trips() {
    // One to PD and one for the prewrites; for two phases, one more for the commit.
    for (options, mode, round_trips) in [
        (two_phase(), CommitMode::TwoPhase, 3),
        (async_commit(), CommitMode::Async, 2),
        (
            async_commit().causal_consistency(true),
            CommitMode::Async,
            1,
        ),
        // Of two regions, no request holds all keys.
        (one_pc(), CommitMode::TwoPhase, 3),
        (TransactionOptions::optimistic(), CommitMode::Async, 2),
    ] {
        calm(&["b"]).run(async move |sim| {
            let client = sim.client().await?;
            client.snapshot().await?.batch_get(["a", "b"]).await?;
            let txn = client.begin_with(options).await?;
            txn.put("a", "1").await?;
            txn.put("b", "1").await?;
            let began = sim.now();
            assert_eq!(txn.commit().await?.mode, mode);
            assert_eq!(sim.now() - began, WAY * 2 * round_trips, "{mode:?}");
            sim.sleep(Duration::from_secs(1)).await;
            assert!(lock_on(&sim, "a").is_none() && lock_on(&sim, "b").is_none());
            Ok(())
        });
    }
}

// client-go: testOnePCSuite/Test1PC
#[test]
fn one_pc_test() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let first = commit(&client, one_pc(), &[("k1", "v1")]).await?;
        assert_eq!(first.mode, CommitMode::OnePhase);
        let plain = commit(&client, two_phase(), &[("k2", "v2")]).await?;
        assert_eq!(plain.mode, CommitMode::TwoPhase);
        assert!(plain.commit_ts > first.commit_ts);
        let commits = seen.count("Commit");

        let writes = [("k3", "v3"), ("k4", "v4"), ("k5", "v5")];
        let all = commit(&client, one_pc(), &writes).await?;
        assert_eq!(all.mode, CommitMode::OnePhase);
        let all = all.commit_ts.expect("it has written");
        for (key, value) in writes {
            assert_value(&client, all, key, Some(value)).await;
            assert_value(&client, before(all), key, None).await;
        }
        let again = commit(&client, one_pc(), &[("k5", "v5new")]).await?;
        assert_eq!(again.mode, CommitMode::OnePhase);
        let again = again.commit_ts.expect("it has written");
        assert_value(&client, again, "k5", Some("v5new")).await;
        assert_value(&client, before(again), "k5", Some("v5")).await;
        let rows = client.snapshot().await?.scan(..).into_vec().await?;
        let values: Vec<_> = rows.iter().map(|row| row.value().clone()).collect();
        assert_eq!(values, ["v1", "v2", "v3", "v4", "v5new"]);
        sim.sleep(Duration::from_secs(30)).await;
        assert_eq!(seen.count("TxnHeartBeat"), 0);
        assert_eq!(seen.count("Commit"), commits, "there is nothing left to do");
        Ok(())
    });
}

// client-go: testCommitterSuite/TestAsyncCommit
#[test]
fn async_commit_test() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let writes = [("tpk", "pkVal"), ("tk1", "k1Val")];
        let committed = commit(&client, async_commit(), &writes).await?;
        assert_eq!(committed.mode, CommitMode::Async);
        let reader = client.begin().await?;
        for (key, value) in writes {
            assert_eq!(reader.get(key).await?, Some(value.into()));
        }
        Ok(())
    });
}

/// A snapshot does not change because a transaction that began before it commits after it.
// client-go: testOnePCSuite/Test1PCIsolation
// client-go: testAsyncCommitSuite/TestRepeatableRead
#[test]
fn repeatable_read() {
    for (options, mode) in [
        (async_commit(), CommitMode::Async),
        (
            TransactionOptions::pessimistic().one_pc(false),
            CommitMode::Async,
        ),
        (one_pc(), CommitMode::OnePhase),
    ] {
        calm(&[]).run(async move |sim| {
            let client = sim.client().await?;
            commit(&client, options.clone(), &[("k", "v1")]).await?;
            let writer = client.begin_with(options.clone()).await?;
            assert_eq!(writer.get("k").await?, Some("v1".into()));
            writer.put("k", "v2").await?;
            // A commit timestamp that followed from the start alone would be below the reader's.
            for _ in 0..20 {
                client.current_timestamp().await?;
            }
            let reader = client.begin().await?;
            assert_eq!(reader.get("k").await?, Some("v1".into()));
            let committed = writer.commit().await?;
            assert_eq!(committed.mode, mode);
            assert_eq!(reader.get("k").await?, Some("v1".into()));
            // Not from what the reader has seen already.
            let start = reader.start_timestamp();
            assert_value(&client, start, "k", Some("v1")).await;
            reader.rollback().await?;
            let at = committed.commit_ts.expect("it has written");
            assert!(at > start);
            assert_value(&client, at, "k", Some("v2")).await;
            assert_value(&client, before(at), "k", Some("v1")).await;
            assert_eq!(client.begin().await?.get("k").await?, Some("v2".into()));
            Ok(())
        });
    }
}

// client-go: testOnePCSuite/Test1PCDisallowMultiRegion
#[test]
fn one_pc_disallow_multi_region() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let whole = commit(&client, one_pc(), &[("k0", "v0"), ("k3", "v3")]).await?;
        assert_eq!(whole.mode, CommitMode::OnePhase);
        // The client finds out from the refusal of its prewrite.
        split_at(&sim, &["k2"]);
        let parts = commit(&client, one_pc(), &[("k1", "v1"), ("k2", "v2")]).await?;
        assert_eq!(parts.mode, CommitMode::TwoPhase);
        let rows = client.snapshot().await?.scan(..).into_vec().await?;
        let values: Vec<_> = rows.iter().map(|row| row.value().clone()).collect();
        assert_eq!(values, ["v0", "v1", "v2", "v3"]);
        Ok(())
    });
}

/// A commit that begins after another one was acknowledged has the higher timestamp, also on other
/// keys.
// client-go: testOnePCSuite/Test1PCLinearizability
// client-go: testAsyncCommitSuite/TestAsyncCommitLinearizability
#[test]
fn linearizability() {
    for options in [two_phase(), async_commit(), one_pc()] {
        calm(&["b"]).run(async move |sim| {
            let (one, other) = (sim.client().await?, sim.client().await?);
            let first = one.begin_with(options.clone()).await?;
            let second = other.begin_with(options.clone()).await?;
            first.put("a", "a1").await?;
            second.put("b", "b1").await?;
            // Its commit timestamp is above this version.
            assert_eq!(one.snapshot().await?.get("b").await?, None);
            let second = second.commit().await?.commit_ts;
            let first = first.commit().await?.commit_ts;
            assert!(second < first, "{second:?} {first:?}");
            Ok(())
        });
    }
}

/// A prewrite is repeated, whatever became of the first one. Only without any answer the outcome is
/// open.
// client-go: testOnePCSuite/TestFailWithUndeterminedResult
// client-go: testAsyncCommitFailSuite/TestPrewriteFailWithUndeterminedResult
#[test]
fn prewrite_fail_with_undetermined_result() {
    for (options, is_undetermined) in [
        (async_commit(), true),
        (one_pc(), true),
        // Nothing is committed without the primary's commit.
        (two_phase(), false),
    ] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            // client-go reports the commit as undetermined after this one response.
            lose(&sim, "Prewrite", 1);
            commit(&client, options.clone(), &[("k", "v")]).await?;
            lose(&sim, "Prewrite", u32::MAX);
            let hasty = client.with_timeout(Duration::from_secs(1));
            let error = commit(&hasty, options, &[("k", "v")]).await.unwrap_err();
            assert_eq!(error.is_undetermined(), is_undetermined, "{error}");
            Ok(())
        });
    }
}

/// A prewrite is often undetermined because its region has moved. If the retry finds a conflict,
/// the caller must get that conflict.
#[test]
fn a_conflict_after_an_undetermined_prewrite_is_a_definite_failure() {
    for options in [async_commit(), one_pc()] {
        calm(&["b"]).run(async |sim| {
            let client = sim.client().await?;
            let late = client.begin_with(options.clone()).await?;
            late.put("a", "late").await?;
            let other = client.begin_with(two_phase()).await?;
            other.put("a", "other").await?;
            keep_busy(&sim, "a", "Commit", 3);
            let other = sim.spawn(other.commit());
            until_locked(&sim, "a").await;
            lose(&sim, "Prewrite", 1);
            let error = late.commit().await.unwrap_err();
            assert!(matches!(error, Error::WriteConflict(_)), "{error}");
            other.await?;
            assert_value(&client, Timestamp::MAX, "a", Some("other")).await;
            Ok(())
        });
    }
}

/// One store can't commit by prewrites, and the other one refuses the first. From then on, all
/// depends on the commit of the primary.
#[test]
fn a_lost_commit_after_a_fallback_is_undetermined() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?.with_timeout(Duration::from_secs(5));
        read_in_the_future(&sim, "a");
        keep_busy(&sim, "b", "Prewrite", 1);
        lose(&sim, "Commit", u32::MAX);
        let error = commit(&client, async_commit(), &[("a", "1"), ("b", "1")]).await;
        let error = error.unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        Ok(())
    });
}

/// The prewrites were executed, and their answers come too late.
#[test]
fn async_commit_context_cancel_causing_undetermined() {
    for options in [async_commit(), one_pc()] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let late = client.with_timeout(Duration::from_millis(500));
            client.regions().warm_up(..).await?;
            (1..=3).for_each(|store| sim.delay_replies(store, Duration::from_secs(1)));
            let error = commit(&late, options, &[("k", "v")]).await.unwrap_err();
            assert!(error.is_undetermined(), "{error}");
            (1..=3).for_each(|store| sim.delay_replies(store, Duration::ZERO));
            // The commit goes on without its caller.
            sim.sleep(Duration::from_secs(2)).await;
            assert!(lock_on(&sim, "k").is_none());
            assert_value(&client, Timestamp::MAX, "k", Some("v")).await;
            Ok(())
        });
    }
}

/// The answer to a one-phase commit is lost. When it is repeated, the deletion of the primary has
/// been collected as garbage, and only another key says that the transaction is committed.
#[test]
fn a_one_phase_commit_that_is_retried_after_gc_is_undetermined() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.snapshot().await?.get("a").await?;
        let txn = client.begin_with(one_pc()).await?;
        txn.delete("a").await?;
        txn.put("b", "1").await?;
        let commit = sim.spawn(txn.commit());
        // The prewrite is on its way, and its answer will be lost.
        sim.sleep(WAY * 2 + WAY / 2).await;
        (1..=3).for_each(|store| sim.partition_from_clients(store, Duration::from_secs(3)));
        sim.sleep(Duration::from_secs(1)).await;
        collect_garbage(&sim, client.current_timestamp().await?);
        read_in_the_future(&sim, "a");
        let error = commit.await.unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        Ok(())
    });
}

/// The answer to the prewrite is lost. Before it is repeated, others find its locks, and commit the
/// transaction.
#[test]
fn a_prewrite_may_be_repeated_after_others_have_committed_its_transaction() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.regions().warm_up(..).await?;
        fail_once(&sim, "Prewrite", Failure::LoseReply);
        fail_once(&sim, "Prewrite", Failure::ServerIsBusy);
        let txn = client.begin_with(async_commit()).await?;
        txn.put("k", "v").await?;
        let commit = sim.spawn(txn.commit());
        until_locked(&sim, "k").await;
        let others = sim.client().await?;
        others.locks().resolve(..).roll_back_open().await?;
        assert!(lock_on(&sim, "k").is_none());
        let at = commit.await?.commit_ts.expect("it has written");
        assert_value(&client, at, "k", Some("v")).await;
        Ok(())
    });
}

/// One prewrite has locked its key. The other one never will, so nothing is committed.
#[test]
fn async_commit_prewrite_cancelled() {
    calm(&["s"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(async_commit()).await?;
        txn.put("a", "a").await?;
        txn.put("z", "z").await?;
        commit(&client, one_pc(), &[("a", "other")]).await?;
        // The other prewrite is still in flight when the conflict is reported.
        sim.cluster().fail_next("z", Failure::Delay(5 * WAY));
        let error = txn.commit().await.unwrap_err();
        assert!(matches!(error, Error::WriteConflict(_)), "{error}");
        sim.sleep(Duration::from_secs(1)).await;
        assert!(lock_on(&sim, "z").is_none());
        assert_value(&client, Timestamp::MAX, "z", None).await;
        Ok(())
    });
}

/// The lock of a key in the way bounds the wait, and its owner does not decide whether this one
/// commits.
#[test]
fn a_timeout_at_the_lock_of_another_transaction_is_a_definite_failure() {
    for options in [async_commit(), one_pc()] {
        calm(&["b"]).run(async |sim| {
            let client = sim.client().await?;
            let owner = client.begin_with(two_phase()).await?;
            owner.put("a", "1").await?;
            keep_busy(&sim, "a", "Commit", u32::MAX);
            let _commit = sim.spawn(owner.commit());
            until_locked(&sim, "a").await;
            // Between two attempts: the answer of each says whether it was executed.
            let hasty = client.with_timeout(Duration::from_millis(530));
            let error = commit(&hasty, options, &[("a", "2")]).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
            Ok(())
        });
    }
}

/// The client is gone right after its prewrites. Its locks have committed the transaction.
// client-go: testAsyncCommitFailSuite/TestPointGetWithAsyncCommit
#[test]
fn point_get_with_async_commit() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        commit(&client, async_commit(), &[("a", "a"), ("b", "b")]).await?;
        assert_value(&client, Timestamp::MAX, "a", Some("a")).await;
        assert_value(&client, Timestamp::MAX, "b", Some("b")).await;
        let driver = sim.driver();
        let gone = sim.client_on(&driver).await?;
        for key in ["a", "b"] {
            keep_busy(&sim, key, "Commit", u32::MAX);
        }
        let committed = commit(&gone, async_commit(), &[("a", "v1"), ("b", "v2")]).await?;
        assert_eq!(committed.mode, CommitMode::Async);
        driver.crash();
        assert!(lock_on(&sim, "a").is_some() && lock_on(&sim, "b").is_some());
        assert_value(&client, Timestamp::MAX, "a", Some("v1")).await;
        assert_value(&client, Timestamp::MAX, "b", Some("v2")).await;
        // Those reads have not raised the stores' `max_ts` to their own version.
        let txn = client.begin_with(async_commit()).await?;
        assert_eq!(txn.get("a").await?, Some("v1".into()));
        assert_eq!(txn.get("b").await?, Some("v2".into()));
        txn.rollback().await?;
        let later = commit(&client, async_commit(), &[("a", "v3"), ("b", "v3")]).await?;
        assert_eq!(later.mode, CommitMode::Async);
        Ok(())
    });
}

/// Each region of a later transaction meets the locks of an earlier one, whose secondaries are
/// asked once.
#[test]
fn the_secondaries_of_an_abandoned_async_commit_are_checked_once() {
    let regions = calm(&["b", "c", "d"]);
    regions.run(async |sim| {
        let seen = Requests::record(&sim);
        let keys = ["a", "b", "c", "d"];
        let driver = sim.driver();
        let gone = sim.client_on(&driver).await?;
        for key in keys {
            keep_busy(&sim, key, "Commit", u32::MAX);
        }
        commit(&gone, async_commit(), &keys.map(|key| (key, "1"))).await?;
        driver.crash();
        sim.sleep(Duration::from_secs(10)).await;
        let client = sim.client().await?;
        commit(&client, async_commit(), &keys.map(|key| (key, "2"))).await?;
        assert_eq!(seen.count("CheckSecondaryLocks"), 3);
        Ok(())
    });
}

// client-go: testAsyncCommitFailSuite/TestSecondaryListInPrimaryLock
#[test]
fn secondary_list_in_primary_lock() {
    for keys in [
        &["a"][..],
        &["a", "b"],
        &["a", "b", "d"],
        &["a", "b", "h", "i", "u"],
        &["i", "a", "z", "u", "b"],
    ] {
        calm(&["h", "o", "u"]).run(async |sim| {
            let client = sim.client().await?;
            for key in keys {
                keep_busy(&sim, key, "Commit", u32::MAX);
            }
            let writes: Vec<_> = keys.iter().map(|key| (*key, "v")).collect();
            commit(&client, async_commit(), &writes).await?;
            let mut locks = client.locks().scan(KeyRange::prefix("a"));
            let primary = locks.try_next().await?.expect("it is not committed yet");
            assert_eq!(client.locks().status(&primary).await?, TxnStatus::Open);
            let mut keys = keys.to_vec();
            keys.sort_unstable();
            let lock = lock_on(&sim, "a").expect("it is not committed yet");
            let secondaries: Vec<_> = lock.secondaries.iter().map(|key| key.to_vec()).collect();
            let others: Vec<_> = keys[1..]
                .iter()
                .map(|key| key.as_bytes().to_vec())
                .collect();
            assert_eq!(secondaries, others);
            for key in &keys[1..] {
                let lock = lock_on(&sim, key).expect("it is not committed yet");
                assert!(lock.secondaries.is_empty());
            }
            Ok(())
        });
    }
}

/// A store that has served a read from the future can't commit at a timestamp that is soon enough.
#[test]
fn a_commit_above_its_max_commit_ts_falls_back_to_two_phases() {
    for options in [async_commit(), one_pc()] {
        calm(&["b"]).run(async |sim| {
            let client = sim.client().await?;
            read_in_the_future(&sim, "a");
            let committed = commit(&client, options, &[("a", "1")]).await?;
            assert_eq!(committed.mode, CommitMode::TwoPhase);
            assert_value(&client, Timestamp::MAX, "a", Some("1")).await;
            Ok(())
        });
    }
}

/// Of a transaction whose client is gone, one key is locked as for a two-phase commit.
#[test]
fn resolve_txn_fallback_from_async_commit() {
    for (plain, first) in [(0, 0), (0, 1), (1, 0), (1, 1), (2, 0), (2, 1)] {
        calm(&["b"]).run(async |sim| {
            let client = sim.client().await?;
            commit(&client, two_phase(), &[("a", "old"), ("b", "old")]).await?;
            sim.sleep(Duration::from_millis(100)).await;
            let start_ts = client.current_timestamp().await?;
            for (number, key) in ["a", "b"].into_iter().enumerate() {
                let is_plain = plain == number || plain == 2;
                sim.with_cluster(|cluster, now_ms| {
                    let (store, context) = leader_of(cluster, key);
                    let request = kvrpcpb::PrewriteRequest {
                        context: Some(Box::new(context)),
                        mutations: vec![kvrpcpb::Mutation {
                            key: key.into(),
                            value: "new".into(),
                            ..Default::default()
                        }],
                        primary_lock: "a".into(),
                        start_version: start_ts.as_u64(),
                        lock_ttl: 1,
                        txn_size: 1,
                        use_async_commit: true,
                        secondaries: if number == 0 {
                            vec!["b".into()]
                        } else {
                            vec![]
                        },
                        // Too early for any commit.
                        max_commit_ts: u64::from(is_plain),
                        ..Default::default()
                    };
                    let reply = cluster.kv_prewrite(now_ms, store, request);
                    assert_eq!(reply.min_commit_ts == 0, is_plain, "{reply:?}");
                });
            }
            sim.sleep(Duration::from_millis(100)).await;
            let snapshot = client.snapshot().await?;
            for key in [["a", "b"][first], ["b", "a"][first]] {
                let began = sim.now();
                let found = snapshot.get(key).await?;
                assert!(sim.now() - began < Duration::from_secs(1));
                assert_eq!(found.as_deref(), Some(&b"old"[..]), "{key} {plain} {first}");
            }
            Ok(())
        });
    }
}

/// A key that was inserted and deleted again is only checked, and gets no record of the commit.
#[test]
fn a_transaction_with_a_deleted_insertion_commits_in_two_phases() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin().await?;
        txn.insert("a", "1").await?;
        txn.delete("a").await?;
        txn.put("b", "1").await?;
        assert_eq!(txn.commit().await?.mode, CommitMode::TwoPhase);
        Ok(())
    });
}

/// The locks of a crashed client can't be judged while one of their regions does not answer.
#[test]
fn a_read_fails_if_the_secondaries_of_an_async_commit_cannot_be_checked() {
    calm(&["b"]).run(async |sim| {
        let driver = sim.driver();
        let gone = sim.client_on(&driver).await?;
        for key in ["a", "b"] {
            keep_busy(&sim, key, "Commit", u32::MAX);
        }
        commit(&gone, async_commit(), &[("a", "1"), ("b", "1")]).await?;
        driver.crash();
        sim.sleep(Duration::from_secs(10)).await;
        keep_busy(&sim, "b", "CheckSecondaryLocks", u32::MAX);
        let snapshot = sim.client().await?.snapshot().await?;
        let read = sim.within(Duration::from_secs(300), snapshot.get("a"));
        let ended = read.await.expect("it ends without a timeout");
        assert!(ended.is_err());
        Ok(())
    });
}

/// The region is split before the one-phase commit is repeated, and only one half answers.
#[test]
fn a_lost_one_phase_commit_stays_undetermined_after_a_split() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?.with_timeout(Duration::from_secs(50));
        client.snapshot().await?.get("a").await?;
        let txn = client.begin_with(one_pc()).await?;
        txn.put("a", "1").await?;
        txn.put("z", "1").await?;
        let commit = sim.spawn(txn.commit());
        // The prewrite is on its way, and its answer will be lost.
        sim.sleep(WAY * 2 + WAY / 2).await;
        (1..=3).for_each(|store| sim.partition_from_clients(store, Duration::from_secs(3)));
        sim.sleep(Duration::from_secs(1)).await;
        split_at(&sim, &["m"]);
        keep_busy(&sim, "z", "Prewrite", u32::MAX);
        let error = commit.await.unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        assert_value(&sim.client().await?, Timestamp::MAX, "z", Some("1")).await;
        Ok(())
    });
}

/// While one of its prewrites is delayed, others find the transaction's lock, and read later
/// versions.
#[test]
fn rollback_async_commit_enforces_fallback() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        client.snapshot().await?.batch_get(["a", "z"]).await?;
        keep_busy(&sim, "z", "Prewrite", 4);
        let txn = client.begin_with(async_commit()).await?;
        txn.put("a", "1").await?;
        txn.put("z", "1").await?;
        let commit = sim.spawn(txn.commit());
        let lock = until_locked(&sim, "a").await;
        assert!(lock.async_commit);
        // Its locks could commit the transaction for 2 s.
        sim.sleep(Duration::from_millis(2_500)).await;
        let later = client.snapshot().await?;
        assert_eq!(later.batch_get(["a", "z"]).await?, [None, None]);
        assert!(lock_on(&sim, "z").is_none());
        assert_eq!(commit.await?.mode, CommitMode::TwoPhase);
        Ok(())
    });
}

/// All keys are prewritten, so other clients may commit them at any time.
#[test]
fn a_prewritten_async_commit_is_not_rolled_back_when_its_repetition_is_refused() {
    calm(&["b"]).run(async |sim| {
        let requests = Requests::record(&sim);
        let store_of = |key| sim.with_cluster(|cluster, _| leader_of(cluster, key).0);
        if store_of("a") == store_of("b") {
            assert!(sim.cluster().move_leader_of("b"));
        }
        let client = sim.client().await?;
        client.snapshot().await?.batch_get(["a", "b"]).await?;
        sim.delay_replies(store_of("b"), Duration::from_secs(1));
        let late = client.with_timeout(Duration::from_millis(500));
        let writes = &[("a", "1"), ("b", "1")];
        let committed = sim.spawn(async move { commit(&late, async_commit(), writes).await });
        until_locked(&sim, "a").await;
        keep_busy(&sim, "a", "Prewrite", u32::MAX);
        assert!(committed.await.unwrap_err().is_undetermined());
        sim.delay_replies(store_of("b"), Duration::ZERO);
        sim.sleep(Duration::from_secs(1000)).await;
        assert_eq!(requests.count("BatchRollback"), 0);
        let now = client.current_timestamp().await?;
        assert_value(&client, now, "a", Some("1")).await;
        assert_value(&client, now, "b", Some("1")).await;
        Ok(())
    });
}

/// Another client commits the lost prewrites, and the records become garbage. Of the repeated
/// prewrites, one falls back to two phases, and the other one meets a conflict.
#[test]
fn a_conflict_after_a_fallback_does_not_hide_a_commit() {
    calm(&["b"]).run(async |sim| {
        let (client, other) = (sim.client().await?, sim.client().await?);
        client.snapshot().await?.batch_get(["a", "b"]).await?;
        let txn = client.begin_with(async_commit()).await?;
        txn.delete("a").await?;
        txn.put("b", "1").await?;
        add_rule(&sim, |request| {
            let Command::Prewrite(prewrite) = &request.message else {
                return None;
            };
            Some(match prewrite.context.as_ref()?.is_retry_request {
                false => Failure::LoseReply,
                true if request.keys == ["a".into()] => Failure::Delay(Duration::from_secs(15)),
                true => Failure::Delay(Duration::from_secs(17)),
            })
        });
        let committed = sim.spawn(txn.commit());
        sim.sleep(Duration::from_secs(2)).await;
        until_locked(&sim, "a").await;
        other.locks().resolve(..).roll_back_open().await?;
        sim.sleep(Duration::from_secs(1)).await;
        assert_eq!(sim.cluster().get("b"), Some("1".into()));
        sim.cluster().put("b", "2");
        collect_garbage(&sim, other.current_timestamp().await?);
        read_in_the_future(&sim, "a");
        let error = committed.await.unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        Ok(())
    });
}

#[test]
fn a_one_phase_commit_is_one_request_after_its_timestamp() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin().await?;
        txn.get("a").await?;
        txn.batch_put([("a", "1"), ("b", "1")]).await?;
        let (began, before) = (sim.now(), sim.cluster().requests());
        assert_eq!(txn.commit().await?.mode, CommitMode::OnePhase);
        assert_eq!(sim.now() - began, WAY * 4);
        sim.sleep(Duration::from_secs(1)).await;
        assert_eq!(sim.cluster().requests() - before, 1);
        Ok(())
    });
}

/// The locks demand a commit timestamp above that version, and a secondary comes first in the
/// request.
#[test]
fn two_phases_commit_above_a_version_ahead_of_pd() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.snapshot().await?.get("a").await?;
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().jump_tso(now_ms + 60_000));
        let options = TransactionOptions::pessimistic().async_commit(false);
        let txn = client.begin_with(options.one_pc(false)).await?;
        txn.put("b", "primary").await?;
        client
            .transact(async |first| first.put("a", "first").await)
            .await?;
        txn.put("a", "second").await?;
        txn.commit().await?;
        let found = client.begin().await?.get("a").await?;
        assert_eq!(found.as_deref(), Some(&b"second"[..]));
        Ok(())
    });
}

#[test]
fn a_commit_reports_the_modes_that_it_fell_back_from() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        let commit = async |keys: &[&str], options| {
            let txn = client.begin_with(options).await?;
            txn.batch_put(keys.iter().map(|key| (*key, "1"))).await?;
            let it = txn.commit().await?;
            Ok::<_, Error>((it.mode, it.async_commit_fallback, it.one_pc_fallback))
        };
        let any = TransactionOptions::optimistic;
        assert_eq!(
            commit(&["a"], any()).await?,
            (CommitMode::OnePhase, false, false)
        );
        assert_eq!(
            commit(&["a", "b"], any()).await?,
            (CommitMode::Async, false, true)
        );
        assert_eq!(
            commit(&["a"], crate::two_phase()).await?,
            (CommitMode::TwoPhase, false, false)
        );
        // The check refuses the end of the safe window, but not the commit timestamp.
        let limit = client.current_timestamp().await?.physical_ms() + 1_000;
        let limited = any().commit_check(move |ts| match ts.physical_ms() < limit {
            true => Ok(()),
            false => Err(Error::invalid_argument("too late")),
        });
        assert_eq!(
            commit(&["a"], limited).await?,
            (CommitMode::TwoPhase, true, true)
        );
        Ok(())
    });
}
