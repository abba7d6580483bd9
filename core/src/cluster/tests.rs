//! Tests of region lookups and of the region cache, also while PD, or a part of it, does not
//! respond.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tikv_proto::{metapb, pdpb};

use super::*;
use crate::base::{Error, Instant, Key, KeyMode, KeyRange, Mutex, ProtocolConfig};
use crate::call::Call;
use crate::driver::test_driver::{TestDriver, region_per_letter, regions_found};
use crate::driver::{Driver, Io};
use crate::routing::{CachedRegion, Flag, InvalidReason};
use crate::wire::{Command, Response};

fn cluster() -> (Arc<TestDriver>, Cluster) {
    cluster_on(TestDriver::new(region_per_letter))
}

/// The names of all requests.
type Log = Arc<Mutex<Vec<&'static str>>>;

fn cluster_with_log() -> (Arc<TestDriver>, Cluster, Log) {
    let log = Log::default();
    let sent = log.clone();
    let (driver, cluster) = cluster_on(TestDriver::new(move |command| {
        sent.lock().push(command.label());
        region_per_letter(command)
    }));
    (driver, cluster, log)
}

fn count(log: &Log, label: &str) -> usize {
    log.lock().iter().filter(|sent| **sent == label).count()
}

fn cluster_on(driver: Arc<TestDriver>) -> (Arc<TestDriver>, Cluster) {
    let mut call_options = CallOptions::new(ProtocolConfig::default(), 7);
    call_options.timeout = Some(Duration::from_secs(1));
    let call_options = Arc::new(call_options);
    let endpoints = vec!["pd:1".to_owned()];
    let pd = PdClient::new(endpoints, false, KeyMode::Raw, call_options.clone()).unwrap();
    (driver, Cluster::new(Arc::new(pd), call_options))
}

/// Locates the region of `key`, in a call of its own.
fn locate(driver: &Arc<TestDriver>, cluster: &Cluster, key: &str) -> Arc<CachedRegion> {
    let on: Arc<dyn Driver> = driver.clone();
    let io = Io::new(&on, "test");
    let key = Key::from(key.as_bytes());
    let mut call = Call::new(&io, &cluster.call_options, 1_000);
    let found = cluster.regions.locate(&mut call, LookupKey::At(&key));
    driver.block_on(found).unwrap()
}

/// A region with one peer, on store 1, and that peer.
fn region(
    id: u64,
    start_key: Bytes,
    end_key: Bytes,
    version: u64,
) -> (metapb::Region, metapb::Peer) {
    let peer = metapb::Peer {
        id,
        store_id: 1,
        ..Default::default()
    };
    let region = metapb::Region {
        id,
        start_key,
        end_key,
        region_epoch: Some(metapb::RegionEpoch {
            conf_ver: 1,
            version,
        }),
        peers: vec![peer],
        ..Default::default()
    };
    (region, peer)
}

#[test]
fn regions_that_are_due_for_a_reload_are_used_while_pd_does_not_respond() {
    let (driver, cluster) = cluster();
    let on: Arc<dyn Driver> = driver.clone();
    let io = Io::new(&on, "test");
    let mut call = Call::new(&io, &cluster.call_options, 1_000);
    let keys = ["a", "b", "c"].map(Key::from);
    let groups = driver.block_on(cluster.regions.group(&mut call, &keys));
    for (region, _) in groups.unwrap() {
        region.set_flag(Flag::DelayedReady);
    }
    driver.leave_unanswered("BatchScanRegions");
    let again = cluster.regions.group(&mut call, &keys).now_or_never();
    assert_eq!(again.expect("nothing to wait for").unwrap().len(), 3);
}

#[test]
fn a_look_up_by_id_reloads_a_due_region_in_the_background() {
    let (driver, cluster, log) = cluster_with_log();
    let on: Arc<dyn Driver> = driver.clone();
    let io = Io::new(&on, "test");
    let mut call = Call::new(&io, &cluster.call_options, 1_000);
    let region = locate(&driver, &cluster, "a");
    let regions = &cluster.regions;
    region.set_flag(Flag::DelayedReady);
    let found = regions.locate_id(&mut call, region.id()).now_or_never();
    assert_eq!(count(&log, "BatchScanRegions"), 1);
    let found = found.expect("nothing to wait for").unwrap();
    assert!(found.is_some_and(|found| Arc::ptr_eq(&found, &region)));
    driver.block_on(settle());
    assert_eq!(count(&log, "BatchScanRegions"), 2);
}

#[test]
fn a_store_lookup_fails_at_the_callers_deadline() {
    let (driver, cluster) = cluster();
    let on: Arc<dyn Driver> = driver.clone();
    let io = Io::new(&on, "test");
    let mut call = Call::new(&io, &cluster.call_options, 1_000);
    driver.leave_unanswered("GetStore");
    // Loaded in bulk: a region that is loaded by itself is waited for elsewhere.
    let ranges = [KeyRange::from("a".."b")];
    let ended = driver.block_on(async {
        let mut cover = std::pin::pin!(cluster.regions.cover(&mut call, &ranges));
        for round in 0..200 {
            if let Some(ended) = cover.as_mut().now_or_never() {
                return Some(ended);
            }
            yield_once().await;
            // All other requests have got their responses by then.
            if round == 100 {
                driver.pass_deadlines();
            }
        }
        None
    });
    assert!(
        matches!(ended, Some(Err(Error::DeadlineExceeded(_)))),
        "{ended:?}"
    );
}

