//! Round trips of reads and writes in one call.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures_util::future::try_join_all;
use tikv_core::{CommitMode, Transaction};

use super::round_trips;
use crate::{Requests, calm, client_with, leader_of, region_of};

#[test]
fn a_read_takes_one_round_trip_and_a_write_two() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        client.batch_put([("a", "0"), ("z", "0")]).await?;
        let (put, trips) = round_trips(&sim, client.put("k", "1")).await;
        assert_eq!((put?.mode, trips), (CommitMode::OnePhase, 2));
        let found = round_trips(&sim, client.get("k")).await;
        assert_eq!(found, (Ok(Some("1".into())), 1));
        assert_eq!(round_trips(&sim, client.delete("k")).await.1, 2);
        let found = round_trips(&sim, client.key_exists("k")).await;
        assert_eq!(found, (Ok(false), 1));
        assert_eq!(round_trips(&sim, client.insert("k", "2")).await.1, 2);
        let (put, trips) = round_trips(&sim, client.batch_put([("b", "1"), ("y", "1")])).await;
        assert_eq!((put?.mode, trips), (CommitMode::Async, 2));
        let nothing: [(&str, &str); 0] = [];
        let (put, trips) = round_trips(&sim, client.batch_put(nothing)).await;
        assert_eq!((put?.commit_ts, trips), (None, 0));
        Ok(())
    });
}

#[test]
fn a_write_uses_only_the_configured_commit_protocols() {
    calm(&[]).run(async |sim| {
        for (async_commit, one_pc, expected) in [
            (false, true, (CommitMode::OnePhase, 2)),
            (true, false, (CommitMode::Async, 2)),
            (false, false, (CommitMode::TwoPhase, 4)),
        ] {
            let client = client_with(&sim, |config| {
                (config.txn.async_commit, config.txn.one_pc) = (async_commit, one_pc);
            });
            let client = client.await?;
            client.put("a", "1").await?;
            let (put, trips) = round_trips(&sim, client.put("k", "1")).await;
            assert_eq!((put?.mode, trips), expected);
            // Dropping it could leave the lock of an async commit for the next client.
            client.close(std::time::Duration::from_secs(1)).await;
        }
        Ok(())
    });
}

#[test]
fn a_first_read_takes_a_round_trip_less_than_that_of_a_snapshot() {
    calm(&[]).run(async |sim| {
        let (first, second) = (sim.client().await?, sim.client().await?);
        let by_snapshot = async { first.snapshot().await?.get("k").await };
        let by_snapshot = round_trips(&sim, by_snapshot).await.1;
        let (found, trips) = round_trips(&sim, second.get("k")).await;
        assert_eq!(found, Ok(None));
        assert!(trips < by_snapshot, "{trips}, {by_snapshot}");
        Ok(())
    });
}

#[test]
fn the_version_of_the_leader_decides_whether_a_read_needs_a_timestamp() {
    for version in ["8.5.1", "nightly"] {
        calm(&[]).run(async |sim| {
            let seen = Requests::record(&sim);
            let (region, new, old) = sim.with_cluster(|cluster, _| {
                let new = leader_of(cluster, "k").0;
                let old = new % 3 + 1;
                assert!(cluster.report_store_version(old, version));
                (region_of(cluster, "k"), new, old)
            });
            let client = sim.client().await?;
            client.put("k", "1").await?;
            // Opens both connections, and loads the GC safe point.
            for leader in [old, new] {
                sim.with_cluster(|cluster, now_ms| cluster.transfer_leader(now_ms, region, leader));
                client.snapshot().await?.get("k").await?;
            }
            for (leader, expected) in [
                (new, (1, 1)),
                // The response of the old store is discarded.
                (old, (4, 3)),
                (old, (2, 1)),
                (new, (3, 2)),
                (new, (1, 1)),
            ] {
                sim.with_cluster(|cluster, now_ms| cluster.transfer_leader(now_ms, region, leader));
                let before = seen.count("Get");
                let (found, trips) = round_trips(&sim, client.get("k")).await;
                assert_eq!(found, Ok(Some("1".into())));
                assert_eq!((trips, seen.count("Get") - before), expected);
            }
            Ok(())
        });
    }
}

#[test]
fn the_attempts_of_many_clients_on_one_key_are_not_quadratic() {
    // With a constant backoff, the attempts of each call grow with the number of clients.
    for (clients, attempts_max) in [(20, 9), (200, 22)] {
        calm(&[]).run(async move |sim| {
            let clients = try_join_all((0..clients).map(|_| sim.client())).await?;
            let attempts = AtomicUsize::new(0);
            let body = |txn: Transaction| {
                attempts.fetch_add(1, Relaxed);
                async move {
                    txn.get("k").await?;
                    txn.put("k", "v").await
                }
            };
            try_join_all(clients.iter().map(|client| client.transact(body))).await?;
            let each = attempts.into_inner() / clients.len();
            assert!(each <= attempts_max, "{each} among {}", clients.len());
            Ok(())
        });
    }
}
