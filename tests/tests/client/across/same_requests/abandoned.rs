//! Calls that meet the locks of a client that has crashed.

use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Result, TransactionClient};
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb::{self, Op};

use crate::two_phase;

pub(super) async fn play(name: &str, sim: &Sim, client: &TransactionClient) -> Result<()> {
    let other = sim.client().await?;
    let name = name.strip_prefix("resolve_").unwrap_or(name);
    let (state, call) = name.split_once("_by_").unwrap_or(("expired", name));
    match call {
        "batch_get" => {
            abandon(&other, state, &["a1", "h1"]).await?;
            abandon(&other, state, &["a2", "h2"]).await?;
        }
        "gc_4_regions" => {
            abandon(&other, "committed", &["a1", "h1"]).await?;
            abandon(&other, state, &["o1", "u1"]).await?;
        }
        "scan" => abandon(&other, state, &["a1", "a2", "h1"]).await?,
        _ => abandon(&other, state, &["a1", "h1"]).await?,
    }
    match call {
        "get" => client.snapshot().await?.get("h1").await.map(drop),
        "batch_get" => client
            .snapshot()
            .await?
            .batch_get(["a1", "a2", "h1", "h2"])
            .await
            .map(drop),
        "scan" => client
            .snapshot()
            .await?
            .scan("a".."z")
            .into_vec()
            .await
            .map(drop),
        "gc_4_regions" => client
            .gc()
            .run(Duration::from_millis(1))
            .concurrency(1)
            .await
            .map(drop),
        "locks_for_range" => client
            .locks()
            .resolve("a".."i")
            .roll_back_open()
            .await
            .map(drop),
        "commit" => {
            let txn = client.begin_with(two_phase()).await?;
            txn.put("h1", "new").await?;
            txn.commit().await.map(drop)
        }
        _ => {
            let txn = client.begin_pessimistic().await?;
            txn.lock_keys(["h1"])
                .for_update_ts(client.current_timestamp().await?)
                .await?;
            txn.rollback().await
        }
    }
}

/// Leaves a transaction in a state. Its primary is the first key.
async fn abandon(client: &TransactionClient, state: &str, keys: &[&'static str]) -> Result<()> {
    let start_version = client.current_timestamp().await?.as_u64();
    let for_update_ts = client.current_timestamp().await?.as_u64();
    let primary = Bytes::from(keys[0]);
    let lock_ttl = match state {
        "committed" | "rolled_back" | "pipelined_alive" => 3_000,
        _ if state.ends_with("alive") => 900,
        _ => 1,
    };
    for &key in &keys[usize::from(state == "primary_missing")..] {
        let mutation = |op: Op| {
            vec![kvrpcpb::Mutation {
                op: op.into(),
                key: key.into(),
                value: "theirs".into(),
                ..Default::default()
            }]
        };
        let (primary_lock, min_commit_ts) = (primary.clone(), start_version + 1);
        match state.split('_').next().expect("a word") {
            kind @ ("pessimistic" | "shared") => {
                let is_shared = kind == "shared" && key != primary;
                let mutations = mutation(if is_shared {
                    Op::SharedPessimisticLock
                } else {
                    Op::PessimisticLock
                });
                let lock = kvrpcpb::PessimisticLockRequest {
                    mutations,
                    primary_lock,
                    start_version,
                    for_update_ts,
                    lock_ttl,
                    ..Default::default()
                };
                assert_eq!(client.send(lock).to_key(key).await?.message.errors, []);
            }
            "pipelined" => {
                let flush = kvrpcpb::FlushRequest {
                    mutations: mutation(Op::Put),
                    primary_key: primary_lock,
                    start_ts: start_version,
                    min_commit_ts,
                    generation: 1,
                    lock_ttl,
                    ..Default::default()
                };
                assert_eq!(client.send(flush).to_key(key).await?.message.errors, []);
            }
            kind => {
                let secondaries = match state {
                    _ if kind != "async" || key != primary => Vec::new(),
                    "async_incomplete" => vec!["h1".into(), "o1".into()],
                    _ => vec!["h1".into()],
                };
                let prewrite = kvrpcpb::PrewriteRequest {
                    mutations: mutation(Op::Put),
                    primary_lock,
                    start_version,
                    min_commit_ts,
                    lock_ttl,
                    txn_size: 1,
                    use_async_commit: kind == "async",
                    secondaries,
                    ..Default::default()
                };
                assert_eq!(client.send(prewrite).to_key(key).await?.message.errors, []);
            }
        }
    }
    let commit_version = match state {
        "committed" => client.current_timestamp().await?.as_u64(),
        "rolled_back" => 0,
        _ => return Ok(()),
    };
    let end = kvrpcpb::ResolveLockRequest {
        start_version,
        commit_version,
        keys: vec![primary],
        ..Default::default()
    };
    client.send(end).to_key(keys[0]).await.map(drop)
}
