//! Locks that clients have left behind: how their transactions stand, and how others get past them.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use tikv_core::stats::Stats;
use tikv_core::wire::Command;
use tikv_core::{KeyRange, Lock, Result, Timestamp, Transaction, TransactionClient, TxnStatus};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;

use crate::{Requests, calm, clear_rules, client_with, fail, lock_on, writing};

/// Longer than any test here takes.
const LONG_MS: u64 = 600_000;
/// From so many keys on, the locks of a transaction are removed region by region.
const LARGE: u64 = 8;

/// The prewrite of keys in one region. Nothing keeps its locks alive.
pub(crate) fn prewrite<K: AsRef<str>>(
    start_ts: Timestamp,
    primary: &'static str,
    keys: &[K],
) -> kvrpcpb::PrewriteRequest {
    let mutation = |key: &K| kvrpcpb::Mutation {
        key: Bytes::copy_from_slice(key.as_ref().as_bytes()),
        value: "left".into(),
        ..Default::default()
    };
    kvrpcpb::PrewriteRequest {
        mutations: keys.iter().map(mutation).collect(),
        primary_lock: primary.into(),
        start_version: start_ts.as_u64(),
        lock_ttl: LONG_MS,
        txn_size: 1,
        min_commit_ts: start_ts.as_u64() + 1,
        ..Default::default()
    }
}

/// Sends a prewrite that must succeed.
pub(crate) async fn send(
    client: &TransactionClient,
    request: kvrpcpb::PrewriteRequest,
) -> Result<kvrpcpb::PrewriteResponse> {
    let key = request.mutations[0].key.clone();
    let reply = client.send(request).to_key(key).await?.message;
    assert!(reply.errors.is_empty(), "{reply:?}");
    Ok(reply)
}

/// Commits one key, such as the primary, and nothing else. Returns the commit timestamp.
pub(crate) async fn commit_key(
    client: &TransactionClient,
    start_ts: Timestamp,
    key: &'static str,
) -> Result<Timestamp> {
    let commit_ts = client.current_timestamp().await?;
    let commit = kvrpcpb::CommitRequest {
        start_version: start_ts.as_u64(),
        keys: vec![key.into()],
        commit_version: commit_ts.as_u64(),
        ..Default::default()
    };
    let reply = client.send(commit).to_key(key).await?.message;
    assert_eq!(reply.error, None);
    Ok(commit_ts)
}

/// The lock on a key, as TiKV returns it.
pub(crate) async fn lock_at(client: &TransactionClient, key: &'static str) -> Result<Lock> {
    let mut locks = client.locks().scan(KeyRange::prefix(key));
    Ok(locks.try_next().await?.expect("it is locked"))
}

/// A lock as a request of the caller could have met it.
pub(crate) fn lock_of(
    start_ts: Timestamp,
    key: &'static str,
    primary: &'static str,
    lock_ttl: u64,
) -> Lock {
    Lock::from(kvrpcpb::LockInfo {
        key: key.into(),
        primary_lock: primary.into(),
        lock_version: start_ts.as_u64(),
        lock_ttl,
        ..Default::default()
    })
}

async fn all_locks(client: &TransactionClient) -> Result<Vec<Lock>> {
    let (mut scan, mut locks) = (client.locks().scan(KeyRange::all()), Vec::new());
    while let Some(lock) = scan.try_next().await? {
        locks.push(lock);
    }
    Ok(locks)
}

async fn value(client: &TransactionClient, key: &'static str) -> Result<Option<Bytes>> {
    client.snapshot().await?.get(key).await
}

