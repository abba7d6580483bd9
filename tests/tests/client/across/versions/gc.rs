//! Safe points, barriers and rounds on each version, alone and beside TiDB.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join;
use tikv_core::driver::Event;
use tikv_core::error::Feature;
use tikv_core::wire::Command;
use tikv_core::{Error, Result, Timestamp, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::{meta_storagepb, pdpb};

use super::{MINUTE, SECOND, VERSIONS, put, refusal};
use crate::{ClientRecord, Requests, WAY, add_rule, calm, clear_rules, client_with, fail, lock_on};

pub(super) const SAVED: &str = "/tidb/store/gcworker/saved_safe_point";

/// The safe points in PD: for transactions, and for TiKV.
pub(super) fn safe_points(sim: &Sim) -> (Timestamp, Timestamp) {
    sim.with_cluster(|cluster, _| {
        let state = cluster.pd().gc();
        (state.txn_safe_point.into(), state.gc_safe_point.into())
    })
}

/// The steps of TiDB's GC worker on a PD of 8.5.
struct Tidb(TransactionClient);

impl Tidb {
    async fn write(&self, key: &'static str, value: String) -> Result<()> {
        let request = meta_storagepb::PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        };
        self.0.pd().send(request).await.map(drop)
    }

    /// Returns the safe point that the barriers allow.
    async fn claim(&self, target: Timestamp) -> Result<Timestamp> {
        let request = pdpb::UpdateServiceGcSafePointRequest {
            service_id: "gc_worker".into(),
            ttl: i64::MAX,
            safe_point: target.as_u64(),
            ..Default::default()
        };
        let lowest = self.0.pd().send(request).await?.min_safe_point;
        Ok(target.min(lowest.into()))
    }

    async fn announce(&self, safe_point: Timestamp) -> Result<()> {
        self.write(SAVED, safe_point.as_u64().to_string()).await
    }

    async fn release(&self, safe_point: Timestamp) -> Result<()> {
        let request = pdpb::UpdateGcSafePointRequest {
            safe_point: safe_point.as_u64(),
            ..Default::default()
        };
        self.0.pd().send(request).await.map(drop)
    }
}

#[track_caller]
fn assert_too_old<T: std::fmt::Debug>(result: Result<T>) {
    let is_too_old = matches!(result, Err(Error::SnapshotTooOld { .. }));
    assert!(is_too_old, "{result:?}");
}

#[test]
fn a_transaction_reads_and_commits_after_five_minutes_on_every_version() {
    for version in VERSIONS {
        calm(&[]).server_version(version).run(async |sim| {
            let client = sim.client().await?;
            put(&client, "1").await?;
            let txn = client.begin().await?;
            sim.sleep(5 * MINUTE).await;
            assert_eq!(txn.get("k").await?, Some("1".into()));
            txn.put("k", "2").await?;
            txn.commit().await?;
            Ok(())
        });
    }
}

#[test]
fn a_round_stops_at_a_barrier_until_the_barrier_is_dropped() {
    for version in VERSIONS {
        calm(&["g"]).server_version(version).run(async |sim| {
            let client = sim.client().await?;
            let at = put(&client, "old").await?;
            let barrier = client.gc().barrier("backup", at, MINUTE).await?;
            put(&client, "new").await?;
            let open = client.begin_pessimistic().await?;
            open.lock_keys(["a"]).await?;
            sim.sleep(10 * MINUTE).await;

            let report = client.gc().run(MINUTE).await?;
            assert_eq!(safe_points(&sim), (at.previous(), at.previous()));
            assert!(report.blocker.is_some_and(|text| text.contains("backup")));
            sim.with_cluster(|cluster, _| cluster.run_gc());
            assert_eq!(client.snapshot_at(at).get("k").await?, Some("old".into()));

            // The versions are still there, so they can be protected again.
            drop(barrier);
            sim.sleep(SECOND).await;
            drop(client.gc().barrier("again", at, MINUTE).await?);
            sim.sleep(SECOND).await;

            let report = client.gc().run(MINUTE).await?;
            assert_eq!((report.resolved_locks, report.blocker), (1, None));
            assert_eq!(safe_points(&sim), (report.safe_point, report.safe_point));
            assert!(lock_on(&sim, "a").is_none());
            assert_too_old(client.snapshot_at(at).get("k").await);
            assert_too_old(client.gc().barrier("late", at, MINUTE).await);
            let exact = report.safe_point;
            drop(client.gc().barrier("exact", exact, MINUTE).await?);
            let back = client.gc().run(9 * MINUTE).await;
            assert!(matches!(back, Err(Error::Pd { .. })), "{back:?}");
            Ok(())
        });
    }
}

