//! Traffic by zone, failed attempts, cache hits, and the statistics of locks and commits.

use std::time::Duration;

use tikv_core::Timestamp;
use tikv_core::driver::BackoffKind;
use tikv_core::stats::{Stats, ZoneTraffic};
use tikv_core::wire::Response;
use tikv_mock::Failure;
use tikv_mock::cluster::region::StoreId;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;

use super::{ROUND, Tap, plan, respond_once};
use crate::{calm, fail_once, keep_busy, leader_of, put, region_of, writing};

fn label(sim: &Sim, store: StoreId, key: &str, value: &str) {
    assert!(sim.with_cluster(|cluster, _| cluster.label_store(store, key, value)));
}

pub(super) fn label_stores(sim: &Sim, key: &str, value: &str) {
    let stores: Vec<_> = sim.with_cluster(|cluster, _| cluster.store_ids().collect());
    for store in stores {
        label(sim, store, key, value);
    }
}

/// The zones of the client and of the stores, and whether their traffic is cross-zone.
const ZONES: [(Option<&str>, &str, bool); 5] = [
    (Some("a"), "a", false),
    (Some("a"), "b", true),
    (Some("a"), "", false),
    (Some(""), "b", false),
    (None, "b", false),
];

/// The stale-read metrics of the original are checked with the other metrics.
///
/// (client-go: `TestNetworkCollectorOnReq`, `TestNetworkCollectorOnResp`)
#[test]
fn network_collector() {
    for (own, of_stores, is_cross_zone) in ZONES {
        calm(&[]).run(async move |sim| {
            label_stores(&sim, "zone", of_stores);
            let (tap, client) = Tap::connect(&sim, |it| it.zone = own.map(Into::into)).await?;
            let (stats, snapshot) = (Stats::new(), client.snapshot().await?);
            let busy = snapshot.with_busy_threshold(Duration::from_millis(50));
            let stale = snapshot.with_stale_read(true);
            let mut sent = 0;
            for (snapshot, key, value, received) in
                [(busy, "key", "value", 7), (stale, "kez", "stale-value", 20)]
            {
                let response = kvrpcpb::GetResponse {
                    value: value.into(),
                    ..Default::default()
                };
                respond_once(&sim, Response::Get(response));
                snapshot.with_stats(&stats).get(key).await?;
                sent += tap.last().bytes;
                let traffic = stats.report().traffic;
                assert_eq!((traffic.kv.sent, traffic.kv.received), (sent, received));
                let crossed = (traffic.kv.sent_cross_zone, traffic.kv.received_cross_zone);
                assert_eq!(
                    crossed,
                    if is_cross_zone {
                        (sent, received)
                    } else {
                        (0, 0)
                    }
                );
                assert_eq!(traffic.mpp, ZoneTraffic::default());
            }
            Ok(())
        });
    }
}

#[test]
fn traffic_with_tiflash_and_pd_is_counted_separately() {
    calm(&[]).run(async |sim| {
        label(&sim, 2, "engine", "tiflash");
        label(&sim, 2, "zone", "far");
        let (tap, client) = Tap::connect(&sim, |it| it.zone = Some("near".into())).await?;
        let stats = Stats::new();
        let plan = plan(&client).await?;
        client.send(plan).to_store(2).stats(&stats).await?;
        let traffic = stats.take().traffic;
        let mpp = traffic.mpp;
        assert!(mpp.sent > 0 && mpp.received > 0, "{mpp:?}");
        assert_eq!(
            (mpp.sent_cross_zone, mpp.received_cross_zone),
            (mpp.sent, mpp.received)
        );
        assert_eq!(traffic.kv, ZoneTraffic::default());

        // Each response of a stream counts.
        let packet = Response::EstablishMppConnection(tikv_proto::mpp::MppDataPacket {
            data: "rows".into(),
            ..Default::default()
        });
        tap.streamed.push(packet.clone());
        tap.streamed.push(packet);
        let connect = client.send(tikv_proto::mpp::EstablishMppConnectionRequest::default());
        let mut packets = connect.to_store(2).stats(&stats).stream();
        while packets.try_next().await?.is_some() {}
        let traffic = stats.take().traffic;
        assert_eq!(
            (traffic.received, traffic.mpp.received_cross_zone),
            (12, 12)
        );

        client.with_stats(&stats).pd().resource_groups().await?;
        let traffic = stats.take().traffic;
        assert!(traffic.received > 0);
        assert_eq!([traffic.kv, traffic.mpp], [ZoneTraffic::default(); 2]);
        Ok(())
    });
}

