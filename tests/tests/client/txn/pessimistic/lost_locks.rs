//! What a pessimistic transaction returns after it has lost a lock.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tikv_core::{Error, Result, Transaction, TransactionOptions};
use tikv_mock::Failure;

use crate::{add_rule, calm, clear_rules, client_with, fail, lock_on};

#[derive(Debug, PartialEq)]
enum ShopError {
    SoldOut,
    Store(Error),
}

impl From<Error> for ShopError {
    fn from(error: Error) -> Self {
        ShopError::Store(error)
    }
}

/// Takes the next number, and stores an item under it.
async fn append(txn: &Transaction, between: impl AsyncFnOnce()) -> Result<u8> {
    let next = txn.get_for_update("next").await?.map_or(0, |it| it[0]);
    between().await;
    txn.insert(format!("item/{next}"), "x").await?;
    txn.put("next", [next + 1]).await?;
    Ok(next)
}

#[test]
fn transact_repeats_a_closure_whose_insert_failed_because_of_a_lost_lock() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let options = TransactionOptions::pessimistic;
        let attempts = AtomicU32::new(0);
        let lose_the_lock = async || {
            if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
                sim.cluster().restart_leader_of("next");
                let other = async |txn| append(&txn, async || ()).await;
                assert_eq!(client.transact_with(options(), other).await, Ok(0));
            }
        };
        let own = async |txn| append(&txn, &lose_the_lock).await;
        assert_eq!(client.transact_with(options(), own).await, Ok(1));
        Ok(())
    });
}

#[test]
fn transact_returns_the_closures_own_error_only_if_its_locks_protected_the_reads() {
    for (is_lost, is_restocked) in [(false, false), (true, false), (true, true)] {
        calm(&["m"]).run(async move |sim| {
            let client = client_with(&sim, |_| {}).await?;
            let attempts = AtomicU32::new(0);
            let buy = async |txn: Transaction| {
                txn.put("order", "open").await?;
                let stock = txn.get_for_update("stock").await?;
                if is_lost && attempts.fetch_add(1, Ordering::Relaxed) == 0 {
                    sim.cluster().restart_leader_of("stock");
                    if is_restocked {
                        let restock = async |txn: Transaction| txn.put("stock", "1").await;
                        client.transact(restock).await?;
                    }
                }
                stock.map(drop).ok_or(ShopError::SoldOut)
            };
            let options = TransactionOptions::pessimistic();
            let bought = client.transact_with(options, buy).await;
            assert_eq!(bought.err(), (!is_restocked).then_some(ShopError::SoldOut));
            sim.sleep(Duration::from_millis(200)).await;
            assert_eq!(sim.cluster().get("order").is_some(), is_restocked);
            assert!(lock_on(&sim, "order").is_none() && lock_on(&sim, "stock").is_none());
            Ok(())
        });
    }
}

#[test]
fn transact_does_not_return_an_error_of_the_closure_that_it_could_not_check() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let client = client.with_timeout(Duration::from_secs(1));
        fail(&sim, "Prewrite", Failure::ServerIsBusy);
        let buy = async |txn: Transaction| {
            let stock = txn.get_for_update("stock").await?;
            stock.ok_or(ShopError::SoldOut)
        };
        let options = TransactionOptions::pessimistic();
        let bought = client.transact_with(options, buy).await;
        assert!(
            matches!(bought, Err(ShopError::Store(Error::DeadlineExceeded(_)))),
            "{bought:?}"
        );
        Ok(())
    });
}

#[test]
fn after_roll_back_open_a_transaction_commits_only_if_its_keys_are_unchanged() {
    for is_written in [false, true] {
        calm(&[]).run(async move |sim| {
            let (client, other) = (client_with(&sim, |_| {}).await?, sim.client().await?);
            let txn = client.begin_pessimistic().await?;
            txn.batch_put([("a", "1"), ("b", "1")]).await?;
            assert_eq!(other.locks().resolve(..).roll_back_open().await?, 2);
            if is_written {
                other.transact(async |txn| txn.put("b", "2").await).await?;
            }
            let committed = txn.commit().await.map(drop);
            let expected = if is_written { Err(true) } else { Ok(()) };
            assert_eq!(committed.map_err(|error| error.is_retryable()), expected);
            Ok(())
        });
    }
}

#[test]
fn the_check_for_lost_locks_does_not_delay_the_error_of_an_outage() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let failed_at = std::sync::OnceLock::new();
        let body = async |txn: Transaction| {
            txn.put("a", "1").await?;
            add_rule(&sim, |request| request.store.map(|_| Failure::NotLeader));
            txn.put("b", "1")
                .await
                .inspect_err(|_| _ = failed_at.set(sim.now()))
        };
        let ended = client
            .transact_with(TransactionOptions::pessimistic(), body)
            .await;
        assert!(matches!(ended, Err(Error::Unavailable(_))), "{ended:?}");
        assert!(sim.now() - *failed_at.get().unwrap() <= Duration::from_secs(1));
        clear_rules(&sim);
        Ok(())
    });
}
