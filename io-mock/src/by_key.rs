//! Reads and changes a cluster by the application's own keys, for [`Cluster`](crate::Cluster).

use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Key, Keyspace, Value};
use tikv_proto::kvrpcpb::{self, ApiVersion};

use crate::cluster::ClusterState;
use crate::cluster::key::{self, encode};
use crate::cluster::mvcc::lock::{KeyLock, Lock, LockKind};
use crate::cluster::mvcc::write_record::WriteKind;
use crate::cluster::region::Region;
use crate::cluster::types::{RegionId, StoreId};

fn region_of(cluster: &ClusterState, key: &Key) -> RegionId {
    let region = cluster.regions().find(&encode(key));
    region.map_or(0, |region| region.meta.id)
}

/// The store that leads the region of a key, and the context of a request to it. A store is elected
/// if the region has no running leader.
fn leader(cluster: &mut ClusterState, now_ms: u64, key: &Key) -> (StoreId, kvrpcpb::Context) {
    let id = region_of(cluster, key);
    let leader = |cluster: &ClusterState| cluster.region(id)?.leader;
    match leader(cluster) {
        Some(store) if cluster.is_up(store) => {}
        Some(store) => {
            cluster.fail_over(now_ms, store);
        }
        None => {
            let stores: Vec<StoreId> = cluster.store_ids().collect();
            let mut stores = stores.into_iter().filter(|store| cluster.is_up(*store));
            let first = stores.next();
            first.map(|store| cluster.elect(now_ms, id, store));
        }
    }
    let store = leader(cluster).unwrap_or_default();
    let region = cluster.region(id);
    let has_keyspaces = cluster.config().api_version == ApiVersion::V2;
    let api_version = match has_keyspaces && Keyspace::of_key(key).is_some() {
        true => ApiVersion::V2,
        false => ApiVersion::V1,
    };
    let context = kvrpcpb::Context {
        api_version: api_version.into(),
        region_id: id,
        region_epoch: region.map(|region| region.epoch()),
        peer: region.and_then(|region| region.leader_peer()).copied(),
        ..Default::default()
    };
    (store, context)
}

/// The lock that a prewrite has left on a key.
fn prewrite_lock<'a>(cluster: &'a ClusterState, key: &[u8]) -> Option<&'a Lock> {
    match cluster.engine().lock(&key::Key::encode(key))? {
        KeyLock::Exclusive(lock) if lock.kind != LockKind::Pessimistic => Some(lock),
        _ => None,
    }
}

/// The lock on a key, if this transaction has prewritten it with async commit.
pub(crate) fn async_lock<'a>(
    cluster: &'a ClusterState,
    key: &[u8],
    start_ts: u64,
) -> Option<&'a Lock> {
    prewrite_lock(cluster, key).filter(|it| it.start_ts == start_ts && it.async_commit)
}

/// The commit timestamp of the transaction of a lock; `None` if it is not committed.
fn commit_ts(cluster: &ClusterState, lock: &Lock) -> Option<u64> {
    commit_ts_of(cluster, &lock.primary, lock.start_ts)
}

/// The commit timestamp of a transaction; `None` if it is not committed.
pub(crate) fn commit_ts_of(cluster: &ClusterState, primary: &[u8], start_ts: u64) -> Option<u64> {
    let committed = |key: &[u8]| {
        let mut records = cluster
            .engine()
            .history(&key::Key::encode(key))?
            .from(u64::MAX)
            .take_while(|(at, _)| *at >= start_ts);
        let (at, record) = records.find(|(_, record)| record.start_ts == start_ts)?;
        (record.kind != WriteKind::Rollback).then_some(at)
    };
    let async_lock = |key: &[u8]| async_lock(cluster, key, start_ts);
    committed(primary).or_else(|| {
        // With async commit, a transaction is committed once all of its keys are prewritten.
        let primary = async_lock(primary)?;
        primary
            .secondaries
            .iter()
            .try_fold(primary.min_commit_ts, |max, key| {
                let at = async_lock(key).map(|lock| lock.min_commit_ts);
                Some(max.max(at.or_else(|| committed(key))?))
            })
    })
}

/// Commits the lock on a key if its transaction is committed. Clients do that only after `commit`
/// has returned.
fn finish_commit(cluster: &mut ClusterState, now_ms: u64, key: &Key) {
    if let Some(lock) = prewrite_lock(cluster, key)
        && let Some(commit_ts) = commit_ts(cluster, lock)
    {
        let start_ts = lock.start_ts;
        commit(cluster, now_ms, key, start_ts, commit_ts);
    }
}

