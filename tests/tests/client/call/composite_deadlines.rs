//! Calls that are made of other calls have one deadline: their own.

use std::time::Duration;

use futures_util::StreamExt;
use tikv_core::config::PageSizing;
use tikv_core::wire::Command;
use tikv_core::{Error, KeyRange, Result, Transaction, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{WAY, add_rule, calm, client_with, fail};

const SECOND: Duration = Duration::from_secs(1);

async fn assert_times_out<T>(sim: &Sim, name: &str, call: impl Future<Output = Result<T>>) {
    let began = sim.now();
    let ended = call.await.map(drop);
    assert!(
        matches!(ended, Err(Error::DeadlineExceeded(_))),
        "{name}: {ended:?}"
    );
    assert_eq!(sim.now() - began, SECOND, "{name}");
}

#[test]
fn a_scan_call_after_a_dropped_call_has_its_own_timeout() {
    for call in ["try_next", "next_page", "into_vec", "stream", "for update"] {
        calm(&["m"]).run(async move |sim| {
            sim.cluster().put("x", "1");
            let client = client_with(&sim, |_| {}).await?.with_timeout(SECOND);
            let txn = client.begin().await?;
            txn.batch_get(["a", "y"]).await?;
            let (mut rows, mut for_update) = (txn.scan(..), txn.scan_for_update(..));
            let moment = Duration::from_millis(5);
            assert!(sim.within(moment, rows.try_next()).await.is_none());
            assert!(sim.within(moment, for_update.try_next()).await.is_none());
            sim.sleep(2 * SECOND).await;
            let is_found = match call {
                "try_next" => rows.try_next().await?.is_some(),
                "next_page" => rows.next_page().await?.is_some(),
                "into_vec" => rows.into_vec().await?.len() == 1,
                "stream" => rows.next().await.transpose()?.is_some(),
                _ => for_update.try_next().await?.is_some(),
            };
            assert!(is_found, "{call}");
            Ok(())
        });
    }
}

#[test]
fn a_slow_call_of_scan_for_update_fails_at_its_timeout() {
    calm(&[]).run(async |sim| {
        // With small pages, each call has more round trips than fit into its timeout.
        let client = client_with(&sim, |config| {
            config.requests.page_size = 2;
            config.requests.page_sizing = PageSizing::Fixed;
        })
        .await?;
        let keys = |prefix| (0..200).map(move |n| format!("{prefix}/{n:03}"));
        let all = keys("free").chain(keys("held"));
        all.for_each(|key| sim.cluster().put(key, "1"));
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(keys("held")).await?;
        let txn = client.with_timeout(SECOND).begin_pessimistic().await?;
        let scan = |prefix| txn.scan_for_update(KeyRange::prefix(prefix)).skip_locked();
        assert_times_out(&sim, "try_next", scan("held/").try_next()).await;
        assert_times_out(&sim, "into_vec", scan("free/").into_vec()).await;
        Ok(())
    });
}

#[test]
fn two_requests_of_one_call_share_its_timeout() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?.with_timeout(SECOND);
        let locking = client.begin_pessimistic().await?;
        locking.lock_keys(["1"]).await?;
        locking.buffer().put(b"2", b"unlocked")?;
        let loading = client.begin_with(TransactionOptions::pipelined()).await?;
        loading.batch_put([("a", "1"), ("z", "1")]).await?;
        loading.flush().await?;
        add_rule(&sim, |request| {
            Some(Failure::Delay(match &request.message {
                Command::PessimisticLock(_) | Command::BatchGet(_) | Command::Get(_) => {
                    SECOND * 7 / 10
                }
                Command::BufferBatchGet(_) => SECOND / 4,
                _ => Duration::ZERO,
            }))
        });
        assert_times_out(&sim, "locked", locking.batch_get_for_update(["1", "3"])).await;
        assert_times_out(&sim, "written", locking.batch_get_for_update(["1", "2"])).await;
        assert_times_out(&sim, "get", loading.get("m")).await;
        assert_times_out(&sim, "batch_get", loading.batch_get(["m"])).await;
        Ok(())
    });
}

#[test]
fn a_timeout_of_transact_names_the_store_or_the_application_as_its_cause() {
    for call in ["get", "batch_get", "scan", "snapshot", "lock", "own code"] {
        calm(&[]).run(async move |sim| {
            let client = client_with(&sim, |_| {}).await?.with_timeout(SECOND);
            client.snapshot().await?.get("k").await?;
            add_rule(&sim, |request| {
                let is_slow = request.is_any(&["Get", "BatchGet", "Scan", "PessimisticLock"]);
                is_slow.then_some(Failure::Delay(5 * SECOND))
            });
            let body = async |txn: Transaction| match call {
                "get" => txn.get("k").await.map(drop),
                "batch_get" => txn.batch_get(["k"]).await.map(drop),
                "scan" => txn.scan(..).try_next().await.map(drop),
                "snapshot" => txn.snapshot().get("k").await.map(drop),
                "lock" => txn.put("k", "1").await,
                _ => {
                    sim.sleep(5 * SECOND).await;
                    Ok(())
                }
            };
            let began = sim.now();
            let options = TransactionOptions::pessimistic();
            let error = client.transact_with(options, body).await.unwrap_err();
            assert_eq!(sim.now() - began, SECOND, "{call}");
            let text = error.to_string();
            let names = (text.contains("application"), text.contains("store"));
            assert_eq!(names, (call == "own code", call != "own code"), "{text}");
            Ok(())
        });
    }
}

#[test]
fn transact_does_not_wait_for_a_scan_that_its_closure_has_left() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?.with_timeout(SECOND);
        let body = async |txn: Transaction| {
            let mut rows = txn.scan(..);
            assert!(sim.within(SECOND / 200, rows.try_next()).await.is_none());
            sim.sleep(5 * SECOND).await;
            rows.try_next().await
        };
        assert_times_out(&sim, "transact", client.transact(body)).await;
        Ok(())
    });
}

#[test]
fn a_slow_unsafe_destroy_range_fails_at_its_timeout() {
    calm(&[]).run(async |sim| {
        let gc = client_with(&sim, |_| {}).await?.with_timeout(SECOND).gc();
        // With the request to PD, it takes a little more than the timeout.
        let delay = SECOND - 3 * WAY;
        fail(&sim, "UnsafeDestroyRange", Failure::Delay(delay));
        let began = sim.now();
        let error = gc.unsafe_destroy_range("a".."b").await.unwrap_err();
        assert!(error.is_temporary(), "{error}");
        assert_eq!(sim.now() - began, SECOND);
        Ok(())
    });
}

#[test]
fn a_scan_times_out_in_an_outage_although_its_calls_are_repeatedly_dropped() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?.with_timeout(SECOND);
        let mut rows = client.snapshot().await?.scan(..);
        fail(&sim, "Scan", Failure::NotLeader);
        let began = sim.now();
        while sim.within(SECOND / 3, rows.try_next()).await.is_none() {
            assert!(sim.now() - began < 3 * SECOND);
        }
        Ok(())
    });
}
