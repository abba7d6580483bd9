//! Pessimistic locks on one key: conflicts, repeated requests, values, shared locks.

use tikv_proto::kvrpcpb::prewrite_request::PessimisticAction::{
    self, DoPessimisticCheck, SkipPessimisticCheck,
};
use tikv_proto::kvrpcpb::{Assertion, KeyError, Op, PessimisticLockRequest};

use super::prewrite::fenced;
use crate::cluster::mvcc::write_record::WriteKind;
use crate::cluster::tests::test_helpers::{
    OPTIMISTIC, Prepare, RETRY, SELF_ROLLED_BACK, error_name, prewrite_of,
};
use crate::cluster::tests::{TestCluster, mutation};

const KEY: &[u8] = b"k1";
const VALUE: &[u8] = b"v1";

/// Fails with the name of the first error, if there is one.
fn result_of(errors: &[KeyError]) -> Result<(), &'static str> {
    match errors.first() {
        None => Ok(()),
        error => Err(error_name(error)),
    }
}

/// Acquires a pessimistic lock on a key, which is its own primary key.
fn lock(
    cluster: &mut TestCluster,
    key: &[u8],
    start: u64,
    for_update: u64,
) -> Result<(), &'static str> {
    let response = cluster.lock_one(Default::default(), key, key, start, for_update);
    result_of(&response.errors)
}

/// Prewrites `KEY` in a pessimistic transaction.
fn prewrite(
    cluster: &mut TestCluster,
    op: Op,
    start: u64,
    for_update: u64,
    action: PessimisticAction,
) -> Result<(), &'static str> {
    let request = prewrite_of(KEY, start).with(mutation(op, KEY, VALUE));
    let response = cluster.run(request.pessimistic(for_update, &[action]));
    result_of(&response.errors)
}

/// Prewrites a put in an optimistic transaction.
fn prewrite_optimistic(
    cluster: &mut TestCluster,
    key: &[u8],
    start: u64,
) -> Result<(), &'static str> {
    let response = cluster.run(prewrite_of(key, start).put(&[key]));
    result_of(&response.errors)
}

/// The steps build one history of `KEY`, so their order matters.
#[test]
fn test_pessimistic_lock() {
    let mut cluster = TestCluster::new();
    check_conflicts(&mut cluster);
    check_repeated_requests_and_reads(&mut cluster);
    check_own_locks_and_records(&mut cluster);
    check_for_update_ts(&mut cluster);
    check_rollback_records(&mut cluster);
}

fn check_conflicts(cluster: &mut TestCluster) {
    let check = DoPessimisticCheck;
    cluster.must_lock(KEY, KEY, 1, 1);
    cluster.must_pessimistic_locked(KEY, 1, 1);
    assert_eq!(prewrite(cluster, Op::Put, 1, 1, check), Ok(()));
    cluster.must_commit(KEY, 1, 2);
    cluster.must_unlocked(KEY);

    // Another transaction has locked the key.
    cluster.must_prewrite_put(KEY, VALUE, KEY, 3);
    assert_eq!(lock(cluster, KEY, 4, 4), Err("locked"));
    cluster.must_cleanup(KEY, 3, 0);
    cluster.must_lock(KEY, KEY, 5, 5);
    assert_eq!(prewrite_optimistic(cluster, KEY, 6), Err("locked"));
    assert_eq!(lock(cluster, KEY, 6, 6), Err("locked"));
    cluster.must_cleanup(KEY, 5, 0);

    // There is a newer version.
    cluster.write(KEY, VALUE, 7, 9);
    assert_eq!(prewrite_optimistic(cluster, KEY, 8), Err(OPTIMISTIC));
    assert_eq!(lock(cluster, KEY, 8, 8), Err(RETRY));
    cluster.must_lock(KEY, KEY, 8, 9);
    assert_eq!(prewrite(cluster, Op::Put, 8, 8, check), Ok(()));
    cluster.must_commit(KEY, 8, 10);

    // After a rollback, all requests fail.
    for start in [11, 12] {
        cluster.must_lock(KEY, KEY, start, start);
        if start == 12 {
            assert_eq!(prewrite(cluster, Op::Put, start, start, check), Ok(()));
        }
        cluster.must_cleanup(KEY, start, 0);
        assert_eq!(lock(cluster, KEY, start, start), Err("abort"));
        assert_eq!(
            prewrite(cluster, Op::Put, start, start, check),
            Err("lock missing")
        );
        assert_eq!(
            prewrite_optimistic(cluster, KEY, start),
            Err(SELF_ROLLED_BACK)
        );
        cluster.must_unlocked(KEY);
    }
}

