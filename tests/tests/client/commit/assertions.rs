//! What a failed assertion tells, and what it must not hide.

use std::time::Duration;

use tikv_core::error::AssertionFailed;
use tikv_core::txn::buffer::FlagOp;
use tikv_core::wire::{Command, Response};
use tikv_core::{
    AssertionLevel, Error, Result, Timestamp, Transaction, TransactionClient, TransactionOptions,
};
use tikv_mock::Failure;
use tikv_proto::kvrpcpb;

use crate::{add_rule, calm, fail_for_key, keep_busy, lock_on, writing};

/// Writes keys and asserts that the last one exists, or that it does not.
async fn assert_last(txn: Transaction, keys: &[&str], exists: bool) -> Result<()> {
    let [others @ .., last] = keys else {
        panic!("no key");
    };
    for key in others {
        txn.buffer().put(key.as_bytes(), b"new")?;
    }
    let asserts = match exists {
        true => FlagOp::SetAssertExist,
        false => FlagOp::SetAssertNotExist,
    };
    txn.buffer()
        .put_with_flags(last.as_bytes(), b"new", &[asserts])?;
    txn.commit().await.map(drop)
}

#[derive(Clone, Copy, Debug)]
enum Locks {
    /// The transaction is optimistic.
    None,
    /// Another key is locked, and is the primary.
    Other,
    All,
}

async fn begin(
    client: &TransactionClient,
    level: AssertionLevel,
    locks: Locks,
    keys: &[&str],
) -> Result<Transaction> {
    if matches!(locks, Locks::None) {
        return client
            .begin_with(TransactionOptions::optimistic().assertions(level))
            .await;
    }
    let txn = client
        .begin_with(TransactionOptions::pessimistic().assertions(level))
        .await?;
    match locks {
        Locks::All => txn.lock_keys(keys.iter().copied()).await?,
        _ => txn.lock_keys(["primary"]).await?,
    };
    Ok(txn)
}

// client-go: testAssertionSuite/TestPrewriteAssertion
#[test]
fn prewrite_assertion() {
    for locks in [Locks::None, Locks::Other, Locks::All] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let before = writing(&client, &["k1", "k3", "k7"]).await?;
            let start_ts = before.start_timestamp();
            let commit_ts = before.commit().await?.commit_ts.expect("it has written");
            let nothing = (Timestamp::ZERO, Timestamp::ZERO);
            let there = (start_ts, commit_ts);
            for (keys, exists, found) in [
                (&["k1"][..], true, None),
                (&["k2"], false, None),
                (&["k3"], false, Some(there)),
                (&["k4"], true, Some(nothing)),
                (&["k5", "k6", "k7"], false, Some(there)),
                (&["k8", "k9", "ka"], true, Some(nothing)),
            ] {
                let txn = begin(&client, AssertionLevel::Strict, locks, keys).await?;
                let last = keys[keys.len() - 1];
                let mut expected = AssertionFailed::new(last.into(), txn.start_timestamp(), exists);
                let expected = found.map_or(Ok(()), |(start_ts, commit_ts)| {
                    expected.existing_start_ts = start_ts;
                    expected.existing_commit_ts = commit_ts;
                    Err(Error::AssertionFailed(Box::new(expected)))
                });
                let ended = assert_last(txn, keys, exists).await;
                assert_eq!(ended, expected, "{locks:?}");
                sim.sleep(Duration::from_secs(1)).await;
                assert!(keys.iter().all(|key| lock_on(&sim, key).is_none()));
            }
            Ok(())
        });
    }
}

/// The locks have found out which keys exist, though not since when.
// client-go: testAssertionSuite/TestFastAssertion
#[test]
fn fast_assertion() {
    for locks in [Locks::None, Locks::Other, Locks::All] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let before = writing(&client, &["k1", "k3", "k7"]).await?;
            let start_ts = before.start_timestamp();
            let commit_ts = before.commit().await?.commit_ts.expect("it has written");
            for (keys, exists, holds) in [
                (&["k1"][..], true, true),
                (&["k2"], false, true),
                (&["k3"], false, false),
                (&["k4"], true, false),
                (&["k5", "k6", "k7"], false, false),
                (&["k8", "k9", "ka"], true, false),
            ] {
                let txn = begin(&client, AssertionLevel::Fast, locks, keys).await?;
                let last = keys[keys.len() - 1];
                let mut failed = AssertionFailed::new(last.into(), txn.start_timestamp(), exists);
                // An optimistic prewrite reads the newest version anyway, so the store checks it.
                // client-go's test turns that off with a failpoint.
                if matches!(locks, Locks::None) && !exists {
                    (failed.existing_start_ts, failed.existing_commit_ts) = (start_ts, commit_ts);
                }
                let expected = match holds || matches!(locks, Locks::Other) {
                    true => Ok(()),
                    false => Err(Error::AssertionFailed(Box::new(failed))),
                };
                assert_eq!(assert_last(txn, keys, exists).await, expected, "{locks:?}");
                sim.sleep(Duration::from_secs(1)).await;
                assert!(keys.iter().all(|key| lock_on(&sim, key).is_none()));
            }
            if matches!(locks, Locks::None) {
                // Without locks the client checks nothing, so it commits if the store accepts.
                add_rule(&sim, |request| {
                    let response = match &request.message {
                        Command::Prewrite(_) => Response::Prewrite(Default::default()),
                        Command::Commit(_) => Response::Commit(Default::default()),
                        _ => return None,
                    };
                    Some(Failure::Reply(Box::new(response)))
                });
                for (keys, exists) in [
                    (&["k3"][..], false),
                    (&["k4"], true),
                    (&["k5", "k6", "k7"], false),
                    (&["k8", "k9", "ka"], true),
                ] {
                    let txn = begin(&client, AssertionLevel::Fast, locks, keys).await?;
                    assert_last(txn, keys, exists).await?;
                }
            }
            Ok(())
        });
    }
}