/// A row for each letter. Clients have crashed that wrote to some of them, and between them: two
/// after they had committed, two before.
async fn locked_alphabet(sim: &Sim) -> Result<Transaction> {
    let client = sim.client().await?;
    let put = async |key: &'static str, value: &'static str| {
        client.transact(async |txn| txn.put(key, value).await).await
    };
    for letter in b'a'..=b'z' {
        client
            .transact(async |txn| txn.put([letter], [letter]).await)
            .await?;
    }
    put("c", "cc").await?;
    put("bar", "bar").await?;
    for (key, value, primary, is_committed) in [
        ("c", "c", "z1", true),
        ("d", "dd", "z2", false),
        ("foo", "foo", "z3", false),
        ("bar", "", "z4", true),
    ] {
        let start_ts = client.current_timestamp().await?;
        send(&client, prewrite(start_ts, primary, &[primary])).await?;
        let mut secondary = prewrite(start_ts, primary, &[key]);
        secondary.mutations[0].value = value.into();
        if value.is_empty() {
            secondary.mutations[0].set_op(kvrpcpb::Op::Del);
        }
        send(&client, secondary).await?;
        if is_committed {
            commit_key(&client, start_ts, primary).await?;
        }
    }
    client.begin().await
}

// client-go: testLockSuite/TestScanLockResolveWithGet
#[test]
fn scan_lock_resolve_with_get() {
    calm(&["m"]).run(async |sim| {
        let txn = locked_alphabet(&sim).await?;
        for letter in b'a'..=b'z' {
            assert_eq!(txn.get([letter]).await?.as_deref(), Some(&[letter][..]));
        }
        assert_eq!(txn.get("foo").await?, None);
        assert_eq!(txn.get("bar").await?, None);
        Ok(())
    });
}

// client-go: testLockSuite/TestScanLockResolveWithSeek
#[test]
fn scan_lock_resolve_with_seek() {
    calm(&["m"]).run(async |sim| {
        let txn = locked_alphabet(&sim).await?;
        let mut rows = txn.scan("a"..).into_vec().await?;
        // The committed primaries follow the letters.
        assert_eq!(rows.split_off(26).len(), 2);
        let found: Vec<_> = rows
            .iter()
            .map(|row| (&row.key()[..], &row.value()[..]))
            .collect();
        let letters: Vec<_> = (b'a'..=b'z').map(|letter| [letter]).collect();
        let expected: Vec<_> = letters.iter().map(|row| (&row[..], &row[..])).collect();
        assert_eq!(found, expected);
        Ok(())
    });
}

// client-go: testLockSuite/TestScanLockResolveWithSeekKeyOnly
#[test]
fn scan_lock_resolve_with_seek_key_only() {
    calm(&["m"]).run(async |sim| {
        let txn = locked_alphabet(&sim).await?;
        let rows = txn.scan("a"..).keys_only().into_vec().await?;
        let found: Vec<u8> = rows.iter().flat_map(|row| row.key().to_vec()).collect();
        assert_eq!(found, b"abcdefghijklmnopqrstuvwxyzz1z4");
        assert!(rows.iter().all(|row| row.value().is_empty()));
        Ok(())
    });
}

// client-go: testLockSuite/TestScanLockResolveWithBatchGet
#[test]
fn scan_lock_resolve_with_batch_get() {
    calm(&["m"]).run(async |sim| {
        let txn = locked_alphabet(&sim).await?;
        let letters = (b'a'..=b'z').map(|letter| [letter]);
        let found = txn.batch_get(letters.clone()).await?;
        let expected: Vec<_> = letters.map(|row| Some(Bytes::from(row.to_vec()))).collect();
        assert_eq!(found, expected);
        Ok(())
    });
}

// client-go: testLockSuite/TestCleanLock
#[test]
fn clean_lock() {
    const KEYS: [&str; 6] = ["a", "b", "c", "x", "y", "z"];
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        for key in KEYS {
            let start_ts = client.current_timestamp().await?;
            let mut left = prewrite(start_ts, key, &[key]);
            left.lock_ttl = 3_000;
            send(&client, left).await?;
        }
        let began = sim.now();
        let txn = client.begin().await?;
        txn.batch_put(KEYS.map(|key| (key, "new"))).await?;
        txn.commit().await?;
        // All locks expire at the same time, and are removed together.
        let took = sim.now() - began;
        assert!(took < Duration::from_millis(3_500), "{took:?}");
        let found = client.snapshot().await?.batch_get(KEYS).await?;
        assert_eq!(found, KEYS.map(|_| Some("new".into())));
        Ok(())
    });
}

