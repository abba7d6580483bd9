//! Tests of whole clients in prepared situations. Nearly all run in the simulator, in virtual time.
//!
//! Each module has the name of the layer of the core that it tests (see `core/src/lib.rs`), and
//! `txn` is divided as that layer is. So one filter selects both the unit tests of a layer and its
//! tests here:
//!
//! ```sh
//! cargo test --workspace --lib --test client commit::
//! ```
//!
//! The exception is `across`, for properties that involve all layers: outages, overload, round
//! trips, the comparison with client-go's requests, and server versions.
//!
//! A file has one subject. A test's name states a condition and a result, unless the test is
//! carried over from client-go and keeps its name. The tables in `tests/tests/data` refer to tests
//! by path and name, so update them when you move or rename a test.
//!
//! This file has the helper functions that several layers share.

mod across;
mod api;
mod backoff;
mod base;
mod call;
mod cluster;
mod commit;
mod dispatch;
mod feed;
mod group;
mod health;
mod pd;
mod raw;
mod replica;
mod routing;
mod telemetry;
mod txn;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::driver::Event;
use tikv_core::wire::Command;
use tikv_core::{
    KvPair, ProtocolConfig, RawClient, Result, Timestamp, Transaction, TransactionClient, codec,
};
use tikv_mock::Failure;
use tikv_mock::cluster::ClusterState;
use tikv_mock::cluster::inject::InjectedError;
use tikv_mock::cluster::mvcc::lock::{KeyLock, Lock};
use tikv_mock::cluster::region::{RegionId, StoreId};
use tikv_mock::sim::Sim;
use tikv_proto::{errorpb, kvrpcpb};
use tikv_tests::kit::{
    ClientRecord, Request, Requests, add_rule, clear_rules, command_name, fail, fail_for_key,
    fail_once, forbid, two_phase,
};
use tikv_tests::searches::calm::{SECOND, WAY, calm, client_with, uneven};

/// A raw client with other options than the defaults.
async fn raw_client_with(sim: &Sim, change: impl FnOnce(&mut ProtocolConfig)) -> Result<RawClient> {
    let mut config = ProtocolConfig::default();
    change(&mut config);
    RawClient::connect_on(Arc::new(sim.driver()), sim.pd_endpoints(), config).await
}

/// Delays each request of this name by a second, and no others.
fn delay_only(sim: &Sim, command: &'static str) {
    clear_rules(sim);
    fail(sim, command, Failure::Delay(SECOND));
}

/// Stores `old` in these keys, and returns a client with the default options.
async fn with_old(sim: &Sim, keys: &[&str]) -> Result<TransactionClient> {
    keys.iter().for_each(|key| sim.cluster().put(*key, "old"));
    client_with(sim, |_| {}).await
}

fn rows(pairs: &[(&'static str, &'static str)]) -> Vec<KvPair> {
    let row = |(key, value): &(&str, &'static str)| KvPair::new(*key, *value);
    pairs.iter().map(row).collect()
}

/// Has the region of a key refuse the next requests of a name, as a store does that has too much to
/// do. Once delays a request for up to 2 s.
fn keep_busy(sim: &Sim, key: &str, command: &'static str, times: u32) {
    sim.with_cluster(|cluster, _| {
        let region = Some(region_of(cluster, key));
        cluster.inject_region_error(InjectedError {
            region,
            command: Some(command_name(command)),
            times,
            ..InjectedError::once(errorpb::Error {
                server_is_busy: Some(errorpb::ServerIsBusy::default()),
                ..errorpb::Error::default()
            })
        });
    });
}

/// Empties a record, and returns its prewrites.
fn take_prewrites(requests: &Requests) -> Vec<kvrpcpb::PrewriteRequest> {
    let prewrite = |request: Request| match request.message {
        Command::Prewrite(prewrite) => Some(prewrite),
        _ => None,
    };
    requests.take().into_iter().filter_map(prewrite).collect()
}

/// Whether each prewrite or raw put is marked as a retry.
fn retry_flags(requests: &Requests) -> Vec<bool> {
    requests.select(|request| match &request.message {
        Command::Prewrite(it) => Some(it.context.as_ref()?.is_retry_request),
        Command::RawPut(it) => Some(it.context.as_ref()?.is_retry_request),
        _ => None,
    })
}

/// The names of the calls that a client has reported as slow.
fn slow_calls(record: &ClientRecord) -> Vec<&'static str> {
    record.events.select(|event| match event {
        Event::SlowCall { call, .. } => Some(*call),
        _ => None,
    })
}

