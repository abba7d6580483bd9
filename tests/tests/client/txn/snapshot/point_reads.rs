//! Reads of single keys and batches: what they cache, and what they make of locks and errors.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tikv_core::wire::{Command, Response};
use tikv_core::{
    Error, KvPair, ReplicaRead, Result, Timestamp, TransactionClient, TransactionOptions,
};
use tikv_mock::{Cluster, Failure};
use tikv_proto::kvrpcpb;

use crate::txn::resolver::abandoned_locks::{commit_key, prewrite, send};
use crate::{Requests, WAY, add_rule, calm, fail_once, leader_of, lock_on, writing};

const SECOND: Duration = Duration::from_secs(1);

/// Commits these keys, each with itself as its value. Returns the commit timestamp.
async fn put_keys(client: &TransactionClient, keys: &[&'static str]) -> Result<Timestamp> {
    let txn = client.begin().await?;
    txn.batch_put(keys.iter().map(|key| (*key, *key))).await?;
    Ok(txn.commit().await?.commit_ts.expect("it has written"))
}

fn some(value: &'static str) -> Option<Bytes> {
    Some(value.into())
}

/// Values and missing keys are cached, and so are commit timestamps once they were asked for.
/// (client-go: TestSnapshotCache)
#[test]
fn snapshot_cache() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin().await?;
        txn.batch_put([("x", "x"), ("a", "a")]).await?;
        txn.batch_delete(["y", "b"]).await?;
        let commit_ts = txn.commit().await?.commit_ts.expect("it has written");
        let (snapshot, sent) = (client.begin().await?.snapshot(), Requests::record(&sim));
        for requests in [3, 0] {
            assert_eq!(snapshot.batch_get(["x", "y"]).await?, [some("x"), None]);
            assert_eq!(snapshot.get("a").await?, some("a"));
            assert_eq!(snapshot.get("b").await?, None);
            assert_eq!(sent.take_at_stores().len(), requests);
        }
        let dated = |value: &'static str| Some((Bytes::from(value), commit_ts));
        for requests in [2, 0] {
            let found = snapshot.batch_get_with_commit_ts(["x", "y"]).await?;
            assert_eq!(found, [dated("x"), None]);
            assert_eq!(snapshot.get_with_commit_ts("a").await?, dated("a"));
            assert_eq!(snapshot.get_with_commit_ts("b").await?, None);
            assert_eq!(snapshot.get("a").await?, some("a"));
            assert_eq!(sent.take_at_stores().len(), requests);
        }
        Ok(())
    });
}

/// (client-go: TestSnapshotCacheBypassMaxUint64)
#[test]
fn snapshot_cache_bypass_max_uint64() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        put_keys(&client, &["x", "y", "z"]).await?;
        let (now, sent) = (client.current_timestamp().await?, Requests::record(&sim));
        for (version, again, cached) in [(now, 0, 3), (Timestamp::MAX, 2, 0)] {
            let snapshot = client.snapshot_at(version);
            for requests in [2, again] {
                assert_eq!(snapshot.get("x").await?, some("x"));
                assert_eq!(
                    snapshot.batch_get(["y", "z"]).await?,
                    [some("y"), some("z")]
                );
                assert_eq!(sent.take_at_stores().len(), requests);
                assert_eq!(snapshot.cache_len(), cached);
            }
        }
        Ok(())
    });
}

/// (client-go: TestSnapshotThreadSafe)
#[test]
fn snapshot_thread_safe() -> Result<()> {
    let cluster = Cluster::start();
    let client = pollster::block_on(cluster.client())?;
    let commit_ts = pollster::block_on(put_keys(&client, &["x"]))?;
    // The second snapshot has a cache, which the threads share.
    for snapshot in [Timestamp::MAX, commit_ts].map(|at| client.snapshot_at(at)) {
        let read = async || {
            for _ in 0..30 {
                assert_eq!(snapshot.get("x").await, Ok(some("x")));
                let both = snapshot.batch_get(["x", "missing"]).await;
                assert_eq!(both, Ok(vec![some("x"), None]));
            }
        };
        std::thread::scope(|threads| {
            for _ in 0..5 {
                threads.spawn(|| pollster::block_on(read()));
            }
        });
    }
    Ok(())
}

