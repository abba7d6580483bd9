//! Memory and requests that follow the size of the data.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::future::join;
use tikv_core::interceptor::{InterceptedRequest, Interceptor};
use tikv_core::{ProtocolConfig, RawClient, Result, Transaction, TransactionOptions};
use tikv_mock::sim::{SeededRun, Sim};
use tikv_proto::kvrpcpb;

use super::round_trips;
use crate::{Requests, calm, client_with};

const MIB: usize = 1 << 20;

#[derive(Clone, Copy, Debug)]
enum Overwrite {
    Growing,
    TwoLengths,
    InBatches,
    WithDeletions,
}

impl Overwrite {
    /// Writes `k` so many times. Returns the peak of the buffer's memory, and the last value.
    async fn run(self, txn: &Transaction, times: usize) -> Result<(usize, Bytes)> {
        let (bytes, mut peak, mut last) = (Bytes::from(vec![7; 100_000]), 0, Bytes::new());
        for i in 1..=times {
            last = match self {
                Overwrite::Growing => bytes.slice(..10 * i),
                _ => bytes.slice(..500 + i % 2),
            };
            match self {
                Overwrite::InBatches => txn.batch_put([("k", last.clone())]).await?,
                Overwrite::WithDeletions if i % 2 == 1 => txn.delete("k").await?,
                _ => txn.put("k", last.clone()).await?,
            }
            peak = peak.max(txn.buffer().memory());
        }
        Ok((peak, last))
    }
}

const OVERWRITES: [Overwrite; 4] = [
    Overwrite::Growing,
    Overwrite::TwoLengths,
    Overwrite::InBatches,
    Overwrite::WithDeletions,
];

#[test]
fn overwritten_values_are_freed() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |_| ()).await?;
        for options in [
            TransactionOptions::optimistic(),
            TransactionOptions::pipelined(),
        ] {
            for (overwrite, times) in OVERWRITES.iter().flat_map(|it| [(it, 1_000), (it, 10_000)]) {
                let txn = client.begin_with(options.clone()).await?;
                let (peak, last) = overwrite.run(&txn, times).await?;
                assert!(peak < MIB, "{overwrite:?}, {times} times: {peak}");
                txn.commit().await?;
                assert_eq!(client.snapshot().await?.get("k").await?, Some(last));
            }
        }
        Ok(())
    });
}

#[test]
fn only_the_values_that_an_undo_can_restore_stay() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for overwrite in OVERWRITES {
            let txn = client.begin().await?;
            txn.put("a", "first").await?;
            let (_, saved) = overwrite.run(&txn, 100).await?;
            let savepoint = txn.savepoint();
            let (_, staged) = overwrite.run(&txn, 1_000).await?;
            let stage = txn.buffer().staging();
            txn.put("k", "undone").await?;
            let mut scan = txn.scan(..);
            assert_eq!(scan.try_next().await?.unwrap().value(), "first");

            let (peak, _) = overwrite.run(&txn, 10_000).await?;
            assert!(peak < MIB, "{overwrite:?}: {peak}");

            txn.buffer().cleanup(stage)?;
            assert_eq!(scan.try_next().await?.unwrap().value(), &staged);
            txn.rollback_to(savepoint)?;
            assert_eq!(txn.get("k").await?, Some(saved));
        }
        Ok(())
    });
}

/// Records the largest number of transactions that a request lists.
struct MostListed(Arc<AtomicUsize>);

impl Interceptor for MostListed {
    fn before_request(&self, request: &mut InterceptedRequest<'_>) -> Result<()> {
        let context = request.context();
        let listed = context.resolved_locks.len() + context.committed_locks.len();
        self.0.fetch_max(listed, Ordering::Relaxed);
        Ok(())
    }
}

/// Locks each key for a transaction of its own, which readers can bypass but not end.
async fn lock_each(sim: &Sim, keys: &[String]) -> Result<()> {
    let client = sim.client().await?;
    for key in keys {
        let start_ts = client.current_timestamp().await?.as_u64();
        let prewrite = kvrpcpb::PrewriteRequest {
            mutations: [key.clone(), format!("{key}/secondary")]
                .map(|key| kvrpcpb::Mutation {
                    key: key.into(),
                    value: "locked".into(),
                    ..Default::default()
                })
                .into(),
            primary_lock: key.clone().into(),
            start_version: start_ts,
            min_commit_ts: start_ts + 1,
            lock_ttl: 600_000,
            ..Default::default()
        };
        let reply = client.send(prewrite).to_key(key).await?.message;
        assert!(reply.errors.is_empty(), "{reply:?}");
    }
    Ok(())
}

#[test]
fn a_request_lists_at_most_64_transactions_from_earlier_reads() {
    for count in [70, 700] {
        calm(&[]).run(async |sim| {
            let keys: Vec<String> = (0..count).map(|i| format!("k{i:04}")).collect();
            lock_each(&sim, &keys).await?;
            let most = Arc::new(AtomicUsize::new(0));
            let client = sim.client().await?;
            let client = client.with_interceptor(MostListed(most.clone()));
            let snapshot = client.snapshot().await?;
            for key in &keys {
                assert_eq!(snapshot.get(key).await?, None);
            }
            assert_eq!(most.load(Ordering::Relaxed), 64);

            // One read can meet more than that, also those that the snapshot has dropped.
            let secondaries = keys.iter().map(|key| format!("{key}/secondary"));
            let (found, trips) = round_trips(&sim, snapshot.batch_get(secondaries)).await;
            assert_eq!(found?, vec![None; count]);
            assert!(trips <= 3 + count as u128 / 32, "{trips}");
            assert_eq!(client.snapshot().await?.scan(..).count().await?, 0);
            Ok(())
        });
    }
}

