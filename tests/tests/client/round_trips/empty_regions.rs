//! Scans that pass many regions before they find their first row.

use std::sync::Arc;

use bytes::Bytes;
use tikv_core::{Isolation, ProtocolConfig, RawClient, Result, TransactionClient};

use super::round_trips;
use super::scans::{key, limits, regions};
use crate::{calm, client_with, region_of, report};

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
fn skip_locked_passes_100_held_rows_in_100_regions_in_40_round_trips() {
    for reverse in [false, true] {
        calm(&[]).run(async move |sim| {
            regions(&sim, 101, 1, &"1".into());
            let (held, free) = if reverse { (1..101, 0) } else { (0..100, 100) };
            let holder = sim.client().await?.begin_pessimistic().await?;
            holder.lock_keys(held.map(key)).await?;
            let txn = client_with(&sim, |_| {}).await?.begin_pessimistic().await?;
            let scan = txn.scan_for_update(..).skip_locked().limit(1);
            let mut scan = if reverse { scan.reverse() } else { scan };
            let (row, trips) = round_trips(&sim, scan.try_next()).await;
            assert!(
                **row?.unwrap().key() == *key(free).as_bytes() && trips <= 40,
                "{trips}"
            );
            Ok(())
        });
    }
}
