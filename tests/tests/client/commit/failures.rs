//! Commits that meet other transactions, stores that fail, and callers that leave.

use std::num::NonZeroUsize;
use std::time::Duration;

use futures_util::future::{Either, select};
use tikv_core::error::ConflictReason;
use tikv_core::txn::buffer::{FlagOp, KeyFlags};
use tikv_core::wire::{Command, Response};
use tikv_core::{Error, ErrorKind, Result, Timestamp, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::cluster::inject::InjectedError;
use tikv_mock::sim::Sim;
use tikv_proto::{errorpb, kvrpcpb};

use crate::{
    Request, Requests, WAY, add_rule, calm, client_with, fail, fail_for_key, fail_once, keep_busy,
    lock_on, retry_flags, split_at, two_phase, until_locked, writing,
};

const SECOND: Duration = Duration::from_secs(1);

/// The values of some keys now, with a dash for a key that has none.
async fn read(client: &TransactionClient, keys: &[&str]) -> Result<String> {
    let snapshot = client.snapshot().await?;
    let found = snapshot.batch_get(keys.iter().copied()).await?;
    let texts = found.iter().map(|value| match value {
        Some(value) => String::from_utf8_lossy(value).into_owned(),
        None => "-".to_owned(),
    });
    Ok(texts.collect::<Vec<_>>().join(" "))
}

async fn put(client: &TransactionClient, key: &str, value: &'static str) -> Result<()> {
    let txn = client.begin_with(two_phase()).await?;
    txn.put(key, value).await?;
    txn.commit().await.map(drop)
}

async fn roll_back(client: &TransactionClient, start_ts: Timestamp, key: &str) -> Result<()> {
    let request = kvrpcpb::BatchRollbackRequest {
        start_version: start_ts.as_u64(),
        keys: vec![key.to_owned().into()],
        ..Default::default()
    };
    client.send(request).to_key(key).await.map(drop)
}

/// Makes requests to commit fail: the first one, and all others.
fn fail_commits(sim: &Sim, first: Failure, others: Option<Failure>) {
    fail_once(sim, "Commit", first);
    if let Some(failure) = others {
        fail(sim, "Commit", failure);
    }
}

// client-go: testCommitterSuite/TestCommitRollback
#[test]
fn commit_rollback() {
    calm(&["b", "c"]).run(async |sim| {
        let client = sim.client().await?;
        let keys = ["a", "b", "c"];
        writing(&client, &keys).await?.commit().await?;
        let late = client.begin_with(two_phase()).await?;
        late.batch_put(keys.map(|key| (key, "late"))).await?;
        put(&client, "c", "new").await?;
        let error = late.commit().await.unwrap_err();
        assert!(matches!(error, Error::WriteConflict(_)), "{error}");
        assert_eq!(read(&client, &keys).await?, "1 1 new");
        Ok(())
    });
}

/// Somebody has ended the transaction before its commit, as one that finds its lock expired.
// client-go: testCommitterSuite/TestCommitBeforePrewrite
#[test]
fn commit_before_prewrite() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = writing(&client, &["a"]).await?;
        roll_back(&client, txn.start_timestamp(), "a").await?;
        let error = txn.commit().await.unwrap_err();
        let Error::WriteConflict(conflict) = error else {
            panic!("{error}");
        };
        assert_eq!(conflict.reason, ConflictReason::SelfRolledBack);
        assert_eq!(read(&client, &["a"]).await?, "-");
        Ok(())
    });
}

// client-go: testCommitterSuite/TestPrewritePrimaryKeyFailed
#[test]
fn prewrite_primary_key_failed() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = writing(&client, &["a", "b"]).await?;
        let start_ts = txn.start_timestamp();
        put(&client, "a", "new").await?;
        assert!(txn.commit().await.is_err());
        assert_eq!(read(&client, &["a", "b"]).await?, "new -");
        // Another rollback changes nothing, and is in nobody's way.
        roll_back(&client, start_ts, "a").await?;
        assert_eq!(read(&client, &["a", "b"]).await?, "new -");
        put(&client, "a", "newer").await?;
        assert_eq!(read(&client, &["a", "b"]).await?, "newer -");
        Ok(())
    });
}

