//! `transact` releases its locks at its timeout.

use std::future::pending;
use std::sync::OnceLock;

use super::*;

#[test]
fn the_locks_of_transact_end_at_its_timeout_and_nothing_is_committed_later() {
    for options in [
        TransactionOptions::pessimistic(),
        TransactionOptions::pessimistic().heartbeats(false),
        TransactionOptions::pipelined(),
    ] {
        // The closure returns at once when it is polled again, or makes another call.
        for makes_call in [false, true] {
            calm(&[]).run(async |sim| {
                let client = client_with(&sim, |_| {}).await?.with_timeout(5 * SECOND);
                let body = async |txn: Transaction| {
                    txn.put("k", "1").await?;
                    txn.flush().await?;
                    sim.sleep(2 * SECOND).await;
                    if makes_call {
                        let error = txn.put("l", "1").await.unwrap_err();
                        assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
                        return Err(error);
                    }
                    Ok::<_, Error>(())
                };
                let call = run_for(&sim, SECOND, client.transact_with(options.clone(), body)).await;
                sim.sleep(ms(3_900)).await;
                assert!(lock_on(&sim, "k").is_some());
                sim.sleep(ms(300)).await;
                assert!(lock_on(&sim, "k").is_none(), "{options:?}");

                let result = call.await;
                assert!(
                    matches!(result, Err(Error::DeadlineExceeded(_))),
                    "{result:?}"
                );
                assert_eq!(sim.cluster().get("k"), None);
                Ok(())
            });
        }
    }
}

#[test]
fn the_locks_of_a_first_flush_that_hangs_end_at_the_timeout() {
    calm(&["m"]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?.with_timeout(2 * SECOND);
        fail_for_key(&sim, "Flush", "z", Failure::Delay(15 * SECOND));
        let body = async |txn: Transaction| {
            txn.batch_put([("k", "1"), ("z", "1")]).await?;
            txn.flush().await
        };
        let call = client.transact_with(TransactionOptions::pipelined(), body);
        let _call = run_for(&sim, SECOND, call).await;
        assert!(lock_on(&sim, "k").is_some());
        sim.sleep(2 * SECOND).await;
        assert!(lock_on(&sim, "k").is_none());
        Ok(())
    });
}

#[test]
fn a_timeout_names_its_cause_even_if_it_is_polled_after_the_rollback() {
    calm(&["m"]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?.with_timeout(2 * SECOND);
        fail_for_key(&sim, "PessimisticLock", "z", Failure::ServerIsBusy);
        let body = async |txn: Transaction| {
            txn.put("k", "1").await?;
            txn.put("z", "1").await
        };
        let call = client.transact_with(TransactionOptions::pessimistic(), body);
        let call = run_for(&sim, SECOND, call).await;
        sim.sleep(2 * SECOND).await;
        assert!(lock_on(&sim, "k").is_none());
        let error = call.await.unwrap_err();
        assert!(error.to_string().contains("busy"), "{error}");
        Ok(())
    });
}

#[test]
fn a_clone_gets_the_timeout_until_transact_has_returned() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?.with_timeout(2 * SECOND);
        let clone = OnceLock::new();
        let body = async |txn: Transaction| {
            clone.get_or_init(|| txn.clone());
            txn.put("k", "1").await?;
            pending::<Result<()>>().await
        };
        let call = client.transact_with(TransactionOptions::pessimistic(), body);
        let call = run_for(&sim, SECOND, call).await;
        sim.sleep(2 * SECOND).await;

        let txn = clone.get().expect("the closure has run");
        let errors = async || {
            [
                txn.lock_keys(["l"]).await.unwrap_err(),
                txn.scan_for_update("a".."z").into_vec().await.unwrap_err(),
                txn.fair_locking().unwrap_err(),
            ]
        };
        for error in errors().await {
            assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
        }
        assert!(matches!(call.await, Err(Error::DeadlineExceeded(_))));
        for error in errors().await {
            assert_eq!(error, Error::TransactionEnded);
        }
        Ok(())
    });
}
