//! The removal of a transaction's locks: its result, its repetition and its end.

use std::sync::Arc;

use futures_util::future::join;
use tikv_core::wire::Command;
use tikv_core::{Error, Transaction, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{
    SECOND, add_rule, calm, clear_rules, fail, fail_for_key, lock_on, two_phase, with_old,
};

fn refuse_removals(sim: &Sim) {
    add_rule(sim, |request| {
        let removes = request.is_any(&["BatchRollback", "PessimisticRollback", "ResolveLock"]);
        removes.then_some(Failure::NotLeader)
    });
}

/// Rolls back while the removal of the lock on `c` is delayed. That must not delay `a`.
async fn assert_rollback_frees_a_before_c(sim: &Sim, txn: Transaction) {
    let held = || ["a", "c"].map(|key| lock_on(sim, key).is_some());
    let rollback = async { (txn.rollback().await, held()) };
    let meanwhile = async { (sim.sleep(SECOND / 2).await, held()).1 };
    let seen = join(meanwhile, rollback).await;
    assert_eq!(seen, ([false, true], (Ok(()), [false, false])));
}

#[test]
fn a_checked_rollback_fails_until_the_locks_are_gone() {
    for options in [
        TransactionOptions::pessimistic(),
        TransactionOptions::pipelined(),
    ] {
        calm(&[]).run(async |sim| {
            let txn = with_old(&sim, &[])
                .await?
                .begin_with(options.clone())
                .await?;
            txn.put("a", "new").await?;
            txn.flush().await?;
            refuse_removals(&sim);
            txn.set_timeout(SECOND);
            let error = txn.rollback_checked().await.unwrap_err();
            assert!(
                error.is_temporary() && error.to_string().contains("not_leader"),
                "{error}"
            );
            // The background work has given up by then.
            sim.sleep(120 * SECOND).await;
            txn.rollback_checked().await.unwrap_err();
            clear_rules(&sim);
            assert!(lock_on(&sim, "a").is_some());
            txn.rollback_checked().await?;
            assert!(lock_on(&sim, "a").is_none());
            Ok(txn.rollback_checked().await?)
        });
    }
}

#[test]
fn a_checked_rollback_after_a_commit_succeeds_only_if_the_commit_definitely_failed() {
    for outcome in ["committed", "conflict", "undetermined"] {
        calm(&["b"]).run(async move |sim| {
            let txn = with_old(&sim, &[]).await?.begin_with(two_phase()).await?;
            txn.batch_put([("a", "new"), ("c", "new")]).await?;
            txn.set_retries(false);
            if outcome == "conflict" {
                sim.cluster().put("c", "other");
            }
            add_rule(&sim, move |request| match &request.message {
                Command::BatchRollback(_) => Some(Failure::Delay(SECOND)),
                Command::Commit(_) if outcome == "undetermined" => Some(Failure::LoseReply),
                _ => None,
            });
            assert_eq!(txn.clone().commit().await.is_ok(), outcome == "committed");
            let result = txn.rollback_checked().await;
            match outcome {
                "conflict" => assert!(result.is_ok() && lock_on(&sim, "a").is_none()),
                _ => assert_eq!(result, Err(Error::TransactionEnded)),
            }
            Ok(())
        });
    }
}

#[test]
fn a_repeated_release_skips_a_key_that_was_locked_again() {
    calm(&["c"]).run(async |sim| {
        let client = with_old(&sim, &[]).await?;
        let (holder, txn) = (
            client.begin_pessimistic().await?,
            client.begin_pessimistic().await?,
        );
        holder.lock_keys(["c"]).await?;
        txn.lock_keys(["primary"]).await?;
        refuse_removals(&sim);
        txn.lock_keys(["a", "b", "c"]).no_wait().await.unwrap_err();
        txn.wait_for_release(60 * SECOND).await.unwrap_err();
        clear_rules(&sim);
        txn.lock_keys(["a"]).await?;
        txn.wait_for_release(SECOND).await?;
        assert_eq!(
            ["a", "b"].map(|key| lock_on(&sim, key).is_some()),
            [true, false]
        );
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn the_wait_for_a_release_includes_a_dropped_lock_call() {
    calm(&["c"]).run(async |sim| {
        let client = with_old(&sim, &[]).await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["c"]).await?;
        let txn = client.begin_pessimistic().await?;
        let lock = txn.lock_keys(["a", "c"]).into_future();
        assert!(sim.within(SECOND / 10, lock).await.is_none());
        assert!(lock_on(&sim, "a").is_some());
        txn.wait_for_release(10 * SECOND).await?;
        assert!(lock_on(&sim, "a").is_none());
        Ok(())
    });
}

#[test]
fn a_removal_that_hangs_delays_a_rollback_but_not_its_other_keys() {
    calm(&["c"]).run(async |sim| {
        let txn = with_old(&sim, &[]).await?.begin_pessimistic().await?;
        txn.put("a", "new").await?;
        fail(&sim, "PessimisticLock", Failure::LoseReply);
        add_rule(&sim, |request| {
            let hangs = request.keys.contains(&"c".into());
            hangs.then_some(Failure::Delay(5 * SECOND))
        });
        txn.set_retries(false);
        txn.put("c", "new").await.unwrap_err();
        assert_rollback_frees_a_before_c(&sim, txn).await;
        Ok(())
    });
}

#[test]
fn a_cleanup_with_keep_driver_releases_the_driver_at_the_progress_limit() {
    for keeps in [false, true] {
        calm(&[]).run(async move |sim| {
            let client = with_old(&sim, &[]).await?;
            let options = TransactionOptions::pessimistic().keep_driver(keeps);
            let txn = client.begin_with(options).await?;
            txn.put("a", "new").await?;
            refuse_removals(&sim);
            let driver = Arc::downgrade(&client.driver());
            drop((txn, client));
            sim.sleep(19 * SECOND).await;
            assert_eq!(driver.strong_count() > 0, keeps);
            sim.sleep(2 * SECOND).await;
            assert_eq!(driver.strong_count(), 0);
            Ok(())
        });
    }
}

#[test]
fn the_removal_for_a_dropped_statement_does_not_keep_other_keys_locked() {
    calm(&["c"]).run(async |sim| {
        let txn = with_old(&sim, &[]).await?.begin_pessimistic().await?;
        txn.put("a", "new").await?;
        let statement = txn.fair_locking()?;
        txn.lock_keys(["c"]).await?;
        add_rule(&sim, |request| {
            let hangs = request.keys.contains(&"c".into());
            hangs.then_some(Failure::Delay(5 * SECOND))
        });
        drop(statement);
        assert_rollback_frees_a_before_c(&sim, txn).await;
        Ok(())
    });
}

#[test]
fn the_removal_for_a_late_request_does_not_keep_other_keys_locked() {
    calm(&["c"]).run(async |sim| {
        let client = with_old(&sim, &[]).await?.with_timeout(3 * SECOND);
        let txn = client.begin_pessimistic().await?;
        txn.put("a", "new").await?;
        sim.cluster().fail_next("c", Failure::Delay(10 * SECOND));
        txn.lock_keys(["c"]).await.unwrap_err();
        sim.sleep(5 * SECOND).await;
        fail_for_key(&sim, "PessimisticRollback", "c", Failure::Delay(2 * SECOND));
        sim.sleep(5 * SECOND / 2).await;
        assert!(lock_on(&sim, "a").is_some() && lock_on(&sim, "c").is_some());
        assert_rollback_frees_a_before_c(&sim, txn).await;
        Ok(())
    });
}
