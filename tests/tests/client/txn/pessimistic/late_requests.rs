//! Lock requests that reach their store after they have timed out.

use std::time::Duration;

use tikv_core::{Error, Result, Transaction};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{Requests, calm, client_with, fail, fail_once, lock_on};

const TIMEOUT: Duration = Duration::from_millis(100);

/// A transaction whose lock request for `k` has timed out, and arrives after `delay`.
async fn timed_out(sim: &Sim, delay: Duration) -> Result<Transaction> {
    let client = client_with(sim, |_| {}).await?;
    client.snapshot().await?.get("k").await?;
    let txn = client.with_timeout(TIMEOUT).begin_pessimistic().await?;
    txn.put("a", "1").await?;
    fail_once(sim, "PessimisticLock", Failure::Delay(delay));
    let began = sim.now();
    let put = txn.put("k", "1").await;
    assert!(matches!(put, Err(Error::DeadlineExceeded(_))), "{put:?}");
    assert_eq!(sim.now() - began, TIMEOUT);
    Ok(txn)
}

#[test]
fn a_late_lock_is_removed_whether_the_transaction_ends_or_stays_open() {
    for delay in [150, 2_000, 15_000].map(Duration::from_millis) {
        for next in [
            "stays open",
            "rollback",
            "commit",
            "put, rollback",
            "put, commit",
        ] {
            calm(&[]).run(async move |sim| {
                let txn = timed_out(&sim, delay).await?;
                match next {
                    "stays open" => {}
                    "commit" => _ = txn.clone().commit().await?,
                    "rollback" => txn.clone().rollback().await?,
                    "put, commit" => {
                        txn.put("k", "2").await?;
                        txn.clone().commit().await?;
                    }
                    _ => {
                        txn.put("k", "2").await?;
                        txn.clone().rollback().await?;
                    }
                }
                sim.sleep(delay).await;
                assert!(lock_on(&sim, "k").is_none(), "{delay:?}, {next}");
                assert_eq!(lock_on(&sim, "a").is_some(), next == "stays open");
                Ok(())
            });
        }
    }
}

#[test]
fn a_lock_that_the_transaction_has_taken_since_is_kept() {
    calm(&[]).run(async |sim| {
        let txn = timed_out(&sim, Duration::from_secs(1)).await?;
        txn.put("k", "2").await?;
        sim.sleep(Duration::from_secs(2)).await;
        assert!(lock_on(&sim, "k").is_some());
        txn.commit().await?;
        assert_eq!(sim.cluster().get("k"), Some("2".into()));
        Ok(())
    });
}

#[test]
fn an_attempt_that_was_repeated_leaves_no_lock_after_the_rollback() {
    calm(&[]).run(async |sim| {
        let second = Duration::from_secs(1);
        let client = client_with(&sim, |config| {
            config.requests.timeout = second;
            config.requests.write_execution_limit = second / 2;
        })
        .await?;
        let txn = client.begin_pessimistic().await?;
        fail_once(&sim, "PessimisticLock", Failure::Delay(5 * second));
        txn.put("k", "1").await?;
        txn.rollback().await?;
        sim.sleep(5 * second).await;
        assert!(lock_on(&sim, "k").is_none());
        Ok(())
    });
}

#[test]
fn each_late_response_rolls_back_only_its_own_keys() {
    calm(&[]).keyspace("shop").run(async |sim| {
        let client = client_with(&sim, |config| {
            config.keyspace = Some("shop".into());
            config.txn.commit_batch_bytes = 1;
        });
        let txn = client.await?.begin_pessimistic().await?;
        txn.put("a", "1").await?;
        txn.set_timeout(TIMEOUT);
        let requests = Requests::record(&sim);
        for lock in 0..10 {
            fail_once(
                &sim,
                "PessimisticLock",
                Failure::Delay(TIMEOUT * (2 + lock)),
            );
        }
        txn.lock_keys((0..10).map(|n| format!("k{n}")))
            .await
            .unwrap_err();
        sim.sleep(20 * TIMEOUT).await;
        let rolled_back =
            requests.select(|it| it.is("PessimisticRollback").then_some(it.keys.len()));
        assert_eq!(rolled_back.iter().sum::<usize>(), 2 * 10);
        txn.rollback().await?;
        sim.cluster().assert_no_locks();
        Ok(())
    });
}

#[test]
fn a_client_keeps_at_most_256_late_requests_open() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?.with_timeout(TIMEOUT);
        client.snapshot().await?.get("k").await?;
        let delay = Failure::Delay(Duration::from_secs(5));
        fail(&sim, "PessimisticLock", delay.clone());
        let put = async |n: usize| {
            client
                .begin_pessimistic()
                .await?
                .put(format!("k{n}"), "1")
                .await
        };
        assert!(sim.race(300, put).await.iter().all(Result::is_err));
        assert_eq!(client.close(Duration::from_secs(1)).await.left, 256);
        Ok(())
    });
}