#[test]
fn a_pipelined_transaction_always_bypasses_its_own_locks() {
    calm(&[]).run(async |sim| {
        let keys: Vec<String> = (0..70).map(|i| format!("k{i:04}")).collect();
        lock_each(&sim, &keys).await?;
        let client = sim.client().await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.batch_put([("a", "1"), ("b", "1")]).await?;
        txn.flush().await?;
        txn.batch_get(keys).await?;
        let (found, trips) = round_trips(&sim, txn.snapshot().get("b")).await;
        assert_eq!((found?, trips), (None, 1));
        Ok(txn.rollback().await?)
    });
}

/// A cluster of so many regions, and a key in each.
fn regions(count: usize) -> (SeededRun, Vec<String>) {
    let splits = (1..count).map(|i| &*format!("k{i:04}").leak());
    // These sort behind the encoded split keys.
    let keys = (0..count).map(|i| format!("k{i:04}x")).collect();
    (calm(&splits.collect::<Vec<_>>()), keys)
}

#[test]
fn raw_batches_send_128_requests_at_once_unless_a_limit_is_set() {
    for (count, set, batch, range) in [
        (100, None, 1, 2),
        (1_000, None, 8, 14),
        (100, Some(16), 7, 7),
    ] {
        let (run, keys) = regions(count);
        run.run(async |sim| {
            let mut config = ProtocolConfig::default();
            if let Some(set) = set {
                config.requests.raw_concurrency = set;
            }
            let driver = Arc::new(sim.driver());
            let raw = RawClient::connect_on(driver, sim.pd_endpoints(), config).await?;
            let put = || raw.batch_put(keys.iter().map(|key| (key, "v")));
            put().await?;
            assert_eq!(round_trips(&sim, put()).await, (Ok(()), batch));
            let (found, trips) = round_trips(&sim, raw.batch_get(&keys)).await;
            assert_eq!((found?, trips), (vec![Some("v".into()); count], batch));
            let (sum, trips) = round_trips(&sim, raw.checksum(..)).await;
            assert_eq!((sum?.keys, trips), (count as u64, range));
            assert_eq!(
                round_trips(&sim, raw.batch_delete(&keys)).await,
                (Ok(()), batch)
            );
            Ok(())
        });
    }
}

#[test]
fn a_raw_call_over_regions_sends_one_store_24_requests_at_once() {
    // The number of stores that lead regions, and the round trips.
    for (leaders, expected) in [(3, 14), (2, 21), (1, 42)] {
        let (run, keys) = regions(1_000);
        run.run(async |sim| {
            sim.with_cluster(|cluster, now_ms| {
                // Neighbours have the same leader, so that the order of the keys would not do.
                for (index, key) in keys.iter().enumerate() {
                    let region = crate::region_of(cluster, key);
                    cluster.transfer_leader(now_ms, region, 1 + index as u64 * leaders / 1_000);
                    cluster.send_region_heartbeat(region);
                }
            });
            let raw = sim.raw_client().await?;
            raw.batch_put(keys.iter().map(|key| (key, "v"))).await?;
            let requests = Requests::record(&sim);
            let first_wave = async || {
                sim.sleep(2 * crate::WAY).await;
                let arrived = requests.select(|it| {
                    it.store
                        .filter(|_| it.is_any(&["RawChecksum", "RawDeleteRange"]))
                });
                Vec::from_iter(
                    (1..=leaders).map(|id| arrived.iter().filter(|it| **it == id).count()),
                )
            };
            let wave = vec![24; leaders as usize];
            let ((sum, trips), first) =
                join(round_trips(&sim, raw.checksum(..)), first_wave()).await;
            assert_eq!((sum?.keys, trips, &first), (1_000, expected, &wave));
            requests.take();
            let deleted = join(round_trips(&sim, raw.delete_range(..)), first_wave()).await;
            assert_eq!(deleted, ((Ok(()), expected), wave));
            assert_eq!(raw.checksum(..).await?.keys, 0);
            Ok(())
        });
    }
}

#[test]
fn a_range_task_loads_the_regions_of_many_small_parts_at_once() {
    for (count, per_task, expected) in [(100, 1, 1), (1_000, 1, 8), (1_000, 50, 10)] {
        regions(count).0.run(async |sim| {
            let (regions, parts) = (sim.client().await?.regions(), AtomicUsize::new(0));
            let task = |_| {
                parts.fetch_add(1, Ordering::Relaxed);
                async { Ok(()) }
            };
            // Loads the stores.
            regions.for_each(.., |_| async { Ok(()) }).await?;
            let all = regions.for_each(.., task).regions_per_task(per_task);
            assert_eq!(
                round_trips(&sim, all.into_future()).await,
                (Ok(count), expected)
            );
            assert_eq!(parts.into_inner(), count / per_task);
            Ok(())
        });
    }
}
