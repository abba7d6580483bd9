//! The tests of client-go's mock store, `mocktikv`, with their inputs and names.
//!
//! Where that store and TiKV differ, the simulated cluster follows TiKV.

use bytes::Bytes;
use tikv_proto::kvrpcpb::{self, Action, Context, IsolationLevel, KvPair, Op, ScanRequest};

use crate::cluster::region::Region;
use crate::cluster::tests::test_helpers::{OPTIMISTIC, PrewriteBuilder, error_name, prewrite_of};
use crate::cluster::tests::{NOW, TestCluster, put, ts};

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("the tests write text")
}

/// A prewrite of one value to all these keys.
fn puts(primary: &str, start_ts: u64, keys: &[&str], value: &str) -> PrewriteBuilder {
    let add = |prewrite: PrewriteBuilder, key: &&str| {
        prewrite.with(put(key.as_bytes(), value.as_bytes()))
    };
    keys.iter()
        .fold(prewrite_of(primary.as_bytes(), start_ts), add)
}

/// A prewrite of one key with a TTL of 666 ms, whose commit version readers can push.
fn pushable(key: &str, start_ts: u64) -> PrewriteBuilder {
    let mut prewrite = puts(key, start_ts, &[key], "val").min(start_ts + 1);
    prewrite.request.lock_ttl = 666;
    prewrite
}

fn scan(b: &mut TestCluster, request: ScanRequest, resolved_locks: &[u64]) -> Vec<KvPair> {
    let (route, store) = b.route(b"");
    let context = Some(Box::new(Context {
        resolved_locks: resolved_locks.to_vec(),
        ..route
    }));
    let request = ScanRequest { context, ..request };
    let response = b.cluster.kv_scan(NOW, store, request);
    assert_eq!((response.region_error, response.error), (None, None));
    response.pairs
}