fn check_repeated_requests_and_reads(cluster: &mut TestCluster) {
    let check = DoPessimisticCheck;
    // Repeated requests.
    for _ in 0..2 {
        cluster.must_lock(KEY, KEY, 13, 13);
        cluster.must_pessimistic_locked(KEY, 13, 13);
    }
    for _ in 0..2 {
        assert_eq!(prewrite(cluster, Op::Put, 13, 13, check), Ok(()));
        cluster.must_locked(KEY, 13);
    }
    for _ in 0..2 {
        cluster.must_commit(KEY, 13, 14);
        cluster.must_unlocked(KEY);
    }

    // Reads ignore a pessimistic lock until its key is prewritten.
    cluster.must_lock(KEY, KEY, 15, 15);
    cluster.must_get(KEY, 16, b"v1");
    assert_eq!(prewrite(cluster, Op::Del, 15, 15, check), Ok(()));
    cluster.must_get_err(KEY, 16);
    cluster.must_commit(KEY, 15, 17);
    cluster.must_lock(KEY, KEY, 18, 18);
    cluster.must_rollback(KEY, 18);
    cluster.write(KEY, VALUE, 19, 20);
    assert_eq!(lock(cluster, KEY, 18, 21), Err("abort"));
}

fn check_own_locks_and_records(cluster: &mut TestCluster) {
    let check = DoPessimisticCheck;
    // The transaction's own lock is not pessimistic.
    cluster.must_prewrite_put(KEY, VALUE, KEY, 23);
    assert_eq!(lock(cluster, KEY, 23, 23), Err("abort"));
    cluster.must_cleanup(KEY, 23, 0);
    cluster.must_lock(KEY, KEY, 24, 24);
    assert_eq!(prewrite_optimistic(cluster, KEY, 24), Err("abort"));
    cluster.must_rollback(KEY, 24);
    cluster.must_lock(KEY, KEY, 26, 26);
    assert_eq!(prewrite(cluster, Op::Del, 26, 26, check), Ok(()));
    assert_eq!(lock(cluster, KEY, 26, 26), Err("abort"));
    cluster.must_locked(KEY, 26);
    cluster.must_commit(KEY, 26, 27);
    assert_eq!(lock(cluster, KEY, 26, 26), Err(RETRY));
    cluster.must_get_none(KEY, 28);

    // This succeeds, because the transaction is committed.
    assert_eq!(prewrite(cluster, Op::Put, 26, 26, check), Ok(()));
    cluster.must_unlocked(KEY);
    cluster.must_get_none(KEY, 28);

    // As in TiKV, a committed transaction can lock its key again with a newer `for_update_ts`.
    cluster.must_lock(KEY, KEY, 26, 29);
    cluster.pessimistic_rollback(KEY, 26, 29);

    // A key that is not locked in a pessimistic transaction.
    assert_eq!(
        prewrite(cluster, Op::Put, 30, 30, SkipPessimisticCheck),
        Ok(())
    );
    cluster.must_commit(KEY, 30, 31);

    // A removed rollback record does not reject the request.
    cluster.must_rollback(KEY, 32);
    cluster.must_rollback(KEY, 33);
    assert_eq!(lock(cluster, KEY, 32, 32), Err(RETRY));
    cluster.must_lock(KEY, KEY, 32, 34);
    cluster.pessimistic_rollback(KEY, 32, 34);
}

