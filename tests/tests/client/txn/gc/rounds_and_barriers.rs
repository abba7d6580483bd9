//! Garbage collection: rounds, workers, barriers, and ranges that are deleted as a whole.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::driver::{Action, Event, Why};
use tikv_core::wire::Command;
use tikv_core::{
    Error, KeyRange, ProtocolConfig, Timestamp, TransactionClient, TransactionOptions,
};
use tikv_mock::Failure;
use tikv_mock::sim::{Latency, Sim};
use tikv_tests::kit::{Record, Wrapper};

use crate::{ClientRecord, Requests, WAY, calm, clear_rules, fail, lock_on, put, writing};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

/// The safe points in PD: for transactions, and for TiKV.
fn safe_points(sim: &Sim) -> (Timestamp, Timestamp) {
    sim.with_cluster(|cluster, _| {
        let state = cluster.pd().gc();
        (state.txn_safe_point.into(), state.gc_safe_point.into())
    })
}

#[test]
fn a_round_invalidates_old_snapshots_and_keeps_the_newest_version() {
    calm(&["g", "p"]).run(async |sim| {
        let client = sim.client().await?;
        let old = client.snapshot_at(put(&client, "old").await?);
        // A client that has stopped between the two phases.
        let abandoned = writing(&client, &["a", "z"]).await?;
        let other = sim.client().await?;
        sim.sleep(MINUTE).await;
        let new = put(&client, "new").await?;
        drop(abandoned);
        sim.sleep(HOUR).await;

        let report = other.gc().run(HOUR - MINUTE).await?;
        assert_eq!((report.regions, report.blocker), (3, None));
        assert!(report.safe_point > new);
        assert_eq!(safe_points(&sim), (report.safe_point, report.safe_point));
        let error = old.get("k").await.unwrap_err();
        assert!(matches!(error, Error::SnapshotTooOld { .. }), "{error}");
        assert_eq!(other.gc().safe_point().await?, report.safe_point);
        sim.with_cluster(|cluster, _| cluster.run_gc());
        let now = client.snapshot().await?;
        assert_eq!(now.get("k").await?.as_deref(), Some(&b"new"[..]));
        Ok(())
    });
}

#[test]
fn the_timeout_does_not_cover_the_whole_search_for_locks() {
    calm(&["b", "c", "d", "e", "f"]).run(async |sim| {
        let client = sim.client().await?.with_timeout(SECOND);
        sim.sleep(2 * MINUTE).await;
        fail(&sim, "ScanLock", Failure::Delay(SECOND / 2));
        let report = client.gc().run(MINUTE).concurrency(1).await?;
        assert_eq!(report.regions, 6);
        Ok(())
    });
}

#[test]
fn a_round_resolves_old_locks_first() {
    calm(&["g", "p"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["a", "h", "z"]).await?;
        sim.sleep(2 * MINUTE).await;
        assert!(lock_on(&sim, "a").is_some(), "it is kept alive");
        let report = client.gc().run(MINUTE).await?;
        assert_eq!(report.resolved_locks, 3);
        for key in ["a", "h", "z"] {
            assert!(lock_on(&sim, key).is_none(), "{key}");
        }
        txn.put("a", "1").await?;
        assert!(txn.commit().await.is_err(), "it was rolled back");
        Ok(())
    });
}

#[test]
fn a_barrier_keeps_old_versions_until_it_is_dropped() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let old = client.snapshot_at(put(&client, "old").await?);
        let gc = client.gc();
        let barrier = gc.barrier("backup", old.timestamp(), MINUTE).await?;
        assert_eq!(barrier.timestamp(), old.timestamp());
        sim.sleep(HOUR).await;
        put(&client, "new").await?;

        let report = client.gc().run(MINUTE).await?;
        assert_eq!(report.safe_point, old.timestamp().previous());
        let blocker = report.blocker.expect("the barrier");
        assert!(blocker.contains("backup"), "{blocker}");
        sim.with_cluster(|cluster, _| cluster.run_gc());
        assert_eq!(old.get("k").await?.as_deref(), Some(&b"old"[..]));

        drop(barrier);
        sim.sleep(Duration::from_secs(1)).await;
        let report = client.gc().run(MINUTE).await?;
        assert!(report.safe_point > old.timestamp() && report.blocker.is_none());

        // Another process finds one that was left, until it expires.
        let at = client.current_timestamp().await?;
        client.gc().barrier("backup", at, HOUR).await?.leave();
        sim.sleep(HOUR / 2).await;
        assert_eq!(client.gc().run(MINUTE).await?.safe_point, at.previous());
        sim.sleep(HOUR).await;
        assert!(client.gc().run(MINUTE).await?.safe_point > at);
        let late = client.gc().barrier("backup", at, HOUR).await;
        assert!(
            matches!(late, Err(Error::SnapshotTooOld { .. })),
            "{late:?}"
        );
        Ok(())
    });
}