#[test]
fn one_of_many_workers_runs_each_round() {
    calm(&[]).server_version("8.5.7").run(async |sim| {
        let mut clients = Vec::new();
        for _ in 0..4 {
            clients.push(sim.client().await?);
        }
        let arrivals = Requests::record(&sim);
        let _workers: Vec<_> = clients.iter().map(|it| it.gc().worker(MINUTE)).collect();
        sim.sleep(25 * MINUTE).await;
        assert_eq!(arrivals.count("UpdateGcSafePoint"), 3);
        let (txn_safe_point, gc_safe_point) = safe_points(&sim);
        let now = clients[0].current_timestamp().await?;
        assert!(now.physical_ms() - gc_safe_point.physical_ms() < 7 * 60_000);
        assert!(txn_safe_point >= gc_safe_point);
        Ok(())
    });
}

#[test]
fn reads_check_both_safe_points_of_other_collectors() {
    for gives_notice in [true, false] {
        calm(&[]).server_version("8.5.7").run(async |sim| {
            let (client, tidb) = (sim.client().await?, Tidb(sim.client().await?));
            let old = put(&client, "old").await?;
            let new = put(&client, "new").await?;
            match gives_notice {
                true => tidb.announce(new).await?,
                // As client-go's `KVStore.GC`.
                false => tidb.release(new).await?,
            }
            sim.sleep(2 * SECOND).await;
            for version in ["8.5.7", "master"] {
                sim.cluster().upgrade(version);
                let fresh = sim.client().await?;
                assert_too_old(fresh.snapshot_at(old).get("k").await);
                assert_eq!(fresh.gc().safe_point().await?, new);
                // The refusal leaves the barrier that another process has set under this name.
                client.gc().barrier("export", new, MINUTE).await?.leave();
                assert_too_old(fresh.gc().barrier("export", old, MINUTE).await);
                let kept = sim.with_cluster(|cluster, _| cluster.pd().service_safe_points());
                let is_kept =
                    |(name, at, _): &(String, u64, i64)| name == "export" && *at > old.as_u64();
                assert!(kept.iter().any(is_kept), "{kept:?}");
            }
            Ok(())
        });
    }
}