#[test]
fn batch_load_limit_ranges() {
    let most = Arc::new(Mutex::new(0));
    let sent = Arc::new(Mutex::new(0));
    let most_in_driver = most.clone();
    let sent_in_driver = sent.clone();
    let (driver, cluster) = cluster_on(TestDriver::new(move |command| {
        let Command::BatchScanRegions(request) = command else {
            return region_per_letter(command);
        };
        let mut most = most_in_driver.lock();
        *most = request.ranges.len().max(*most);
        *sent_in_driver.lock() += 1;
        // One region that ends with the last of the ranges.
        let start = request.ranges[0].start_key.clone();
        let end = request.ranges.last().unwrap().end_key.clone();
        let (region, peer) = region(*sent_in_driver.lock(), start, end, 0);
        Response::BatchScanRegions(pdpb::BatchScanRegionsResponse {
            regions: vec![pdpb::Region {
                region: Some(Box::new(region)),
                leader: Some(peer),
                ..Default::default()
            }],
            ..Default::default()
        })
    }));
    let on: Arc<dyn Driver> = driver.clone();
    let io = Io::new(&on, "test");
    let mut call = Call::new(&io, &cluster.call_options, 1_000);
    let key = |n: u32| Key::from(n.to_be_bytes());
    let ranges: Vec<KeyRange> = (0..10_000)
        .map(|n| (key(2 * n)..key(2 * n + 1)).into())
        .collect();
    let found = driver
        .block_on(cluster.regions.cover(&mut call, &ranges))
        .unwrap();
    assert_eq!((found.len(), *most.lock(), *sent.lock()), (5, 2048, 5));
}

/// A cluster with one region that is split at `k` once the returned flag is set.
fn splitting_cluster() -> (Arc<TestDriver>, Cluster, Arc<AtomicBool>) {
    let is_split = Arc::new(AtomicBool::new(false));
    let split = is_split.clone();
    let (driver, cluster) = cluster_on(TestDriver::new(move |command| {
        let Command::BatchScanRegions(request) = command else {
            return region_per_letter(command);
        };
        regions_found(request, |key| {
            let (id, start, end, version) = if !split.load(Ordering::Relaxed) {
                (1, "", "", 1)
            } else if key < b"k".as_slice() {
                (2, "", "k", 2)
            } else {
                (1, "k", "", 2)
            };
            region(id, start.into(), end.into(), version)
        })
    }));
    (driver, cluster, is_split)
}

#[test]
fn split_then_locate_key() {
    let marks: [fn(&CachedRegion); 2] = [
        |region| region.invalidate(InvalidReason::Other, Instant::ZERO),
        |region| region.set_flag(Flag::DelayedReady),
    ];
    for mark in marks {
        let (driver, cluster, is_split) = splitting_cluster();
        let locate = |key| {
            let region = locate(&driver, &cluster, key);
            driver.block_on(settle());
            region
        };
        let whole = locate("k");
        is_split.store(true, Ordering::Relaxed);
        mark(&whole);
        // A region that is only due for a reload is used once more, and loaded in the background.
        locate("a");
        assert_eq!(locate("a").range(), &KeyRange::from(.."k"));
        assert_eq!(locate("k").range(), &KeyRange::from("k"..));
    }
}

/// Lets the background tasks run to their end.
async fn settle() {
    for _ in 0..50 {
        yield_once().await;
    }
}

/// Lets the background tasks run.
async fn yield_once() {
    let mut is_second = false;
    std::future::poll_fn(|_| {
        if std::mem::replace(&mut is_second, true) {
            std::task::Poll::Ready(())
        } else {
            std::task::Poll::Pending
        }
    })
    .await;
}

#[test]
fn a_granted_timestamp_becomes_the_cached_one() {
    let (driver, cluster) = cluster();
    let on: Arc<dyn Driver> = driver.clone();
    let io = Io::new(&on, "test");
    let mut call = Call::new(&io, &cluster.call_options, 1_000);
    driver.block_on(async {
        for _ in 0..3 {
            let ts = cluster.oracle.timestamp(&mut call).await.unwrap();
            assert!(cluster.oracle.has_reached(ts));
            let known = cluster.oracle.low_resolution(&mut call).await.unwrap();
            assert_eq!(known, ts);
        }
    });
}

#[test]
fn a_failed_store_lookup_returns_the_error_of_pd() {
    let (driver, cluster) = cluster();
    let on: Arc<dyn Driver> = driver.clone();
    let io = Io::new(&on, "test");
    let call = Call::new(&io, &cluster.call_options, 1_000);
    driver.leave_unimplemented("GetStore");
    let error = driver.block_on(cluster.stores.endpoint(&call, 1));
    let error = error.unwrap_err().to_string();
    assert!(error.contains("the method GetStore"), "{error}");
}