// client-go: testLockSuite/TestCheckTxnStatus
#[test]
fn check_txn_status() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        send(&client, prewrite(start_ts, "key", &["key"])).await?;
        send(&client, prewrite(start_ts, "key", &["second"])).await?;
        let (locks, second) = (client.locks(), lock_at(&client, "second").await?);
        let alive = (TxnStatus::Open, Some(Duration::from_millis(LONG_MS)));
        assert_eq!(locks.status_with_ttl(&second).await?, alive);

        // A read makes the transaction commit later, and does not wait for it.
        let version = client.current_timestamp().await?;
        let met = locks.resolve_for_read(version, [second.clone()]).await?;
        assert_eq!(
            (met.wait, met.ignore, met.access),
            (None, vec![start_ts], vec![])
        );
        let primary = lock_on(&sim, "key").expect("it is still open");
        assert!(primary.min_commit_ts > version.as_u64());

        let left = locks.resolve_for_write(version, [second.clone()]).await?;
        assert!(left > Some(Duration::ZERO));
        assert_eq!(locks.resolve(KeyRange::all()).await?, 0);
        assert!(lock_on(&sim, "second").is_some());
        // A TTL of zero rolls the transaction back, whatever the TTL of its primary.
        let expired = lock_of(start_ts, "second", "key", 0);
        assert_eq!(locks.resolve_for_write(version, [expired]).await?, None);
        assert!(lock_on(&sim, "key").is_none() && lock_on(&sim, "second").is_none());
        // The second client has to ask.
        for client in [&client, &sim.client().await?] {
            let status = client.locks().status_with_ttl(&second).await?;
            assert_eq!(status, (TxnStatus::RolledBack, None));
        }

        let txn = client.begin().await?;
        txn.put("a", "a").await?;
        let ended = lock_of(txn.start_timestamp(), "a", "a", 0);
        let commit_ts = txn.commit().await?.commit_ts.expect("it has written");
        let status = sim.client().await?.locks().status_with_ttl(&ended).await?;
        assert_eq!(status, (TxnStatus::Committed(commit_ts), None));
        Ok(())
    });
}

#[test]
fn a_status_check_rolls_back_an_expired_transaction() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        let mut left = prewrite(start_ts, "key", &["key"]);
        left.lock_ttl = 10_000;
        send(&client, left).await?;
        let lock = lock_at(&client, "key").await?;
        assert_eq!(lock.ttl(), Duration::from_secs(10));
        for (seconds, expected) in [(9, TxnStatus::Open), (4, TxnStatus::RolledBack)] {
            sim.sleep(Duration::from_secs(seconds)).await;
            assert_eq!(client.locks().status(&lock).await?, expected);
        }
        // Its client is late, and learns it.
        let commit = kvrpcpb::CommitRequest {
            start_version: start_ts.as_u64(),
            keys: vec!["key".into()],
            commit_version: client.current_timestamp().await?.as_u64(),
            ..Default::default()
        };
        let reply = client.send(commit).to_key("key").await?.message;
        assert!(reply.error.is_some(), "{reply:?}");
        assert_eq!(value(&client, "key").await?, None);
        Ok(())
    });
}

