//! Keys that a transaction inserts, and deletes again.

use tikv_core::txn::buffer::FlagOp::{self, *};
use tikv_core::{AssertionLevel, Error, Mode, Result, Transaction, TransactionOptions};

use crate::{SECOND, calm, with_old};

/// The ways to presume that a key is absent.
const INSERTIONS: [&[FlagOp]; 5] = [
    &[SetPresumeKeyNotExists],
    &[SetPreviousPresumeKeyNotExists],
    &[SetPresumeKeyNotExists, SetNewlyInserted],
    &[SetPresumeKeyNotExists, SetAssertNotExist],
    &[SetPresumeKeyNotExists, SetNeedConstraintCheckInPrewrite],
];

/// Each mode of a transaction, with the key that it writes first. `a` shares the region of `k`.
fn transactions() -> Vec<(TransactionOptions, &'static str)> {
    let pessimistic = TransactionOptions::pessimistic;
    vec![
        (pessimistic(), "a"),
        (pessimistic(), "z"),
        (pessimistic().async_commit(false), "z"),
        (pessimistic().assertions(AssertionLevel::Off), "a"),
        (pessimistic().assertions(AssertionLevel::Fast), "z"),
        (TransactionOptions::optimistic(), "a"),
        (TransactionOptions::serializable(), "a"),
        (TransactionOptions::pipelined(), "a"),
    ]
}

fn put_and_delete(txn: &Transaction, ops: &[FlagOp]) -> Result<()> {
    txn.buffer().put_with_flags(b"k", b"new", ops)?;
    txn.buffer().delete(b"k")
}

#[test]
fn a_deleted_insertion_fails_the_commit_only_if_the_key_exists() {
    for ops in INSERTIONS {
        for (options, other) in transactions() {
            for exists in [false, true] {
                calm(&["m"]).run(async |sim| {
                    let client = with_old(&sim, if exists { &["k"] } else { &[] }).await?;
                    let txn = client.begin_with(options.clone()).await?;
                    txn.put(other, "1").await?;
                    txn.flush().await?;
                    put_and_delete(&txn, ops)?;

                    let expected = exists.then(|| Error::KeyExists { key: "k".into() });
                    assert_eq!(txn.commit().await.err(), expected, "{ops:?} {options:?}");
                    sim.sleep(SECOND).await;
                    sim.cluster().assert_no_locks();
                    assert_eq!(sim.cluster().get("k").is_some(), exists);
                    assert_eq!(sim.cluster().get(other).is_none(), exists);
                    Ok(())
                });
            }
        }
    }
}

#[test]
fn a_deleted_insertion_does_not_hide_a_false_assertion() {
    for options in [
        TransactionOptions::pessimistic(),
        TransactionOptions::optimistic(),
    ] {
        calm(&[]).run(async |sim| {
            let txn = sim.client().await?.begin_with(options.clone()).await?;
            txn.put("a", "1").await?;
            if txn.mode() == Mode::Optimistic {
                txn.lock_keys(["k"]).await?;
            }
            put_and_delete(&txn, &[SetPresumeKeyNotExists, SetAssertExist])?;
            let ended = txn.commit().await;
            assert!(matches!(ended, Err(Error::AssertionFailed(_))), "{ended:?}");
            Ok(())
        });
    }
}

#[test]
fn the_deletion_of_a_newly_inserted_key_replaces_its_flushed_value() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        let ops = [SetNewlyInserted];
        txn.buffer().put_with_flags(b"k", b"new", &ops)?;
        txn.flush().await?;
        txn.buffer().delete_with_flags(b"k", &ops)?;
        txn.commit().await?;
        assert_eq!(client.get("k").await?, None);
        Ok(())
    });
}

#[test]
fn a_deletion_is_stored_although_a_later_insertion_was_deleted_or_undone() {
    for (options, other) in transactions() {
        for undone in [None, Some(SetNewlyInserted), Some(SetPresumeKeyNotExists)] {
            calm(&["m"]).run(async |sim| {
                let client = with_old(&sim, &["k"]).await?;
                let txn = client.begin_with(options.clone()).await?;
                txn.put(other, "1").await?;
                txn.buffer().delete(b"k")?;
                if let Some(op) = undone {
                    let savepoint = txn.savepoint();
                    txn.buffer().put_with_flags(b"k", b"new", &[op])?;
                    txn.rollback_to(savepoint)?;
                } else {
                    put_and_delete(&txn, &[SetNewlyInserted])?;
                }
                txn.commit().await?;
                assert_eq!(client.get("k").await?, None, "{undone:?} {options:?}");
                Ok(())
            });
        }
    }
}

#[test]
fn an_undo_restores_an_insertion_with_its_check() {
    for (options, other) in transactions() {
        calm(&["m"]).run(async |sim| {
            let client = with_old(&sim, &["k"]).await?;
            let txn = client.begin_with(options.clone()).await?;
            txn.put(other, "1").await?;
            txn.buffer().insert(b"k", b"new")?;
            let savepoint = txn.savepoint();
            let ops = [DelPresumeKeyNotExists];
            txn.buffer().put_with_flags(b"k", b"any", &ops)?;
            txn.rollback_to(savepoint)?;
            let exists = Error::KeyExists { key: "k".into() };
            assert_eq!(txn.commit().await, Err(exists));
            Ok(())
        });
    }
}

#[test]
fn a_deletion_is_stored_although_it_is_itself_flagged_as_newly_inserted_afterwards() {
    for (options, other) in transactions() {
        calm(&["m"]).run(async |sim| {
            let client = with_old(&sim, &["k"]).await?;
            let txn = client.begin_with(options.clone()).await?;
            txn.put(other, "1").await?;
            txn.buffer().delete(b"k")?;
            txn.buffer().update_flags(b"k", &[SetNewlyInserted])?;
            txn.commit().await?;
            assert_eq!(client.get("k").await?, None, "{options:?}");
            Ok(())
        });
    }
}

#[test]
fn a_deletion_is_stored_although_the_key_is_later_flagged_as_newly_inserted() {
    for (options, other) in transactions() {
        calm(&["m"]).run(async |sim| {
            let client = with_old(&sim, &["k"]).await?;
            let txn = client.begin_with(options.clone()).await?;
            txn.put(other, "1").await?;
            txn.buffer().delete(b"k")?;
            txn.buffer().insert(b"k", b"new")?;
            txn.buffer().update_flags(b"k", &[SetNewlyInserted])?;
            put_and_delete(&txn, &[SetNewlyInserted])?;
            txn.commit().await?;
            assert_eq!(client.get("k").await?, None, "{options:?}");
            Ok(())
        });
    }
}