/// Writes the lock of a transaction of one key. Returns its start timestamp.
fn prewrite(cluster: &mut ClusterState, now_ms: u64, key: &Key, value: Bytes, ttl_ms: u64) -> u64 {
    finish_commit(cluster, now_ms, key);
    let (store, context) = leader(cluster, now_ms, key);
    let start_version = cluster.pd_mut().next_tso(now_ms);
    let mutation = kvrpcpb::Mutation {
        op: kvrpcpb::Op::Put.into(),
        key: key.as_bytes().clone(),
        value,
        ..Default::default()
    };
    let request = kvrpcpb::PrewriteRequest {
        context: Some(Box::new(context)),
        mutations: vec![mutation],
        primary_lock: key.as_bytes().clone(),
        start_version,
        lock_ttl: ttl_ms,
        txn_size: 1,
        ..Default::default()
    };
    let reply = cluster.kv_prewrite(now_ms, store, request);
    let is_locked = reply.errors.is_empty() && reply.region_error.is_none();
    assert!(is_locked, "key {key} can't be written: {reply:?}");
    start_version
}

pub(crate) fn put(cluster: &mut ClusterState, now_ms: u64, key: &Key, value: &Value) {
    let start_version = prewrite(cluster, now_ms, key, value.as_bytes().clone(), 3_000);
    let commit_version = cluster.pd_mut().next_tso(now_ms);
    commit(cluster, now_ms, key, start_version, commit_version);
}

/// Locks a key as a secondary of a transaction that began at its last commit, and rolls it back,
/// which writes no record. Does nothing if the key can't be locked now.
#[cfg(any(test, feature = "workloads"))]
pub(crate) fn roll_back_at_last_commit(
    cluster: &mut ClusterState,
    now_ms: u64,
    key: &Key,
) -> Option<()> {
    let history = cluster.engine().history(&key::Key::encode(key))?;
    let (start_version, _) = history
        .from(u64::MAX)
        .next()
        .filter(|it| it.1.kind == WriteKind::Put)?;
    (start_version > cluster.pd().gc().txn_safe_point).then_some(())?;
    cluster
        .region(region_of(cluster, key))?
        .leader
        .filter(|store| cluster.is_up(*store))?;
    let (store, context) = leader(cluster, now_ms, key);
    let (context, key) = (Some(Box::new(context)), key.as_bytes().clone());
    let request = kvrpcpb::PrewriteRequest {
        context: context.clone(),
        primary_lock: [&key[..], b"/primary"].concat().into(),
        mutations: vec![kvrpcpb::Mutation {
            op: kvrpcpb::Op::Del.into(),
            key: key.clone(),
            ..Default::default()
        }],
        start_version,
        lock_ttl: 1,
        txn_size: 1,
        ..Default::default()
    };
    let reply = cluster.kv_prewrite(now_ms, store, request);
    (reply.errors.is_empty() && reply.region_error.is_none()).then_some(())?;
    let request = kvrpcpb::BatchRollbackRequest {
        context,
        start_version,
        keys: vec![key],
        ..Default::default()
    };
    cluster.kv_batch_rollback(now_ms, store, request);
    Some(())
}

fn commit(
    cluster: &mut ClusterState,
    now_ms: u64,
    key: &Key,
    start_version: u64,
    commit_version: u64,
) {
    let (store, context) = leader(cluster, now_ms, key);
    let request = kvrpcpb::CommitRequest {
        context: Some(Box::new(context)),
        start_version,
        keys: vec![key.as_bytes().clone()],
        commit_version,
        ..Default::default()
    };
    let reply = cluster.kv_commit(now_ms, store, request);
    let is_committed = reply.error.is_none() && reply.region_error.is_none();
    assert!(is_committed, "key {key} can't be committed: {reply:?}");
}

/// Reads the storage engine, so that it works whatever stores are down, and changes nothing.
pub(crate) fn get(cluster: &ClusterState, key: &Key) -> Option<Bytes> {
    let history = cluster.engine().history(&key::Key::encode(key));
    let value = |short: &Option<Bytes>, start_ts| {
        short.clone().or_else(|| history?.value(start_ts).cloned())
    };
    match prewrite_lock(cluster, key).filter(|lock| commit_ts(cluster, lock).is_some()) {
        Some(lock) if lock.kind == LockKind::Put => return value(&lock.short_value, lock.start_ts),
        Some(lock) if lock.kind == LockKind::Delete => return None,
        _ => {}
    }
    let mut records = history?.from(u64::MAX).map(|(_, record)| record);
    let newest = records.find(|it| matches!(it.kind, WriteKind::Put | WriteKind::Delete))?;
    (newest.kind == WriteKind::Put).then(|| value(&newest.short_value, newest.start_ts))?
}