#[test]
fn a_malformed_safe_point_fails_reads_of_old_snapshots() {
    calm(&[]).server_version("8.5.7").run(async |sim| {
        let client = sim.client().await?;
        let old = client.snapshot().await?;
        sim.sleep(2 * SECOND).await;
        let response = meta_storagepb::GetResponse {
            kvs: vec![meta_storagepb::KeyValue {
                value: "soon".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let reply = Failure::Reply(Box::new(tikv_core::wire::Response::GetMetadata(response)));
        fail(&sim, "GetMetadata", reply.clone());
        let error = old.get("k").await.unwrap_err();
        assert!(error.to_string().contains(SAVED), "{error}");
        Ok(())
    });
}

#[test]
fn a_barrier_stops_tidb_unless_its_round_has_begun() {
    calm(&[]).server_version("8.5.7").run(async |sim| {
        let (client, tidb) = (sim.client().await?, Tidb(sim.client().await?));
        let at = put(&client, "1").await?;
        let barrier = client.gc().barrier("b", at, MINUTE).await?;
        sim.sleep(10 * MINUTE).await;
        let now = client.current_timestamp().await?;
        assert_eq!(tidb.claim(now).await?, at.previous());
        drop(barrier);
        sim.sleep(SECOND).await;

        // TiDB resolves locks before it announces its safe point.
        assert_eq!(tidb.claim(now).await?, now);
        assert!(client.gc().safe_point().await? < at);
        assert_too_old(client.gc().barrier("b", at, MINUTE).await);
        Ok(())
    });
}

#[test]
fn a_barrier_is_reported_lost_if_tidb_passes_it_before_its_renewal() {
    let run = calm(&[]).server_version("8.5.7");
    run.run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
let tidb = Tidb(sim.client().await?);
        let at = put(&client, "1").await?;
        let _barrier = client.gc().barrier("b", at, MINUTE).await?;
        add_rule(&sim, |request| {
            let is_renewal =
                matches!(&request.message, Command::UpdateServiceGcSafePoint(it) if it.service_id == "b");
            is_renewal.then_some(Failure::ServerIsBusy)
        });
        sim.sleep(2 * MINUTE).await;
        assert!(tidb.claim(client.current_timestamp().await?).await? > at);
        clear_rules(&sim);
        sim.sleep(MINUTE).await;
        let is_lost = |event: &Event| matches!(event, Event::BarrierLost { .. });
assert_eq!(record.events.count_if(is_lost), 1);
        Ok(())
    });
}

#[test]
fn a_round_stays_below_the_transactions_of_tidb() {
    calm(&[]).server_version("8.5.7").run(async |sim| {
        let (client, tidb) = (sim.client().await?, Tidb(sim.client().await?));
        let start_ts = client.current_timestamp().await?;
        let key = "/tidb/server/minstartts/node-1";
        tidb.write(key, start_ts.as_u64().to_string()).await?;
        sim.sleep(10 * MINUTE).await;
        let report = client.gc().run(MINUTE).await?;
        assert_eq!(report.safe_point, start_ts.previous());
        assert!(report.blocker.is_some_and(|text| text.contains("node-1")));
        Ok(())
    });
}

#[test]
fn a_round_restarts_its_wait_if_tidb_has_lowered_the_safe_point() {
    calm(&[]).server_version("8.5.7").run(async |sim| {
        let (client, tidb) = (sim.client().await?, Tidb(sim.client().await?));
        let low = client.current_timestamp().await?;
        let open = client.begin_pessimistic().await?;
        open.lock_keys(["a"]).await?;
        sim.sleep(10 * MINUTE).await;
        let began = sim.now();
        let lowers = async {
            sim.sleep(MINUTE).await;
            tidb.announce(low).await?;
            sim.sleep(10 * SECOND).await;
            // A third collector raises it again before the round would have ended.
            tidb.announce(client.current_timestamp().await?).await?;
            sim.sleep(80 * SECOND).await;
            assert!(safe_points(&sim).1.is_zero(), "TiKV may not collect yet");
            Ok::<_, Error>(())
        };
        let (report, lowered) = join(client.gc().run(MINUTE).into_future(), lowers).await;
        let report = lowered.and(report)?;
        let safe_point = report.safe_point;
        assert_eq!(report.resolved_locks, 1);
        assert_eq!(client.gc().collected_safe_point().await?, safe_point);
        assert!(sim.now().since(began) >= 160 * SECOND);
        Ok(())
    });
}

#[test]
fn a_higher_safe_point_that_a_round_overwrites_is_restored() {
    let mut restored = 0;
    // TiDB writes between any two requests of the round.
    for (ways, loses_write_back) in (0..24).flat_map(|ways| [(ways, false), (ways, true)]) {
        let run = calm(&[]).server_version("8.5.7");
        let writes_of_high = Arc::new(AtomicUsize::new(0));
        run.run(async |sim| {
            let (client, tidb) = (sim.client().await?, Tidb(sim.client().await?));
            sim.sleep(10 * MINUTE).await;
            let high = tidb.claim(client.current_timestamp().await?).await?;
            let (writes, text) = (writes_of_high.clone(), high.as_u64().to_string());
            add_rule(&sim, move |request| {
                let is_high =
                    matches!(&request.message, Command::PutMetadata(it) if it.value == text);
                let is_write_back = is_high && writes.fetch_add(1, Ordering::Relaxed) == 1;
                (is_write_back && loses_write_back).then_some(Failure::ServerIsBusy)
            });
            let overtakes = async {
                sim.sleep(ways * WAY).await;
                tidb.announce(high).await
            };
            let (round, overtaken) = join(client.gc().run(MINUTE).into_future(), overtakes).await;
            overtaken?;
            assert!(matches!(round, Ok(_) | Err(Error::Pd { .. })), "{round:?}");
            assert_eq!(safe_points(&sim).0, high);
            Ok(())
        });
        restored += usize::from(writes_of_high.load(Ordering::Relaxed) == 3);
    }
    assert!(restored > 0);
}

#[test]
fn a_barrier_still_blocks_tidb_if_its_move_is_cancelled() {
    for ways in 1..24 {
        calm(&[]).server_version("8.5.7").run(async |sim| {
            let (client, tidb) = (sim.client().await?, Tidb(sim.client().await?));
            let (gc, at, later) = (
                client.gc(),
                put(&client, "1").await?,
                put(&client, "2").await?,
            );
            let _barrier = gc.barrier("b", at, MINUTE).await?;
            let now = client.current_timestamp().await?;
            assert_eq!(tidb.claim(now).await?, at.previous());
            let moved = sim
                .within(ways * WAY, gc.barrier("b", later, MINUTE))
                .await
                .transpose()?;
            sim.sleep(5 * MINUTE).await;
            let expected = moved.as_ref().map_or(at, |barrier| barrier.timestamp());
            assert_eq!(tidb.claim(now).await?, expected.previous(), "{ways}");
            Ok(())
        });
    }
}

#[test]
fn a_move_that_an_outage_interrupts_loses_no_barrier_and_leaves_none() {
    for ways in 1..24 {
        calm(&[]).server_version("8.5.7").run(async |sim| {
            let (client, tidb) = (sim.client().await?, Tidb(sim.client().await?));
            let (at, later) = (put(&client, "1").await?, put(&client, "2").await?);
            let barrier = client.gc().barrier("b", at, 60 * MINUTE).await?;
            let now = client.current_timestamp().await?;
            tidb.claim(now).await?;
            let (hurried, began) = (client.with_timeout(ways * WAY).gc(), sim.now());
            let moved = hurried.barrier("b", later, 60 * MINUTE).await.ok();
            assert!(sim.now().since(began) <= ways * WAY);
            // Longer than the retries of one request.
            let outage = sim.cluster().stop_pd();
            sim.sleep(45 * SECOND).await;
            drop(outage);
            sim.sleep(MINUTE).await;
            if moved.is_none() {
                assert_eq!(tidb.claim(now).await?, at.previous(), "{ways}");
                drop(barrier);
                sim.sleep(SECOND).await;
                assert_eq!(tidb.claim(now).await?, now, "{ways}");
            }
            Ok(())
        });
    }
}

#[test]
fn a_renewal_does_not_depend_on_reading_the_safe_point() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let at = put(&client, "1").await?;
        let _barrier = client.gc().barrier("b", at, MINUTE).await?;
        fail(&sim, "GetGcState", Failure::ServerIsBusy);
        sim.sleep(10 * MINUTE).await;
        assert_eq!(client.gc().run(MINUTE).await?.safe_point, at.previous());
        Ok(())
    });
}