/// A read does not wait for a transaction that has only locked its keys, nor does it end that one.
// client-go: testCommitterSuite/TestPrewriteRollback
#[test]
fn prewrite_rollback() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        writing(&client, &["a", "b"]).await?.commit().await?;
        let txn = client.begin_with(two_phase()).await?;
        txn.batch_put([("a", "2"), ("b", "2")]).await?;
        // The primary is prewritten again after the read.
        let is_primary = |it: &Request| it.is("Prewrite") && it.keys == ["a".into()];
        let (requests, mut first) = (Requests::record(&sim), Some(Failure::LoseReply));
        add_rule(&sim, move |it| {
            is_primary(it).then(|| first.take().unwrap_or(Failure::Delay(SECOND)))
        });
        let commit = sim.spawn(txn.commit());
        until_locked(&sim, "a").await;
        assert_eq!(read(&client, &["a", "b"]).await?, "1 1");
        assert!(lock_on(&sim, "a").is_some());
        commit.await?;
        assert_eq!(requests.count_if(is_primary), 2);
        assert_eq!(read(&client, &["a", "b"]).await?, "2 2");
        Ok(())
    });
}

/// One region executes its prewrite only after the commit has failed and its keys were rolled back.
// client-go: testCommitterSuite/TestPrewriteCancel
#[test]
fn prewrite_cancel() {
    calm(&["b", "c"]).run(async |sim| {
        let client = sim.client().await?;
        client.regions().warm_up(..).await?;
        let txn = writing(&client, &["a", "b", "c"]).await?;
        put(&client, "b", "new").await?;
        let late = Duration::from_millis(200);
        fail_for_key(&sim, "Prewrite", "c", Failure::Delay(late));
        let began = sim.now();
        let error = txn.commit().await.unwrap_err();
        assert!(matches!(error, Error::WriteConflict(_)), "{error}");
        assert!(sim.now() - began < late);
        sim.sleep(2 * late).await;
        assert!(lock_on(&sim, "a").is_none() && lock_on(&sim, "c").is_none());
        assert_eq!(read(&client, &["a", "b", "c"]).await?, "- new -");
        Ok(())
    });
}

/// One region reports a conflict while another one waits for a lock. That wait is in vain.
// client-go: testCommitterSuite/TestContextCancelRetryable
#[test]
fn context_cancel_retryable() {
    // Local latches, as in client-go's test, find the conflict without a request.
    for (latches, took) in [(NonZeroUsize::new(8096), Duration::ZERO), (None, 2 * WAY)] {
        calm(&["b", "c"]).run(async |sim| {
            let client = client_with(&sim, |config| config.txn.local_latches = latches).await?;
            client.regions().warm_up(..).await?;
            let owner = writing(&sim.client().await?, &["b"]).await?;
            let txn = writing(&client, &["a", "b", "c"]).await?;
            put(&client, "c", "new").await?;
            keep_busy(&sim, "b", "Commit", 3);
            let owner = sim.spawn(owner.commit());
            until_locked(&sim, "b").await;
            let began = sim.now();
            let error = txn.commit().await.unwrap_err();
            let Error::WriteConflict(conflict) = error else {
                panic!("{error}");
            };
            assert_eq!(conflict.key, "c".into());
            assert_eq!(sim.now() - began, took);
            owner.await?;
            assert_eq!(read(&client, &["a", "b", "c"]).await?, "- 1 new");
            Ok(())
        });
    }
}

/// A read may meet a lock that a failed commit has written, but does not wait until it expires.
// client-go: testCommitterSuite/TestWrittenKeysOnConflict
#[test]
fn written_keys_on_conflict() {
    calm(&["y"]).run(async |sim| {
        let client = sim.client().await?;
        for _ in 0..10 {
            let txn = writing(&client, &["x", "y"]).await?;
            put(&client, "x", "new").await?;
            assert!(txn.commit().await.is_err());
            let began = sim.now();
            assert_eq!(read(&client, &["y"]).await?, "-");
            let took = sim.now() - began;
            assert!(took <= 8 * WAY, "{took:?}");
        }
        Ok(())
    });
}