/// Begins a transaction that writes these keys, to be committed in two phases.
async fn writing(client: &TransactionClient, keys: &[&str]) -> Result<Transaction> {
    let txn = client.begin_with(two_phase()).await?;
    for key in keys {
        txn.put(*key, "1").await?;
    }
    Ok(txn)
}

/// Commits a value of the key `k` in two phases.
async fn put(client: &TransactionClient, value: &'static str) -> Result<Timestamp> {
    let txn = client.begin_with(two_phase()).await?;
    txn.put("k", value).await?;
    Ok(txn.commit().await?.commit_ts.expect("it has written"))
}

/// Splits the region of the first key at all keys, without a heartbeat to PD.
fn split_at(sim: &Sim, keys: &[&str]) -> Vec<RegionId> {
    sim.with_cluster(|cluster, now_ms| {
        let region = region_of(cluster, keys[0]);
        let keys = keys.iter().map(|key| codec::encode(key.as_bytes()));
        let keys: Vec<Bytes> = keys.collect();
        cluster.split(now_ms, region, &keys)
    })
}

/// Cuts the region of the first key into buckets, without a heartbeat to PD.
fn cut_into_buckets(sim: &Sim, keys: &[&str]) -> RegionId {
    sim.with_cluster(|cluster, _| {
        let region = region_of(cluster, keys[0]);
        let keys = keys.iter().map(|key| codec::encode(key.as_bytes()));
        cluster.set_buckets(region, &keys.collect::<Vec<Bytes>>());
        region
    })
}

/// Sends PD heartbeats of these regions.
fn report(sim: &Sim, regions: &[RegionId]) {
    sim.with_cluster(|cluster, _| {
        for region in regions {
            assert!(cluster.send_region_heartbeat(*region));
        }
    });
}

/// The region that holds a key.
fn region_of(cluster: &ClusterState, key: &str) -> RegionId {
    let region = cluster.regions().find(&codec::encode(key.as_bytes()));
    region.expect("regions leave no gap").meta.id
}

/// Who leads the region of a key, and how requests to it begin.
fn leader_of(cluster: &ClusterState, key: &str) -> (StoreId, kvrpcpb::Context) {
    let region = cluster.region(region_of(cluster, key));
    let region = region.expect("it exists");
    let store = region.leader.expect("it is led");
    let mut peers = region.meta.peers.iter();
    let context = kvrpcpb::Context {
        region_id: region.meta.id,
        region_epoch: region.meta.region_epoch,
        peer: peers.find(|peer| peer.store_id == store).cloned(),
        ..Default::default()
    };
    (store, context)
}

/// The lock on a key, if there is one. Leaders keep pessimistic locks in memory.
fn lock_on(sim: &Sim, key: &str) -> Option<Lock> {
    sim.with_cluster(|cluster, _| {
        let all = Bytes::new();
        let mut stored = cluster.engine().locks(&all, &all);
        let mut in_memory = cluster
            .regions()
            .iter()
            .flat_map(|region| region.memory_locks.iter());
        if let Some((_, lock)) = in_memory.find(|(at, _)| at.decode() == key.as_bytes()) {
            return Some(lock.clone());
        }
        match stored.find(|(at, _)| at.decode() == key.as_bytes()) {
            Some((_, KeyLock::Exclusive(lock))) => Some(lock.clone()),
            _ => None,
        }
    })
}

/// Waits until a key is locked.
async fn until_locked(sim: &Sim, key: &str) -> Lock {
    loop {
        if let Some(lock) = lock_on(sim, key) {
            return lock;
        }
        sim.sleep(Duration::from_millis(1)).await;
    }
}