/// The regions of a transaction are locked in any order, so a lock may be met whose primary is not
/// locked yet.
// client-go: testLockSuite/TestCheckTxnStatusNoWait
#[test]
fn check_txn_status_no_wait() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        send(&client, prewrite(start_ts, "key", &["second"])).await?;
        let second = lock_at(&client, "second").await?;
        assert_eq!(client.locks().status(&second).await?, TxnStatus::Open);
        // The question has not kept the transaction from locking it.
        // Nor does a writer that meets the lock meanwhile.
        let (locks, writer) = (client.locks(), client.current_timestamp().await?);
        let (left, locked) = join(locks.resolve_for_write(writer, [second.clone()]), async {
            sim.sleep(Duration::from_millis(50)).await;
            send(&client, prewrite(start_ts, "key", &["key"])).await
        })
        .await;
        locked?;
        assert!(left? > Some(Duration::ZERO));
        let alive = (TxnStatus::Open, Some(Duration::from_millis(LONG_MS)));
        assert_eq!(locks.status_with_ttl(&second).await?, alive);
        let commit_ts = commit_key(&client, start_ts, "key").await?;
        let status = client.locks().status(&second).await?;
        assert_eq!(status, TxnStatus::Committed(commit_ts));

        // Once the lock has expired, the missing primary says that the transaction will never be
        // committed.
        let start_ts = client.current_timestamp().await?;
        let mut left = prewrite(start_ts, "absent", &["third"]);
        left.lock_ttl = 1_000;
        send(&client, left).await?;
        let third = lock_at(&client, "third").await?;
        assert_eq!(locks.status(&third).await?, TxnStatus::Open);
        sim.sleep(Duration::from_secs(4)).await;
        let status = locks.status_with_ttl(&third).await?;
        assert_eq!(status, (TxnStatus::RolledBack, None));
        let late = prewrite(start_ts, "absent", &["absent"]);
        let reply = client.send(late).to_key("absent").await?.message;
        assert_eq!(reply.errors.len(), 1);
        Ok(())
    });
}

/// A lock says so if its transaction can't be made to commit later.
// client-go: testLockSuite/TestZeroMinCommitTS
#[test]
fn zero_min_commit_ts() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        let mut left = prewrite(start_ts, "key", &["key"]);
        left.min_commit_ts = 0;
        send(&client, left).await?;
        let (locks, lock) = (client.locks(), lock_at(&client, "key").await?);
        let version = client.current_timestamp().await?;
        let met = locks.resolve_for_read(version, [lock.clone()]).await?;
        assert!(
            met.wait > Some(Duration::ZERO) && met.ignore.is_empty(),
            "{met:?}"
        );
        // A read of the newest version sees what is committed by now.
        let met = locks.resolve_for_read(Timestamp::MAX, [lock]).await?;
        assert_eq!((met.wait, met.ignore), (None, vec![start_ts]));

        let expired = lock_of(start_ts, "key", "key", 0);
        assert_eq!(locks.resolve_for_write(version, [expired]).await?, None);
        assert_eq!(lock_on(&sim, "key"), None);
        Ok(())
    });
}

/// Such a lock has expired from the beginning.
// client-go: testLockSuite/TestNewLockZeroTTL
#[test]
fn new_lock_zero_ttl() {
    let lock = Lock::from(kvrpcpb::LockInfo::default());
    assert_eq!(lock.ttl(), Duration::ZERO);
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        let mut left = prewrite(start_ts, "key", &["key"]);
        left.lock_ttl = 0;
        send(&client, left).await?;
        let began = sim.now();
        client
            .transact(async |txn| txn.put("key", "new").await)
            .await?;
        let took = sim.now() - began;
        assert!(took < Duration::from_millis(500), "{took:?}");
        Ok(())
    });
}

/// Leaves the locks of a transaction that was to use async commit. The second one was refused that.
pub(crate) async fn leave_fallen_back(client: &TransactionClient, lock_ttl: u64) -> Result<()> {
    let start_ts = client.current_timestamp().await?;
    let mut first = prewrite(start_ts, "fb1", &["fb1"]);
    (first.use_async_commit, first.lock_ttl) = (true, lock_ttl);
    first.secondaries = vec!["fb2".into()];
    assert!(send(client, first).await?.min_commit_ts > 0);
    let mut second = prewrite(start_ts, "fb1", &["fb2"]);
    (second.use_async_commit, second.lock_ttl) = (true, lock_ttl);
    // Too early for any commit.
    second.max_commit_ts = start_ts.as_u64() - 1;
    assert_eq!(send(client, second).await?.min_commit_ts, 0);
    Ok(())
}

