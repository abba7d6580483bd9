//! A rollback that arrives after its retry frees no lock that was taken in between.

use futures_util::join;
use tikv_core::{Error, Result, Transaction};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{SECOND, add_rule, calm, fail_once, lock_on, with_old};

/// Returns a transaction that has locked `p`, and whose rollback of `k` arrives in 40 s.
async fn with_late_rollback(sim: &Sim) -> Result<Transaction> {
    let txn = with_old(sim, &["k"]).await?.begin_pessimistic().await?;
    txn.put("p", "1").await?;
    let statement = txn.fair_locking()?;
    txn.lock_keys(["k"]).await?;
    fail_once(sim, "PessimisticRollback", Failure::Delay(40 * SECOND));
    drop(statement);
    Ok(txn)
}

async fn assert_stays_locked(sim: &Sim, txn: Transaction) -> Result<()> {
    assert!(lock_on(sim, "k").is_some());
    sim.sleep(45 * SECOND).await;
    assert!(lock_on(sim, "k").is_some(), "the rollback has freed it");
    txn.put("k", "new").await?;
    txn.commit().await.map(drop)
}

#[test]
fn a_later_statement_keeps_its_lock_and_reports_conflicts() {
    for has_conflict in [false, true] {
        calm(&[]).run(async move |sim| {
            let txn = with_late_rollback(&sim).await?;
            let statement = txn.fair_locking()?;
            sim.sleep(35 * SECOND).await;
            let mut conflict_ts = None;
            if has_conflict {
                conflict_ts = sim.client().await?.put("k", "other").await?.commit_ts;
            }
            assert_eq!(txn.lock_keys(["k"]).await?.max_conflict_ts(), conflict_ts);
            statement.finish().await?;
            Ok(assert_stays_locked(&sim, txn).await?)
        });
    }
}

#[test]
fn a_lock_at_an_explicit_timestamp_survives_a_late_rollback() {
    calm(&[]).run(async |sim| {
        let txn = with_late_rollback(&sim).await?;
        txn.lock_keys(["k"])
            .for_update_ts(txn.start_timestamp())
            .await?;
        Ok(assert_stays_locked(&sim, txn).await?)
    });
}

#[test]
fn a_lock_at_an_explicit_timestamp_still_conflicts() {
    calm(&[]).run(async |sim| {
        let txn = with_late_rollback(&sim).await?;
        sim.sleep(35 * SECOND).await;
        sim.client().await?.put("k", "other").await?;
        let locked = txn
            .lock_keys(["k"])
            .for_update_ts(txn.start_timestamp())
            .await;
        assert!(matches!(locked, Err(Error::WriteConflict(_))), "{locked:?}");
        sim.sleep(SECOND).await;
        assert!(lock_on(&sim, "k").is_none());
        Ok(())
    });
}

#[test]
fn a_late_rollback_sent_while_pd_is_down_frees_no_later_lock() {
    calm(&[])
        .configure(|config| config.pd_members = 1)
        .run(async |sim| {
            let txn = with_old(&sim, &["k"]).await?.begin_pessimistic().await?;
            txn.put("p", "1").await?;
            sim.partition_pd_from_clients(0, 5 * SECOND);
            let mut failures = vec![
                ("PessimisticRollback", Failure::Delay(40 * SECOND)),
                ("PessimisticLock", Failure::LoseReply),
            ];
            add_rule(&sim, move |request| {
                let next = failures.pop_if(|(name, _)| request.is(name));
                next.map(|(_, failure)| failure)
            });
            txn.set_retries(false);
            txn.set_timeout(SECOND);
            txn.lock_keys(["k"]).await.unwrap_err();
            txn.set_retries(true);
            txn.set_timeout(60 * SECOND);
            txn.lock_keys(["k"]).await?;
            Ok(assert_stays_locked(&sim, txn).await?)
        });
}

#[test]
fn a_rollback_for_the_abandoned_primary_of_a_retry_frees_no_later_lock() {
    calm(&[]).run(async |sim| {
        let txn = with_old(&sim, &["k"]).await?.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        txn.lock_keys(["a"]).await?;
        txn.lock_keys(["b"]).await?;
        statement.retry().await?;
        txn.lock_keys(["c"]).await?;
        sim.sleep(25 * SECOND).await;
        // Another client finds that the primary of `b` has expired, and rolls back the region.
        fail_once(&sim, "PessimisticRollback", Failure::Delay(2 * SECOND));
        let other = sim.client().await?.begin_pessimistic().await?;
        let lock_later = async {
            sim.sleep(SECOND * 3 / 2).await;
            statement.finish().await?;
            let lock = txn.lock_keys(["k"]);
            lock.for_update_ts(txn.start_timestamp()).await
        };
        futures_util::try_join!(other.lock_keys(["b"]).into_future(), lock_later)?;
        Ok(assert_stays_locked(&sim, txn).await?)
    });
}

#[test]
fn the_newest_conflict_is_reported() {
    calm(&[]).run(async |sim| {
        let txn = with_late_rollback(&sim).await?;
        let (_statement, client) = (txn.fair_locking()?, sim.client().await?);
        client.put("a", "1").await?;
        let newest = client.put("b", "1").await?.commit_ts;
        assert_eq!(txn.lock_keys(["a", "b"]).await?.max_conflict_ts(), newest);
        Ok(())
    });
}

#[test]
fn another_clients_rollback_frees_no_lock_after_a_statement_was_dropped_during_its_calls() {
    calm(&[]).run(async |sim| {
        let txn = with_old(&sim, &[]).await?.begin_pessimistic().await?;
        let other = with_old(&sim, &[]).await?.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        let mut delays = vec![
            ("CheckTxnStatus", 2 * SECOND),
            ("PessimisticRollback", SECOND * 2 / 5),
        ];
        add_rule(&sim, move |request| {
            let next = delays.pop_if(|(name, _)| request.is(name));
            next.map(|(_, delay)| Failure::Delay(delay))
        });
        let lock = |key| txn.lock_keys([key]).into_future();
        let (first, second, ()) = join!(lock("a"), lock("b"), async { drop(statement) });
        first.and(second)?;
        sim.sleep(SECOND * 7 / 20).await;
        let write = async { txn.put("p", "1").await.and(txn.put("a", "1").await) };
        let (locked, written) = join!(other.lock_keys(["b"]).no_wait().into_future(), write);
        locked.and(written)?;
        sim.sleep(SECOND).await;
        assert!(lock_on(&sim, "p").is_some() && lock_on(&sim, "a").is_some());
        Ok(())
    });
}

#[test]
fn the_lock_of_a_late_first_request_gets_the_new_primary() {
    calm(&[]).run(async |sim| {
        let txn = with_old(&sim, &[]).await?.begin_pessimistic().await?;
        fail_once(&sim, "PessimisticLock", Failure::Delay(2 * SECOND));
        txn.set_timeout(SECOND);
        assert!(txn.put("k", "1").await.is_err());
        txn.set_timeout(10 * SECOND);
        txn.put("p", "1").await?;
        // The first request is executed before this one.
        fail_once(&sim, "PessimisticLock", Failure::Delay(SECOND * 3 / 2));
        txn.put("k", "1").await?;
        assert_eq!(lock_on(&sim, "k").unwrap().primary, "p");
        Ok(())
    });
}