#[test]
fn a_barrier_at_its_start_timestamp_protects_a_transaction() {
    calm(&["g", "p"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        let at = txn.start_timestamp();
        let barrier = client.gc().barrier("load", at, MINUTE).await?;
        for number in 0..100 {
            txn.put(format!("k{number}"), "1").await?;
        }
        sim.sleep(HOUR).await;
        let report = client.gc().run(MINUTE).await?;
        assert_eq!(
            (report.safe_point, report.resolved_locks),
            (at.previous(), 0)
        );
        txn.commit().await?;
        drop(barrier);
        Ok(())
    });
}

#[test]
fn a_barrier_is_moved_by_one_with_the_same_name() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let (gc, ttl) = (client.gc(), 6 * HOUR);
        let mut barrier = gc
            .barrier("b", client.current_timestamp().await?, ttl)
            .await?;
        sim.sleep(MINUTE).await;
        for _ in 0..2 {
            let later = client.current_timestamp().await?;
            barrier = gc.barrier("b", later, ttl).await?;
            sim.sleep(HOUR).await;
            let report = client.gc().run(MINUTE).await?;
            assert_eq!(report.safe_point, later.previous());
        }
        // The request that removes the first one is not sent after the one that sets the second.
        drop(barrier);
        let later = client.current_timestamp().await?;
        let _barrier = gc.barrier("b", later, ttl).await?;
        sim.sleep(HOUR).await;
        let report = client.gc().run(MINUTE).await?;
        assert_eq!(report.safe_point, later.previous());
        Ok(())
    });
}

/// The call is dropped after PD has moved the barrier.
#[test]
fn a_barrier_keeps_its_timestamp_if_its_move_is_cancelled() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let (gc, ttl) = (client.gc(), 6 * HOUR);
        let at = client.current_timestamp().await?;
        let _barrier = gc.barrier("b", at, ttl).await?;
        sim.sleep(MINUTE).await;
        let later = client.current_timestamp().await?;
        assert!(
            sim.within(WAY * 11 / 2, gc.barrier("b", later, ttl))
                .await
                .is_none()
        );
        sim.sleep(HOUR).await;
        assert_eq!(gc.run(MINUTE).await?.safe_point, at.previous());
        Ok(())
    });
}

#[test]
fn a_lost_barrier_is_reported_once() {
    calm(&[]).run(async |sim| {
        let requests = Requests::record(&sim);
        let (record, client) = ClientRecord::connect(&sim).await?;
        let at = client.current_timestamp().await?;
        let _barrier = client.gc().barrier("b", at, MINUTE).await?;
        fail(&sim, "SetGcBarrier", Failure::ServerIsBusy);
        sim.sleep(HOUR).await;
        assert!(client.gc().run(MINUTE).await?.safe_point > at);
        clear_rules(&sim);
        sim.sleep(MINUTE).await;
        let renewals = || requests.count("SetGcBarrier");
        let before = renewals();
        sim.sleep(MINUTE).await;
        assert_eq!(renewals(), before);
        let is_lost = |event: &Event| matches!(event, Event::BarrierLost { .. });
        assert_eq!(record.events.count_if(is_lost), 1);
        Ok(())
    });
}

#[test]
fn a_barrier_survives_an_outage_of_pd() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let at = client.current_timestamp().await?;
        let _barrier = client.gc().barrier("b", at, 6 * MINUTE).await?;
        sim.sleep(SECOND * 110).await;
        let outage = sim.cluster().stop_pd();
        // The first attempt to renew it fails.
        sim.sleep(SECOND * 200).await;
        drop(outage);
        sim.sleep(SECOND * 60).await;
        assert_eq!(client.gc().run(MINUTE).await?.safe_point, at.previous());
        Ok(())
    });
}

