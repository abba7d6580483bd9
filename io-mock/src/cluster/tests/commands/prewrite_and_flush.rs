//! Prewrite and flush.

use bytes::Bytes;
use tikv_proto::kvrpcpb::prewrite_request::PessimisticAction::{
    DoPessimisticCheck, SkipPessimisticCheck,
};
use tikv_proto::kvrpcpb::write_conflict::Reason;
use tikv_proto::kvrpcpb::{FlushRequest, KeyError, Op, PrewriteRequest, PrewriteResponse};

use crate::cluster::mvcc::write_record::WriteKind;
use crate::cluster::tests::{NOW, TestCluster, mutation, put};

fn reason(error: Option<KeyError>) -> Option<Reason> {
    error?.conflict.map(|conflict| conflict.reason())
}

fn request(keys: &[&[u8]], start_ts: u64) -> PrewriteRequest {
    PrewriteRequest {
        mutations: keys.iter().map(|k| put(k, b"v")).collect(),
        primary_lock: Bytes::copy_from_slice(keys[0]),
        start_version: start_ts,
        ..Default::default()
    }
}

#[test]
fn test_mvcc_txn_prewrite_insert() {
    let mut b = TestCluster::new();
    let k = b"k1";
    let insert = mutation(Op::Insert, k, b"v2");
    b.must_prewrite_put(k, b"v1", k, 1);
    b.must_commit(k, 1, 2);
    assert!(
        b.must_prewrite_err(insert.clone(), k, 3)
            .already_exist
            .is_some()
    );
    // An insert checks the present value, not an older version.
    b.must_prewrite_delete(k, k, 4);
    assert!(b.must_prewrite_err(insert.clone(), k, 5).locked.is_some());
    b.must_commit(k, 4, 6);
    assert_eq!(
        reason(b.prewrite_one(insert.clone(), k, 5)),
        Some(Reason::Optimistic)
    );
    assert_eq!(b.prewrite_one(insert.clone(), k, 7), None);
    assert_eq!(b.prewrite_one(insert, k, 7), None);
    b.must_rollback(k, 7);
    // The value exists below a rollback record and a lock.
    b.must_prewrite_put(k, b"v", k, 8);
    b.must_commit(k, 8, 9);
    b.must_prewrite_put(k, b"v", b"other", 10);
    b.must_rollback(k, 10);
    let insert = mutation(Op::Insert, k, b"v2");
    assert!(b.must_prewrite_err(insert, k, 11).already_exist.is_some());
}

#[test]
fn test_mvcc_txn_prewrite_check_not_exist() {
    let mut b = TestCluster::new();
    let k = b"k1";
    let check = mutation(Op::CheckNotExists, k, b"");
    assert_eq!(b.prewrite_one(check.clone(), k, 1), None);
    b.must_unlocked(k);
    b.must_prewrite_put(k, b"v1", k, 2);
    assert!(b.must_prewrite_err(check.clone(), k, 3).locked.is_some());
    b.must_commit(k, 2, 4);
    assert!(
        b.must_prewrite_err(check.clone(), k, 5)
            .already_exist
            .is_some()
    );
    let pessimistic = b.pessimistic_prewrite(check, k, 6, 6, DoPessimisticCheck);
    assert!(
        pessimistic
            .expect("refused")
            .abort
            .contains("checkNotExists")
    );
}

#[test]
fn test_constraint_check_with_overlapping_txn() {
    let mut b = TestCluster::new();
    let k = b"k1";
    b.must_prewrite_put(k, b"v1", k, 10);
    b.must_commit(k, 10, 11);
    b.must_lock(k, k, 5, 12);
    let lock = mutation(Op::Lock, k, b"");
    assert_eq!(
        b.pessimistic_prewrite(lock, k, 5, 12, DoPessimisticCheck),
        None
    );
    b.must_commit(k, 5, 15);
    b.must_get(k, 19, b"v1");
    let insert = mutation(Op::Insert, k, b"v1");
    assert!(b.must_prewrite_err(insert, k, 20).already_exist.is_some());
}

#[test]
fn test_non_pessimistic_lock_conflict() {
    let mut b = TestCluster::new();
    let k = b"k1";
    let mut first = request(&[k], 2);
    first.lock_ttl = 3;
    assert_eq!(b.prewrite(first).errors, []);
    // A pessimistic transaction should resolve the lock at once.
    let error = b.pessimistic_prewrite(put(k, b"v"), k, 10, 10, SkipPessimisticCheck);
    assert_eq!(error.and_then(|e| e.locked).expect("locked").lock_ttl, 0);
    let error = b.must_prewrite_err(put(k, b"v"), k, 10);
    assert_eq!(error.locked.expect("locked").lock_ttl, 3);
}

#[test]
fn test_pessimistic_txn_ttl() {
    for (held, asked, ttl) in [(100, 110, 110), (100, 90, 100)] {
        let mut b = TestCluster::new();
        let k = b"k";
        b.must_lock(k, k, 10, 10);
        assert_eq!(b.heart_beat(k, 10, held).lock_ttl, held);
        let mut request = request(&[k], 10);
        request.for_update_ts = 10;
        request.pessimistic_actions = vec![DoPessimisticCheck.into()];
        request.lock_ttl = asked;
        assert_eq!(b.prewrite(request).errors, []);
        assert_eq!(b.must_locked(k, 10).ttl, ttl);
    }
}