fn check_for_update_ts(cluster: &mut TestCluster) {
    let check = DoPessimisticCheck;
    // Repeated with another `for_update_ts`.
    for (for_update, expected_ts) in [(36, 36), (35, 36), (37, 37)] {
        cluster.must_lock(KEY, KEY, 35, for_update);
        cluster.must_pessimistic_locked(KEY, 35, expected_ts);
    }
    assert_eq!(
        prewrite(cluster, Op::Put, 36, 36, check),
        Err("lock missing")
    );
    assert_eq!(
        prewrite(cluster, Op::Put, 36, 38, check),
        Err("lock missing")
    );
    assert_eq!(prewrite(cluster, Op::Put, 35, 37, check), Ok(()));
    assert_eq!(
        prewrite(cluster, Op::Put, 36, 38, check),
        Err("lock missing")
    );
    cluster.must_locked(KEY, 35);

    // A commit below the `for_update_ts` of the lock is accepted.
    cluster.must_commit(KEY, 35, 36);
    for (start, locked_at, for_update, action, commit) in [
        (40, 40, 40, SkipPessimisticCheck, 41),
        (42, 45, 43, check, 45),
        (46, 47, 48, check, 50),
    ] {
        cluster.must_lock(KEY, KEY, start, locked_at);
        assert_eq!(
            prewrite(cluster, Op::Put, start, for_update, action),
            Ok(())
        );
        cluster.must_commit(KEY, start, commit);
        assert_eq!(cluster.commit_of(KEY, start), Some(commit));
    }
    assert_eq!(
        prewrite(cluster, Op::Put, 47, 48, SkipPessimisticCheck),
        Ok(())
    );
    cluster.must_cleanup(KEY, 47, 0);
}

fn check_rollback_records(cluster: &mut TestCluster) {
    let check = DoPessimisticCheck;
    // The rollback record of a primary is protected.
    cluster.must_lock(KEY, KEY, 49, 60);
    assert_eq!(prewrite(cluster, Op::Put, 49, 60, check), Ok(()));
    cluster.must_cleanup(KEY, 49, 0);
    cluster.must_rolled_back(KEY, 49, true);
    cluster.must_prewrite_put(KEY, VALUE, KEY, 51);
    cluster.must_rollback(KEY, 51);
    assert_eq!(lock(cluster, KEY, 49, 60), Err("abort"));

    // A rollback at another transaction's commit timestamp marks that commit record.
    cluster.must_lock(KEY, KEY, 50, 61);
    assert_eq!(prewrite(cluster, Op::Put, 50, 61, check), Ok(()));
    cluster.must_cleanup(KEY, 50, 0);
    let write = cluster.must_written(KEY, 46, 50, WriteKind::Put);
    assert_eq!((write.overlapped_rollback, write.gc_fence), (true, Some(0)));

    // Overlapping transactions.
    for start in [140, 150, 160] {
        cluster.must_lock(KEY, KEY, start, start + 48);
        assert_eq!(prewrite(cluster, Op::Put, start, start + 48, check), Ok(()));
        cluster.must_commit(KEY, start, start + 50);
        cluster.must_get(KEY, start + 51, VALUE);
    }
    cluster.must_rollback(KEY, 170);
    for start in [140, 150, 160] {
        assert_eq!(cluster.commit_of(KEY, start), Some(start + 50));
    }
    cluster.must_rolled_back(KEY, 170, false);
}