#[test]
fn a_barrier_is_renewed_three_times_a_second_at_most() {
    calm(&[]).run(async |sim| {
        let requests = Requests::record(&sim);
        let client = sim.client().await?;
        let at = client.current_timestamp().await?;
        let ttl = Duration::from_millis(1);
        let _barrier = client.gc().barrier("b", at, ttl).await?;
        let before = requests.count("SetGcBarrier");
        assert!(before > 0);
        sim.sleep(SECOND * 10).await;
        let renewals = requests.count("SetGcBarrier") - before;
        assert!((20..=30 * before).contains(&renewals), "{renewals}");
        Ok(())
    });
}

#[test]
fn a_barrier_that_is_dropped_before_its_client_is_closed_is_removed() {
    calm(&[]).run(async |sim| {
        let (client, other) = (sim.client().await?, sim.client().await?);
        let at = client.current_timestamp().await?;
        let barrier = client.gc().barrier("b", at, 6 * HOUR).await?;
        drop(barrier);
        assert_eq!(client.close(SECOND).await.left, 0);
        sim.sleep(HOUR).await;
        assert_eq!(other.gc().run(MINUTE).await?.blocker, None);
        Ok(())
    });
}

#[test]
fn a_worker_has_more_time_than_the_calls_of_its_client() {
    calm(&["b", "c", "d", "e", "f", "g", "h"]).run(async |sim| {
        let hasty = sim.client().await?.with_timeout(WAY * 5);
        let _worker = hasty.gc().worker(MINUTE);
        sim.sleep(HOUR).await;
        let (txn, gc) = safe_points(&sim);
        assert!(!gc.is_zero());
        assert_eq!(txn, gc);
        Ok(())
    });
}

#[test]
fn a_finished_round_is_reported_with_its_results() {
    calm(&["g"]).run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(["a", "b", "z"]).await?;
        sim.sleep(2 * MINUTE).await;
        let at = client.gc().run(MINUTE).await?.safe_point;
        let rounds = record.events.select(|event| match event {
            Event::GcFinished {
                safe_point,
                elapsed,
                regions,
                resolved_locks,
                blocker,
            } => Some((
                *safe_point,
                elapsed.as_secs(),
                *regions,
                *resolved_locks,
                blocker.clone(),
            )),
            _ => None,
        });
        assert_eq!(rounds, [(at, 100, 2, 3, None)]);
        Ok(())
    });
}

#[test]
fn a_worker_reports_the_safe_point_and_the_barrier_that_holds_it() {
    for version in ["8.5.7", "master"] {
        let run = calm(&[]).server_version(version);
        run.run(async |sim| {
            let (record, client) = ClientRecord::connect(&sim).await?;
            let at = client.current_timestamp().await?;
            let _barrier = client.gc().barrier("backup", at, HOUR).await?;
            sim.sleep(2 * MINUTE).await;
            let _worker = client.gc().worker(MINUTE);
            sim.sleep(15 * MINUTE).await;
            let held = at.previous();
            let checks: [&dyn Fn(&Event) -> bool; 5] = [
                &|it| matches!(it, Event::GcSafePoint { age: None, .. }),
                &|it| matches!(it, Event::GcFinished { safe_point, .. } if *safe_point == held),
                &|it| {
                    matches!(
                        it,
                        Event::GcFinished {
                            resolved_locks: 0,
                            blocker: Some(_),
                            ..
                        }
                    )
                },
                &|it| {
                    matches!(it, Event::GcSafePoint { safe_point, collected, age: Some(age) }
                    if (*safe_point, *collected, age.as_secs()) == (held, held, 720))
                },
                &|it| matches!(it, Event::GcBlocked { safe_point, .. } if *safe_point == held),
            ];
            let counts = checks.map(|fits| record.events.count_if(fits));
            assert_eq!(counts, [1; 5], "{version}: {:?}", record.events.all());
            Ok(())
        });
    }
}

#[test]
fn a_worker_reports_rounds_that_fail() {
    calm(&[]).run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
        let _worker = client.gc().worker(MINUTE);
        let failures = || {
            record
                .events
                .count_if(|it| matches!(it, Event::GcFailed { .. }))
        };
        sim.sleep(MINUTE * 5).await;
        assert_eq!(failures(), 0);
        let outage = sim.cluster().stop_pd();
        sim.sleep(MINUTE * 10).await;
        drop(outage);
        assert!(failures() > 0);
        Ok(())
    });
}