/// A read of the newest version waits for a secondary lock neither before nor after the commit of
/// its primary. (client-go: TestPointGetSkipTxnLock)
#[test]
fn point_get_skip_txn_lock() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        send(&client, prewrite(start_ts, "x", &["x", "y"])).await?;
        let began = sim.now();
        assert_eq!(client.snapshot_at(Timestamp::MAX).get("y").await?, None);
        commit_key(&client, start_ts, "x").await?;
        let found = client.snapshot_at(Timestamp::MAX).get("y").await?;
        assert_eq!(found, some("left"));
        assert!(sim.now() - began < SECOND / 2);
        Ok(())
    });
}

/// A read of the newest version resolves the first async commit that it meets, and skips one that
/// begins before its retry. (client-go: TestRetryMaxTsPointGetSkipLock)
#[test]
fn retry_max_ts_point_get_skip_lock() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let leave = async |value: &'static str, lock_ttl| {
            let mut left = prewrite(client.current_timestamp().await?, "k1", &["k1", "k2"]);
            (left.use_async_commit, left.lock_ttl) = (true, lock_ttl);
            left.secondaries = vec!["k2".into()];
            left.mutations[1].value = value.into();
            send(&client, left).await
        };
        leave("v2", 1).await?;
        // A later timestamp shows the client that these locks have expired.
        client.current_timestamp().await?;
        let gets = AtomicU32::new(0);
        add_rule(&sim, move |request| {
            let is_retry = request.is("Get") && gets.fetch_add(1, Ordering::Relaxed) == 1;
            is_retry.then_some(Failure::Delay(2 * SECOND))
        });
        let latest = client.snapshot_at(Timestamp::MAX);
        let mut read = sim.spawn(async move { latest.get("k2").await });
        assert!(sim.within(SECOND, &mut read).await.is_none());
        leave("v4", 60_000).await?;
        assert_eq!(sim.within(2 * SECOND, read).await, Some(Ok(some("v2"))));
        assert!(lock_on(&sim, "k2").is_some());
        Ok(())
    });
}

/// A read of the newest version does not make a transaction commit later.
/// (client-go: TestRetryPointGetResolveTS)
#[test]
fn retry_point_get_resolve_ts() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let first = Arc::new(OnceLock::new());
        let seen = first.clone();
        add_rule(&sim, move |request| match &request.message {
            Command::Commit(it) => seen
                .set(it.commit_version)
                .ok()
                .map(|()| Failure::Delay(SECOND)),
            _ => None,
        });
        let txn = writing(&client, &["k1", "k2"]).await?;
        txn.set_causal_consistency(true)?;
        let commit = sim.spawn(txn.commit());
        sim.sleep(20 * WAY).await;
        assert_eq!(lock_on(&sim, "k2").expect("it is locked").primary, "k1");
        let initial = Timestamp::from_u64(*first.get().expect("the commit was sent"));
        assert_eq!(client.snapshot_at(Timestamp::MAX).get("k2").await?, None);
        assert_eq!(commit.await?.commit_ts, Some(initial));
        assert_eq!(client.snapshot_at(initial).get("k2").await?, some("1"));
        Ok(())
    });
}

/// The error of a whole response: a lock of a transaction that never locked its primary.
async fn stray_lock(client: &TransactionClient) -> Result<kvrpcpb::KeyError> {
    let lock = kvrpcpb::LockInfo {
        key: "k2".into(),
        primary_lock: "k2".into(),
        lock_version: client.current_timestamp().await?.as_u64(),
        lock_ttl: 50,
        txn_size: 1,
        ..Default::default()
    };
    Ok(kvrpcpb::KeyError {
        locked: Some(lock.into()),
        ..Default::default()
    })
}