// client-go: testLockSuite/TestResolveTxnFallenBackFromAsyncCommit
#[test]
fn resolve_txn_fallen_back_from_async_commit() {
    calm(&["fb2"]).run(async |sim| {
        let client = sim.client().await?;
        leave_fallen_back(&client, 1).await?;
        sim.sleep(Duration::from_secs(3)).await;
        let (lock, writer) = (
            lock_at(&client, "fb1").await?,
            client.current_timestamp().await?,
        );
        assert!(lock.is_async_commit());
        assert_eq!(
            client.locks().resolve_for_write(writer, [lock]).await?,
            None
        );
        assert_eq!(lock_on(&sim, "fb1"), None);
        let found = client.snapshot().await?.batch_get(["fb1", "fb2"]).await?;
        assert_eq!(found, [None, None]);
        Ok(())
    });
}

// client-go: testLockSuite/TestBatchResolveTxnFallenBackFromAsyncCommit
#[test]
fn batch_resolve_txn_fallen_back_from_async_commit() {
    calm(&["fb2"]).run(async |sim| {
        let client = sim.client().await?;
        leave_fallen_back(&client, LONG_MS).await?;
        assert!(lock_at(&client, "fb1").await?.is_async_commit());
        let began = sim.now();
        let forced = client.locks().resolve(KeyRange::all()).roll_back_open();
        assert_eq!(forced.await?, 2);
        assert!(sim.now() - began < Duration::from_secs(1));
        assert!(lock_on(&sim, "fb1").is_none() && lock_on(&sim, "fb2").is_none());
        let found = client.snapshot().await?.batch_get(["fb1", "fb2"]).await?;
        assert_eq!(found, [None, None]);
        Ok(())
    });
    // Only the expired lock of the primary is among those to resolve.
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        leave_fallen_back(&client, 1).await?;
        let forced = client.locks().resolve(KeyRange::prefix("fb1"));
        assert_eq!(forced.roll_back_open().await?, 1);
        assert_eq!(lock_on(&sim, "fb1"), None);
        assert_eq!(value(&client, "fb1").await?, None);
        assert_eq!(value(&client, "fb2").await?, None);
        Ok(())
    });
}

/// All keys of the second transaction are locked for async commit, so it is committed, and stays
/// so.
// client-go: testLockSuite/TestBatchResolveLocks
#[test]
fn batch_resolve_locks() {
    calm(&["k2", "k4"]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        for key in ["k1", "k2"] {
            send(&client, prewrite(start_ts, "k1", &[key])).await?;
        }
        let start_ts = client.current_timestamp().await?;
        for (key, secondaries) in [("k3", vec!["k4".into()]), ("k4", vec![])] {
            let mut left = prewrite(start_ts, "k3", &[key]);
            (left.use_async_commit, left.secondaries) = (true, secondaries);
            assert!(send(&client, left).await?.min_commit_ts > 0);
        }
        let locks = all_locks(&client).await?;
        let is_alive = |lock| client.oracle().time_left(lock) > Duration::ZERO;
        assert!(locks.len() == 4 && locks.iter().all(is_alive));
        let began = sim.now();
        let forced = client.locks().resolve(KeyRange::all()).roll_back_open();
        forced.await?;
        assert!(sim.now() - began < Duration::from_secs(1));
        let keys = ["k1", "k2", "k3", "k4"];
        assert!(keys.iter().all(|key| lock_on(&sim, key).is_none()));
        let found = client.snapshot().await?.batch_get(keys).await?;
        assert_eq!(
            found,
            [None, None, Some("left".into()), Some("left".into())]
        );
        Ok(())
    });
}

/// Records the requests from now on, and replaces the failure of those that remove locks.
fn watch_resolves(sim: &Sim, failure: Option<Failure>) -> Requests {
    clear_rules(sim);
    if let Some(failure) = failure {
        fail(sim, "ResolveLock", failure);
    }
    Requests::record(sim)
}

fn resolves(seen: &Requests) -> Vec<kvrpcpb::ResolveLockRequest> {
    seen.select(|request| match &request.message {
        Command::ResolveLock(resolve) => Some(resolve.clone()),
        _ => None,
    })
}

