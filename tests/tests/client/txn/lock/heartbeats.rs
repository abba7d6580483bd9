//! A transaction learns that the heartbeats of its locks have ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use tikv_core::{Error, ErrorKind, Result, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{add_rule, calm, client_with, put};

const SECOND: Duration = Duration::from_secs(1);

async fn short_lived(sim: &Sim) -> Result<TransactionClient> {
    client_with(sim, |config| {
        (config.txn.lock_ttl, config.txn.max_lock_ttl) = (SECOND, 3 * SECOND);
    })
    .await
}

#[test]
fn locks_expire_at_the_maximum_ttl() {
    for fails_early in [false, true] {
        calm(&[]).run(async move |sim| {
            let client = short_lived(&sim).await?;
            let options = TransactionOptions::pessimistic().fail_on_expired_locks(fails_early);
            let txn = client.begin_with(options).await?;
            assert!(!txn.locks_expired());
            txn.put("a", "1").await?;
            sim.sleep(2 * SECOND).await;
            assert!(!txn.locks_expired());
            txn.put("b", "1").await?;
            sim.sleep(2 * SECOND).await;
            assert!(txn.locks_expired());
            for result in [
                txn.put("a", "2").await,
                txn.delete("c").await,
                txn.get_for_update("d").await.map(drop),
            ] {
                let expected = if fails_early { Err(true) } else { Ok(()) };
                assert_eq!(result.map_err(|error| error.is_retryable()), expected);
            }
            // No other transaction has taken its keys.
            txn.commit().await?;
            assert_eq!(sim.cluster().get("b"), Some("1".into()));
            Ok(())
        });
    }
}

#[test]
fn a_heartbeat_finds_that_the_primary_lock_is_gone() {
    for options in [
        TransactionOptions::pessimistic(),
        TransactionOptions::pipelined(),
    ] {
        calm(&[]).run(async move |sim| {
            let (client, other) = (short_lived(&sim).await?, sim.client().await?);
            let txn = client.begin_with(options).await?;
            txn.put("a", "1").await?;
            txn.flush().await?;
            assert_eq!(other.locks().resolve(..).roll_back_open().await?, 1);
            assert!(!txn.locks_expired());
            sim.sleep(SECOND).await;
            assert!(txn.locks_expired());
            txn.rollback().await?;
            Ok(())
        });
    }
}

#[test]
fn transact_starts_again_after_the_early_error() {
    calm(&[]).run(async |sim| {
        let (client, attempts) = (short_lived(&sim).await?, AtomicU32::new(0));
        let body = async |txn: Transaction| {
            txn.put("a", "1").await?;
            if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
                sim.sleep(4 * SECOND).await;
            }
            let replaced = |_| Error::invalid_argument("the application's own error");
            txn.put("b", "1").await.map_err(replaced)
        };
        let options = TransactionOptions::pessimistic().fail_on_expired_locks(true);
        client.transact_with(options, body).await?;
        assert_eq!(attempts.into_inner(), 2);

        let optimistic = TransactionOptions::optimistic().fail_on_expired_locks(true);
        let error = client.begin_with(optimistic).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument);
        Ok(())
    });
}

#[test]
fn a_failed_flush_ends_the_heartbeats() {
    calm(&[]).run(async |sim| {
        let (client, other) = (short_lived(&sim).await?, sim.client().await?);
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.put("a", "1").await?;
        txn.flush().await?;
        put(&other, "conflict").await?;
        txn.put("k", "1").await?;
        assert!(!txn.locks_expired());
        txn.flush().await.unwrap_err();
        assert!(txn.locks_expired());
        sim.sleep(30 * SECOND).await;
        assert!(txn.locks_expired());
        Ok(())
    });
}

#[test]
fn locks_are_expired_while_no_heartbeat_succeeds() {
    let pessimistic = TransactionOptions::pessimistic().fail_on_expired_locks(true);
    for (options, fails_early) in [
        (pessimistic, true),
        (TransactionOptions::pipelined(), false),
    ] {
        calm(&[]).run(async move |sim| {
            let client = client_with(&sim, |config| config.txn.lock_ttl = SECOND).await?;
            let txn = client.begin_with(options).await?;
            txn.put("a", "1").await?;
            txn.flush().await?;
            sim.sleep(2 * SECOND).await;
            let is_busy = Arc::new(AtomicBool::new(true));
            let switch = is_busy.clone();
            add_rule(&sim, move |request| {
                let fails = request.is("TxnHeartBeat") && is_busy.load(Ordering::Relaxed);
                fails.then_some(Failure::ServerIsBusy)
            });
            assert!(!txn.locks_expired());
            sim.sleep(SECOND).await;
            assert!(txn.locks_expired());
            assert_eq!(txn.put("b", "1").await.is_err(), fails_early);

            // No other transaction has removed the lock.
            switch.store(false, Ordering::Relaxed);
            sim.sleep(20 * SECOND).await;
            assert!(!txn.locks_expired());
            txn.commit().await?;
            Ok(())
        });
    }
}

#[test]
fn without_automatic_heartbeats_only_calls_extend_the_locks() {
    calm(&[]).run(async |sim| {
        let client = short_lived(&sim).await?;
        let options = TransactionOptions::pessimistic().heartbeats(false);
        let txn = client.begin_with(options).await?;
        assert_eq!(txn.send_heartbeat().await?, None);
        txn.put("a", "1").await?;
        sim.sleep(SECOND * 3 / 2).await;
        assert!(txn.locks_expired());
        assert!(txn.send_heartbeat().await? >= Some(SECOND * 5 / 2));
        assert!(!txn.locks_expired());
        sim.sleep(SECOND * 11 / 10).await;
        let other = client.begin().await?;
        other.put("a", "2").await?;
        other.commit().await?;
        assert_eq!(txn.send_heartbeat().await?, None);
        txn.clone().rollback().await?;
        assert_eq!(txn.send_heartbeat().await, Err(Error::TransactionEnded));
        let pipelined = TransactionOptions::pipelined().heartbeats(false);
        let refused = client.begin_with(pipelined).await;
        assert!(matches!(refused, Err(Error::InvalidArgument { .. })));
        Ok(())
    });
}

#[test]
fn a_commit_waits_only_for_live_locks_and_names_one() {
    for limit in [Duration::ZERO, SECOND / 2] {
        calm(&[]).run(async move |sim| {
            let client = short_lived(&sim).await?;
            let pessimistic = TransactionOptions::pessimistic;
            let dead = client.begin_with(pessimistic().heartbeats(false)).await?;
            dead.put("a", "1").await?;
            sim.sleep(2 * SECOND).await;
            let live = client.begin_with(pessimistic()).await?;
            live.put("b", "1").await?;
            let strict = TransactionOptions::optimistic().fail_on_locks(true);
            let limited = TransactionOptions::optimistic().commit_lock_timeout(limit);
            for (options, holder, waited) in
                [(strict, &dead, Duration::ZERO), (limited, &live, limit)]
            {
                let txn = client.begin_with(options).await?;
                txn.batch_put([("a", "2"), ("b", "2")]).await?;
                let Err(Error::Locked(lock)) = txn.commit().await else {
                    panic!("the commit has not failed at a lock");
                };
                let found = (lock.held_by, lock.waited);
                assert_eq!(found, (holder.start_timestamp(), waited));
            }
            dead.rollback().await?;
            live.commit().await?;
            Ok(())
        });
    }
}