/// A response with a lock and no rows does not mean that the keys are missing.
/// (client-go: TestBatchGetResponseKeyError)
#[test]
fn batch_get_response_key_error() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        put_keys(&client, &["k1", "k2"]).await?;
        let locked = Response::BatchGet(kvrpcpb::BatchGetResponse {
            error: Some(stray_lock(&client).await?.into()),
            ..Default::default()
        });
        fail_once(&sim, "BatchGet", Failure::Reply(locked.into()));
        let found = client.begin().await?.batch_get(["k1", "k2"]).await?;
        assert_eq!(found, [some("k1"), some("k2")]);
        Ok(())
    });
}

/// (client-go: TestScanResponseKeyError)
#[test]
fn scan_response_key_error() {
    const KEYS: [&str; 3] = ["k1", "k2", "k3"];
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        put_keys(&client, &KEYS).await?;
        for (range, first) in [("a".."z", 0), ("k2".."k4", 1)] {
            let locked = Response::Scan(kvrpcpb::ScanResponse {
                error: Some(stray_lock(&client).await?.into()),
                ..Default::default()
            });
            fail_once(&sim, "Scan", Failure::Reply(locked.into()));
            let found = client.begin().await?.scan(range).into_vec().await?;
            assert_eq!(found, KEYS.map(|key| KvPair::new(key, key))[first..]);
        }
        Ok(())
    });
}

/// A store that returns no commit timestamps fails only the reads that ask for them, also if the
/// value is cached. (client-go: TestCommitTSRequiredAssertion)
#[test]
fn commit_ts_required_assertion() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        add_rule(&sim, |request| {
            let response = match &request.message {
                Command::Get(_) => Response::Get(kvrpcpb::GetResponse {
                    value: "v".into(),
                    ..Default::default()
                }),
                Command::BatchGet(get) => Response::BatchGet(kvrpcpb::BatchGetResponse {
                    pairs: vec![kvrpcpb::KvPair {
                        key: get.keys[0].clone(),
                        value: "v".into(),
                        ..Default::default()
                    }],
                    ..Default::default()
                }),
                _ => return None,
            };
            Some(Failure::Reply(response.into()))
        });
        let snapshot = client.snapshot().await?;
        for requests in [2, 0] {
            let before = sim.cluster().requests();
            assert_eq!(snapshot.get("k1").await?, some("v"));
            assert_eq!(snapshot.batch_get(["k2"]).await?, [some("v")]);
            assert_eq!(sim.cluster().requests() - before, requests);
        }
        for (one, batch) in [("k1", "k2"), ("k3", "k4")] {
            for error in [
                snapshot.get_with_commit_ts(one).await.unwrap_err(),
                snapshot
                    .batch_get_with_commit_ts([batch])
                    .await
                    .unwrap_err(),
            ] {
                assert!(matches!(error, Error::Unsupported(_)), "{error}");
                assert!(error.to_string().contains("commit timestamp"), "{error}");
            }
        }

        // Flushed writes have no commit timestamp yet.
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.put("bufk", "bufv").await?;
        txn.flush().await?;
        let sent = Requests::record(&sim);
        let found = txn.batch_get_with_commit_ts(["bufk"]).await?;
        assert_eq!(found, [Some(("bufv".into(), None))]);
        assert!(matches!(
            sent.take_at_stores()[..],
            [Command::BufferBatchGet(_)]
        ));
        txn.rollback().await?;
        Ok(())
    });
}