pub(crate) fn leave_lock(cluster: &mut ClusterState, now_ms: u64, key: &Key, ttl: Duration) {
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    prewrite(
        cluster,
        now_ms,
        key,
        Bytes::from_static(b"uncommitted"),
        ttl_ms,
    );
}

pub(crate) fn locked_keys(cluster: &ClusterState) -> Vec<Key> {
    let all = Bytes::new();
    let locks = cluster.engine().locks(&all, &all);
    let is_committed = |key: &Key| {
        prewrite_lock(cluster, key).is_some_and(|lock| commit_ts(cluster, lock).is_some())
    };
    let regions = cluster.regions().iter();
    let in_memory = regions.flat_map(|region| region.memory_locks.iter());
    let keys = locks
        .map(|(key, _)| key)
        .chain(in_memory.map(|(key, _)| key));
    let keys = keys.map(|key| Key::from(key.decode()));
    keys.filter(|key| !is_committed(key)).collect()
}

/// Reports all regions to PD, which learns of changes late in some clusters.
pub(crate) fn report_regions(cluster: &mut ClusterState) {
    let regions: Vec<RegionId> = cluster.regions().ids().collect();
    for region in regions {
        cluster.send_region_heartbeat(region);
    }
}

pub(crate) fn split(cluster: &mut ClusterState, now_ms: u64, key: &Key) {
    let region = region_of(cluster, key);
    cluster.split(now_ms, region, &[encode(key)]);
    report_regions(cluster);
}

pub(crate) fn merge(cluster: &mut ClusterState, now_ms: u64, key: &Key) -> bool {
    let region = region_of(cluster, key);
    let start = cluster
        .region(region)
        .map(|region| region.meta.start_key.clone());
    // The empty start of the first region is not the empty end of the last.
    let start = start.filter(|start| !start.is_empty());
    let is_before = |other: &&Region| Some(&other.meta.end_key) == start.as_ref();
    let before = cluster.regions().iter().find(is_before);
    let before = before.map(|before| before.meta.id);
    let merges = before.is_some_and(|before| cluster.merge(now_ms, region, before));
    report_regions(cluster);
    merges
}

pub(crate) fn move_leader(cluster: &mut ClusterState, now_ms: u64, key: &Key) -> bool {
    let region = region_of(cluster, key);
    let (from, _) = leader(cluster, now_ms, key);
    let stores: Vec<StoreId> = cluster.store_ids().collect();
    let (before, after): (Vec<_>, Vec<_>) = stores.into_iter().partition(|store| *store <= from);
    let mut others = after
        .into_iter()
        .chain(before)
        .filter(|store| *store != from);
    let moves =
        others.any(|store| cluster.is_up(store) && cluster.transfer_leader(now_ms, region, store));
    report_regions(cluster);
    moves
}

pub(crate) fn restart_leader(cluster: &mut ClusterState, now_ms: u64, key: &Key) {
    let (store, _) = leader(cluster, now_ms, key);
    cluster.restart_store(now_ms, store);
    report_regions(cluster);
}

/// Stops the store that leads the region of a key, and moves its leaders to other stores.
pub(crate) fn stop_leader(cluster: &mut ClusterState, now_ms: u64, key: &Key) -> StoreId {
    let (store, _) = leader(cluster, now_ms, key);
    cluster.stop_store(store);
    cluster.fail_over(now_ms, store);
    report_regions(cluster);
    store
}