/// What was asked for the locks of a transaction: how it ended, and which keys of a region.
fn resolved(seen: &Requests, start_ts: Timestamp) -> Vec<(u64, Vec<Bytes>)> {
    let mut seen = resolves(seen);
    seen.retain(|request| request.start_version == start_ts.as_u64());
    let mut asked: Vec<_> = seen
        .into_iter()
        .map(|request| (request.commit_version, request.keys))
        .collect();
    asked.sort();
    asked
}

/// The locks that one request met need one request for each region and transaction. A read does not
/// wait for them.
// client-go: testLockSuite/TestBatchLiteResolveLocksByRegion
#[test]
fn batch_lite_resolve_locks_by_region() {
    const DELAY: Duration = Duration::from_secs(1);
    for is_read in [false, true] {
        calm(&["m"]).run(async |sim| {
            let client = client_with(&sim, |it| it.txn.resolve_lock_lite_threshold = LARGE);
            let client = client.await?.with_request_source("batch_lite");
            let mut txns = Vec::new();
            for (primary, txn_size, regions) in [
                ("p1", LARGE - 1, &[&["a1", "a2"][..], &["z1"]][..]),
                ("p2", LARGE - 1, &[&["b1"]]),
                ("p3", LARGE + 1, &[&["b2"]]),
            ] {
                let start_ts = client.current_timestamp().await?;
                for keys in regions.iter().chain([&&[primary][..]]) {
                    let mut left = prewrite(start_ts, primary, keys);
                    left.txn_size = txn_size;
                    send(&client, left).await?;
                }
                txns.push((start_ts, commit_key(&client, start_ts, primary).await?));
            }
            let locks = all_locks(&client).await?;
            assert_eq!(locks.len(), 5);
            let seen = watch_resolves(&sim, Some(Failure::Delay(DELAY)));
            let began = sim.now();
            if is_read {
                let version = client.current_timestamp().await?;
                let met = client.locks().resolve_for_read(version, locks).await?;
                assert_eq!((met.wait, met.ignore), (None, vec![]));
                assert!(
                    txns.iter()
                        .all(|(start_ts, _)| met.access.contains(start_ts))
                );
                assert!(sim.now() - began < DELAY);
                sim.sleep(DELAY * 2).await;
            } else {
                let writer = client.current_timestamp().await?;
                assert_eq!(client.locks().resolve_for_write(writer, locks).await?, None);
                assert!(sim.now() - began > DELAY);
            }
            assert_eq!(all_locks(&client).await?, []);
            for request in resolves(&seen) {
                assert!(!request.is_async);
                // Callers share the request for a whole region, so it has no source.
                let source = &request.context.as_ref().expect("it has one").request_source;
                assert_eq!(
                    source.contains("batch_lite"),
                    !request.keys.is_empty(),
                    "{source}"
                );
            }
            let keys = |keys: &[&'static str]| keys.iter().map(|key| Bytes::from(*key)).collect();
            for ((start_ts, commit_ts), expected) in txns.into_iter().zip([
                vec![keys(&["a1", "a2"]), keys(&["z1"])],
                vec![keys(&["b1"])],
                // Whatever the region has.
                vec![keys(&[])],
            ]) {
                let expected: Vec<_> = expected
                    .into_iter()
                    .map(|keys| (commit_ts.as_u64(), keys))
                    .collect();
                assert_eq!(resolved(&seen, start_ts), expected);
            }
            Ok(())
        });
    }
}

// client-go: testLockSuite/TestBatchLiteResolveLocksForReadIgnoresInlineCleanupError
#[test]
fn batch_lite_resolve_locks_for_read_ignores_inline_cleanup_error() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        send(&client, prewrite(start_ts, "primary", &["primary"])).await?;
        send(&client, prewrite(start_ts, "primary", &["key"])).await?;
        commit_key(&client, start_ts, "primary").await?;
        let lock = lock_at(&client, "key").await?;
        let seen = watch_resolves(&sim, Some(Failure::DiskFull));
        let version = client.current_timestamp().await?;
        let met = client.locks().resolve_for_read(version, [lock]).await?;
        assert_eq!(
            (met.wait, met.ignore, met.access),
            (None, vec![], vec![start_ts])
        );
        assert_eq!(value(&client, "key").await?.as_deref(), Some(&b"left"[..]));
        assert!(!resolved(&seen, start_ts).is_empty());
        assert!(lock_on(&sim, "key").is_some());
        clear_rules(&sim);
        sim.client().await?.locks().resolve(..).await?;
        assert_eq!(lock_on(&sim, "key"), None);
        Ok(())
    });
    // At the limit of clean-ups in flight, client-go's reader sends the request, and this one none.
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        let keys: Vec<String> = (0..10_000).map(|n| format!("z{n:04}")).collect();
        send(&client, prewrite(start_ts, "primary", &["key", "primary"])).await?;
        commit_key(&client, start_ts, "primary").await?;
        let (locks, lock) = (client.locks(), lock_at(&client, "key").await?);
        let others = keys.into_iter().map(|key| {
            Lock::from(kvrpcpb::LockInfo {
                key: key.into(),
                primary_lock: "primary".into(),
                lock_version: start_ts.as_u64(),
                lock_ttl: LONG_MS,
                txn_size: 1,
                ..Default::default()
            })
        });
        let version = client.current_timestamp().await?;
        watch_resolves(&sim, Some(Failure::Delay(Duration::from_secs(5))));
        locks.resolve_for_read(version, others).await?;
        sim.sleep(Duration::from_secs(1)).await;

        let seen = watch_resolves(&sim, Some(Failure::DiskFull));
        let met = locks.resolve_for_read(version, [lock]).await?;
        assert_eq!(
            (met.wait, met.ignore, met.access),
            (None, vec![], vec![start_ts])
        );
        sim.sleep(Duration::from_secs(1)).await;
        assert_eq!(resolved(&seen, start_ts), []);
        assert!(lock_on(&sim, "key").is_some());
        clear_rules(&sim);
        sim.client().await?.locks().resolve(..).await?;
        assert_eq!(lock_on(&sim, "key"), None);
        Ok(())
    });
}