/// The function overrides the snapshot's choice of replicas, for gets and for each region of a
/// batch. (client-go: TestReplicaReadAdjuster)
#[test]
fn replica_read_adjuster() {
    calm(&["y1"]).run(async |sim| {
        let client = sim.client().await?;
        let leaders =
            sim.with_cluster(|cluster, _| ["x", "z"].map(|key| leader_of(cluster, key).0));
        for (chosen, is_labelled) in [
            (ReplicaRead::Mixed, false),
            (ReplicaRead::Mixed, true),
            (ReplicaRead::Leader, false),
        ] {
            let (mut replica_reads, sent) = (0, Requests::record(&sim));
            for _ in 0..10 {
                let txn = client.begin().await?;
                txn.set_replica_read(ReplicaRead::Mixed);
                txn.set_replica_read_by(move |_| chosen);
                // No store has this label, so the leader is read.
                txn.set_labels(is_labelled.then_some(("zone", "dc1")));
                txn.get("x").await?;
                txn.batch_get(["y", "z"]).await?;
                txn.rollback().await?;
            }
            let sent = sent.take_at_stores();
            assert_eq!(sent.len(), 30);
            for command in sent {
                let (context, key) = match command {
                    Command::Get(it) => (it.context, it.key),
                    Command::BatchGet(it) => (it.context, it.keys[0].clone()),
                    other => panic!("{other:?}"),
                };
                let context = context.expect("requests have one");
                let store = context.peer.as_ref().map(|peer| peer.store_id);
                let leader = leaders[usize::from(key == "z")];
                assert_eq!(context.replica_read, store != Some(leader));
                replica_reads += u32::from(context.replica_read);
            }
            assert_eq!(
                replica_reads > 0,
                chosen == ReplicaRead::Mixed && !is_labelled
            );
        }
        Ok(())
    });
}

/// (client-go: `TestGetOptions`, `TestBatchGetOptions`)
#[test]
fn only_reads_with_commit_ts_request_the_commit_timestamp() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let commit_ts = put_keys(&client, &["a", "b"]).await?;
        let requests = Requests::record(&sim);
        // A new snapshot has nothing in its cache.
        let snapshot = || client.snapshot_at(commit_ts);
        let stored = |value: &'static str| Some((Bytes::from(value), commit_ts));
        assert_eq!(snapshot().get("a").await?, some("a"));
        assert_eq!(snapshot().get_with_commit_ts("a").await?, stored("a"));
        assert_eq!(
            snapshot().batch_get(["a", "b"]).await?,
            [some("a"), some("b")]
        );
        let both = snapshot().batch_get_with_commit_ts(["a", "b"]).await?;
        assert_eq!(both, [stored("a"), stored("b")]);
        let flags = requests.select(|request| match &request.message {
            Command::Get(it) => Some(("Get", it.need_commit_ts)),
            Command::BatchGet(it) => Some(("BatchGet", it.need_commit_ts)),
            _ => None,
        });
        let expected = [
            ("Get", false),
            ("Get", true),
            ("BatchGet", false),
            ("BatchGet", true),
        ];
        assert_eq!(flags, expected);
        Ok(())
    });
}

#[test]
fn evicted_keys_are_read_again() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        sim.cluster().put("short", "1");
        sim.cluster().put("long", vec![7_u8; 5_000]);
        let snapshot = sim.client().await?.snapshot().await?;
        let keys = ["absent", "short", "long"];
        let values = snapshot.batch_get(keys).await?;
        assert_eq!(snapshot.cache_len(), 3);
        snapshot.clone().evict(["long", "never read"]);
        assert_eq!(snapshot.cache_len(), 2);
        let before = seen.count_any(&["Get", "BatchGet"]);
        assert_eq!(snapshot.get("short").await?, values[1]);
        assert_eq!(seen.count_any(&["Get", "BatchGet"]), before);
        assert_eq!(snapshot.get("long").await?, values[2]);
        assert!(seen.count_any(&["Get", "BatchGet"]) > before);
        snapshot.evict(keys);
        assert_eq!(snapshot.cache_len(), 0);
        Ok(())
    });
}
