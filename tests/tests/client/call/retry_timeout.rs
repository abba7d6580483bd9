//! The retry timeout limits the retries of one request, and not the call that makes it.

use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::future::join;
use tikv_core::TransactionOptions;
use tikv_core::wire::Command;
use tikv_mock::Failure;

use crate::{SECOND, add_rule, calm, client_with, fail, with_old};

#[test]
fn the_retry_timeout_restarts_after_a_response() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &[]).await?.with_retry_timeout(2 * SECOND);
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["k"]).await?;
        let options = TransactionOptions::pessimistic().lock_timeout(30 * SECOND);
        let txn = client.begin_with(options).await?;
        sim.cluster().fail_next("k", Failure::ServerIsBusy);
        let meanwhile = async {
            sim.sleep(5 * SECOND).await;
            sim.cluster().fail_next("k", Failure::ServerIsBusy);
            sim.sleep(4 * SECOND).await;
            holder.rollback().await
        };
        let (locked, released) = join(txn.lock_keys(["k"]).into_future(), meanwhile).await;
        Ok(locked.and(released)?)
    });
}

#[test]
fn the_retry_timeout_is_suspended_while_a_batch_is_queued() {
    let keys = ["a", "b", "c", "d", "e", "f"];
    calm(&keys[1..]).run(async move |sim| {
        let client = client_with(&sim, |config| config.txn.commit_concurrency = 1).await?;
        let txn = client.with_retry_timeout(2 * SECOND).begin().await?;
        txn.batch_put(keys.map(|key| (key, "new"))).await?;
        let attempts = AtomicU32::new(0);
        add_rule(&sim, move |request| match &request.message {
            Command::Prewrite(_) if request.keys[0] == "b".into() => {
                (attempts.fetch_add(1, Ordering::Relaxed) < 2).then_some(Failure::RegionNotFound)
            }
            Command::Prewrite(_) => Some(Failure::Delay(SECOND)),
            _ => None,
        });
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn the_retry_timeout_does_not_grow_with_the_number_of_failing_batches() {
    let keys = ["a", "b", "c", "d", "e", "f"];
    calm(&keys[1..]).run(async move |sim| {
        let client = client_with(&sim, |config| config.txn.commit_concurrency = 1).await?;
        let txn = client.with_retry_timeout(2 * SECOND).begin().await?;
        txn.batch_put(keys.map(|key| (key, "new"))).await?;
        fail(&sim, "Prewrite", Failure::RegionNotFound);
        let began = sim.now();
        txn.commit().await.unwrap_err();
        assert!(sim.now() - began < 3 * SECOND, "{:?}", sim.now() - began);
        Ok(())
    });
}

#[test]
fn the_retry_timeout_is_suspended_behind_a_batch_whose_lock_wait_ends_in_a_region_error() {
    calm(&["b", "c"]).run(async |sim| {
        let client = client_with(&sim, |config| config.txn.commit_concurrency = 1).await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["c"]).await?;
        let client = client.with_retry_timeout(2 * SECOND);
        let options = TransactionOptions::pessimistic().lock_timeout(30 * SECOND);
        let txn = client.begin_with(options).await?;
        txn.lock_keys(["a"]).await?;
        let attempts = AtomicU32::new(0);
        add_rule(&sim, move |request| {
            let is_b = request.is("PessimisticLock") && request.keys[0] == "b".into();
            let refuses = is_b && attempts.fetch_add(1, Ordering::Relaxed) < 2;
            refuses.then_some(Failure::RegionNotFound)
        });
        let meanwhile = async {
            sim.sleep(5 * SECOND / 2).await;
            sim.cluster().fail_next("c", Failure::RegionNotFound);
            sim.sleep(2 * SECOND).await;
            holder.rollback().await
        };
        let (locked, released) = join(txn.lock_keys(["b", "c"]).into_future(), meanwhile).await;
        Ok(locked.and(released)?)
    });
}

#[test]
fn a_read_whose_short_attempts_time_out_is_retried_within_the_retry_timeout() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| ()).await?;
        let snapshot = client.with_retry_timeout(20 * SECOND).snapshot().await?;
        let snapshot = snapshot.with_attempt_timeout(SECOND / 10);
        fail(&sim, "Get", Failure::Delay(SECOND));
        assert_eq!(snapshot.get("k").await, Ok(None));
        Ok(())
    });
}
