//! Scans that pass many regions before they find their first row.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use tikv_core::{
    Isolation, Key, KvPair, ProtocolConfig, RawClient, Result, Timestamp, TransactionClient,
};
use tikv_mock::Failure;

use super::round_trips;
use super::scans::{key, limits, regions};
use crate::{Requests, add_rule, calm, client_with, region_of, report};

const KINDS: usize = 7;

/// Takes up to ten rows or one lock from `start` on, in one of the ways to do so.
async fn take(client: &TransactionClient, kind: usize, start: String) -> Result<usize> {
    let txn = match kind {
        0..4 => client.begin().await?,
        _ => client.begin_pessimistic().await?,
    };
    let (scan, locking) = (
        txn.scan(start.clone()..).limit(10),
        txn.scan_for_update(start.clone()..).limit(10),
    );
    let committed = txn.snapshot().with_isolation(Isolation::ReadCommitted);
    Ok(match kind {
        0 => scan.into_vec().await?.len(),
        1 => scan.page_size(100).into_vec().await?.len(),
        2 => committed
            .scan(start..)
            .limit(10)
            .next_page()
            .await?
            .map_or(0, |_| 10),
        3 | 4 => locking.into_vec().await?.len(),
        5 => locking.skip_locked().into_vec().await?.len(),
        _ => client
            .locks()
            .scan(start..)
            .try_next()
            .await?
            .map_or(0, |_| 10),
    })
}

#[test]
fn any_scan_passes_300_empty_regions_in_45_round_trips() {
    for kind in 0..KINDS {
        calm(&[]).run(async move |sim| {
            regions(&sim, 301, 1000, &"1".into());
            (300..350).for_each(|number| sim.cluster().put(key(number), "1"));
            let holder = sim.client().await?.begin_pessimistic().await?;
            holder.lock_keys([key(349)]).await?;
            let client = client_with(&sim, |_| {}).await?;
            let (rows, trips) = round_trips(&sim, take(&client, kind, key(1))).await;
            assert!(rows? == 10 && trips <= 45, "{kind}: {trips}");
            Ok(())
        });
    }
}

#[test]
fn no_other_region_is_read_if_the_first_has_the_rows() {
    for kind in 0..KINDS - 1 {
        calm(&["k1", "k2", "k3"]).run(async move |sim| {
            (0..50).for_each(|number| sim.cluster().put(key(number), "1"));
            let (client, limits) = (client_with(&sim, |_| {}).await?, limits(&sim));
            assert_eq!(take(&client, kind, key(0)).await?, 10);
            assert_eq!(limits(), [if kind == 5 { 42 } else { 10 }]);
            Ok(())
        });
    }
}

#[test]
fn a_raw_scan_returns_no_row_that_an_earlier_call_has_requested() {
    calm(&[]).run(async |sim| {
        let keys: Vec<Bytes> = (1..310).map(|number| key(number).into()).collect();
        let split = sim.with_cluster(|it, now_ms| it.split(now_ms, region_of(it, "k"), &keys));
        report(&sim, &split);
        let (driver, config) = (Arc::new(sim.driver()), ProtocolConfig::default());
        let raw = RawClient::connect_on(driver, sim.pd_endpoints(), config).await?;
        raw.batch_put([(key(300), "1"), (key(301), "1")]).await?;
        let mut scan = raw.scan(..).limit(2);
        let (first, trips) = round_trips(&sim, scan.try_next()).await;
        assert!(first?.is_some() && trips <= 45, "{trips}");
        raw.put(key(301), "2").await?;
        assert_eq!(scan.try_next().await?.unwrap().value(), "2");
        Ok(())
    });
}

#[test]
fn a_stream_that_was_not_awaited_finds_a_row_that_was_written_meanwhile() {
    calm(&[]).run(async |sim| {
        regions(&sim, 60, 1000, &"1".into());
        let client = client_with(&sim, |_| {}).await?;
        let mut scan = client.snapshot_at(Timestamp::MAX).scan(key(1)..);
        add_rule(&sim, |request| {
            let is_slow = request.is("Scan") && request.keys[0] == Key::from(key(30));
            is_slow.then_some(Failure::Delay(Duration::from_secs(1)))
        });
        let first = sim.within(Duration::from_millis(500), scan.next()).await;
        assert!(first.is_none());
        client.put(key(35), "new").await?;
        sim.sleep(Duration::from_secs(1)).await;
        assert_eq!(scan.next().await.unwrap()?.value(), "new");
        Ok(())
    });
}

#[test]
fn a_stream_discards_its_prefetched_pages_only_once() {
    calm(&[]).run(async |sim| {
        regions(&sim, 60, 1000, &"1".into());
        let client = client_with(&sim, |_| {}).await?;
        let mut scan = client.snapshot_at(Timestamp::MAX).scan(key(1)..);
        let (requests, mut scans) = (Requests::record(&sim), 0_u32);
        add_rule(&sim, move |request| {
            scans += u32::from(request.is("Scan"));
            let is_slow = request.is("Scan") && scans.is_multiple_of(3);
            is_slow.then_some(Failure::Delay(Duration::from_millis(150)))
        });
        assert!(scan.next().await.is_none());
        let scans = requests.count("Scan");
        assert!(scans <= 60 + 16, "{scans}");
        Ok(())
    });
}

#[test]
fn skip_locked_passes_100_held_rows_in_100_regions_together() {
    let kinds = ["fresh", "older than their TTL", "shared", "prewritten"];
    for (kind, reverse) in kinds.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        calm(&[]).run(async move |sim| {
            regions(&sim, 101, 1, &"1".into());
            let (held, free) = if reverse { (1..101, 0) } else { (0..100, 100) };
            let (held, minute) = (held.map(key), Duration::from_secs(60));
            let holder = sim.client().await?.begin_pessimistic().await?;
            holder.lock_keys(["primary"]).await?;
            match kind {
                "prewritten" => held.for_each(|key| sim.cluster().leave_lock(key, minute)),
                "shared" => _ = holder.lock_keys(held).shared().await?,
                _ => _ = holder.lock_keys(held).await?,
            }
            if kind == "older than their TTL" {
                sim.sleep(minute).await;
            }
            let txn = client_with(&sim, |_| {}).await?.begin_pessimistic().await?;
            let scan = txn.scan_for_update(..).skip_locked().limit(1);
            let mut scan = if reverse { scan.reverse() } else { scan };
            let (row, trips) = round_trips(&sim, scan.try_next()).await;
            // A prewrite lock also needs a status check, in the scan and before it is skipped.
            let trips_max = if kind == "prewritten" { 55 } else { 40 };
            assert!(
                **row?.unwrap().key() == *key(free).as_bytes() && trips <= trips_max,
                "{kind} {reverse}: {trips}"
            );
            Ok(())
        });
    }
}

#[test]
fn skip_locked_returns_a_listed_row_whose_prewrite_lock_has_expired() {
    calm(&[]).run(async |sim| {
        for row in 0..20 {
            let ttl = Duration::from_secs(if row == 10 { 1 } else { 60 });
            sim.cluster().put(key(row), "1");
            sim.cluster().leave_lock(key(row), ttl);
        }
        sim.sleep(Duration::from_secs(5)).await;
        let txn = client_with(&sim, |_| {}).await?.begin_pessimistic().await?;
        let rows = txn.scan_for_update(..).skip_locked().into_vec().await?;
        assert_eq!(rows, [KvPair::new(key(10), "1")]);
        Ok(())
    });
}
