//! Pessimistic locks whose flags the application has erased from the buffer.

use std::future::IntoFuture;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::future::join;
use tikv_core::txn::buffer::FlagOp;
use tikv_core::{Error, Result, Transaction, TransactionOptions};
use tikv_mock::Failure;

use crate::{Requests, SECOND, WAY, calm, fail_once, lock_on, with_old};

/// The ways to erase the flags of the key `k`.
const ERASURES: [fn(&Transaction); 3] = [
    |txn| txn.buffer().reset(),
    |txn| drop(std::mem::take(&mut *txn.buffer())),
    |txn| {
        let unlocked = txn.buffer().update_flags(b"k", &[FlagOp::DelKeyLocked]);
        unlocked.expect("the key is short");
    },
];

/// The calls that lock the key `k`.
const LOCK_CALLS: [&str; 7] = [
    "put",
    "get_for_update",
    "two keys",
    "statement",
    "scan",
    "skip_locked",
    "delete_range",
];

async fn lock_k(txn: &Transaction, call: &str) -> Result<()> {
    let scan = || txn.scan_for_update("k".."l");
    match call {
        "put" => txn.put("k", "mine").await,
        "get_for_update" => txn.get_for_update("k").await.map(drop),
        "two keys" => txn.lock_keys(["j", "k"]).await.map(drop),
        "scan" => scan().into_vec().await.map(drop),
        "skip_locked" => scan().skip_locked().into_vec().await.map(drop),
        "delete_range" => txn.delete_range("k".."l").await.map(drop),
        _ => {
            let statement = txn.fair_locking()?;
            txn.lock_keys(["k"]).await?;
            statement.finish().await
        }
    }
}

#[test]
fn a_commit_fails_if_an_erased_lock_was_lost_before_the_next_lock_call() {
    for erase in ERASURES {
        for call in LOCK_CALLS {
            calm(&["m"]).run(async move |sim| {
                let client = with_old(&sim, &["k"]).await?;
                let txn = client.begin_pessimistic().await?;
                txn.put("z", "the primary").await?;
                txn.get_for_update("k").await?;
                erase(&txn);
                sim.cluster().restart_leader_of("k");
                client.put("k", "other").await?;

                lock_k(&txn, call).await?;
                let ended = txn.commit().await;
                assert!(
                    matches!(ended, Err(Error::Restart { .. })),
                    "{call}: {ended:?}"
                );
                sim.sleep(SECOND).await;
                assert_eq!(sim.cluster().get("k"), Some("other".into()));
                sim.cluster().assert_no_locks();
                Ok(())
            });
        }
    }
}

#[test]
fn an_erased_lock_is_not_requested_again_and_its_key_is_still_read() {
    for erase in ERASURES {
        calm(&[]).run(async move |sim| {
            let txn = with_old(&sim, &["k"]).await?.begin_pessimistic().await?;
            txn.lock_keys(["k"]).await?;
            erase(&txn);

            let seen = Requests::record(&sim);
            let exists = Err(Error::KeyExists { key: "k".into() });
            assert_eq!(txn.insert("k", "mine").await, exists);
            txn.lock_keys(["k"]).shared().no_wait().await?;
            assert_eq!(txn.get_for_update("k").await?, Some("old".into()));
            assert_eq!(seen.count("PessimisticLock"), 0);
            assert!(txn.buffer().flags(b"k").is_some_and(|it| it.is_locked()));
            assert!(txn.commit().await?.commit_ts.is_some());
            Ok(())
        });
    }
}

#[test]
fn an_erased_shared_lock_is_not_upgraded() {
    for erase in ERASURES {
        calm(&[]).run(async move |sim| {
            let txn = sim.client().await?.begin_pessimistic().await?;
            txn.put("z", "the primary").await?;
            txn.lock_keys(["k"]).shared().await?;
            erase(&txn);
            let upgraded = txn.put("k", "mine").await;
            assert!(
                matches!(upgraded, Err(Error::InvalidArgument { .. })),
                "{upgraded:?}"
            );
            Ok(())
        });
    }
}

#[test]
fn an_erased_lock_outlasts_a_refused_call_and_a_dropped_statement() {
    for erase in ERASURES {
        calm(&["m"]).run(async move |sim| {
            let client = sim.client().await?;
            let holder = client.begin_pessimistic().await?;
            holder.put("y", "other").await?;
            let txn = client.begin_pessimistic().await?;
            txn.lock_keys(["k"]).await?;
            erase(&txn);

            assert!(txn.lock_keys(["k", "y"]).no_wait().await.is_err());
            let statement = txn.fair_locking()?;
            txn.lock_keys(["k"]).await?;
            statement.retry().await?;
            drop(statement);
            sim.sleep(SECOND).await;
            assert!(lock_on(&sim, "k").is_some());

            holder.rollback().await?;
            txn.put("z", "mine").await?;
            txn.commit().await?;
            sim.sleep(SECOND).await;
            sim.cluster().assert_no_locks();
            Ok(())
        });
    }
}

#[test]
fn an_erased_lock_outlasts_a_late_response() {
    for erase in ERASURES {
        calm(&[]).run(async move |sim| {
            let txn = sim.client().await?.begin_pessimistic().await?;
            txn.put("z", "the primary").await?;
            txn.set_timeout(SECOND);
            fail_once(&sim, "PessimisticLock", Failure::Delay(3 * SECOND));
            assert!(txn.lock_keys(["k"]).await.is_err());
            txn.lock_keys(["k"]).await?;
            erase(&txn);
            sim.sleep(5 * SECOND).await;
            assert!(lock_on(&sim, "k").is_some());
            Ok(())
        });
    }
}

#[test]
fn locks_that_are_erased_during_a_lock_call_end_with_the_transaction() {
    for erase in ERASURES {
        for commits in [false, true] {
            calm(&["m"]).run(async move |sim| {
                let txn = sim.client().await?.begin_pessimistic().await?;
                txn.lock_keys(["k"]).await?;
                let erase_soon = async {
                    sim.sleep(WAY).await;
                    erase(&txn);
                };
                let lock = txn.lock_keys(["k", "y"]).into_future();
                join(lock, erase_soon).await.0?;
                if commits {
                    txn.commit().await?;
                } else {
                    txn.rollback().await?;
                }
                sim.sleep(SECOND).await;
                sim.cluster().assert_no_locks();
                Ok(())
            });
        }
    }
}

#[test]
fn transact_repeats_a_failed_closure_whose_erased_lock_was_lost() {
    for erase in ERASURES {
        calm(&[]).run(async move |sim| {
            let client = sim.client().await?;
            let attempts = AtomicU32::new(0);
            let read = async |txn: Transaction| {
                let value = txn.get_for_update("k").await?;
                erase(&txn);
                if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
                    sim.cluster().restart_leader_of("k");
                    client.put("k", "other").await?;
                }
                value.ok_or(Error::KeyExists { key: "any".into() })
            };
            let options = TransactionOptions::pessimistic();
            assert_eq!(client.transact_with(options, read).await?, "other");
            Ok(())
        });
    }
}
