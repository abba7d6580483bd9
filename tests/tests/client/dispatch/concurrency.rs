//! The limits on the requests that one call has in flight. No call exceeds `stores.max_in_flight`
//! by itself, however it spreads its requests over regions.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::{KeyRange, ProtocolConfig, RawClient};
use tikv_mock::sim::SeededRun;
use tikv_proto::{coprocessor, kvrpcpb};

use crate::{calm, client_with, delay_only, raw_client_with, two_phase};

const KEYS: [&str; 4] = ["a", "b", "c", "d"];

const LIMIT: Option<NonZeroU32> = NonZeroU32::new(2);

fn one_store() -> SeededRun {
    calm(&[]).configure(|config| config.stores = 1)
}

fn keys(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|n| format!("log/{n:03}"))
}

fn logs() -> KeyRange {
    KeyRange::prefix("log/")
}

#[test]
fn raw_calls_stay_within_max_in_flight() {
    one_store().run(async |sim| {
        let mut config = ProtocolConfig::default();
        config.stores.max_in_flight = LIMIT;
        let raw = RawClient::connect_on(Arc::new(sim.driver()), sim.pd_endpoints(), config).await?;
        raw.regions().split_at(keys(32)).await?;
        sim.sleep(Duration::from_secs(5)).await;
        assert_eq!(raw.regions().warm_up(logs()).await?, 33);
        raw.batch_put(keys(32).map(|key| (key, "v"))).await?;
        assert_eq!(raw.batch_get(keys(32)).await?.len(), 32);
        assert_eq!(raw.checksum(logs()).await?.keys, 32);
        let request = raw.send(kvrpcpb::RawChecksumRequest::default());
        let mut replies = request.over([logs()]).concurrency(100).stream();
        while replies.try_next().await?.is_some() {}
        raw.delete_range(logs()).await?;
        assert_eq!(raw.scan(logs()).count().await?, 0);
        Ok(())
    });
}

#[test]
fn transactions_and_range_tasks_stay_within_max_in_flight() {
    one_store().run(async |sim| {
        let client = client_with(&sim, |config| config.stores.max_in_flight = LIMIT).await?;
        client.regions().split_at(keys(32)).await?;
        sim.sleep(Duration::from_secs(5)).await;
        let more = keys(32).map(|key| key + "/more");
        assert_eq!(client.regions().split_at(more).await?.len(), 32);
        let txn = client.begin().await?;
        txn.batch_put(keys(32).map(|key| (key, "v"))).await?;
        txn.commit().await?;
        sim.sleep(Duration::from_secs(5)).await;

        let snapshot = &client.snapshot().await?;
        assert_eq!(snapshot.batch_get(keys(32)).await?.len(), 32);
        let plan = coprocessor::Request {
            start_ts: snapshot.timestamp().into(),
            ..Default::default()
        };
        let mut replies = client.send(plan).over([logs()]).stream();
        while replies.try_next().await?.is_some() {}
        let count = |part| async move { snapshot.scan(part).count().await.map(drop) };
        let task = client.regions().for_each(logs(), count);
        assert_eq!(task.regions_per_task(1).await?, 65);
        client.gc().delete_range(logs()).regions_per_task(1).await?;
        assert_eq!(client.snapshot().await?.scan(logs()).count().await?, 0);
        Ok(())
    });
}

#[test]
fn a_round_of_gc_stays_within_max_in_flight() {
    one_store().run(async |sim| {
        let client = client_with(&sim, |config| config.stores.max_in_flight = LIMIT).await?;
        // More than three parts of 128 regions.
        client.regions().split_at(keys(400)).await?;
        sim.sleep(Duration::from_secs(5)).await;
        assert_eq!(client.gc().run(Duration::from_secs(1)).await?.regions, 401);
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
            delay_only(&sim, "Prewrite");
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
            let raw = raw_client_with(&sim, |it| it.requests.raw_concurrency = concurrency).await?;
            // These sort behind the encoded split keys.
            let keys = KEYS.map(|key| format!("{key}1"));
            delay_only(&sim, "RawBatchGet");
            let began = sim.now();
            raw.batch_get(keys).await?;
            assert_eq!((sim.now() - began).as_secs(), rounds, "{concurrency}");
            Ok(())
        });
    }
}