/// Locks a key and returns its value, or the name of the error.
fn lock_value(
    cluster: &mut TestCluster,
    key: &[u8],
    start: u64,
    for_update: u64,
    only_if_exists: bool,
) -> Result<Option<Vec<u8>>, &'static str> {
    let request = PessimisticLockRequest {
        return_values: true,
        lock_only_if_exists: only_if_exists,
        ..Default::default()
    };
    let response = cluster.lock_one(request, key, key, start, for_update);
    result_of(&response.errors)?;
    if response.not_founds[0] {
        return Ok(None);
    }
    Ok(Some(response.values[0].to_vec()))
}

#[test]
fn test_pessimistic_lock_return_value() {
    let mut cluster = TestCluster::new();
    let key = b"k";
    let v = b"v";
    let stored = Ok(Some(v.to_vec()));
    assert_eq!(lock_value(&mut cluster, key, 10, 10, false), Ok(None));
    cluster.pessimistic_rollback(key, 10, 10);
    cluster.must_prewrite_put(key, v, key, 10);
    assert_eq!(lock_value(&mut cluster, key, 20, 20, false), Err("locked"));
    cluster.must_commit(key, 10, 20);
    assert_eq!(lock_value(&mut cluster, key, 15, 15, false), Err(RETRY));
    let read = |cluster: &mut TestCluster, ts: u64| {
        let value = lock_value(cluster, key, ts, ts, false);
        cluster.must_pessimistic_locked(key, ts, ts);
        cluster.pessimistic_rollback(key, ts, ts);
        value
    };
    assert_eq!(read(&mut cluster, 25), stored);
    cluster.touch(key, 30, 40);
    assert_eq!(
        read(&mut cluster, 45),
        stored,
        "below a record without data"
    );
    cluster.must_rollback(key, 50);
    assert_eq!(read(&mut cluster, 55), stored, "below a rollback");
    cluster.erase(key, 60, 70);
    for (for_update, value) in [(75, Ok(None)), (75, Ok(None)), (55, stored)] {
        assert_eq!(lock_value(&mut cluster, key, 75, for_update, false), value);
        cluster.must_pessimistic_locked(key, 75, 75);
    }
}

#[test]
fn test_pessimistic_lock_only_if_exists() {
    let mut cluster = TestCluster::new();
    let key = b"k";
    let v = b"v";
    assert_eq!(lock_value(&mut cluster, key, 10, 10, true), Ok(None));
    cluster.must_unlocked(key);
    let without_value = PessimisticLockRequest {
        lock_only_if_exists: true,
        ..Default::default()
    };
    let refused = cluster.lock_one(without_value, key, key, 10, 10).errors;
    assert!(refused[0].abort.contains("LockIfExistsFailed"));
    cluster.write(key, v, 10, 20);
    let prepare: [(u64, Prepare); 3] = [
        (25, |_| {}),
        (45, |cluster| cluster.touch(b"k", 30, 40)),
        (55, |cluster| cluster.must_rollback(b"k", 50)),
    ];
    for (ts, prepare) in prepare {
        prepare(&mut cluster);
        assert_eq!(
            lock_value(&mut cluster, key, ts, ts, true),
            Ok(Some(v.to_vec()))
        );
        cluster.must_pessimistic_locked(key, ts, ts);
        cluster.pessimistic_rollback(key, ts, ts);
    }
    cluster.erase(key, 60, 70);
    assert_eq!(lock_value(&mut cluster, key, 75, 75, true), Ok(None));
    cluster.must_unlocked(key);
    assert_eq!(lock_value(&mut cluster, key, 75, 75, false), Ok(None));
    cluster.must_pessimistic_locked(key, 75, 75);

    // The key is already locked. It stays locked although it has no value.
    assert_eq!(lock_value(&mut cluster, key, 75, 85, true), Ok(None));
    cluster.must_pessimistic_locked(key, 75, 85);
}

#[test]
fn test_overwrite_pessimistic_lock() {
    let mut cluster = TestCluster::new();
    for (for_update, expected_ts) in [(2, 2), (1, 2), (3, 3)] {
        cluster.must_lock(b"k1", b"k1", 1, for_update);
        cluster.must_pessimistic_locked(b"k1", 1, expected_ts);
    }
}