/// A lock says how many keys of its transaction its region has, however many requests wrote them.
// client-go: testCommitterSuite/TestPrewriteTxnSize
#[test]
fn prewrite_txn_size() {
    calm(&["100"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(two_phase()).await?;
        let key = |number: u32| format!("{number:03}");
        for number in 50..120 {
            txn.put(key(number), vec![1; 1024]).await?;
        }
        keep_busy(&sim, "050", "Commit", 1);
        let commit = sim.spawn(txn.commit());
        for number in 50..120 {
            let lock = until_locked(&sim, &key(number)).await;
            let expected = if number < 100 { 50 } else { 20 };
            assert_eq!(lock.txn_size, expected, "{number}");
        }
        commit.await?;
        Ok(())
    });
}

/// A key that was inserted and deleted again is not locked, so it can't be the primary.
// client-go: testCommitterSuite/TestDeleteAllYourWritesWithSFU
#[test]
fn delete_all_your_writes_with_sfu() {
    calm(&["b", "c"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(two_phase()).await?;
        txn.insert("a", "1").await?;
        txn.delete("a").await?;
        txn.lock_keys(["b", "c"]).await?;
        keep_busy(&sim, "c", "Commit", 1);
        txn.commit().await?;
        assert!(lock_on(&sim, "a").is_none() && lock_on(&sim, "b").is_none());
        let left = lock_on(&sim, "c").expect("its commit is late");
        assert_eq!(left.primary, "b");
        let began = sim.now();
        put(&client, "c", "2").await?;
        assert!(sim.now() - began < SECOND);
        assert_eq!(read(&client, &["a", "b", "c"]).await?, "- - 2");
        Ok(())
    });
}

/// The lock that is kept alive is that of a key that is written, whichever comes first.
// client-go: testCommitterSuite/TestDeleteYourWritesTTL
#[test]
fn delete_your_writes_ttl() {
    for (checked, written) in [("a", "b"), ("b", "a")] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let txn = client.begin_with(two_phase()).await?;
            txn.insert(checked, "1").await?;
            txn.put(written, "1").await?;
            txn.delete(checked).await?;
            keep_busy(&sim, written, "Commit", u32::MAX);
            let commit = sim.spawn(txn.commit());
            assert!(until_locked(&sim, written).await.ttl < 10_000);
            sim.sleep(10 * SECOND).await;
            let lock = lock_on(&sim, written);
            assert!(lock.is_some_and(|lock| lock.ttl > 10_000));
            sim.with_cluster(|cluster, _| cluster.clear_injected_errors());
            commit.await?;
            Ok(())
        });
    }
}

/// A flag that is taken back during the commit changes nothing of what the store is asked, or
/// answers.
// client-go: testCommitterSuite/TestExtractKeyExistsErr
#[test]
fn extract_key_exists_err() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        put(&client, "k", "1").await?;
        let txn = client.begin_with(two_phase()).await?;
        txn.insert("k", "2").await?;
        let other = txn.clone();
        let commit = sim.spawn(txn.commit());
        sim.sleep(WAY / 2).await;
        let ops = [FlagOp::DelPresumeKeyNotExists];
        other.buffer().update_flags(b"k", &ops)?;
        let exists = Error::KeyExists { key: "k".into() };
        assert_eq!(commit.await, Err(exists));
        // The failure has left the buffer usable.
        other.buffer().update_flags(b"k", &ops)?;
        assert_eq!(read(&client, &["k"]).await?, "1");
        Ok(())
    });
}

/// A key counts as newly inserted only if it is written with that flag.
// client-go: testCommitterSuite/TestNewlyInsertedMemDBFlag
#[test]
fn newly_inserted_mem_db_flag() {
    for options in [two_phase(), TransactionOptions::pessimistic()] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            put(&client, "a", "old").await?;
            let txn = client.begin_with(options).await?;
            txn.delete("a").await?;
            txn.put("a", "1").await?;
            txn.lock_keys(["b", "c"]).await?;
            let ops = [FlagOp::SetNewlyInserted];
            txn.buffer().put_with_flags(b"b", b"1", &ops)?;
            txn.delete("c").await?;
            let flags = txn.buffer().flags(b"c").expect("it is deleted");
            assert!(!flags.contains(KeyFlags::NEWLY_INSERTED));
            txn.put("c", "1").await?;
            let is_new = |key: &[u8]| {
                let flags = txn.buffer().flags(key);
                flags.is_some_and(|flags| flags.contains(KeyFlags::NEWLY_INSERTED))
            };
            assert_eq!(
                [b"a", b"b", b"c"].map(|key| is_new(key)),
                [false, true, false]
            );
            txn.commit().await?;
            assert_eq!(read(&client, &["a", "b", "c"]).await?, "1 1 1");
            Ok(())
        });
    }
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Committed,
    NotCommitted,
    Undetermined,
}