#[test]
fn a_worker_resumes_a_round_that_failed() {
    calm(&[]).run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
        let _worker = client.gc().worker(MINUTE);
        drop(client);
        // The safe point has moved, and transactions have time to notice it.
        sim.sleep(MINUTE).await;
        let outage = sim.cluster().stop_pd();
        let has_failed = |event: &Event| matches!(event, Event::GcFailed { .. });
        while record.events.count_if(has_failed) == 0 {
            sim.sleep(SECOND).await;
        }
        drop(outage);
        sim.sleep(MINUTE * 4).await;
        let (txn, gc) = safe_points(&sim);
        assert!(!gc.is_zero());
        assert_eq!(txn, gc);
        Ok(())
    });
}

#[test]
fn one_worker_runs_a_round_in_each_interval() {
    let varying = Latency {
        min: Duration::from_millis(1),
        typical: SECOND / 2,
        slow: 0,
        max: SECOND / 2,
    };
    let run = calm(&[]).configure(move |config| config.latency = varying);
    run.run(async |sim| {
        let requests = Requests::record(&sim);
        let _worker = sim.client().await?.gc().worker(HOUR);
        sim.sleep(HOUR * 6).await;
        let rounds = requests.count("AdvanceGcSafePoint");
        assert!((35..=37).contains(&rounds), "{rounds}");
        Ok(())
    });
}

#[test]
fn each_round_is_run_by_one_of_all_workers() {
    calm(&[]).run(async |sim| {
        let requests = Requests::record(&sim);
        let rounds = || requests.count("AdvanceGcSafePoint");
        let clients = [
            sim.client().await?,
            sim.client().await?,
            sim.client().await?,
        ];
        let mut workers = Vec::new();
        for client in &clients {
            workers.push(client.gc().worker(HOUR));
            sim.sleep(MINUTE).await;
        }
        sim.sleep(HOUR).await;
        // One every ten minutes, and the first at once.
        assert_eq!(rounds(), 7);
        let (txn, gc) = safe_points(&sim);
        assert_eq!(txn, gc);
        let now = clients[0].current_timestamp().await?;
        let age = Duration::from_millis(now.physical_ms() - gc.physical_ms());
        assert!((HOUR..HOUR + 20 * MINUTE).contains(&age), "{age:?}");

        drop(workers);
        sim.sleep(HOUR).await;
        assert_eq!(rounds(), 7, "they have stopped");
        Ok(())
    });
}

#[test]
fn another_worker_finishes_a_round_that_was_cancelled() {
    calm(&[]).run(async |sim| {
        let (first, second) = (sim.client().await?, sim.client().await?);
        let target = first.current_timestamp().await?;
        sim.sleep(HOUR).await;
        // Longer than the worker keeps versions, so that none of its own rounds is due.
        let barrier = second.gc().barrier("test", target.next(), HOUR).await?;
        let round = first.gc().worker(MINUTE);
        sim.sleep(MINUTE).await;
        drop(round);
        assert_eq!(safe_points(&sim).0, target);
        assert!(safe_points(&sim).1 < target);

        let worker = second.gc().worker(MINUTE);
        sim.sleep(15 * MINUTE).await;
        assert_eq!(safe_points(&sim), (target, target));
        drop((worker, barrier));
        Ok(())
    });
}