#[test]
fn test_pessimistic_lock_check_gc_fence() {
    let (mut cluster, cases) = fenced();
    for (key, has_value) in cases {
        let mut must_be_absent = mutation(Op::PessimisticLock, key, b"");
        must_be_absent.set_assertion(Assertion::NotExist);
        let request = PessimisticLockRequest {
            mutations: vec![must_be_absent],
            ..Default::default()
        };
        let errors = cluster.lock_one(request, key, key, 50, 50).errors;
        let expected = if has_value { Err("exists") } else { Ok(()) };
        assert_eq!(result_of(&errors), expected, "{key:?}");
        cluster.pessimistic_rollback(key, 50, 51);
        cluster.must_unlocked(key);
        for locked_before in [false, true] {
            if locked_before {
                cluster.must_lock(key, key, 50, 51);
            }
            let value = lock_value(&mut cluster, key, 50, 50, false);
            assert_eq!(value.map(|v| v.is_some()), Ok(has_value), "{key:?}");
            cluster.pessimistic_rollback(key, 50, 51);
        }
    }
}

#[test]
fn test_check_existence() {
    let mut cluster = TestCluster::new();
    cluster.write(b"k2", b"v2", 5, 20);
    cluster.write(b"k3", b"v3", 5, 6);
    cluster.erase(b"k3", 7, 20);
    cluster.write(b"k4", b"v4", 5, 15);
    cluster.touch(b"k4", 16, 17);
    cluster.must_cleanup(b"k4", 20, 0);
    cluster.write(b"k5", b"v5", 5, 6);
    cluster.fence(b"k5", 6, 8);
    // Each bit of `case` selects one option.
    for case in 0..16 {
        let values = case & 1 != 0;
        let existence = case & 2 != 0;
        let start = if case & 4 != 0 { 10 } else { 30 };
        let repeated = case & 8 != 0;
        let found: [(&[u8], Option<&str>); 5] = [
            (b"k1", None),
            (b"k2", Some("v2")),
            (b"k3", None),
            (b"k4", Some("v4")),
            (b"k5", None),
        ];
        for (key, value) in found {
            if repeated {
                cluster.must_lock(key, key, start, 30);
            }
            let request = PessimisticLockRequest {
                return_values: values,
                check_existence: existence,
                ..Default::default()
            };
            let response = cluster.lock_one(request, key, key, start, 30);
            let expected_value = if values { value.unwrap_or("") } else { "" };
            assert_eq!(response.values.len(), usize::from(values));
            assert!(
                response
                    .values
                    .iter()
                    .all(|v| v == expected_value.as_bytes())
            );
            let absent = vec![value.is_none(); usize::from(values || existence)];
            assert_eq!(response.not_founds, absent, "{case} {key:?}");
            cluster.pessimistic_rollback(key, start, 30);
        }
    }
}

#[test]
fn test_acquire_pessimistic_lock_should_not_exist() {
    let mut cluster = TestCluster::new();
    let key = b"k";
    cluster.write(key, b"val", 3, 5);
    let mut lock_if_absent = |ts: u64, max_ts: u64| {
        let mut must_be_absent = mutation(Op::PessimisticLock, key, b"");
        must_be_absent.set_assertion(Assertion::NotExist);
        let request = PessimisticLockRequest {
            mutations: vec![must_be_absent],
            ..Default::default()
        };
        let errors = cluster.lock_one(request, key, key, ts, ts).errors;
        assert_eq!(cluster.served(key), max_ts);
        if ts == 15 {
            cluster.must_lock(key, key, 8, 8);
            let request = prewrite_of(key, 8).with(mutation(Op::Del, key, b""));
            cluster.must_run(request.pessimistic(8, &[DoPessimisticCheck]));
            cluster.must_commit(key, 8, max_ts + 1);
        }
        result_of(&errors)
    };
    assert_eq!(lock_if_absent(15, 15), Err("exists"));
    assert_eq!(lock_if_absent(10, 15), Err(RETRY));
}