/// Commits a key and says what the client learns, and what is there afterwards.
async fn outcome(sim: &Sim) -> Result<(Outcome, String)> {
    let client = sim.client().await?;
    let outcome = match put(&client, "a", "1").await {
        Ok(()) => Outcome::Committed,
        Err(error) if error.is_undetermined() => Outcome::Undetermined,
        Err(_) => Outcome::NotCommitted,
    };
    Ok((outcome, read(&client, &["a"]).await?))
}

/// The response to a commit with this key error.
fn key_error(error: kvrpcpb::KeyError) -> Failure {
    Failure::Reply(Box::new(Response::Commit(kvrpcpb::CommitResponse {
        error: Some(error.into()),
        ..Default::default()
    })))
}

/// A request that is not executed before the client gives it up.
const TIMEOUT: Failure = Failure::Delay(Duration::from_secs(3_600));

// client-go: testCommitterSuite/TestFailCommitPrimaryRpcErrors
#[test]
fn fail_commit_primary_rpc_errors() {
    calm(&[]).run(async |sim| {
        let txn = writing(&sim.client().await?, &["a"]).await?;
        fail_commits(&sim, TIMEOUT, Some(TIMEOUT));
        let error = txn.clone().commit().await.unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        assert_eq!(txn.rollback().await, Err(Error::TransactionEnded));
        Ok(())
    });
}

// client-go: testCommitterSuite/TestFailCommitPrimaryKeyError
#[test]
fn fail_commit_primary_key_error() {
    calm(&[]).run(async |sim| {
        let refusal = key_error(Default::default());
        fail_commits(&sim, refusal.clone(), Some(refusal));
        let expected = (Outcome::NotCommitted, "-".to_owned());
        assert_eq!(outcome(&sim).await?, expected);
        Ok(())
    });
}

/// The response to the commit of the primary has not come when the caller's time is over.
// client-go: testCommitterSuite/TestContextCancelCausingUndetermined
#[test]
fn context_cancel_causing_undetermined() {
    calm(&[]).run(async |sim| {
        let txn = writing(&sim.client().await?, &["a"]).await?;
        txn.set_timeout(SECOND);
        fail_commits(&sim, Failure::Delay(2 * SECOND), None);
        let began = sim.now();
        let error = txn.commit().await.unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        assert!(error.to_string().contains("deadline"), "{error}");
        assert_eq!(sim.now() - began, SECOND);
        sim.sleep(2 * SECOND).await;
        assert_eq!(sim.cluster().get("a"), Some("1".into()));
        Ok(())
    });
}

/// A reader raises the lock's `min_commit_ts` above the timestamp of a commit that is on its way.
// client-go: testCommitterSuite/TestRejectCommitTS
#[test]
fn reject_commit_ts() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = writing(&client, &["x"]).await?;
        let requests = Requests::record(&sim);
        fail_once(&sim, "Commit", Failure::Delay(SECOND));
        let commit = sim.spawn(txn.commit());
        sim.sleep(SECOND / 2).await;
        assert_eq!(read(&client, &["x"]).await?, "-");
        let min_commit_ts = Timestamp::from(until_locked(&sim, "x").await.min_commit_ts);
        let commit_ts = commit.await?.commit_ts.expect("it has written");

        let attempts = requests.select(|request| match &request.message {
            Command::Commit(commit) => Some(Timestamp::from(commit.commit_version)),
            _ => None,
        });
        assert_eq!(attempts[1..], [commit_ts]);
        assert!(attempts[0] < min_commit_ts && min_commit_ts <= commit_ts);
        assert_eq!(client.snapshot_at(attempts[0]).get("x").await?, None);
        let latest = client.snapshot_at(Timestamp::MAX).get("x").await?;
        assert_eq!(latest, Some("1".into()));
        Ok(())
    });
}

