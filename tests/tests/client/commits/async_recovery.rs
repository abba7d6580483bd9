//! Async commits whose client does not learn the outcome, and how others find it out.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::wire::Command;
use tikv_core::{Error, KeyRange, Timestamp, TxnStatus};
use tikv_mock::Failure;
use tikv_proto::kvrpcpb;

use crate::commits::sent::Sent;
use crate::locking::abandoned_locks::{commit_key, prewrite, send};
use crate::{calm, two_phase};

/// Every prewrite is executed, and none gets a response.
// client-go: testAsyncCommitFailSuite/TestFailAsyncCommitPrewriteRpcErrors
#[test]
fn fail_async_commit_prewrite_rpc_errors() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(two_phase().async_commit(true)).await?;
        txn.put("a", "a1").await?;
        sim.cluster()
            .on_request(|request| (request.command == "Prewrite").then_some(Failure::LoseReply));
        let error = txn.clone().commit().await.unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        assert_eq!(txn.rollback().await, Err(Error::TransactionEnded));
        assert_eq!(client.begin().await?.get("a").await?, Some("a1".into()));
        Ok(())
    });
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

            let sent = Sent::record(&sim);
            let found = client.snapshot().await?.get(locked[0]).await?;
            assert_eq!(found, commit_ts.map(|_| "left".into()), "{case:?}");
            sim.sleep(Duration::from_secs(1)).await;
            let (mut checked, mut resolved) = (BTreeSet::new(), BTreeSet::new());
            for command in sent.take() {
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