#[test]
fn test_repeated_request_check_should_not_exist() {
    // Each bit of `case` selects one option.
    for case in 0..4 {
        let mut cluster = TestCluster::new();
        let key = b"k";
        // Records of earlier transactions, and whether the next one finds a value.
        let steps = [
            (10, Op::Lock, false),
            (20, Op::Put, false),
            (30, Op::Lock, true),
            (40, Op::Del, true),
            (50, Op::Lock, false),
            (60, Op::Lock, false),
        ];
        for (ts, op, exists) in steps {
            cluster.must_lock(key, key, ts, ts);
            let mut must_be_absent = mutation(Op::PessimisticLock, key, b"");
            must_be_absent.set_assertion(Assertion::NotExist);
            let request = PessimisticLockRequest {
                mutations: vec![must_be_absent],
                return_values: case & 1 != 0,
                check_existence: case & 2 != 0,
                ..Default::default()
            };
            let errors = cluster.lock_one(request, key, key, ts, ts).errors;
            assert_eq!(
                result_of(&errors),
                if exists { Err("exists") } else { Ok(()) }
            );
            let request = prewrite_of(key, ts).with(mutation(op, key, b"v1"));
            cluster.must_run(request.pessimistic(ts, &[DoPessimisticCheck]));
            cluster.must_commit(key, ts, ts + 9);
        }
    }
}

#[test]
fn test_acquire_shared_lock_creates_shared_entry() {
    let mut cluster = TestCluster::new();
    cluster.must_share(b"k", b"pk", 5, 15);
    let shared = cluster.shared(b"k");
    assert_eq!(shared.members.len(), 1);
    let lock = &shared.members[&5];
    assert!(lock.is_pessimistic());
    assert_eq!((&lock.primary[..], lock.for_update_ts), (&b"pk"[..], 15));
}

#[test]
fn test_acquire_shared_lock_merges_existing_entries() {
    let mut cluster = TestCluster::new();
    cluster.must_share(b"k", b"pk1", 10, 20);
    cluster.must_share(b"k", b"pk2", 12, 18);
    let shared = cluster.shared(b"k");
    let members = shared.members.values();
    let members: Vec<_> = members
        .map(|lock| {
            (
                lock.start_ts,
                lock.for_update_ts,
                &lock.primary[..],
                lock.is_pessimistic(),
            )
        })
        .collect();
    let expected = [(10, 20, &b"pk1"[..], true), (12, 18, &b"pk2"[..], true)];
    assert_eq!(members, expected);
}

#[test]
fn test_acquire_shared_lock_idempotent_for_same_txn() {
    let mut cluster = TestCluster::new();
    cluster.must_share(b"k", b"pk", 25, 35);
    cluster.must_share(b"k", b"pk", 25, 45);
    let shared = cluster.shared(b"k");
    assert_eq!(shared.members.len(), 1);
    assert_eq!(shared.members[&25].for_update_ts, 45);
}

#[test]
fn test_lock_upgrade_and_downgrade_blocked() {
    let mut cluster = TestCluster::new();
    cluster.must_share(b"shared", b"pk", 25, 35);
    cluster.must_lock_err(b"shared", b"pk", 25, 45);
    cluster.must_lock(b"alone", b"pk", 25, 35);
    assert_eq!(cluster.share(b"alone", b"pk", 25, 45).errors.len(), 1);
    cluster.must_pessimistic_locked(b"alone", 25, 35);
}

