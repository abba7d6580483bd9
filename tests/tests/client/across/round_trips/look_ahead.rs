//! Reading several regions at once costs no other call its slot, and keeps memory, timeouts and
//! freshness as they are without it.

use std::num::NonZeroU32;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use tikv_core::{Isolation, ProtocolConfig, RawClient, Result, Scan, Timestamp, codec};
use tikv_mock::sim::Sim;

use super::round_trips;
use super::scans::{key, limits, regions};
use crate::{WAY, calm, client_with, region_of, report};

/// Makes a raw region with a row for each of the first `count` keys. 0 `slots` is no limit.
async fn raw_regions(sim: &Sim, count: usize, slots: u32) -> Result<RawClient> {
    let keys: Vec<Bytes> = (1..count).map(|number| key(number).into()).collect();
    let split =
        sim.with_cluster(|cluster, now_ms| cluster.split(now_ms, region_of(cluster, "k"), &keys));
    report(sim, &split);
    let mut config = ProtocolConfig::default();
    config.stores.max_in_flight = NonZeroU32::new(slots);
    let raw = RawClient::connect_on(Arc::new(sim.driver()), sim.pd_endpoints(), config).await?;
    raw.batch_put((0..count).map(|number| (key(number), "1")))
        .await?;
    Ok(raw)
}

#[test]
fn a_batch_scan_sends_one_request_at_a_time_for_each_range() {
    for slots in [0, 16] {
        calm(&[]).run(async move |sim| {
            let raw = raw_regions(&sim, 160, slots).await?;
            let ranges = (0..16).map(|number| key(number * 10)..key(number * 10 + 10));
            let (found, trips) = round_trips(&sim, raw.batch_scan(ranges, 257)).await;
            assert_eq!((found?.concat().len(), trips), (160, 10));
            Ok(())
        });
    }
}

#[test]
fn with_max_in_flight_only_prefetch_reads_regions_at_once() {
    calm(&[]).run(async |sim| {
        regions(&sim, 60, 1, &"1".into());
        let slots = NonZeroU32::new(16);
        let client = client_with(&sim, |config| config.stores.max_in_flight = slots).await?;
        let snapshot = client.snapshot().await?;
        try_join_all((0..16).map(|_| snapshot.scan(..).into_vec())).await?;
        let (count, trips) = round_trips(&sim, snapshot.scan(..).prefetch(1).count()).await;
        assert!(count? == 60 && trips <= 20, "{trips}");
        Ok(())
    });
}

#[test]
fn two_raw_batches_fit_in_a_hundred_slots() {
    calm(&[]).run(async |sim| {
        let raw = raw_regions(&sim, 200, 100).await?;
        let put = |_| raw.batch_put((0..200).map(|number| (key(number), "2")));
        try_join_all((0..2).map(put)).await?;
        Ok(())
    });
}

/// The next rows may have any size, so their number bounds the memory.
#[test]
fn a_look_ahead_requests_about_twice_the_rows_of_recent_regions() {
    calm(&[]).run(async |sim| {
        regions(&sim, 40, 1, &"1".into());
        for region in 0..40 {
            (1..20).for_each(|row| sim.cluster().put(format!("{}/{row}", key(region)), "1"));
        }
        let (snapshot, limits) = (sim.client().await?.snapshot().await?, limits(&sim));
        snapshot.scan(..).count().await?;
        limits();
        assert_eq!(snapshot.scan(..).into_vec().await?.len(), 800);
        assert_eq!(limits()[2..], [41; 38]);
        Ok(())
    });
}

/// The first row is behind 11 empty regions, and the second takes most of a timeout.
#[test]
fn a_part_does_not_inherit_the_deadline_of_an_earlier_row() {
    calm(&[]).run(async |sim| {
        regions(&sim, 13, 1000, &"1".into());
        (11..13).for_each(|number| sim.cluster().put(key(number), "1"));
        assert!(sim.cluster().move_leader_of(key(12)));
        sim.sleep(WAY * 200).await;
        let last = codec::encode(key(12).as_bytes());
        let slow = sim.with_cluster(|it, _| it.regions().find(&last).unwrap().leader.unwrap());
        let snapshot = sim.client().await?.snapshot().await?;
        snapshot.scan(..).count().await?;
        sim.delay_replies(slow, WAY * 24);
        let mut scan = snapshot.with_timeout(WAY * 30).scan(key(1)..);
        assert!(scan.try_next().await?.is_some() && scan.try_next().await?.is_some());
        Ok(())
    });
}

/// Takes 20 pages, and waits for the requests in flight.
async fn half_read(sim: &Sim, mut scan: Scan) -> Result<Scan> {
    for _ in 0..20 {
        scan.next_page().await?;
    }
    sim.sleep(WAY * 4).await;
    Ok(scan)
}

#[test]
fn a_raw_page_has_the_writes_from_before_it_was_requested() {
    calm(&[]).run(async |sim| {
        let raw = raw_regions(&sim, 40, 0).await?;
        let scan = half_read(&sim, raw.scan(..)).await?;
        raw.delete_range(..).await?;
        assert_eq!(scan.into_vec().await?, []);
        Ok(())
    });
}

#[test]
fn only_scans_of_a_fixed_snapshot_read_ahead_of_their_calls() {
    calm(&[]).run(async |sim| {
        regions(&sim, 40, 1, &"1".into());
        let (client, limits) = (sim.client().await?, limits(&sim));
        let (fixed, latest) = (client.snapshot().await?, client.snapshot_at(Timestamp::MAX));
        let committed = client
            .snapshot()
            .await?
            .with_isolation(Isolation::ReadCommitted);
        for (scan, reads_ahead) in [
            (fixed.scan(..), true),
            (latest.scan(..), false),
            (committed.scan(..), false),
        ] {
            drop(half_read(&sim, scan).await?);
            assert_eq!(limits().len() > 20, reads_ahead);
        }
        Ok(())
    });
}