#[test]
fn a_round_that_has_timed_out_is_not_retried() {
    for (version, write) in [("8.5.7", "PutMetadata"), ("master", "AdvanceTxnSafePoint")] {
        calm(&[]).server_version(version).run(async |sim| {
            let client = sim.client().await?.with_timeout(SECOND);
            fail(&sim, write, Failure::ServerIsBusy);
            assert!(client.gc().run(MINUTE).await.unwrap_err().is_temporary());
            assert_eq!(client.close(MINUTE).await.left, 0);
            clear_rules(&sim);
            sim.sleep(MINUTE).await;
            assert_eq!(safe_points(&sim), Default::default());
            Ok(())
        });
    }
}

#[test]
fn a_dropped_round_leaves_no_claim_above_the_safe_point() {
    for ways in 1..24 {
        calm(&[]).server_version("8.5.7").run(async |sim| {
            let client = sim.client().await?;
            let (gc, at, later) = (
                client.gc(),
                put(&client, "1").await?,
                put(&client, "2").await?,
            );
            let barrier = gc.barrier("b", at, MINUTE).await?;
            sim.sleep(10 * MINUTE).await;
            assert!(
                sim.within(ways * WAY, gc.run(MINUTE).into_future())
                    .await
                    .is_none()
            );
            sim.sleep(SECOND).await;
            drop(barrier);
            sim.sleep(SECOND).await;
            drop(gc.barrier("c", later, MINUTE).await?);
            assert!(gc.collected_safe_point().await?.is_zero());
            Ok(())
        });
    }
}