/// The locks of a large transaction are removed without a list of its keys.
// client-go: TestResolveLockWithTiKVSideAsync
#[test]
fn resolve_lock_with_tikv_side_async() {
    for (is_committed, next_gen) in [(true, false), (false, false), (true, true), (false, true)] {
        calm(&["k10"]).run(async |sim| {
            let client = client_with(&sim, |config| {
                config.next_gen = next_gen;
                config.txn.resolve_lock_lite_threshold = 16;
            })
            .await?;
            let start_ts = client.current_timestamp().await?;
            let keys: Vec<String> = (0..20).map(|n| format!("k{n:02}")).collect();
            for part in keys.chunks(10) {
                let mut left = prewrite(start_ts, "k00", part);
                left.txn_size = 20;
                left.lock_ttl = if is_committed { LONG_MS } else { 1 };
                send(&client, left).await?;
            }
            let commit_ts = match is_committed {
                true => commit_key(&client, start_ts, "k00").await?,
                false => Timestamp::ZERO,
            };
            sim.sleep(Duration::from_secs(3)).await;
            let primary = lock_of(start_ts, "k00", "k00", 1);
            assert_ne!(client.locks().status(&primary).await?, TxnStatus::Open);
            assert_eq!(all_locks(&client).await?.len(), keys.len() - 1);
            let seen = watch_resolves(&sim, None);
            let expected = is_committed.then_some(Bytes::from("left"));
            let expected = vec![expected; keys.len()];
            let found = client.snapshot().await?.batch_get(&keys).await?;
            assert_eq!(found, expected);
            sim.sleep(Duration::from_secs(1)).await;
            assert_eq!(all_locks(&client).await?, []);
            let requests = resolves(&seen);
            assert!(requests.iter().all(|it| it.is_async == next_gen));
            assert_eq!(
                resolved(&seen, start_ts),
                [(commit_ts.as_u64(), vec![]), (commit_ts.as_u64(), vec![])]
            );
            let found = client.snapshot().await?.batch_get(&keys).await?;
            assert_eq!(found, expected);
            Ok(())
        });
    }
}