#[test]
fn the_replicas_that_refused_a_read_are_listed() {
    calm(&[]).run(async |sim| {
        let (tap, client) = Tap::connect(&sim, |_| {}).await?;
        let (stats, snapshot) = (Stats::new(), client.snapshot().await?);
        keep_busy(&sim, "k", "Get", 7);
        snapshot
            .with_stale_read(true)
            .with_stats(&stats)
            .get("k")
            .await?;
        let (report, sent) = (stats.take(), tap.sent());
        let expected = sent.iter().take(5).map(|sent| {
            let (context, peer) = (&sent.context, sent.context.peer.unwrap());
            (
                peer.id,
                peer.store_id,
                context.stale_read,
                context.replica_read,
                "server_is_busy",
            )
        });
        let listed = report.replicas.first.iter();
        let listed = listed.map(|it| {
            (
                it.peer,
                it.store,
                it.is_stale_read,
                it.is_replica_read,
                it.error,
            )
        });
        assert_eq!(listed.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
        let failed = report.commands["Get"].count - 1;
        assert_eq!(report.replicas.later.values().sum::<u64>(), failed - 5);
        Ok(())
    });
}

#[test]
fn keys_found_in_the_cache_of_a_snapshot_are_counted() {
    calm(&[]).run(async |sim| {
        let stats = Stats::new();
        let txn = sim.client().await?.with_stats(&stats).begin().await?;
        txn.batch_get(["a", "b"]).await?;
        assert_eq!(stats.take().cache_hits, 0);
        txn.get("a").await?;
        assert_eq!(stats.take().cache_hits, 1);
        txn.batch_get(["a", "b", "c"]).await?;
        assert!(
            stats
                .report()
                .to_string()
                .contains("snapshot_cache:{hits:2}")
        );
        Ok(())
    });
}

#[test]
fn lock_statistics_are_the_totals_of_all_lock_calls() {
    calm(&["m"]).run(async |sim| {
        let (client, stats) = (sim.client().await?, Stats::new());
        sim.cluster().leave_lock("b", ROUND);
        sim.sleep(Duration::from_secs(3)).await;
        let txn = client.with_stats(&stats).begin_pessimistic().await?;
        let began = sim.now();
        txn.lock_keys(["a", "z"]).await?;
        // One request is refused, and one meets the lock.
        keep_busy(&sim, "b", "PessimisticLock", 1);
        txn.lock_keys(["a", "b"]).await?;
        txn.lock_keys(["a"]).await?;
        let report = stats.take();
        let (locking, stage) = (&report.locking, &report.locking.stage);
        assert_eq!(
            (locking.calls.count, locking.calls.time),
            (2, sim.now() - began)
        );
        assert_eq!(
            (locking.keys, stage.regions, stage.requests.count),
            (3, 3, 5)
        );
        assert_eq!(stage.requests, report.commands["PessimisticLock"]);
        assert_eq!(
            stage.backoffs.keys().collect::<Vec<_>>(),
            [&BackoffKind::TikvServerBusy]
        );
        assert_eq!(stage.backoffs, report.backoffs);
        assert_eq!(
            (stage.resolved_locks.count, stage.resolved_locks),
            (1, report.resolved_locks)
        );
        let slowest = stage.slowest.unwrap();
        let first = sim.with_cluster(|it, _| (region_of(it, "a"), leader_of(it, "a").0));
        assert_eq!((slowest.region, slowest.store), first);
        // It has waited for the lock in TiKV.
        assert_eq!(slowest.time, Duration::from_secs(1) + ROUND);
        assert_eq!(
            (
                locking.fair_new,
                locking.fair_derived,
                locking.with_conflict
            ),
            (0, 0, 0)
        );

        let statement = txn.fair_locking()?;
        put(&client, "newer").await?;
        txn.lock_keys(["k"]).await?;
        txn.lock_keys(["l"]).await?;
        statement.retry().await?;
        txn.lock_keys(["k"]).await?;
        statement.finish().await?;
        let fair = stats.take().locking;
        assert_eq!(
            (fair.fair_new, fair.fair_derived, fair.with_conflict),
            (2, 1, 1)
        );
        assert_eq!(
            (fair.keys, fair.retries, fair.stage.requests.count),
            (3, 1, 2)
        );
        Ok(())
    });
}

#[test]
fn the_stages_of_a_commit_are_counted_separately() {
    calm(&["m"]).run(async |sim| {
        let (client, stats) = (sim.client().await?, Stats::new());
        sim.cluster().leave_lock("z", ROUND);
        sim.sleep(Duration::from_secs(3)).await;
        let txn = writing(&client.with_stats(&stats), &["a", "z"]).await?;
        keep_busy(&sim, "a", "Commit", 1);
        fail_once(&sim, "Prewrite", Failure::Delay(ROUND * 5));
        txn.commit().await?;
        sim.sleep(ROUND * 5).await;
        let report = stats.take();
        let (prewrite, primary) = (&report.prewrite, &report.commit_primary);
        assert_eq!(
            (
                prewrite.regions,
                prewrite.requests.count,
                prewrite.resolved_locks.count
            ),
            (2, 3, 1)
        );
        assert_eq!(
            (prewrite.slowest, prewrite.backoff().count),
            (report.slowest, 0)
        );
        assert_eq!(
            (primary.requests.count, report.commands["Commit"].count),
            (2, 3)
        );
        assert_eq!(
            primary.backoff(),
            report.backoffs[&BackoffKind::TikvServerBusy]
        );
        let region = sim.with_cluster(|cluster, _| region_of(cluster, "a"));
        assert_eq!(primary.slowest.unwrap().region, region);
        assert_eq!(
            (report.commit.get_commit_ts, report.commit.get_latest_ts),
            (ROUND, Duration::ZERO)
        );
        Ok(())
    });
}

#[test]
fn waits_for_commit_timestamps_and_retries_are_counted() {
    calm(&[]).run(async |sim| {
        let (client, stats) = (sim.client().await?, Stats::new());
        let observed = client.with_stats(&stats);
        let txn = observed.begin().await?;
        txn.put("k", "v").await?;
        let wanted = Timestamp::new(txn.start_timestamp().physical_ms() + 300, 0);
        txn.set_commit_after(wanted, Duration::from_secs(1));
        txn.commit().await?;
        let report = stats.take();
        let (commit, lag) = (report.commit, report.backoffs[&BackoffKind::CommitTsLag]);
        assert_eq!(
            (commit.commit_ts_lag_backoffs, commit.commit_ts_lag),
            (lag.count, lag.time)
        );
        assert_eq!(commit.wait_until_ts, Some(wanted));
        assert!(commit.first_lag_ts.unwrap().physical_ms() < wanted.physical_ms() - 250);
        assert_eq!(commit.get_latest_ts, commit.get_commit_ts);

        let conflicts = std::sync::atomic::AtomicU32::new(0);
        let run = observed.transact_with(crate::two_phase(), async |txn| {
            if conflicts.fetch_add(1, std::sync::atomic::Ordering::Relaxed) < 2 {
                put(&client, "other").await?;
            }
            txn.put("k", "own").await
        });
        run.await?;
        assert_eq!(stats.take().commit.retries, 2);
        Ok(())
    });
}
