//! Which locks limit the safe timestamp.

use tikv_proto::kvrpcpb::{self, CheckLeaderRequest, LeaderInfo, TxnStatus};

use crate::cluster::key;
use crate::cluster::tests::{NOW, TestCluster, put};

fn advance(b: &mut TestCluster, k: &[u8]) -> u64 {
    let (context, _) = b.route(&key::encode(k));
    b.cluster.advance_safe_ts(NOW, context.region_id)
}

#[test]
fn data_locks_limit_the_safe_ts() {
    let mut b = TestCluster::new();
    let free = advance(&mut b, b"k");
    assert!(free >= NOW << 18, "without locks it is PD's timestamp");

    let start = free + 10;
    b.must_prewrite_put(b"k", b"v", b"k", start);
    b.must_prewrite_lock(b"l", b"l", free + 2);
    b.must_lock(b"m", b"m", free + 3, free + 3);
    let later = NOW + 1_000;
    let (context, _) = b.route(&key::encode(b"k"));
    let id = context.region_id;
    assert_eq!(b.cluster.advance_safe_ts(later, id), start);
    b.must_commit(b"k", start, start + 1);
    assert!(b.cluster.advance_safe_ts(later, id) >= later << 18);
}

#[test]
fn the_safe_ts_is_per_region_and_never_decreases() {
    let mut b = TestCluster::new();
    let (context, _) = b.route(&key::encode(b"k"));
    let right = context.region_id;
    let left = b.cluster.split(NOW, right, &[key::encode(b"g")])[0];
    b.must_prewrite_put(b"a", b"v", b"a", 5);
    assert_eq!(b.cluster.advance_safe_ts(NOW, left), 5);
    let ahead = b.cluster.advance_safe_ts(NOW, right);
    assert!(ahead > 5);
    b.must_prewrite_put(b"k", b"v", b"k", 7);
    b.cluster.advance_safe_ts(NOW, right);
    assert_eq!(b.cluster.region(right).expect("a region").safe_ts, ahead);
    b.cluster.clear_leader(right);
    assert_eq!(b.cluster.advance_safe_ts(NOW, right), 0);
}

#[test]
fn an_async_commit_ends_above_the_safe_ts() {
    let mut b = TestCluster::new();
    let safe_ts = advance(&mut b, b"k");
    let (context, store) = b.to(b"k");
    let request = kvrpcpb::PrewriteRequest {
        context,
        mutations: vec![put(b"k", b"v")],
        primary_lock: "k".into(),
        start_version: 5,
        min_commit_ts: 6,
        use_async_commit: true,
        ..Default::default()
    };
    let response = b.cluster.kv_prewrite(NOW, store, request);
    assert!(response.min_commit_ts > safe_ts, "{response:?}");
}

#[test]
fn large_txn_limits_safe_ts_by_its_min_commit_ts() {
    let mut b = TestCluster::new();
    let (context, store) = b.to(b"k");
    let request = kvrpcpb::FlushRequest {
        context,
        mutations: vec![put(b"k", b"v")],
        primary_key: "k".into(),
        start_ts: 5,
        generation: 1,
        ..Default::default()
    };
    let response = b.cluster.kv_flush(NOW, store, request);
    assert_eq!((response.region_error, response.errors), (None, vec![]));
    assert_eq!(advance(&mut b, b"k"), 5);
    let tell = |b: &mut TestCluster, status: TxnStatus| {
        let request = kvrpcpb::BroadcastTxnStatusRequest {
            txn_status: vec![TxnStatus {
                start_ts: 5,
                ..status
            }],
            ..Default::default()
        };
        b.cluster.broadcast_txn_status(NOW, 1, request);
    };
    let announced = TxnStatus {
        min_commit_ts: 50,
        ..TxnStatus::default()
    };
    tell(&mut b, announced);
    assert_eq!(advance(&mut b, b"k"), 49);
    let over = TxnStatus {
        rolled_back: true,
        ..TxnStatus::default()
    };
    tell(&mut b, over);
    assert!(advance(&mut b, b"k") >= NOW << 18);
}

#[test]
fn check_leader_confirms_known_leaders() {
    let mut b = TestCluster::new();
    let (context, _) = b.route(&key::encode(b"k"));
    let id = context.region_id;
    let region = b.cluster.region(id).expect("a region");
    let info = LeaderInfo {
        region_id: id,
        peer_id: region.leader_peer().expect("a leader").id,
        term: region.term,
        region_epoch: region.meta.region_epoch,
        read_state: None,
    };
    let ask = |b: &mut TestCluster, info: &LeaderInfo| {
        let request = CheckLeaderRequest {
            regions: vec![*info],
            ts: 9,
        };
        let response = b.cluster.check_leader(NOW, 2, request);
        assert_eq!(response.ts, 9);
        !response.regions.is_empty()
    };
    assert!(ask(&mut b, &info));
    b.cluster.pause_replication(id, 2);
    b.cluster.transfer_leader(NOW, id, 3);
    assert!(ask(&mut b, &info), "it has not heard of the new one");
    b.cluster.resume_replication(2);
    assert!(!ask(&mut b, &info));
    let strange = LeaderInfo {
        region_id: 999,
        ..info
    };
    assert!(!ask(&mut b, &strange));
}