#[test]
fn delete_range() {
    calm(&["b", "c", "d"]).run(async |sim| {
        let client = sim.client().await?;
        let mut expected = BTreeMap::new();
        let txn = client.begin().await?;
        for letter in ["a", "b", "c", "d"] {
            for digit in 0..10 {
                let key = format!("{letter}{digit}");
                txn.put(&key, &key).await?;
                expected.insert(key.clone().into_bytes(), key);
            }
        }
        txn.commit().await?;
        let rows = client.begin().await?.scan(..).into_vec().await?;
        assert!(rows.iter().map(|row| &row.key()[..]).eq(expected.keys()));
        assert!(rows.iter().map(|row| row.value()).eq(expected.values()));
        for (range, regions) in [
            ("b".."c0", 2),
            ("d0".."d0", 0),
            ("d0\0".."d1\0", 1),
            ("c5".."d5", 2),
            ("a".."z", 4),
        ] {
            let range = KeyRange::from(range);
            assert_eq!(client.gc().delete_range(range.clone()).await?, regions);
            expected.retain(|key, _| !range.contains(key));
            let rows = client.snapshot().await?.scan(KeyRange::all());
            let rows = rows.into_vec().await?;
            let keys: Vec<&[u8]> = rows.iter().map(|row| &row.key()[..]).collect();
            assert_eq!(keys, expected.keys().map(Vec::as_slice).collect::<Vec<_>>());
            assert!(rows.iter().map(|row| row.value()).eq(expected.values()));
        }
        let all = client.gc().delete_range(KeyRange::all());
        assert_eq!(all.regions_per_task(1).await?, 4);
        assert_eq!(client.snapshot().await?.scan(..).count().await?, 0);
        Ok(())
    });
}

#[test]
fn a_range_is_destroyed_on_all_stores() {
    calm(&["g"]).run(async |sim| {
        let client = sim.client().await?;
        writing(&client, &["a", "b", "h"]).await?.commit().await?;
        client.gc().unsafe_destroy_range("b".."z").await?;
        let rows = client.snapshot().await?.scan(KeyRange::all());
        let rows = rows.into_vec().await?;
        assert_eq!(rows.len(), 1);
        client.gc().unsafe_destroy_range("z".."b").await?;
        client.gc().unsafe_destroy_range(KeyRange::all()).await?;
        let rows = client.snapshot().await?.scan(KeyRange::all());
        assert!(rows.into_vec().await?.is_empty());
        Ok(())
    });
}

#[test]
fn one_of_many_workers_that_start_together_runs_the_round() {
    calm(&[]).run(async |sim| {
        let requests = Requests::record(&sim);
        let clients = [
            sim.client().await?,
            sim.client().await?,
            sim.client().await?,
        ];
        let _workers = clients.map(|client| client.gc().worker(HOUR));
        sim.sleep(5 * MINUTE).await;
        assert_eq!(requests.count("AdvanceGcSafePoint"), 1);
        Ok(())
    });
}

#[test]
fn a_cancelled_move_of_a_barrier_does_not_undo_the_next_move() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let (gc, at) = (client.gc(), client.current_timestamp().await?);
        let _short = gc.barrier("b", at, MINUTE).await?;
        assert!(
            sim.within(3 * WAY, gc.barrier("b", at, 6 * HOUR))
                .await
                .is_none()
        );
        let _long = gc.barrier("b", at, 6 * HOUR).await?;
        sim.sleep(HOUR).await;
        assert_eq!(gc.run(MINUTE).await?.safe_point, at.previous());
        Ok(())
    });
}

#[test]
fn a_round_with_invalid_options_advances_no_safe_point() {
    calm(&[]).run(async |sim| {
        let gc = sim.client().await?.gc();
        gc.run(MINUTE).concurrency(0).await.unwrap_err();
        assert_eq!(gc.safe_point().await?, Timestamp::ZERO);
        Ok(())
    });
}

/// GC removes the rollback records of a transaction that began exactly at the safe point.
#[test]
fn a_transaction_at_the_safe_point_can_read_but_not_commit() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = writing(&client, &["k"]).await?;
        let (gc, at) = (client.gc(), txn.start_timestamp());
        let _other = gc.barrier("other", at.next(), HOUR).await?;
        assert_eq!(gc.run(Duration::ZERO).await?.safe_point, at);
        let _late = gc.barrier("late", at, HOUR).await?;
        txn.get("a").await?;
        assert_eq!(
            txn.commit().await.unwrap_err(),
            Error::SnapshotTooOld {
                start_ts: at,
                safe_point: at
            }
        );
        Ok(())
    });
}

#[test]
fn after_leave_a_barrier_lasts_for_its_whole_ttl() {
    for version in ["8.5.7", "master"] {
        // Just before its first renewal, and before its second.
        for held in [19 * MINUTE, 39 * MINUTE] {
            calm(&[]).server_version(version).run(async |sim| {
                let (first, second) = (sim.client().await?, sim.client().await?);
                let at = first.current_timestamp().await?;
                let barrier = first.gc().barrier("export", at, HOUR).await?;
                sim.sleep(held).await;
                barrier.leave();
                first.close(MINUTE).await;
                sim.sleep(59 * MINUTE).await;
                assert!(second.gc().run(MINUTE).await?.safe_point < at);
                sim.sleep(3 * MINUTE).await;
                assert!(second.gc().run(MINUTE).await?.safe_point > at);
                Ok(())
            });
        }
    }
}