#[test]
fn barrier_names_that_pd_would_normalize_as_paths_are_refused() {
    calm(&[]).server_version("8.5.7").run(async |sim| {
        let client = sim.client().await?;
        let (gc, at) = (client.gc(), client.current_timestamp().await?);
        let arrivals = Requests::record(&sim);
        for name in ["..", "a//b", "gc_worker/", "./a"] {
            refusal(
                gc.barrier(name, at, MINUTE).await,
                Feature::UnrestrictedBarrierNames,
            );
        }
        for (name, ttl) in [("", MINUTE), ("gc_worker", MINUTE), ("b", Duration::ZERO)] {
            let set = gc.barrier(name, at, ttl).await;
            assert!(matches!(set, Err(Error::Pd { .. })), "{name}: {set:?}");
        }
        sim.sleep(SECOND).await;
        assert_eq!(arrivals.count("UpdateServiceGcSafePoint"), 0);
        Ok(())
    });
}

#[test]
fn keyspaces_share_the_safe_point_of_the_cluster() {
    let run = calm(&[]).server_version("8.5.7").keyspace("shop");
    run.run(async |sim| {
        let (shop, cluster) = (sim.client().await?, client_with(&sim, |_| ()).await?);
        let open = shop.begin_pessimistic().await?;
        open.put("a", "1").await?;
        let at = put(&shop, "1").await?;
        let _barrier = shop.gc().barrier("b", at, MINUTE).await?;
        sim.sleep(10 * MINUTE).await;
        refusal(shop.gc().run(MINUTE).await, Feature::KeyspaceGc);
        assert_eq!(safe_points(&sim), Default::default());

        let report = cluster.gc().run(MINUTE).await?;
        assert_eq!(
            (report.safe_point, report.resolved_locks),
            (at.previous(), 1)
        );
        assert!(report.blocker.is_some_and(|text| text.contains("b@1")));
        assert_eq!(shop.gc().safe_point().await?, report.safe_point);
        Ok(())
    });
}

#[test]
fn a_round_works_with_more_keyspaces_than_one_etcd_transaction_reads() {
    for version in VERSIONS {
        let run = calm(&[]).server_version(version).keyspace("shop");
        run.run(async |sim| {
            sim.with_cluster(|cluster, now_ms| {
                for number in 0..200 {
                    let name = format!("tenant{number}");
                    cluster.begin_keyspace(now_ms, &name).unwrap();
                }
            });
            let client = client_with(&sim, |_| ()).await?;
            assert_eq!(client.pd().keyspaces().await?.len(), 202);
            let report = client.gc().run(MINUTE).await?;
            assert_eq!(safe_points(&sim).1, report.safe_point);
            Ok(())
        });
    }
}