#[test]
fn test_xlock_meet_slock_without_shrink_only() {
    let mut cluster = TestCluster::new();
    cluster.must_share(b"k", b"pk", 10, 20);
    assert!(!cluster.shared(b"k").shrink_only);
    let error = cluster.must_lock_err(b"k", b"pk", 30, 30);
    let info = error.locked.expect("the shared locks are in the way");
    assert_eq!(info.shared_lock_infos.len(), 1);
    let shared = cluster.shared(b"k");
    assert!(shared.shrink_only, "closed to new members");
    assert_eq!(shared.members.len(), 1);
}

#[test]
fn test_slock_meet_slock_with_shrink_only() {
    let mut cluster = TestCluster::new();
    cluster.must_share(b"k", b"pk", 5, 15);
    cluster.must_lock_err(b"k", b"pk", 30, 30);
    let errors = cluster.share(b"k", b"pk", 20, 20).errors;
    let info = errors[0].locked.clone().expect("closed");
    assert_eq!(info.lock_type(), Op::SharedLock);

    // A member may repeat its request.
    cluster.must_share(b"k", b"pk", 5, 16);
}

#[test]
fn test_pessimistic_with_return_values() {
    let mut cluster = TestCluster::new();
    let keys: [&[u8]; 5] = [b"k1", b"k2", b"k3", b"k4", b"k5"];
    for key in &keys[..4] {
        cluster.write(key, b"v1", 10, 20);
    }
    cluster.write(b"k1", b"v2", 30, 40);
    cluster.write(b"k2", b"v2", 30, 40);
    cluster.erase(b"k3", 30, 40);
    cluster.erase(b"k4", 30, 40);
    for key in [b"k1", b"k3"] {
        cluster.must_prewrite_put(key, b"v3", b"k1", 50);
        cluster.must_rollback(key, 50);
    }
    for key in [b"k2", b"k4"] {
        cluster.touch(key, 51, 60);
    }
    let values: [&[u8]; 5] = [b"v2", b"v2", b"", b"", b""];
    for start in [15, 25, 35, 45, 55, 65] {
        let mut lock_and_roll_back = |wanted: &[&[u8]], start: u64| {
            let mutations = wanted.iter();
            let mutations = mutations.map(|key| mutation(Op::PessimisticLock, key, b""));
            let request = PessimisticLockRequest {
                mutations: mutations.collect(),
                return_values: true,
                ..Default::default()
            };
            let response = cluster.lock_one(request, wanted[0], wanted[0], start, start + 50);
            assert_eq!(response.errors, []);
            for key in wanted {
                cluster.must_pessimistic_locked(key, start, start + 50);
                cluster.must_rollback(key, start);
            }
            (response.values, response.not_founds)
        };
        let (got, absent) = lock_and_roll_back(&keys, start);
        assert_eq!(got, values);
        assert_eq!(absent, [false, false, true, true, true]);
        for (key, value) in keys.iter().zip(values) {
            let (got, absent) = lock_and_roll_back(&[key], start + 1);
            assert_eq!((&got[0][..], absent), (value, vec![value.is_empty()]));
        }
    }
}

#[test]
fn test_shared_locks() {
    let mut cluster = TestCluster::new();
    let key = b"shared";
    cluster.must_share(key, b"pk", 5, 5);
    cluster.must_share(key, b"pk", 7, 7);
    let error = cluster.must_lock_err(key, b"pk", 10, 10);
    assert_eq!(error.locked.expect("shared").shared_lock_infos.len(), 2);
    assert!(cluster.shared(key).shrink_only);

    // From now on both kinds of requests are blocked.
    cluster.must_lock_err(key, b"pk", 12, 12);
    assert_eq!(
        result_of(&cluster.share(key, b"pk", 15, 15).errors),
        Err("locked")
    );
    assert_eq!(cluster.shared(key).members.len(), 2);

    // The last member frees the key.
    cluster.pessimistic_rollback(key, 5, 5);
    cluster.pessimistic_rollback(key, 7, 7);
    cluster.must_lock(key, b"pk", 16, 16);
}