/// Pauses the replicas of the region of a key, except the leader. Returns them.
pub(crate) fn lag_followers(
    cluster: &mut ClusterState,
    now_ms: u64,
    key: &Key,
) -> Vec<(RegionId, StoreId)> {
    let (leader, context) = leader(cluster, now_ms, key);
    let region = context.region_id;
    let peers = cluster
        .region(region)
        .map(|region| region.meta.peers.clone());
    let stores = peers.into_iter().flatten().map(|peer| peer.store_id);
    let followers = stores.filter(|store| *store != leader);
    followers
        .filter(|store| cluster.block_replica_reads(region, *store))
        .map(|store| (region, store))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cluster, Failure};
    use tikv_core::wire::{Command, Response};

    #[test]
    fn put_and_leave_lock_change_the_state_of_a_key() {
        let cluster = Cluster::start();
        assert_eq!(cluster.get("a"), None);
        cluster.put("a", "1");
        cluster.put("a", "2");
        assert_eq!(cluster.get("a").as_deref(), Some(&b"2"[..]));
        cluster.assert_no_locks();

        cluster.leave_lock("a", Duration::from_secs(3));
        assert_eq!(cluster.get("a").as_deref(), Some(&b"2"[..]));
        let locked = cluster.with(|cluster, _| locked_keys(cluster));
        assert_eq!(locked, [Key::from("a")]);
    }

    #[test]
    fn regions_are_split_merged_and_moved_by_key() {
        let cluster = Cluster::start();
        let region = |key: &str| cluster.with(|cluster, _| region_of(cluster, &key.into()));
        let leads =
            |key: &str| cluster.with(|cluster, now_ms| leader(cluster, now_ms, &key.into()).0);
        cluster.split_at("m");
        assert_ne!(region("a"), region("m"));
        let before = leads("m");
        assert!(cluster.move_leader_of("m"));
        let moved = leads("m");
        assert_ne!(moved, before);
        cluster.restart_leader_of("m");
        assert_ne!(leads("m"), moved);
        assert!(!cluster.merge_at("a"), "no region is before the first");
        assert!(cluster.merge_at("m"));
        assert_eq!(region("a"), region("m"));
        assert!(!cluster.merge_at("m"), "there is one region");
    }

    #[test]
    fn requests_are_counted_and_can_fail_by_choice() -> tikv_core::Result<()> {
        let tikv = Cluster::start();
        pollster::block_on(async {
            let snapshot = tikv.client().await?.snapshot().await?;
            assert_eq!(snapshot.get("a").await?, None);
            let before = tikv.requests();
            assert_eq!(snapshot.get("b").await?, None);
            assert_eq!(tikv.requests() - before, 1);
            tikv.on_request(|request| {
                let is_meant = request.keys() == ["c".into()];
                is_meant.then(|| Failure::Reply(Box::new(Response::Get(value("lie")))))
            });
            assert_eq!(snapshot.get("c").await?.as_deref(), Some(&b"lie"[..]));
            assert_eq!(snapshot.get("d").await?, None);
            Ok(())
        })
    }

    fn value(value: &'static str) -> kvrpcpb::GetResponse {
        kvrpcpb::GetResponse {
            value: value.into(),
            ..Default::default()
        }
    }

    #[test]
    #[should_panic(expected = "must not use a `Cluster`")]
    fn a_hook_that_uses_its_cluster_does_not_hang() {
        let tikv = Cluster::start();
        let inner = tikv.clone();
        tikv.on_request(move |_| inner.get("a").map(|_| Failure::Crash));
        let command = Command::GetMembers(Default::default());
        tikv.with(|cluster, _| cluster.take_failure(None, None, &command));
    }

    #[test]
    fn a_commit_is_visible_before_its_locks_are_gone() -> tikv_core::Result<()> {
        for is_async in [false, true] {
            let tikv = Cluster::builder()
                .keyspace("shop")
                .start()
                .in_keyspace("shop");
            tikv.split_at("m");
            tikv.put("y", "old");
            tikv.on_request(move |request| {
                let is_background =
                    request.command == "Commit" && (is_async || request.keys() != ["a".into()]);
                is_background.then_some(Failure::Delay(Duration::from_secs(3_600)))
            });
            let long = "v".repeat(300);
            let client = pollster::block_on(tikv.client())?;
            pollster::block_on(async {
                let options = tikv_core::TransactionOptions::optimistic().async_commit(is_async);
                let txn = client.begin_with(options).await?;
                txn.batch_put([("a", "1"), ("z", &*long)]).await?;
                txn.delete("y").await?;
                txn.commit().await
            })?;
            assert_eq!(
                ["a", "y", "z"].map(|key| tikv.get(key)),
                [Some("1".into()), None, Some(long.into())]
            );
            tikv.assert_no_locks();
            tikv.put("z", "2");
            assert_eq!(tikv.get("z"), Some("2".into()));
        }
        Ok(())
    }

    #[test]
    fn a_read_from_lagging_followers_falls_back_to_the_leader() -> tikv_core::Result<()> {
        let tikv = Cluster::start();
        let _lag = tikv.lag_followers_of("a");
        tikv.put("a", "1");
        pollster::block_on(async {
            let snapshot = tikv.client().await?.snapshot().await?;
            let snapshot = snapshot.with_replica_read(tikv_core::ReplicaRead::Follower);
            let snapshot = snapshot.with_attempt_timeout(Duration::from_millis(5));
            assert_eq!(snapshot.get("a").await?, Some("1".into()));
            assert!(tikv.requests() > 1);
            Ok(())
        })
    }
}
