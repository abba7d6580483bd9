//! Async commits whose client does not learn the outcome, and how others find it out.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::wire::Command;
use tikv_core::{CommitMode, Error, KeyRange, Timestamp, TransactionOptions, TxnStatus};
use tikv_mock::Failure;
use tikv_proto::kvrpcpb;

use crate::txn::resolver::abandoned_locks::{commit_key, prewrite, send};
use crate::{Requests, calm, client_with, fail, fail_for_key, two_phase, until_locked};

/// Every prewrite is executed, and none gets a response.
// client-go: testAsyncCommitFailSuite/TestFailAsyncCommitPrewriteRpcErrors
#[test]
fn fail_async_commit_prewrite_rpc_errors() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(two_phase().async_commit(true)).await?;
        txn.put("a", "a1").await?;
        fail(&sim, "Prewrite", Failure::LoseReply);
        let error = txn.clone().commit().await.unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        assert_eq!(txn.rollback().await, Err(Error::TransactionEnded));
        assert_eq!(client.begin().await?.get("a").await?, Some("a1".into()));
        Ok(())
    });
}

/// No key is read: the check of the primary's status alone raises the store's `max_ts` above what
/// the late prewrite allows.
// client-go: testAsyncCommitSuite/TestRollbackAsyncCommitEnforcesFallback
#[test]
fn a_status_check_makes_a_late_prewrite_fall_back() {
    for (is_checked, mode) in [(false, CommitMode::Async), (true, CommitMode::TwoPhase)] {
        calm(&[]).run(async |sim| {
            let client = client_with(&sim, |config| config.txn.commit_batch_bytes = 1).await?;
            let options = TransactionOptions::pessimistic().one_pc(false);
            let txn = client.begin_with(options).await?;
            txn.buffer().put(b"a", b"a")?;
            txn.buffer().put(b"z", b"z")?;
            let delay = Failure::Delay(Duration::from_millis(2_700));
            fail_for_key(&sim, "Prewrite", "z", delay);
            let commit = sim.spawn(txn.commit());
            let lock = until_locked(&sim, "a").await;
            assert!(lock.async_commit);
            // Its locks could commit the transaction for 2 s.
            sim.sleep(Duration::from_millis(2_500)).await;
            if is_checked {
                let now = client.current_timestamp().await?.as_u64();
                let check = kvrpcpb::CheckTxnStatusRequest {
                    primary_key: "a".into(),
                    lock_ts: lock.start_ts,
                    caller_start_ts: now,
                    current_ts: now,
                    ..Default::default()
                };
                let status = client.send(check).to_key("a").await?.message;
                assert!(status.lock_info.is_some_and(|lock| lock.use_async_commit));
            }
            assert_eq!(commit.await?.mode, mode);
            Ok(())
        });
    }
}

/// The state of the secondary "i" when the locks on "z" and "a" expire.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Secondary {
    /// The transaction has only its primary, "z".
    None,
    Committed,
    RolledBack,
}

// client-go: testAsyncCommitSuite/TestCheckSecondaries
#[test]
fn check_secondaries() {
    for case in [Secondary::None, Secondary::Committed, Secondary::RolledBack] {
        calm(&["e"]).run(async |sim| {
            let client = sim.client().await?;
            let (secondaries, locked): (&[&str], &[&str]) = match case {
                Secondary::None => (&[], &["z"]),
                _ => (&["a", "i"], &["a", "z"]),
            };
            let set = |keys: &[&'static str]| keys.iter().map(|key| Bytes::from(*key)).collect();
            let start_ts = client.current_timestamp().await?;
            let mut min_commit_ts = 0;
            for key in ["z"].iter().chain(secondaries) {
                let mut request = prewrite(start_ts, "z", &[key]);
                (request.use_async_commit, request.lock_ttl) = (true, 1_000);
                if *key == "z" {
                    request.secondaries = secondaries.iter().map(|key| (*key).into()).collect();
                }
                if *key != "i" || case != Secondary::RolledBack {
                    min_commit_ts = send(&client, request).await?.min_commit_ts;
                }
            }
            let commit_ts = match case {
                Secondary::None => Some(Timestamp::from(min_commit_ts)),
                Secondary::Committed => Some(commit_key(&client, start_ts, "i").await?),
                Secondary::RolledBack => {
                    let rollback = kvrpcpb::BatchRollbackRequest {
                        start_version: start_ts.as_u64(),
                        keys: vec!["i".into()],
                        ..Default::default()
                    };
                    client.send(rollback).to_key("i").await?;
                    None
                }
            };
            let mut locks = client.locks().scan(KeyRange::all());
            let lock = locks.try_next().await?.expect("it is locked");
            sim.sleep(Duration::from_secs(2)).await;

            let sent = Requests::record(&sim);
            let found = client.snapshot().await?.get(locked[0]).await?;
            assert_eq!(found, commit_ts.map(|_| "left".into()), "{case:?}");
            sim.sleep(Duration::from_secs(1)).await;
            let (mut checked, mut resolved) = (BTreeSet::new(), BTreeSet::new());
            for command in sent.take_at_stores() {
                match command {
                    Command::CheckSecondaryLocks(check) => {
                        assert_eq!(check.start_version, start_ts.as_u64());
                        checked.extend(check.keys);
                    }
                    Command::ResolveLock(resolve) => {
                        assert_eq!(resolve.start_version, start_ts.as_u64());
                        assert_eq!(
                            resolve.commit_version,
                            commit_ts.map_or(0, |ts| ts.as_u64())
                        );
                        resolved.extend(resolve.keys);
                    }
                    _ => {}
                }
            }
            assert_eq!(checked, set(secondaries), "{case:?}");
            assert_eq!(resolved, set(locked), "{case:?}");
            sim.cluster().assert_no_locks();
            let status = commit_ts.map_or(TxnStatus::RolledBack, TxnStatus::Committed);
            assert_eq!(sim.client().await?.locks().status(&lock).await?, status);
            Ok(())
        });
    }
}
