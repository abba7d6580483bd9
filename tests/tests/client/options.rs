//! The visible effects of options with other values than their defaults.

use std::sync::Arc;
use std::time::Duration;

use tikv_core::{Error, Liveness, ProtocolConfig, RawClient, Result};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{Requests, WAY, calm, clear_rules, client_with, fail, two_phase};

const SECOND: Duration = Duration::from_secs(1);
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

async fn raw_with(sim: &Sim, change: impl FnOnce(&mut ProtocolConfig)) -> Result<RawClient> {
    let mut config = ProtocolConfig::default();
    change(&mut config);
    RawClient::connect_on(Arc::new(sim.driver()), sim.pd_endpoints(), config).await
}

/// Delays each request of this name by a second, and no others.
fn delay(sim: &Sim, command: &'static str) {
    clear_rules(sim);
    fail(sim, command, Failure::Delay(SECOND));
}

#[test]
fn the_timeout_applies_to_calls_until_another_is_set() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |it| it.timeout = Some(SECOND / 2)).await?;
        let raw = raw_with(&sim, |it| it.timeout = Some(SECOND / 2)).await?;
        delay(&sim, "Get");
        let (txn, began) = (client.begin().await?, sim.now());
        let error = txn.get("k").await.unwrap_err();
        assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
        assert_eq!(sim.now() - began, SECOND / 2);
        let patient = client.with_timeout(2 * SECOND).snapshot().await?;
        assert_eq!(patient.get("k").await?, None);

        delay(&sim, "RawGet");
        let error = raw.get("k").await.unwrap_err();
        assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
        let zero = client_with(&sim, |it| it.timeout = Some(Duration::ZERO)).await;
        assert!(zero.unwrap_err().to_string().contains("timeout is 0"));
        Ok(())
    });
}

#[test]
fn commit_concurrency_limits_the_prewrites_in_flight() {
    for (concurrency, rounds) in [(128, 1), (2, 2), (1, 4)] {
        calm(&KEYS[1..]).run(async |sim| {
            let client = client_with(&sim, |it| it.txn.commit_concurrency = concurrency).await?;
            let txn = client.begin_with(two_phase()).await?;
            txn.batch_put(KEYS.map(|key| (key, "1"))).await?;
            delay(&sim, "Prewrite");
            let began = sim.now();
            txn.commit().await?;
            assert_eq!((sim.now() - began).as_secs(), rounds, "{concurrency}");
            Ok(())
        });
    }
}

#[test]
fn raw_concurrency_limits_the_batches_in_flight() {
    for (concurrency, rounds) in [(16, 1), (2, 2), (1, 4)] {
        calm(&KEYS[1..]).run(async |sim| {
            let raw = raw_with(&sim, |it| it.requests.raw_concurrency = concurrency).await?;
            // These sort behind the encoded split keys.
            let keys = KEYS.map(|key| format!("{key}1"));
            delay(&sim, "RawBatchGet");
            let began = sim.now();
            raw.batch_get(keys).await?;
            assert_eq!((sim.now() - began).as_secs(), rounds, "{concurrency}");
            Ok(())
        });
    }
}

#[test]
fn a_store_that_is_slower_than_the_liveness_timeout_is_unreachable() {
    for (timeout, expected) in [
        (20 * WAY, Liveness::Reachable),
        (WAY, Liveness::Unreachable),
    ] {
        calm(&[]).run(async |sim| {
            let client = client_with(&sim, |it| it.stores.liveness_timeout = timeout).await?;
            let stores = client.regions().check_stores().await?;
            let found: Vec<_> = stores.iter().map(|store| store.liveness).collect();
            assert_eq!(found, [expected; 3]);
            Ok(())
        });
    }
}

#[test]
fn stores_are_listed_once_in_each_refresh_interval() {
    for (interval, lists) in [(10, 6), (3, 20), (100, 0)] {
        calm(&[]).run(async |sim| {
            let requests = Requests::record(&sim);
            let count = || requests.count("GetAllStores");
            let _client =
                client_with(&sim, |it| it.stores.refresh_interval = interval * SECOND).await?;
            // Connecting lists them once.
            assert_eq!(count(), 1);
            sim.sleep(61 * SECOND).await;
            assert_eq!(count(), 1 + lists, "{interval}");
            Ok(())
        });
    }
}

#[test]
fn a_timestamp_is_cached_for_the_low_resolution_interval() {
    calm(&[]).run(async |sim| {
        let interval = 30 * SECOND;
        let client = client_with(&sim, |it| it.oracle.low_resolution_interval = interval).await?;
        let first = client.current_timestamp().await?;
        sim.sleep(interval - SECOND).await;
        assert_eq!(client.oracle().low_resolution().await?, first);
        sim.sleep(2 * SECOND).await;
        assert!(client.oracle().low_resolution().await? > first);
        Ok(())
    });
}
