//! The conflict check of a write with `SetNeedConstraintCheckInPrewrite`.

use std::sync::atomic::{AtomicU32, Ordering};

use tikv_core::txn::buffer::FlagOp;
use tikv_core::{Error, Result, Transaction, TransactionOptions};

use crate::{SECOND, calm, two_phase, with_old};

fn put_checked(txn: &Transaction) -> Result<()> {
    let ops = [FlagOp::SetNeedConstraintCheckInPrewrite];
    txn.buffer().put_with_flags(b"k", b"mine", &ops)
}

/// The steps after which the key `k` still has its checked write.
const STEPS: [&str; 14] = [
    "get_for_update",
    "two keys",
    "only_if_exists",
    "for_update_ts",
    "scan",
    "skip_locked",
    "finished statement",
    "dropped statement",
    "lock and write again",
    "undone put",
    "undone delete_range",
    "undone buffer writes",
    "cleanup",
    "lock before undo",
];

async fn take_step(txn: &Transaction, step: &str) -> Result<()> {
    let savepoint = txn.savepoint();
    let scan = || txn.scan_for_update("k".."l");
    match step {
        "get_for_update" => drop(txn.get_for_update("k").await?),
        "two keys" => drop(txn.lock_keys(["j", "k"]).await?),
        "only_if_exists" => drop(txn.lock_keys(["k"]).only_if_exists().await?),
        "for_update_ts" => {
            // The scan moves the timestamp past the other commit.
            txn.scan_for_update("x".."y").into_vec().await?;
            let at = txn.for_update_timestamp();
            txn.lock_keys(["k"]).for_update_ts(at).await?;
        }
        "scan" => drop(scan().into_vec().await?),
        "skip_locked" => drop(scan().skip_locked().into_vec().await?),
        "finished statement" | "dropped statement" => {
            let statement = txn.fair_locking()?;
            txn.lock_keys(["k"]).await?;
            if step == "finished statement" {
                statement.finish().await?;
            }
        }
        "lock and write again" => {
            txn.lock_keys(["k"]).await?;
            return put_checked(txn);
        }
        "undone put" => txn.put("k", "later").await?,
        "undone delete_range" => drop(txn.delete_range("k".."l").await?),
        "undone buffer writes" => {
            txn.buffer().put(b"k", b"later")?;
            txn.buffer().delete(b"k")?;
        }
        "cleanup" => {
            let mut buffer = txn.buffer();
            let stage = buffer.staging();
            buffer.put(b"k", b"next")?;
            return buffer.cleanup(stage);
        }
        _ => {
            txn.buffer().put(b"k", b"later")?;
            txn.lock_keys(["k"]).await?;
        }
    }
    txn.rollback_to(savepoint)
}

#[test]
fn a_checked_write_conflicts_with_another_commit_after_any_lock_or_undo() {
    for step in STEPS {
        for (has_primary, is_written) in [(true, false), (true, true), (false, true)] {
            calm(&["m"]).run(async move |sim| {
                let client = with_old(&sim, &["k"]).await?;
                let txn = client.begin_pessimistic().await?;
                if has_primary {
                    txn.put("z", "the primary").await?;
                }
                put_checked(&txn)?;
                let other = if is_written { "k" } else { "j" };
                client.put(other, "other").await?;
                take_step(&txn, step).await?;

                let ended = txn.commit().await;
                let is_conflict = matches!(ended, Err(Error::WriteConflict(_)));
                assert_eq!(is_conflict, is_written, "{step}: {ended:?}");
                sim.sleep(SECOND).await;
                let expected = if is_written { "other" } else { "mine" };
                assert_eq!(sim.cluster().get("k"), Some(expected.into()), "{step}");
                sim.cluster().assert_no_locks();
                Ok(())
            });
        }
    }
}

#[test]
fn a_write_after_the_lock_or_without_the_flag_is_not_checked() {
    for case in ["lock first", "statement first", "retry", "put", "buffer"] {
        calm(&["m"]).run(async move |sim| {
            let client = with_old(&sim, &["k"]).await?;
            let txn = client.begin_pessimistic().await?;
            txn.put("z", "the primary").await?;
            client.put("k", "other").await?;
            let statement = txn.fair_locking()?;
            match case {
                "lock first" => drop(txn.batch_get_for_update(["j", "k"]).await?),
                "statement first" => drop(txn.lock_keys(["k"]).await?),
                "retry" => {
                    let savepoint = txn.savepoint();
                    put_checked(&txn)?;
                    txn.lock_keys(["k"]).await?;
                    txn.rollback_to(savepoint)?;
                    statement.retry().await?;
                    txn.lock_keys(["k"]).await?;
                }
                _ => {}
            }
            put_checked(&txn)?;
            match case {
                "put" => txn.put("k", "mine").await?,
                "buffer" => txn.buffer().put(b"k", b"mine")?,
                _ => {}
            }
            statement.finish().await?;
            txn.commit().await?;
            assert_eq!(client.get("k").await?, Some("mine".into()), "{case}");
            Ok(())
        });
    }
}

#[test]
fn a_failed_commit_of_a_key_that_was_locked_unchanged_is_no_conflict() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &["k"]).await?;
        let txn = client.begin_pessimistic().await?;
        put_checked(&txn)?;
        txn.lock_keys(["k"]).await?;
        // Its rollback leaves a record on the key.
        let other = client.begin_with(two_phase()).await?;
        other.put("k", "other").await?;
        other.set_timeout(SECOND);
        assert!(other.commit().await.is_err());
        sim.sleep(SECOND).await;
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn transact_repeats_a_closure_whose_checked_write_was_locked_after_another_commit() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let attempts = AtomicU32::new(0);
        let write = async |txn: Transaction| {
            put_checked(&txn)?;
            if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
                client.put("k", "other").await?;
            }
            txn.get_for_update("k").await
        };
        let options = TransactionOptions::pessimistic();
        client.transact_with(options, write).await?;
        assert_eq!(attempts.into_inner(), 2);
        Ok(())
    });
}