/// In place of client-go's kill flag, the caller selects between its signal and the call. A signal
/// that is there before the commit prevents it.
// client-go: testCommitterSuite/TestKillSignal
#[test]
fn kill_signal() {
    for options in [two_phase(), TransactionOptions::pessimistic()] {
        calm(&[]).run(async |sim| {
            let seen = Requests::record(&sim);
            let client = sim.client().await?;
            let txn = client.begin_with(options).await?;
            txn.put("key", "value").await?;
            let killed = std::future::ready("query interrupted");
            let ended = select(killed, Box::pin(txn.commit())).await;
            assert!(matches!(ended, Either::Left(_)));
            drop(ended);
            sim.sleep(SECOND).await;
            assert_eq!(seen.count("Prewrite"), 0);
            assert!(lock_on(&sim, "key").is_none());
            assert_eq!(read(&client, &["key"]).await?, "-");
            Ok(())
        });
    }
}

// client-go: testCommitterSuite/TestFailCommitPrimaryRegionError
#[test]
fn fail_commit_primary_region_error() {
    calm(&[]).run(async |sim| {
        fail_commits(&sim, Failure::NotLeader, Some(Failure::NotLeader));
        let expected = (Outcome::NotCommitted, "-".to_owned());
        assert_eq!(outcome(&sim).await?, expected);
        Ok(())
    });
}

// client-go: testCommitterSuite/TestFailCommitPrimaryRPCErrorThenRegionError
#[test]
fn fail_commit_primary_rpc_error_then_region_error() {
    calm(&[]).run(async |sim| {
        fail_commits(&sim, Failure::LoseReply, Some(Failure::NotLeader));
        let expected = (Outcome::Undetermined, "1".to_owned());
        assert_eq!(outcome(&sim).await?, expected);
        Ok(())
    });
}

/// The first attempt may have been executed. The answer to the next one proves that it was not.
// client-go: testCommitterSuite/TestFailCommitPrimaryRPCErrorThenKeyError
#[test]
fn fail_commit_primary_rpc_error_then_key_error() {
    // client-go takes any key error as proof. One without a cause says nothing of the first
    // attempt.
    let no_lock = kvrpcpb::KeyError {
        txn_lock_not_found: Some(Default::default()),
        ..Default::default()
    };
    for (error, expected) in [
        (no_lock, Outcome::NotCommitted),
        (Default::default(), Outcome::Undetermined),
    ] {
        calm(&[]).run(async |sim| {
            fail_commits(&sim, TIMEOUT, Some(key_error(error)));
            assert_eq!(outcome(&sim).await?, (expected, "-".to_owned()));
            Ok(())
        });
    }
    // The key error of a real store, after another client has rolled the transaction back.
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = writing(&client, &["a"]).await?;
        let start_ts = txn.start_timestamp();
        fail_commits(&sim, Failure::StaleCommand, None);
        let commit = sim.spawn(txn.commit());
        until_locked(&sim, "a").await;
        roll_back(&client, start_ts, "a").await?;
        let error = commit.await.unwrap_err();
        assert!(!error.is_undetermined(), "{error}");
        assert_eq!(read(&client, &["a"]).await?, "-");
        Ok(())
    });
}

/// The commit is executed, and no attempt gets an answer.
// client-go: testCommitterSuite/TestFailCommitTimeout
#[test]
fn fail_commit_timeout() {
    calm(&["b", "c"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = writing(&client, &["a", "b", "c"]).await?;
        fail_commits(&sim, Failure::LoseReply, Some(Failure::LoseReply));
        let error = txn.commit().await.unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        assert_eq!(read(&client, &["a", "b", "c"]).await?, "1 1 1");
        Ok(())
    });
}

/// A store that can't say whether it has executed a request is asked again. (client-go reports a
/// commit as undetermined at once.)
// client-go: testCommitterSuite/TestFailWithUndeterminedResult
#[test]
fn fail_with_undetermined_result() {
    for (command, times, expected) in [
        ("Prewrite", 1, (Outcome::Committed, "1")),
        ("Commit", 1, (Outcome::Committed, "1")),
        ("Commit", u32::MAX, (Outcome::Undetermined, "-")),
    ] {
        calm(&[]).run(async |sim| {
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
            let (outcome, value) = outcome(&sim).await?;
            assert_eq!((outcome, &*value), expected, "{command}");
            Ok(())
        });
    }
}

// client-go: testCommitterSuite/TestIllegalTso
#[test]
fn illegal_tso() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let options = TransactionOptions::optimistic().start_ts(Timestamp::MAX);
        let txn = client.begin_with(options).await?;
        txn.put("a", "1").await?;
        let error = txn.commit().await.unwrap_err();
        assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
        assert!(
            error.to_string().contains("begins at `Timestamp::MAX`"),
            "{error}"
        );
        assert_eq!(seen.count("Prewrite"), 0);
        Ok(())
    });
}