#[test]
fn test_amend_pessimistic_lock() {
    let mut b = TestCluster::new();
    let k = b"key";
    b.must_prewrite_put(k, b"v", k, 2);
    b.must_commit(k, 2, 3);
    // The key has not changed since the start: the missing lock is no problem.
    let prewrite = |b: &mut TestCluster, start: u64, for_update: u64| {
        b.pessimistic_prewrite(put(k, b"v"), k, start, for_update, DoPessimisticCheck)
    };
    assert_eq!(prewrite(&mut b, 4, 5), None);
    b.must_locked(k, 4);
    b.must_commit(k, 4, 6);
    // The key has changed, or has another transaction's lock.
    let gone = prewrite(&mut b, 5, 7).expect("changed");
    assert!(gone.abort.contains("LockMissingAmendFail"));
    b.must_prewrite_put(k, b"v", k, 10);
    let gone = prewrite(&mut b, 12, 12).expect("held by another");
    assert!(gone.abort.contains("LockTsMismatch"));
}

#[test]
fn test_prewrite_pessimistic_1pc() {
    let mut b = TestCluster::new();
    let (k1, k2) = (b"k1", b"k2");
    b.must_lock(k1, k1, 10, 12);
    let mut one = request(&[k1, k2], 10);
    one.for_update_ts = 15;
    one.pessimistic_actions = vec![DoPessimisticCheck.into(), SkipPessimisticCheck.into()];
    one.try_one_pc = true;
    for _ in 0..2 {
        let PrewriteResponse {
            errors,
            one_pc_commit_ts,
            ..
        } = b.prewrite(one.clone());
        assert_eq!((errors, one_pc_commit_ts), (vec![], 16));
        b.must_unlocked(k1);
    }
    b.must_written(k2, 10, 16, WriteKind::Put);
    assert_eq!(b.written(k2, 17), None);
}

#[test]
fn test_repeated_prewrite_non_pessimistic_lock() {
    let mut b = TestCluster::new();
    let (k1, k2) = (b"k1", b"k2");
    b.must_lock(k1, k1, 10, 10);
    let mut both = request(&[k1, k2], 10);
    both.for_update_ts = 10;
    both.pessimistic_actions = vec![DoPessimisticCheck.into(), SkipPessimisticCheck.into()];
    assert_eq!(b.prewrite(both).errors, []);
    for k in [k1, k2] {
        b.must_commit(k, 10, 20);
    }
    // The store has cached the commit, so the key without a check succeeds too.
    let mut second = request(&[k2], 10);
    second.for_update_ts = 10;
    second.pessimistic_actions = vec![SkipPessimisticCheck.into()];
    assert_eq!(b.prewrite(second).errors, []);
    b.must_unlocked(k2);
}

#[test]
fn a_prewrite_reports_every_lock_that_blocks_it() {
    let mut b = TestCluster::new();
    for k in [b"k1", b"k3"] {
        b.must_prewrite_put(k, b"v", k, 5);
    }
    let response = b.prewrite(request(&[b"k1", b"k2", b"k3"], 10));
    assert_eq!(response.errors.len(), 2);
    b.must_unlocked(b"k2");
}

#[test]
fn test_prewrite_before_max_ts_is_synced() {
    let config = crate::cluster::Config {
        immediate_max_ts_sync: false,
        ..Default::default()
    };
    let mut b = TestCluster::with(config);
    let id = b.to(b"k").0.expect("a context").region_id;
    b.cluster.transfer_leader(NOW, id, 2);
    let mut asynchronous = request(&[b"k"], 10);
    asynchronous.use_async_commit = true;
    let error = b
        .prewrite(asynchronous.clone())
        .region_error
        .expect("not synced");
    assert!(error.max_timestamp_not_synced.is_some());
    assert_eq!(b.prewrite(request(&[b"other"], 10)).region_error, None);
    b.cluster.sync_max_ts(NOW, id);
    let response = b.prewrite(asynchronous);
    assert_eq!(response.region_error, None);
    assert!(
        response.min_commit_ts > NOW << 18,
        "above what PD had given out"
    );
}

fn flush(b: &mut TestCluster, generation: u64, m: tikv_proto::kvrpcpb::Mutation) -> Vec<KeyError> {
    let (context, store) = b.to(&m.key);
    let request = FlushRequest {
        context,
        primary_key: Bytes::from_static(b"p"),
        mutations: vec![m],
        start_ts: 10,
        generation,
        lock_ttl: 100,
        ..Default::default()
    };
    b.cluster.kv_flush(NOW, store, request).errors
}

#[test]
fn a_flush_only_raises_the_generation() {
    let mut b = TestCluster::new();
    let k = b"k";
    assert!(
        flush(&mut b, 0, put(k, b"v"))[0]
            .abort
            .contains("generation")
    );
    assert_eq!(flush(&mut b, 2, put(k, b"v2")), []);
    let lock = b.must_locked(k, 10);
    assert_eq!(
        (lock.generation, lock.txn_size, lock.min_commit_ts),
        (2, u64::MAX, 11)
    );
    // A late flush changes nothing; a newer generation overwrites.
    assert_eq!(flush(&mut b, 1, put(k, b"v1")), []);
    assert_eq!(
        b.must_locked(k, 10).short_value.as_deref(),
        Some(&b"v2"[..])
    );
    assert!(
        flush(&mut b, 3, mutation(Op::Insert, k, b"v"))[0]
            .already_exist
            .is_some()
    );
    assert_eq!(flush(&mut b, 3, mutation(Op::Del, k, b"")), []);
    assert_eq!(b.must_locked(k, 10).generation, 3);
    // Its rollback record is always protected.
    b.must_rollback(k, 10);
    b.must_rolled_back(k, 10, true);
    assert_eq!(
        reason(flush(&mut b, 4, put(k, b"v")).into_iter().next()),
        Some(Reason::SelfRolledBack)
    );
}