/// How many locks are removed for readers at once is bounded. The rest is left to later readers.
// client-go: TestTryAsyncResolve
#[test]
fn try_async_resolve() {
    const MOST: usize = 10_000;
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        let keys: Vec<String> = (0..MOST + 5).map(|n| format!("k{n:05}")).collect();
        send(&client, prewrite(start_ts, "primary", &["primary"])).await?;
        send(&client, prewrite(start_ts, "primary", &keys)).await?;
        commit_key(&client, start_ts, "primary").await?;
        let version = client.current_timestamp().await?;
        let seen = watch_resolves(&sim, Some(Failure::Delay(Duration::from_secs(2))));
        let locks = all_locks(&client).await?;
        assert_eq!(locks.len(), MOST + 5);
        for (part, accepted, pause_ms) in [
            (&locks[..1], Some(1), 500),
            // Its removal is in flight.
            (&locks[..1], None, 500),
            (&locks[1..], Some(MOST - 1), 250),
            (&locks[MOST..], None, 250),
            (&locks[MOST..], None, 750),
            // The first task has ended, which makes room for one lock.
            (&locks[MOST..], Some(1), 250),
            (&locks[MOST + 1..], None, 3_000),
            (&locks[MOST + 1..], Some(4), 3_000),
        ] {
            let met = client
                .locks()
                .resolve_for_read(version, part.to_vec())
                .await?;
            assert!(met.access.contains(&start_ts));
            sim.sleep(Duration::from_millis(pause_ms)).await;
            let asked = resolved(&seen, start_ts);
            let sizes = Vec::from_iter(asked.iter().map(|(_, keys)| keys.len()));
            assert_eq!(sizes, accepted.as_slice());
            seen.take();
        }
        assert_eq!(all_locks(&client).await?, []);
        Ok(())
    });
}

/// A fallback to two-phase commit is not cached, so the reader has to wait for one whole check.
#[test]
fn an_async_commit_is_resolved_although_each_check_is_slow() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?.with_timeout(Duration::from_secs(30));
        leave_fallen_back(&client, 1).await?;
        // Longer than the first timeout.
        let delay = Duration::from_secs(3);
        fail(&sim, "CheckSecondaryLocks", Failure::Delay(delay));
        let began = sim.now();
        assert_eq!(value(&client, "fb1").await?, None);
        assert!(sim.now() - began >= delay, "no secondary was checked");
        Ok(())
    });
}

#[test]
fn locks_that_have_just_expired_cost_one_timestamp() {
    calm(&[]).run(async |sim| {
        let (client, stats) = (sim.client().await?, Stats::new());
        let keys: Vec<String> = (0..50).map(|n| format!("k{n:02}")).collect();
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        let mut abandoned = prewrite(client.current_timestamp().await?, "k00", &keys);
        abandoned.lock_ttl = 1000;
        send(&client, abandoned).await?;
        let txn = writing(&client.with_stats(&stats), &keys).await?;
        // By the client's last timestamp, the locks are still alive.
        sim.sleep(Duration::from_millis(1200)).await;
        stats.take();
        txn.commit().await?;
        // The other one is the commit timestamp.
        assert_eq!(stats.take().commands["Tso"].count, 2);
        Ok(())
    });
}

#[test]
fn a_batch_does_not_back_off_for_locks_that_another_batch_has_resolved() {
    calm(&["m"]).run(async |sim| {
        let (client, stats) = (sim.client().await?, Stats::new());
        let start_ts = client.current_timestamp().await?;
        send(&client, prewrite(start_ts, "a", &["a", "b"])).await?;
        send(&client, prewrite(start_ts, "a", &["x"])).await?;
        commit_key(&client, start_ts, "a").await?;
        // The status is cached from here on.
        client.locks().status(&lock_at(&client, "b").await?).await?;
        let snapshot = client.with_stats(&stats).snapshot().await?;
        let found = snapshot.batch_get(["b", "x"]).await?;
        assert_eq!(found, [Some("left".into()), Some("left".into())]);
        assert_eq!(stats.take().backoffs, [].into());
        Ok(())
    });
}
