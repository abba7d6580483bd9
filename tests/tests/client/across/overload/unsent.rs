//! Keys for which no request has left the process are not rolled back.

use std::num::NonZeroU32;
use std::sync::atomic::Ordering::Relaxed;

use tikv_core::{Error, ProtocolConfig, TransactionOptions};

use super::{Probe, SECOND, TIMEOUT, WRITES, delay_writes, hang, write};
use crate::{Request, Requests, calm, lock_on, two_phase, writing};

/// The keys of each request of a name, separated by spaces.
fn keys_of(received: &Requests, name: &str) -> Vec<String> {
    let keys = |it: &Request| Vec::from_iter(it.keys.iter().map(ToString::to_string)).join(" ");
    received.select(|it| it.is(name).then(|| keys(it)))
}

fn one_in_flight(config: &mut ProtocolConfig) {
    config.stores.max_in_flight = NonZeroU32::new(1);
}

#[test]
fn a_commit_or_flush_that_the_limit_of_a_store_refused_sends_nothing() {
    calm(&[]).run(async |sim| {
        let (_, client) = Probe::connect(&sim, one_in_flight).await?;
        let received = hang(&sim, &["Prewrite"]);
        sim.spawn(writing(&client, &["hung"]).await?.commit());
        sim.sleep(TIMEOUT).await;
        let optimistic = TransactionOptions::optimistic().one_pc(false);
        for options in [optimistic, two_phase(), TransactionOptions::pipelined()] {
            let refused = write(&client, options, "").await;
            assert!(
                matches!(refused, Err(Error::TooManyRequests { .. })),
                "{refused:?}"
            );
        }
        sim.sleep(SECOND).await;
        let all = received.select(|it| it.is_any(WRITES).then(|| it.keys.clone()));
        assert!(all.iter().all(|keys| *keys == ["hung".into()]), "{all:?}");
        Ok(())
    });
}

#[test]
fn a_refused_pessimistic_commit_removes_its_locks() {
    calm(&[]).run(async |sim| {
        let (_, client) = Probe::connect(&sim, one_in_flight).await?;
        let received = hang(&sim, &["Prewrite"]);
        sim.spawn(writing(&client, &["hung"]).await?.commit());
        sim.sleep(TIMEOUT).await;
        let refused = write(&client, TransactionOptions::pessimistic(), "").await;
        assert!(
            matches!(refused, Err(Error::TooManyRequests { .. })),
            "{refused:?}"
        );
        sim.sleep(SECOND).await;
        assert_eq!(keys_of(&received, "BatchRollback"), ["a z"]);
        assert!(lock_on(&sim, "a").is_none() && lock_on(&sim, "z").is_none());
        Ok(())
    });
}

#[test]
fn batches_that_were_not_begun_are_not_rolled_back() {
    for (options, command, rollback) in [
        (two_phase(), "Prewrite", "BatchRollback"),
        (
            TransactionOptions::pessimistic(),
            "PessimisticLock",
            "PessimisticRollback",
        ),
    ] {
        calm(&["m"]).run(async |sim| {
            let (_, client) = Probe::connect(&sim, |it| it.txn.commit_concurrency = 1).await?;
            let received = delay_writes(&sim, move |request| {
                (request.is(command)).then_some(3600 * SECOND)
            });
            let txn = client
                .with_timeout(TIMEOUT)
                .begin_with(options.clone())
                .await?;
            if txn.batch_put([("a", "1"), ("z", "1")]).await.is_ok() {
                assert!(txn.commit().await.is_err());
            }
            sim.sleep(SECOND).await;
            assert_eq!(keys_of(&received, rollback), ["a"]);
            Ok(())
        });
    }
}

#[test]
fn a_commit_that_could_not_connect_sends_no_rollback() {
    calm(&[]).run(async |sim| {
        let (_, client) = Probe::connect(&sim, |_| {}).await?;
        sim.with_cluster(|cluster, _| (1..=3).for_each(|store| cluster.stop_store(store)));
        // This finds the connection broken.
        let client = client.with_timeout(TIMEOUT);
        assert!(client.snapshot().await?.get("k").await.is_err());
        assert!(write(&client, two_phase(), "").await.is_err());
        assert_eq!(client.close(SECOND / 100).await.left, 0);
        Ok(())
    });
}

#[test]
fn a_lock_request_that_is_queued_at_its_deadline_is_withdrawn() {
    calm(&[]).run(async |sim| {
        let (probe, client) = Probe::connect(&sim, |_| {}).await?;
        let received = hang(&sim, &[]);
        let txn = client.with_timeout(TIMEOUT).begin_pessimistic().await?;
        probe.queue.is_blocked.store(true, Relaxed);
        assert!(txn.put("a", "1").await.is_err());
        assert!(txn.batch_put([("a", "1"), ("b", "1")]).await.is_err());
        assert_eq!(probe.queue.held.lock().unwrap().len(), 2);
        assert_eq!(client.close(SECOND).await.left, 0);
        assert_eq!(received.count("PessimisticRollback"), 0);
        Ok(())
    });
}

#[test]
fn a_prewrite_that_is_dropped_while_it_is_queued_is_not_rolled_back() {
    calm(&["m"]).run(async |sim| {
        let (probe, client) = Probe::connect(&sim, |_| {}).await?;
        let received = hang(&sim, &[]);
        probe.queue.is_blocked.store(true, Relaxed);
        let written = sim.within(TIMEOUT, write(&client, two_phase(), "")).await;
        assert!(written.is_none());
        // The commit is stopped.
        assert_eq!(client.close(30 * SECOND).await.left, 1);
        assert_eq!(received.count("BatchRollback"), 0);
        Ok(())
    });
}