/// It locks no key before it commits, so it does not know which exist.
#[test]
fn an_optimistic_transaction_may_assert_of_a_key_that_it_is_to_lock() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        writing(&client, &["k"]).await?.commit().await?;
        let txn = client.begin_with(TransactionOptions::optimistic()).await?;
        txn.get_for_update("k").await?;
        assert_eq!(assert_last(txn, &["k"], true).await, Ok(()));
        Ok(())
    });
}

/// A transaction has lost its lock on `a`, and another one has written both keys. So `b` is not
/// what the first one asserts, but that one has to begin again anyway.
// client-go: testAssertionSuite/TestAssertionErrorLessPriorToOtherError
#[test]
fn assertion_error_less_prior_to_other_error() {
    for (regions, late) in [
        (&[][..], None),
        (&["b"], None),
        (&["b"], Some("a")),
        (&["b"], Some("b")),
    ] {
        calm(regions).run(async |sim| {
            let client = sim.client().await?;
            let txn = client.begin_pessimistic().await?;
            txn.lock_keys(["a"]).await?;
            let rollback = kvrpcpb::PessimisticRollbackRequest {
                start_version: txn.start_timestamp().as_u64(),
                for_update_ts: u64::MAX,
                keys: vec!["a".into()],
                ..Default::default()
            };
            client.send(rollback).to_key("a").await?;
            writing(&client, &["a", "b"]).await?.commit().await?;
            // From here on, what the other one has written is no conflict.
            let now = client.current_timestamp().await?;
            txn.lock_keys(["c"]).for_update_ts(now).await?;
            let asserts = [FlagOp::SetAssertNotExist];
            for key in [b"a", b"b"] {
                txn.buffer().put_with_flags(key, b"2", &asserts)?;
            }
            if let Some(key) = late {
                fail_for_key(
                    &sim,
                    "Prewrite",
                    key,
                    Failure::Delay(Duration::from_millis(200)),
                );
            }
            let error = txn.commit().await.unwrap_err();
            assert!(error.is_retryable(), "{late:?}: {error}");
            assert!(
                !error.to_string().to_lowercase().contains("assertion"),
                "{error}"
            );
            Ok(())
        });
    }
}

#[test]
fn a_failed_assertion_is_reported_although_another_region_is_busy() {
    calm(&["b"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("a", "1").await?;
        let asserts = [FlagOp::SetAssertExist];
        txn.buffer().put_with_flags(b"b", b"1", &asserts)?;
        txn.set_timeout(Duration::from_secs(1));
        keep_busy(&sim, "a", "Prewrite", u32::MAX);
        let error = txn.commit().await.unwrap_err();
        assert!(matches!(error, Error::AssertionFailed(_)), "{error}");
        Ok(())
    });
}

#[test]
fn a_commit_fails_whose_assertion_does_not_hold() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = writing(&client, &["k"]).await?;
        txn.commit().await?;
        let write = async |level: Option<AssertionLevel>| {
            let options = TransactionOptions::optimistic();
            let options = level.map_or(options.clone(), |level| options.assertions(level));
            let txn = client.begin_with(options).await?;
            let asserts = [FlagOp::SetAssertNotExist];
            txn.buffer().put_with_flags(b"k", b"2", &asserts)?;
            txn.commit().await
        };
        for level in [None, Some(AssertionLevel::Strict)] {
            let error = write(level).await.unwrap_err();
            assert!(matches!(error, Error::AssertionFailed(_)), "{error}");
        }
        write(Some(AssertionLevel::Off)).await?;
        Ok(())
    });
}

#[test]
fn a_locked_and_deleted_insertion_is_checked_at_every_level() {
    for level in [AssertionLevel::Off, AssertionLevel::Strict] {
        calm(&[]).run(async |sim| {
            sim.cluster().put("k", "old");
            let options = TransactionOptions::optimistic().assertions(level);
            let txn = sim.client().await?.begin_with(options).await?;
            txn.lock_keys(["k"]).await?;
            txn.insert("k", "new").await?;
            txn.delete("k").await?;
            assert_eq!(
                txn.commit().await.unwrap_err(),
                Error::KeyExists { key: "k".into() }
            );
            Ok(())
        });
    }
}
