//! Requests between the proposal and the application of a write.

use tikv_proto::kvrpcpb::{self, KeyError};

use crate::cluster::key;
use crate::cluster::tests::{NOW, TestCluster, put};
use crate::cluster::types::RegionId;

fn holding() -> (TestCluster, RegionId) {
    let mut b = TestCluster::new();
    let id = b.to(b"").0.expect("a context").region_id;
    b.cluster.pause_apply(id);
    (b, id)
}

fn one_pc(b: &mut TestCluster, k: &[u8], start_ts: u64) -> u64 {
    let response = b.prewrite(kvrpcpb::PrewriteRequest {
        mutations: vec![put(k, b"v")],
        primary_lock: k.to_vec().into(),
        start_version: start_ts,
        try_one_pc: true,
        ..Default::default()
    });
    assert_eq!((response.region_error, response.errors), (None, vec![]));
    response.one_pc_commit_ts
}

#[test]
fn unapplied_async_commit_blocks_reads() {
    let (mut b, id) = holding();
    let commit_ts = one_pc(&mut b, b"k", 10);
    assert_eq!(commit_ts, 11);
    b.must_get_none(b"k", 10);
    for version in [11, 20, u64::MAX] {
        let KeyError { locked, .. } = b.must_get_err(b"k", version);
        assert_eq!(
            locked.expect("it is under way").lock_version,
            10,
            "{version}"
        );
    }
    b.cluster.apply_pending_writes(NOW, id);
    b.must_get_none(b"k", 10);
    b.must_get(b"k", 11, b"v");
    // There are no pending writes any more.
    one_pc(&mut b, b"l", 30);
    b.must_get(b"l", 40, b"v");
}

#[test]
fn a_two_phase_lock_blocks_reads_only_after_it_is_applied() {
    let (mut b, id) = holding();
    b.must_prewrite_put(b"k", b"v", b"k", 5);
    b.must_get_none(b"k", 9);
    b.cluster.apply_pending_writes(NOW, id);
    assert!(b.must_get_err(b"k", 9).locked.is_some());
}

#[test]
fn a_deleted_range_has_no_pending_writes() {
    let (mut b, id) = holding();
    b.must_prewrite_put(b"k", b"v", b"k", 5);
    let request = kvrpcpb::DeleteRangeRequest {
        context: b.to(b"k").0,
        start_key: "k".into(),
        end_key: "l".into(),
        ..Default::default()
    };
    let answer = b.cluster.kv_delete_range(NOW, 1, request);
    assert_eq!((answer.region_error, answer.error), (None, String::new()));
    b.cluster.apply_pending_writes(NOW, id);
    b.must_unlocked(b"k");
}

#[test]
fn next_write_applies_pending_ones_first() {
    let (mut b, _) = holding();
    b.must_prewrite_put(b"k", b"v", b"k", 5);
    b.must_commit(b"k", 5, 6);
    assert!(
        b.must_get_err(b"k", 9).locked.is_some(),
        "the commit is held"
    );
    b.must_rollback(b"other", 5);
    b.must_get(b"k", 9, b"v");
}

#[test]
fn proposed_write_survives_only_if_the_next_leader_has_it() {
    for survives in [true, false] {
        let (mut b, id) = holding();
        let commit_ts = one_pc(&mut b, b"k", 10);
        if !survives {
            b.cluster.drop_pending_writes(id);
        }
        b.cluster.stop_store(1);
        b.cluster.elect(NOW, id, 2);
        match survives {
            true => b.must_get(b"k", commit_ts, b"v"),
            false => b.must_get_none(b"k", commit_ts),
        }
    }
}

#[test]
fn region_changes_apply_pending_writes_first() {
    let (mut b, id) = holding();
    one_pc(&mut b, b"k", 10);
    b.cluster.split(NOW, id, &[key::encode(b"g")]);
    b.must_get(b"k", 20, b"v");
    one_pc(&mut b, b"l", 30);
    b.cluster.transfer_leader(NOW, id, 2);
    b.must_get(b"l", 40, b"v");
}

#[test]
fn in_memory_locks_are_not_delayed() {
    let (b, _) = &mut holding();
    b.must_lock(b"k", b"k", 5, 5);
    b.must_pessimistic_locked(b"k", 5, 5);
}

fn raw_get(b: &mut TestCluster) -> String {
    let (context, store) = b.to(b"k");
    let request = kvrpcpb::RawGetRequest {
        context,
        key: "k".into(),
        ..Default::default()
    };
    let value = b.cluster.raw_get(NOW, store, request).value;
    String::from_utf8(value.to_vec()).expect("text")
}

fn raw_put(b: &mut TestCluster, value: &'static str, for_cas: bool) {
    let (context, store) = b.to(b"k");
    let request = kvrpcpb::RawPutRequest {
        context,
        key: "k".into(),
        value: value.into(),
        for_cas,
        ..Default::default()
    };
    assert_eq!(b.cluster.raw_put(NOW, store, request), Default::default());
}

fn swap(b: &mut TestCluster, previous: &'static str, value: &'static str) -> bool {
    let (context, store) = b.to(b"k");
    let request = kvrpcpb::RawCasRequest {
        context,
        key: "k".into(),
        previous_value: previous.into(),
        value: value.into(),
        ..Default::default()
    };
    b.cluster.raw_compare_and_swap(NOW, store, request).succeed
}

#[test]
fn plain_put_can_interleave_with_cas() {
    let (mut b, id) = holding();
    raw_put(&mut b, "a", false);
    assert_eq!(raw_get(&mut b), "a");
    assert!(swap(&mut b, "a", "b"));
    raw_put(&mut b, "lost", false);
    assert_eq!(raw_get(&mut b), "lost");
    b.cluster.apply_pending_writes(NOW, id);
    assert_eq!(raw_get(&mut b), "b");
}

#[test]
fn an_atomic_put_waits_for_a_swap() {
    let (mut b, id) = holding();
    raw_put(&mut b, "a", false);
    assert!(swap(&mut b, "a", "b"));
    raw_put(&mut b, "c", true);
    assert_eq!(raw_get(&mut b), "b", "the swap is done, the put is held");
    assert!(swap(&mut b, "c", "d"));
    b.cluster.apply_pending_writes(NOW, id);
    assert_eq!(raw_get(&mut b), "d");
}
