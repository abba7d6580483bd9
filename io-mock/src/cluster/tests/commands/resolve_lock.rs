//! Resolving locks, and shared locks.

use tikv_proto::kvrpcpb::prewrite_request::PessimisticAction::DoPessimisticCheck;
use tikv_proto::kvrpcpb::{self, Op, TxnInfo};

use crate::cluster::commands::resolve_lock::RESOLVED_AT_ONCE;
use crate::cluster::mvcc::write_record::WriteKind;
use crate::cluster::tests::test_helpers::prewrite_of;
use crate::cluster::tests::{NOW, TestCluster, mutation, put};

fn share(b: &mut TestCluster, k: &[u8], start: u64) {
    b.must_share(k, b"pk", start, start + 5);
    let one = prewrite_of(b"pk", start).with(mutation(Op::SharedLock, k, b""));
    b.must_run(one.pessimistic(start + 5, &[DoPessimisticCheck]));
}

#[test]
fn test_resolve_multiple_shared_locks_same_key() {
    let mut b = TestCluster::new();
    let k = b"shared";
    share(&mut b, k, 10);
    share(&mut b, k, 20);
    b.resolve_all(&[(10, 0), (20, 0)]);
    for start in [10, 20] {
        b.must_written(k, start, start, WriteKind::Rollback);
    }
    b.must_prewrite_put(k, b"v", k, 50);
}

#[test]
fn test_resolve_shared_locks_same_key_mixed_commit_and_rollback() {
    let mut b = TestCluster::new();
    let k = b"shared";
    for start in [10, 20, 30] {
        share(&mut b, k, start);
    }
    b.resolve_all(&[(10, 0), (20, 25)]);
    b.must_written(k, 10, 10, WriteKind::Rollback);
    b.must_written(k, 20, 25, WriteKind::Lock);
    let left: Vec<u64> = b.shared(k).members.into_keys().collect();
    assert_eq!(left, [30]);
    b.resolve_all(&[(30, 0)]);
    b.must_written(k, 30, 30, WriteKind::Rollback);
    b.must_prewrite_put(k, b"v", k, 50);
}

#[test]
fn test_resolve_lock_read_shared_pessimistic() {
    let mut b = TestCluster::new();
    let k = b"shared";
    for start in [10, 20, 40] {
        share(&mut b, k, start);
    }
    b.resolve_all(&[(20, 30), (40, 0)]);
    let left: Vec<u64> = b.shared(k).members.into_keys().collect();
    assert_eq!(left, [10], "only the transactions asked for");
}

#[test]
fn test_resolve_lock_readphase_large_single_shared_key_progress() {
    let mut b = TestCluster::new();
    let k = b"shared";
    // More members than one batch resolves.
    let starts: Vec<u64> = (100..100 + 256 + 64).collect();
    for &start in &starts {
        share(&mut b, k, start);
    }
    assert_eq!(b.shared(k).members.len(), starts.len());
    let fates: Vec<(u64, u64)> = starts.iter().map(|&start| (start, 0)).collect();
    b.resolve_all(&fates);
    b.resolve_all(&fates);
    b.must_prewrite_put(k, b"v", k, 500);
}

#[test]
fn resolve_lock_handles_more_locks_than_one_batch() {
    let mut b = TestCluster::new();
    let keys: Vec<Vec<u8>> = (0..2 * RESOLVED_AT_ONCE + 7)
        .map(|i| format!("k{i:04}").into_bytes())
        .collect();
    for (start_ts, turn) in [(5, 0), (6, 1)] {
        let (context, store) = b.to(b"k");
        let own = keys.iter().skip(turn).step_by(2);
        let request = kvrpcpb::PrewriteRequest {
            context,
            mutations: own.map(|k| put(k, b"v")).collect(),
            primary_lock: keys[turn].clone().into(),
            start_version: start_ts,
            ..Default::default()
        };
        assert_eq!(b.cluster.kv_prewrite(NOW, store, request).errors, []);
    }
    let (context, store) = b.to(b"k");
    let request = kvrpcpb::ResolveLockRequest {
        context,
        txn_infos: vec![
            TxnInfo {
                txn: 5,
                status: 9,
                ..Default::default()
            },
            TxnInfo {
                txn: 6,
                status: 0,
                ..Default::default()
            },
        ],
        ..Default::default()
    };
    let response = b.cluster.kv_resolve_lock(NOW, store, request);
    assert_eq!((response.region_error, response.error), (None, None));
    for (turn, k) in keys.iter().enumerate() {
        b.must_unlocked(k);
        match turn % 2 {
            0 => b.must_written(k, 5, 9, WriteKind::Put),
            _ => b.must_written(k, 6, 6, WriteKind::Rollback),
        };
    }
}
