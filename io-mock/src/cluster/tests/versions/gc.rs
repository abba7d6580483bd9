//! GC on a PD of the 8.5 line, and what `master` makes of its state.

use tikv_proto::{meta_storagepb, pdpb};

use super::{ask_pd, header, on};
use crate::cluster::error::GrpcError;
use crate::cluster::tests::{NOW, TestCluster};
use crate::cluster::version::ServerVersion;

const KEY: &str = "/tidb/store/gcworker/saved_safe_point";
const FOREVER: i64 = i64::MAX;

/// Updates a service safe point. Returns the lowest one, as `name@ts`.
fn service(b: &mut TestCluster, id: &str, safe_point: u64, ttl: i64) -> Result<String, GrpcError> {
    let request = pdpb::UpdateServiceGcSafePointRequest {
        header: header(),
        service_id: id.to_owned().into(),
        ttl,
        safe_point,
    };
    let lowest = ask_pd!(b, UpdateServiceGcSafePoint, request)?;
    let name = String::from_utf8_lossy(&lowest.service_id);
    Ok(format!("{name}@{}", lowest.min_safe_point))
}

fn names(b: &TestCluster) -> Vec<String> {
    let stored = b.cluster.pd().service_safe_points().into_iter();
    stored.map(|(name, ..)| name).collect()
}

/// Writes a key and returns its value before.
fn put(b: &mut TestCluster, key: &'static str, value: &'static str) -> Option<bytes::Bytes> {
    let request = meta_storagepb::PutRequest {
        key: key.into(),
        value: value.into(),
        prev_kv: true,
        ..Default::default()
    };
    ask_pd!(b, PutMetadata, request)
        .unwrap()
        .prev_kv
        .map(|kv| kv.value)
}

fn get(b: &mut TestCluster, key: &'static str, range_end: &'static str) -> Vec<bytes::Bytes> {
    let request = meta_storagepb::GetRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..Default::default()
    };
    let found = ask_pd!(b, GetMetadata, request).unwrap().kvs;
    found.into_iter().map(|kv| kv.value).collect()
}

fn update_gc(b: &mut TestCluster, safe_point: u64) -> Result<u64, GrpcError> {
    let request = pdpb::UpdateGcSafePointRequest {
        header: header(),
        safe_point,
    };
    ask_pd!(b, UpdateGcSafePoint, request).map(|response| response.new_safe_point)
}

fn cached_txn_safe_point(b: &mut TestCluster) -> u64 {
    let request = pdpb::GetGcStateRequest {
        header: header(),
        exclude_gc_barriers: true,
        ..Default::default()
    };
    ask_pd!(b, GetGcState, request)
        .unwrap()
        .gc_state
        .unwrap()
        .txn_safe_point
}

fn advance(b: &mut TestCluster, target: u64) -> u64 {
    let request = pdpb::AdvanceTxnSafePointRequest {
        header: header(),
        target,
        ..Default::default()
    };
    ask_pd!(b, AdvanceTxnSafePoint, request)
        .unwrap()
        .new_txn_safe_point
}

#[test]
fn a_late_service_safe_point_is_not_stored() {
    let mut b = on("8.5.7");
    for (id, ts, ttl, lowest) in [
        ("cdc", 20, 60, "gc_worker@0"),
        ("gc_worker", 10, FOREVER, "gc_worker@10"),
        ("late", 9, 60, "gc_worker@10"),
        // The worker's own entry passes the barrier.
        ("gc_worker", 30, FOREVER, "cdc@20"),
        ("br", 20, 60, "cdc@20"),
        ("cdc", 0, 0, "br@20"),
        ("br", 25, 60, "br@25"),
        ("gc_worker", 5, FOREVER, "br@25"),
    ] {
        assert_eq!(service(&mut b, id, ts, ttl).unwrap(), lowest, "{id} {ts}");
    }
    assert_eq!(names(&b), ["br"]);
    assert_eq!(b.cluster.pd().gc().txn_safe_point, 0);
    for (id, ttl) in [("gc_worker", 0), ("gc_worker", 60), ("", 60)] {
        assert!(service(&mut b, id, 40, ttl).is_err(), "{id} {ttl}");
    }
    for (later_ms, lowest) in [(60_999, "br@25"), (61_000, "gc_worker@30")] {
        b.cluster.pd_mut().jump_tso(NOW + later_ms);
        assert_eq!(service(&mut b, "none", 0, 0).unwrap(), lowest);
    }
}

#[test]
fn names_of_services_are_paths() {
    let mut b = on("8.5.0");
    for id in ["a//b", "a/./b/", "c/../d", ".", "../elsewhere"] {
        service(&mut b, id, 20, 60).unwrap();
    }
    assert_eq!(names(&b), ["a/b", "d"]);
    service(&mut b, "gc_worker/", 15, 60).unwrap();
    assert_eq!(b.cluster.pd().gc().gc_worker_safe_point(), Some(15));
    assert_eq!(update_gc(&mut b, 10), Ok(10));
    service(&mut b, "..", 20, 60).unwrap();
    assert!(update_gc(&mut b, 11).is_err(), "its key holds no number");
    service(&mut b, "..", 0, 0).unwrap();
    assert_eq!(update_gc(&mut b, 0), Ok(0));
}

#[test]
fn the_gc_safe_point_of_a_release_passes_barriers() {
    let mut b = on("8.5.7");
    service(&mut b, "cdc", 20, 60).unwrap();
    assert_eq!(
        (update_gc(&mut b, 50), update_gc(&mut b, 40)),
        (Ok(50), Ok(50))
    );
}

#[test]
fn the_state_survives_an_upgrade() {
    let mut b = on("8.5.0");
    service(&mut b, "cdc", 20, 3_600).unwrap();
    service(&mut b, "gc_worker", 10, FOREVER).unwrap();
    assert_eq!(put(&mut b, KEY, "10"), None);
    put(&mut b, "/tidb/server/minstartts/a", "15");
    b.cluster.upgrade(NOW, ServerVersion::MASTER);
    assert_eq!(cached_txn_safe_point(&mut b), 10);
    assert_eq!(advance(&mut b, 30), 15);
    b.cluster.pd_mut().set_min_start_ts(u32::MAX, "a", Some(25));
    assert_eq!(
        get(
            &mut b,
            "/tidb/server/minstartts/",
            "/tidb/server/minstartts0"
        ),
        ["25"]
    );
    assert_eq!(advance(&mut b, 30), 20);
    assert_eq!(get(&mut b, KEY, ""), ["20"]);
    assert_eq!(b.cluster.pd().gc().gc_worker_safe_point(), Some(20));
}

#[test]
fn master_misses_a_write_to_the_key_until_it_reloads() {
    let mut b = on("master");
    assert_eq!(advance(&mut b, 10), 10);
    assert_eq!(put(&mut b, KEY, "20").unwrap(), "10");
    assert_eq!(cached_txn_safe_point(&mut b), 10);
    b.cluster.pd_mut().set_leader(NOW, Some(1));
    assert_eq!(cached_txn_safe_point(&mut b), 20);
    put(&mut b, KEY, "30");
    assert_eq!(cached_txn_safe_point(&mut b), 20);
    assert_eq!(advance(&mut b, 30), 30);
    assert_eq!(cached_txn_safe_point(&mut b), 30);
}

#[test]
fn a_key_that_is_no_number_stays_as_it_is() {
    let mut b = on("8.5.7");
    put(&mut b, KEY, "10");
    put(&mut b, KEY, "ten");
    assert_eq!(get(&mut b, KEY, ""), ["ten"]);
}