/// A scan: the lower and upper bound, the limit, the version, and the values that it finds. Each
/// value begins with its key.
type Case = (&'static str, &'static str, u32, u64, &'static str);

#[track_caller]
fn check_scan(b: &mut TestCluster, reverse: bool, case: Case) {
    let (lower, upper, limit, version, values) = case;
    let (start, end) = if reverse {
        (upper, lower)
    } else {
        (lower, upper)
    };
    let request = ScanRequest {
        start_key: start.into(),
        end_key: end.into(),
        limit,
        version,
        reverse,
        ..Default::default()
    };
    let pairs = scan(b, request, &[]);
    assert!(pairs.iter().all(|pair| pair.error.is_none()), "{case:?}");
    let found = pairs.iter().map(|it| (text(&it.key), text(&it.value)));
    let expected = values.split_whitespace().map(|value| (&value[..1], value));
    assert_eq!(Vec::from_iter(found), Vec::from_iter(expected), "{case:?}");
}

/// Writes the versions 10, 20, 30 and 40. After each, checks its scans and all earlier ones.
fn check_four_versions(reverse: bool, scans: [&[Case]; 4]) {
    let changes = ["A10 C10 E10", "B20 D20", "A D", "B C40 D40"];
    let mut b = TestCluster::new();
    for (round, changes) in changes.into_iter().enumerate() {
        let version = 10 * (round as u64 + 1);
        for change in changes.split(' ').map(str::as_bytes) {
            match change {
                [_] => b.erase(change, version - 5, version),
                _ => b.write(&change[..1], change, version - 5, version),
            }
        }
        for case in scans[..=round].concat() {
            check_scan(&mut b, reverse, case);
        }
    }
}

/// The locks of a range, each as `key:primary@start_ts`.
fn locks(b: &mut TestCluster, start: &str, end: &str, max_version: u64) -> Vec<String> {
    let (context, store) = b.to(b"");
    let request = kvrpcpb::ScanLockRequest {
        context,
        max_version,
        start_key: bytes(start),
        end_key: bytes(end),
        limit: 0,
    };
    let response = b.cluster.kv_scan_lock(NOW, store, request);
    assert_eq!((response.region_error, response.error), (None, None));
    let describe = |lock: &kvrpcpb::LockInfo| {
        let (key, primary) = (text(&lock.key), text(&lock.primary_lock));
        format!("{key}:{primary}@{}", lock.lock_version)
    };
    response.locks.iter().map(describe).collect()
}

fn query(caller_start_ts: u64, current_ts: u64) -> kvrpcpb::CheckTxnStatusRequest {
    kvrpcpb::CheckTxnStatusRequest {
        caller_start_ts,
        current_ts,
        ..Default::default()
    }
}

/// (client-go: `TestGet`)
#[test]
fn get() {
    let mut b = TestCluster::new();
    b.must_get_none(b"x", 10);
    b.write(b"x", b"x", 5, 10);
    b.must_get_none(b"x", 9);
    b.must_get(b"x", 10, b"x");
    b.must_get(b"x", 11, b"x");
}

/// (client-go: `TestGetWithLock`)
#[test]
fn get_with_lock() {
    let mut b = TestCluster::new();
    b.write(b"key", b"value", 5, 10);
    b.must_prewrite_lock(b"key", b"key", 20);
    b.must_get(b"key", 25, b"value");
    b.must_commit(b"key", 20, 30);

    // A read of the latest version passes the lock of a primary only.
    b.must_run(puts("key", 40, &["key", "key2"], "value2"));
    assert!(b.must_get_err(b"key", 41).locked.is_some());
    assert!(b.must_get_err(b"key2", u64::MAX).locked.is_some());
    b.must_get(b"key", u64::MAX, b"value");
}

/// (client-go: `TestDelete`)
#[test]
fn delete() {
    let mut b = TestCluster::new();
    b.write(b"x", b"x5-10", 5, 10);
    b.erase(b"x", 15, 20);
    for version in [5, 9, 20, 21] {
        b.must_get_none(b"x", version);
    }
    for version in [10, 19] {
        b.must_get(b"x", version, b"x5-10");
    }
}

/// (client-go: `TestCleanupRollback`)
#[test]
fn cleanup_rollback() {
    let mut b = TestCluster::new();
    b.write(b"secondary", b"s-0", 1, 2);
    b.must_run(puts("primary", 5, &["primary", "secondary"], "5"));
    for version in [8, 12] {
        assert!(b.must_get_err(b"secondary", version).locked.is_some());
    }
    b.must_commit(b"primary", 5, 10);
    assert!(b.rollback(b"primary", 5).is_some());
}

/// (client-go: `TestScan`)
#[test]
fn forward_scan() {
    let at_10 = [
        ("", "", 0, 10, ""),
        ("", "", 1, 10, "A10"),
        ("", "", 2, 10, "A10 C10"),
        ("", "", 3, 10, "A10 C10 E10"),
        ("", "", 4, 10, "A10 C10 E10"),
        ("A", "", 3, 10, "A10 C10 E10"),
        ("A\0", "", 3, 10, "C10 E10"),
        ("C", "", 4, 10, "C10 E10"),
        ("F", "", 1, 10, ""),
        ("", "E", 5, 10, "A10 C10"),
        ("", "C\0", 5, 10, "A10 C10"),
        ("A\0", "C", 5, 10, ""),
    ];
    let at_20 = [
        ("", "", 5, 20, "A10 B20 C10 D20 E10"),
        ("C", "", 5, 20, "C10 D20 E10"),
        ("D\0", "", 1, 20, "E10"),
        ("B", "D", 5, 20, "B20 C10"),
        ("B", "D\0", 5, 20, "B20 C10 D20"),
        ("B\0", "D\0", 5, 20, "C10 D20"),
    ];
    let at_30 = [
        ("", "", 5, 30, "B20 C10 E10"),
        ("A", "", 1, 30, "B20"),
        ("C\0", "", 5, 30, "E10"),
    ];
    let at_40 = [40, 100].map(|version| ("", "", 5, version, "C40 D40 E10"));
    check_four_versions(false, [&at_10, &at_20, &at_30, &at_40]);
}

/// (client-go: `TestReverseScan`)
#[test]
fn reverse_scan() {
    let at_10 = [
        ("", "Z", 0, 10, ""),
        ("", "Z", 1, 10, "E10"),
        ("", "Z", 2, 10, "E10 C10"),
        ("", "Z", 3, 10, "E10 C10 A10"),
        ("", "Z", 4, 10, "E10 C10 A10"),
        ("", "E\0", 3, 10, "E10 C10 A10"),
        ("", "C\0", 3, 10, "C10 A10"),
        ("", "C\0", 4, 10, "C10 A10"),
        ("", "B", 1, 10, "A10"),
        ("", "E", 5, 10, "C10 A10"),
        ("", "C\0", 5, 10, "C10 A10"),
        ("A\0", "C", 5, 10, ""),
    ];
    let at_20 = [
        ("", "Z", 5, 20, "E10 D20 C10 B20 A10"),
        ("", "C\0", 5, 20, "C10 B20 A10"),
        ("", "A\0", 1, 20, "A10"),
        ("B", "D", 5, 20, "C10 B20"),
        ("B", "D\0", 5, 20, "D20 C10 B20"),
        ("B\0", "D\0", 5, 20, "D20 C10"),
    ];
    let at_30 = [
        ("", "Z", 5, 30, "E10 C10 B20"),
        ("", "C", 1, 30, "B20"),
        ("", "C\0", 5, 30, "C10 B20"),
    ];
    let at_40 = [40, 100].map(|version| ("", "Z", 5, version, "E10 D40 C40"));
    check_four_versions(true, [&at_10, &at_20, &at_30, &at_40]);
}

/// (client-go: `TestBatchGet`)
#[test]
fn batch_get() {
    let mut b = TestCluster::new();
    b.write(b"k1", b"v1", 1, 2);
    b.write(b"k2", b"v2", 1, 2);
    b.write(b"k2", b"v2", 3, 4);
    b.write(b"k3", b"v3", 1, 2);
    let (context, store) = b.to(b"");
    let request = kvrpcpb::BatchGetRequest {
        context,
        keys: ["k1", "k2", "k3"].map(Bytes::from).into(),
        version: 5,
        need_commit_ts: false,
    };
    let pairs = b.cluster.kv_batch_get(NOW, store, request).pairs;
    assert!(pairs.iter().all(|pair| pair.error.is_none()));
    let values: Vec<_> = pairs.iter().map(|pair| text(&pair.value)).collect();
    assert_eq!(values, ["v1", "v2", "v3"]);
}

/// (client-go: `TestScanLock`)
#[test]
fn scan_lock() {
    let mut b = TestCluster::new();
    b.write(b"k1", b"v1", 1, 2);
    b.must_run(puts("p1", 5, &["p1", "s1"], "v5"));
    b.must_run(puts("p2", 10, &["p2", "s2"], "v10"));
    b.must_run(puts("p3", 20, &["p3", "s3"], "v20"));
    assert_eq!(locks(&mut b, "a", "r", 12), ["p1:p1@5", "p2:p2@10"]);
    let all = ["p1:p1@5", "p2:p2@10", "s1:p1@5", "s2:p2@10"];
    assert_eq!(locks(&mut b, "", "", 10), all);
}

/// (client-go: `TestScanWithResolvedLock`)
#[test]
fn scan_with_resolved_lock() {
    let mut b = TestCluster::new();
    b.must_run(puts("p1", 5, &["p1", "s1"], "v5"));
    b.must_run(puts("p1", 5, &["p2", "s2"], "v10"));
    let request = ScanRequest {
        start_key: "p1".into(),
        limit: 3,
        version: 10,
        ..Default::default()
    };
    let held_by = |pair: KvPair| Some(pair.error?.locked?.lock_version);
    let pairs = scan(&mut b, request.clone(), &[]);
    assert_eq!(Vec::from_iter(pairs.into_iter().map(held_by)), [Some(5); 3]);
    assert_eq!(scan(&mut b, request, &[5]), []);
}

/// (client-go: `TestCommitConflict`)
#[test]
fn commit_conflict() {
    let mut b = TestCluster::new();
    b.must_prewrite_put(b"x", b"A", b"x", 5);
    assert_eq!(b.try_run(puts("x", 10, &["x"], "B")), "locked");
    // The second transaction rolls the first back, which cannot commit from then on.
    b.must_rollback(b"x", 5);
    assert!(b.commit(b"x", 5, 10).is_some());
    b.must_prewrite_put(b"x", b"B", b"x", 10);
    assert!(b.commit(b"x", 5, 20).is_some());
    // A commit can be repeated.
    b.must_commit(b"x", 10, 20);
    b.must_commit(b"x", 10, 20);
    b.must_get(b"x", 20, b"B");
}

/// (client-go: `TestResolveLock`)
#[test]
fn resolve_lock() {
    let mut b = TestCluster::new();
    b.must_run(puts("p1", 5, &["p1", "s1"], "v5"));
    b.must_run(puts("p2", 10, &["p2", "s2"], "v10"));
    for (start_version, commit_version) in [(5, 0), (10, 20)] {
        let (context, store) = b.to(b"");
        let request = kvrpcpb::ResolveLockRequest {
            context,
            start_version,
            commit_version,
            ..Default::default()
        };
        let response = b.cluster.kv_resolve_lock(NOW, store, request);
        assert_eq!((response.region_error, response.error), (None, None));
    }
    b.must_get_none(b"p1", 20);
    b.must_get_none(b"s1", 30);
    b.must_get(b"p2", 20, b"v10");
    b.must_get(b"s2", 30, b"v10");
    assert_eq!(locks(&mut b, "", "", 30), [""; 0]);
}

/// (client-go: `TestBatchResolveLock`)
#[test]
fn batch_resolve_lock() {
    let mut b = TestCluster::new();
    b.must_run(puts("p1", 11, &["p1", "s1"], "v11"));
    b.must_run(puts("p2", 12, &["p2", "s2"], "v12"));
    b.must_run(puts("p3", 13, &["p3"], "v13"));
    b.must_run(puts("p4", 14, &["p4", "s3", "s4"], "v14"));
    b.must_run(puts("p5", 15, &["p5", "s5"], "v15"));
    b.resolve_all(&[(11, 0), (12, 22), (13, 0), (14, 24)]);
    b.must_get_none(b"p1", 20);
    b.must_get_none(b"p3", 30);
    b.must_get(b"p2", 30, b"v12");
    b.must_get(b"s4", 30, b"v14");
    assert_eq!(locks(&mut b, "", "", 30), ["p5:p5@15", "s5:p5@15"]);
    b.resolve_all(&[(15, 0)]);
    assert_eq!(locks(&mut b, "", "", 30), [""; 0]);
}

/// (client-go: `TestGC`)
#[test]
fn gc() {
    let mut b = TestCluster::new();
    let keys = [b"k1", b"k2", b"k3", b"k4"];
    for key in keys {
        b.write(key, b"v1", 1, 2);
    }
    for key in &keys[..3] {
        b.write(*key, b"v2", 11, 12);
    }
    b.write(b"k2", b"v3", 101, 102);
    b.erase(b"k3", 101, 102);
    b.erase(b"k4", 11, 12);
    let check_newer_versions = |b: &mut TestCluster| {
        for key in &keys[..3] {
            b.must_get(*key, 15, b"v2");
        }
        b.must_get(b"k2", 105, b"v3");
        b.must_get_none(b"k3", 105);
        b.must_get_none(b"k4", 105);
    };
    for key in keys {
        b.must_get(key, 5, b"v1");
    }
    check_newer_versions(&mut b);

    b.cluster.run_gc_to(100);
    for key in keys {
        b.must_get_none(key, 5);
    }
    check_newer_versions(&mut b);
}

/// (client-go: `TestRollbackAndWriteConflict`)
#[test]
fn rollback_and_write_conflict() {
    let mut b = TestCluster::new();
    b.write(b"test", b"test", 1, 3);
    let errors = b.run(puts("test", 2, &["lock", "test"], "test1")).errors;
    assert_eq!(error_name(errors.first()), OPTIMISTIC);
    assert_eq!(errors[0].conflict.as_ref().unwrap().key, "test");

    // The rollback record of the older transaction does not hide the newer commit.
    b.write(b"test", b"test2", 5, 8);
    b.must_cleanup(b"test", 2, u64::MAX);
    assert_eq!(b.try_run(puts("test", 6, &["test"], "test3")), OPTIMISTIC);
}

/// (client-go: `TestDeleteRange`)
#[test]
fn delete_range() {
    let mut b = TestCluster::new();
    for i in 1..=5 {
        let value = format!("{i}v").into_bytes();
        b.write(&value[..1], &value, 1 + 2 * i, 2 + 2 * i);
    }
    check_scan(&mut b, false, ("0", "", 10, 20, "1v 2v 3v 4v 5v"));
    for (start, end, version, left) in [
        ("2", "4", 30, "1v 4v 5v"),
        ("5", "5", 40, "1v 4v 5v"),
        ("41", "42", 50, "1v 4v 5v"),
        ("4\0", "5\0", 60, "1v 4v"),
        ("0", "9", 70, ""),
    ] {
        let (context, store) = b.to(b"");
        let request = kvrpcpb::DeleteRangeRequest {
            context,
            start_key: start.into(),
            end_key: end.into(),
            notify_only: false,
        };
        let response = b.cluster.kv_delete_range(NOW, store, request);
        // TiKV refuses an empty range, which client-go's store accepts.
        let outcome = (response.region_error.is_some(), response.error.as_str());
        assert_eq!(outcome, (start == end, ""), "{start:?}..{end:?}");
        check_scan(&mut b, false, ("0", "", 10, version, left));
    }
}

/// (client-go: `TestRC`)
#[test]
fn read_committed() {
    let mut b = TestCluster::new();
    b.write(b"key", b"v1", 5, 10);
    b.must_prewrite_put(b"key", b"v2", b"key", 15);
    assert!(b.must_get_err(b"key", 20).locked.is_some());
    for version in [12, 20] {
        let (mut context, store) = b.route(b"");
        context.set_isolation_level(IsolationLevel::Rc);
        let request = kvrpcpb::GetRequest {
            context: Some(Box::new(context)),
            key: "key".into(),
            version,
            need_commit_ts: false,
        };
        let response = b.cluster.kv_get(NOW, store, request);
        assert_eq!((response.error, response.value), (None, bytes("v1")));
    }
}

/// (client-go: `TestCheckTxnStatus`)
#[test]
fn check_txn_status() {
    let status = |response: kvrpcpb::CheckTxnStatusResponse| {
        assert_eq!(response.error, None);
        (
            response.lock_ttl,
            response.commit_version,
            response.action(),
        )
    };
    let (mut b, start) = (TestCluster::new(), ts(5, 0));
    b.must_run(pushable("pk", start));
    // A reader of the latest version gets the same response, but pushes nothing.
    for caller in [start + 100, u64::MAX] {
        let alive = b.check_status(b"pk", start, query(caller, 666));
        assert_eq!(status(alive), (666, 0, Action::MinCommitTsPushed));
    }
    b.must_commit(b"pk", start, start + 101);
    let committed = b.check_status(b"pk", start, query(0, 666));
    assert_eq!(status(committed), (0, start + 101, Action::NoAction));

    b.must_run(pushable("pk1", start));
    b.must_rollback(b"pk1", start);
    let rolled_back = b.check_status(b"pk1", start, query(0, 666));
    assert_eq!(status(rolled_back), (0, 0, Action::NoAction));

    b.must_run(pushable("pk2", start));
    let expired = b.check_status(b"pk2", start, query(0, ts(777, 0)));
    assert_eq!(status(expired), (0, 0, Action::TtlExpireRollback));

    let error = b.check_status(b"absent", 5, query(0, 666)).error.unwrap();
    let missing = error.txn_not_found.unwrap();
    assert_eq!(
        (missing.start_ts, text(&missing.primary_key)),
        (5, "absent")
    );
    let roll_back = kvrpcpb::CheckTxnStatusRequest {
        rollback_if_not_exist: true,
        ..query(0, 666)
    };
    let ended = b.check_status(b"absent", 5, roll_back);
    assert_eq!(status(ended), (0, 0, Action::LockNotExistRollback));
    // The rollback record also refuses an older transaction.
    let older = puts("absent", 4, &["absent"], "val").min(6);
    assert_eq!(b.try_run(older), OPTIMISTIC);
}

/// (client-go: `TestRejectCommitTS`)
#[test]
fn reject_commit_ts() {
    let mut b = TestCluster::new();
    b.must_run(pushable("x", 5));
    assert_eq!(b.check_status(b"x", 5, query(100, 100)).error, None);
    let expired = b.commit(b"x", 5, 10).unwrap().commit_ts_expired.unwrap();
    assert_eq!(expired.min_commit_ts, 101);
}

/// (client-go: `TestMvccGetByKey`)
#[test]
fn mvcc_get_by_key() {
    let mut b = TestCluster::new();
    b.must_prewrite_put(b"q1", b"v5", b"p1", 5);
    let (context, store) = b.to(b"q1");
    let key = "q1".into();
    let request = kvrpcpb::MvccGetByKeyRequest { context, key };
    let info = b.cluster.mvcc_get_by_key(NOW, store, request).info.unwrap();
    assert!(info.writes.is_empty() && info.values.is_empty(), "{info:?}");
    let lock = info.lock.unwrap();
    assert_eq!((lock.r#type(), lock.start_ts), (Op::Put, 5));
    assert_eq!((text(&lock.primary), text(&lock.short_value)), ("p1", "v5"));
}

/// (client-go: `TestTxnHeartBeat`)
#[test]
fn txn_heart_beat() {
    let mut b = TestCluster::new();
    b.must_run(pushable("pk", 5));
    for advised in [888, 300] {
        let response = b.heart_beat(b"pk", 5, advised);
        assert_eq!((response.error, response.lock_ttl), (None, 888));
    }
    b.must_cleanup(b"pk", 5, u64::MAX);
    assert!(b.heart_beat(b"pk", 5, 1000).error.is_some());
}

/// (client-go: `TestRegionContains`)
#[test]
fn region_contains() {
    for (start, end, key, expected) in [
        ("", "", "", true),
        ("", "", "1", true),
        ("111", "", "110", false),
        ("111", "", "111", true),
        ("", "222", "221", true),
        ("", "222", "222", false),
        ("111", "222", "110", false),
        ("111", "222", "111", true),
        ("111", "222", "221", true),
        ("111", "222", "222", false),
    ] {
        let mut region = Region::default();
        (region.meta.start_key, region.meta.end_key) = (start.into(), end.into());
        let found = region.contains(key.as_bytes());
        assert_eq!(found, expected, "{key} in {start}..{end}");
    }
}