/// The time of the caller is over before the commit begins.
// client-go: testCommitterSuite/TestContextCancel
#[test]
fn context_cancel() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        client.regions().warm_up(..).await?;
        let txn = writing(&client, &["a", "b"]).await?;
        txn.set_timeout(Duration::ZERO);
        let error = txn.commit().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
        sim.sleep(SECOND).await;
        assert!(lock_on(&sim, "a").is_none() && lock_on(&sim, "b").is_none());
        assert_eq!(read(&client, &["a", "b"]).await?, "- -");
        Ok(())
    });
}

/// The time of the caller is over after the commit, and before that of the other keys.
// client-go: testCommitterSuite/TestContextCancel2
#[test]
fn context_cancel2() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = writing(&client, &["a", "b"]).await?;
        txn.set_timeout(SECOND);
        keep_busy(&sim, "b", "Commit", 3);
        txn.commit().await?;
        sim.sleep(SECOND).await;
        assert!(lock_on(&sim, "b").is_some());
        sim.sleep(60 * SECOND).await;
        assert!(lock_on(&sim, "b").is_none());
        Ok(())
    });
}

/// A commit, the removal of its locks after a failure, and a rollback go on when their caller has
/// left.
// client-go: testCommitterSuite/TestUninterruptibleAction
#[test]
fn uninterruptible_action() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        assert_eq!(read(&client, &["a", "b"]).await?, "- -");

        let txn = writing(&client, &["a", "b"]).await?;
        // The keys are locked, and the commit timestamp is on its way.
        assert!(sim.within(3 * WAY, txn.commit()).await.is_none());
        assert!(lock_on(&sim, "a").is_some());
        sim.sleep(SECOND).await;
        assert!(lock_on(&sim, "a").is_none() && lock_on(&sim, "b").is_none());
        assert_eq!(read(&client, &["a", "b"]).await?, "1 1");

        let txn = writing(&client, &["a", "b"]).await?;
        put(&client, "a", "2").await?;
        // The conflict is on its way back.
        assert!(sim.within(WAY + WAY / 2, txn.commit()).await.is_none());
        assert!(lock_on(&sim, "b").is_some());
        sim.sleep(SECOND).await;
        assert!(lock_on(&sim, "b").is_none());

        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["a", "b"]).await?;
        assert!(sim.within(WAY / 2, txn.rollback()).await.is_none());
        assert!(lock_on(&sim, "a").is_some() && lock_on(&sim, "b").is_some());
        sim.sleep(SECOND).await;
        assert!(lock_on(&sim, "a").is_none() && lock_on(&sim, "b").is_none());
        assert_eq!(read(&client, &["a", "b"]).await?, "2 1");
        Ok(())
    });
}

/// The answer to the first prewrite is lost, and the region is split before the next one.
// client-go: TestIsRetryRequestFlagWithRegionError
#[test]
fn is_retry_request_flag_with_region_error() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.regions().warm_up(..).await?;
        let txn = writing(&client, &["a", "z"]).await?;
        let requests = Requests::record(&sim);
        fail_once(&sim, "Prewrite", Failure::LoseReply);
        let commit = sim.spawn(txn.commit());
        until_locked(&sim, "a").await;
        split_at(&sim, &["h"]);
        commit.await?;
        // One request to the old region, and one to each half.
        assert_eq!(retry_flags(&requests), [false, true, true, true]);
        Ok(())
    });
}

#[test]
fn discarded_values_fail_the_commit() {
    calm(&[]).run(async |sim| {
        let txn = writing(&sim.client().await?, &["k"]).await?;
        txn.buffer().discard_values();
        assert_eq!(txn.commit().await.unwrap_err(), Error::TransactionEnded);
        Ok(())
    });
}

#[test]
fn committed_writes_cannot_be_undone() {
    calm(&[]).run(async |sim| {
        let txn = sim.client().await?.begin().await?;
        let savepoint = txn.savepoint();
        txn.put("k", "1").await?;
        txn.clone().commit().await?;
        assert_eq!(txn.rollback_to(savepoint), Err(Error::TransactionEnded));
        Ok(())
    });
}