#[test]
fn leave_does_not_change_a_newer_barrier_of_the_same_name() {
    for version in ["8.5.7", "master"] {
        calm(&[]).server_version(version).run(async |sim| {
            let (first, second) = (sim.client().await?, sim.client().await?);
            let stored = || sim.with_cluster(|cluster, _| cluster.pd().service_safe_points());
            let early = first.current_timestamp().await?;
            let at = first.current_timestamp().await?;
            // The successor has a longer time to live, an earlier timestamp, or has ended already.
            for (name, from, has_ended) in [("a", at, false), ("b", early, false), ("c", at, true)]
            {
                let old = first.gc().barrier(name, at, MINUTE).await?;
                let new = second.gc().barrier(name, from, HOUR).await?;
                let _new = (!has_ended).then_some(new);
                sim.sleep(2 * SECOND).await;
                let before = stored();
                old.leave();
                sim.sleep(30 * SECOND).await;
                assert_eq!(stored(), before, "{name} on {version}");
            }
            Ok(())
        });
    }
}

#[test]
fn after_leave_a_barrier_retries_no_renewal_and_does_not_delay_closing() {
    calm(&[]).run(async |sim| {
        let requests = Requests::record(&sim);
        let client = sim.client().await?;
        let at = client.current_timestamp().await?;
        let barrier = client.gc().barrier("export", at, MINUTE).await?;
        fail(&sim, "SetGcBarrier", Failure::LoseReply);
        // Its first renewal is in flight.
        sim.sleep(21 * SECOND).await;
        let before = requests.count("SetGcBarrier");
        barrier.leave();
        assert_eq!(client.close(SECOND).await.left, 0);
        sim.sleep(MINUTE).await;
        assert_eq!(requests.count("SetGcBarrier"), before);
        Ok(())
    });
}

/// The documentation warns of this.
#[test]
fn range_deletions_remove_raw_data_without_keyspaces() {
    calm(&[]).run(async |sim| {
        let (gc, raw) = (sim.client().await?.gc(), sim.raw_client().await?);
        raw.batch_put([("dir/a", "1"), ("tmp/a", "1")]).await?;
        gc.delete_range(KeyRange::prefix("dir/")).await?;
        gc.unsafe_destroy_range(KeyRange::prefix("tmp/")).await?;
        assert_eq!(raw.batch_get(["dir/a", "tmp/a"]).await?, [None, None]);
        Ok(())
    });
}

#[test]
fn a_round_in_a_keyspace_names_the_remedy() {
    calm(&[]).keyspace("shop").run(async |sim| {
        let error = sim.client().await?.gc().run(MINUTE).await.unwrap_err();
        let text = error.to_string();
        assert!(text.contains("from a client without a keyspace"), "{text}");
        assert!(!text.contains("keyspace level"), "{text}");
        Ok(())
    });
}

#[test]
fn one_lost_renewal_does_not_end_a_short_barrier() {
    calm(&[]).run(async |sim| {
        let sent = Record::default();
        let times = sent.clone();
        let driver =
            Wrapper::new(sim.cluster().driver()).on_start(move |inner, mut action, reply| {
                if let Action::Send(rpc) = action
                    && matches!(rpc.command, Command::SetGcBarrier(_))
                {
                    times.push(inner.now());
                    // The first renewal is lost.
                    if times.all().len() == 2 {
                        let (until, why) = (rpc.deadline, Why::Response);
                        action = Action::Sleep { until, why };
                    }
                }
                inner.start(action, reply)
            });
        let config = ProtocolConfig::default();
        let client =
            TransactionClient::connect_on(Arc::new(driver), sim.pd_endpoints(), config).await?;
        let (at, ttl) = (client.current_timestamp().await?, 3 * SECOND);
        let _barrier = client.gc().barrier("export", at, ttl).await?;
        sim.sleep(2 * ttl).await;
        let sent = sent.all();
        assert!(sent[2] - sent[0] < ttl, "{sent:?}");
        Ok(())
    });
}
