//! Many GC workers run about as many rounds as one.

use std::time::Duration;

use tikv_core::wire::{Command, Response};
use tikv_core::{Barrier, GcWorker, Result, Timestamp, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;

use crate::{Requests, SECOND, calm, clear_rules, fail};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const WORKERS: u32 = 20;

/// Starts workers over ten minutes, each in a client of its own.
async fn start_workers(sim: &Sim) -> Result<Vec<GcWorker>> {
    let mut workers = Vec::new();
    for _ in 0..WORKERS {
        workers.push(sim.client().await?.gc().worker(MINUTE));
        sim.sleep(10 * MINUTE / WORKERS).await;
    }
    Ok(workers)
}

/// A barrier at the present time.
async fn barrier_if(is_wanted: bool, client: &TransactionClient) -> Result<Option<Barrier>> {
    if !is_wanted {
        return Ok(None);
    }
    let now = client.current_timestamp().await?;
    Ok(Some(client.gc().barrier("backup", now, 10 * HOUR).await?))
}

fn collected(sim: &Sim) -> Timestamp {
    sim.with_cluster(|cluster, _| cluster.pd().gc().gc_safe_point.into())
}

#[test]
fn one_worker_runs_each_round_behind_a_barrier_of_any_speed() {
    for version in ["8.5.7", "master", "master-2026-12"] {
        for step_ms in [100, 10_000, 300_000] {
            let run = calm(&[]).server_version(version);
            run.run(async |sim| {
                let gc = sim.client().await?;
                let start = gc.current_timestamp().await?.physical_ms();
                sim.cluster().advance_time(100 * HOUR);
                let at = |step: u64| Timestamp::new(start + step * step_ms, 0);
                let mut _barrier = gc.gc().barrier("reader", at(0), HOUR).await?;
                let requests = Requests::record(&sim);
                let moving = async {
                    for step in 1..=360 {
                        sim.sleep(10 * SECOND).await;
                        _barrier = gc.gc().barrier("reader", at(step), HOUR).await?;
                    }
                    Ok(())
                };
                let (_workers, ()) = futures_util::try_join!(start_workers(&sim), moving)?;

                // A round scans the only region once.
                let rounds = requests.count("ScanLock");
                assert!((5..=7).contains(&rounds), "{version}, {step_ms}: {rounds}");
                assert!(collected(&sim) >= at(280), "{version}, {step_ms}");
                Ok(())
            });
        }
    }
}

#[test]
fn one_worker_finishes_an_abandoned_round_behind_a_barrier() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let at = client.current_timestamp().await?;
        let _barrier = client.gc().barrier("backup", at, HOUR).await?;
        sim.sleep(20 * MINUTE).await;
        let crashing = client.gc().worker(MINUTE);
        sim.sleep(10 * SECOND).await;
        drop(crashing);

        let requests = Requests::record(&sim);
        let _workers = start_workers(&sim).await?;
        sim.sleep(20 * MINUTE).await;
        assert_eq!(requests.count("ScanLock"), 1);
        assert_eq!(collected(&sim), at.previous());
        Ok(())
    });
}

#[test]
fn a_slow_round_is_joined_by_few_others() {
    let bounds = Vec::from_iter(('b'..='z').map(|it| &*it.to_string().leak()));
    calm(&bounds).run(async |sim| {
        // A round takes 26 times as long.
        fail(&sim, "ScanLock", Failure::Delay(55 * SECOND));
        let requests = Requests::record(&sim);
        let _workers = start_workers(&sim).await?;
        sim.sleep(15 * MINUTE).await;
        let is_first =
            |it: &Command| matches!(it, Command::ScanLock(it) if it.start_key.is_empty());
        let rounds = requests.take_at_stores().into_iter().filter(is_first);
        // One in each interval, and a takeover after two intervals.
        assert_eq!(rounds.count(), 4);
        Ok(())
    });
}

#[test]
fn a_worker_that_is_restarted_often_collects_up_to_a_barrier() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start = client.current_timestamp().await?.physical_ms();
        sim.cluster().advance_time(10 * HOUR);
        let at = |step: u64| Timestamp::new(start + step * 60_000, 0);
        let mut _barrier = None;
        for step in [1, 2, 2, 2] {
            _barrier = Some(client.gc().barrier("reader", at(step), HOUR).await?);
            let _worker = client.gc().worker(MINUTE);
            sim.sleep(5 * MINUTE).await;
        }
        assert_eq!(collected(&sim), at(2).previous());
        Ok(())
    });
}

#[test]
fn a_worker_collects_although_its_claim_gets_no_response() {
    calm(&[]).server_version("master").run(async |sim| {
        fail(&sim, "PutMetadata", Failure::LoseReply);
        let _worker = sim.client().await?.gc().worker(MINUTE);
        sim.sleep(10 * MINUTE).await;
        assert!(!collected(&sim).is_zero());
        Ok(())
    });
}

#[test]
fn a_worker_that_cannot_reach_the_stores_does_not_keep_another_from_collecting() {
    for has_barrier in [false, true] {
        calm(&[]).run(async |sim| {
            let cut_off = sim.client().await?;
            let _barrier = barrier_if(has_barrier, &cut_off).await?;
            cut_off.get("a").await?;
            (1..=3).for_each(|store| sim.partition_from_clients(store, 10 * HOUR));
            sim.sleep(2 * MINUTE).await;
            let _failing = cut_off.gc().worker(MINUTE);
            sim.sleep(MINUTE).await;

            let _working = sim.client().await?.gc().worker(MINUTE);
            sim.sleep(25 * MINUTE).await;
            assert!(!collected(&sim).is_zero(), "{has_barrier}");
            Ok(())
        });
    }
}

#[test]
fn a_worker_that_is_restarted_in_each_round_does_not_keep_another_from_collecting() {
    for has_barrier in [false, true] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let _barrier = barrier_if(has_barrier, &client).await?;
            sim.cluster().advance_time(HOUR);
            fail(&sim, "ScanLock", Failure::Delay(20 * SECOND));
            let mut _working = None;
            for restart in 0..180 {
                let _crashing = client.gc().worker(MINUTE);
                sim.sleep(10 * SECOND).await;
                if restart == 20 {
                    _working = Some(client.gc().worker(MINUTE));
                }
            }
            assert!(!collected(&sim).is_zero(), "{has_barrier}");
            Ok(())
        });
    }
}

#[test]
fn workers_that_fail_do_not_pass_the_claims_between_them() {
    calm(&[]).run(async |sim| {
        let cut_off = sim.client().await?;
        cut_off.get("a").await?;
        (1..=3).for_each(|store| sim.partition_from_clients(store, 10 * HOUR));
        sim.sleep(2 * MINUTE).await;
        let mut failing = Vec::new();
        for _ in 0..3 {
            failing.push(cut_off.gc().worker(MINUTE));
            sim.sleep(170 * SECOND).await;
        }

        let _working = sim.client().await?.gc().worker(MINUTE);
        sim.sleep(45 * MINUTE).await;
        assert!(!collected(&sim).is_zero());
        Ok(())
    });
}

#[test]
fn few_workers_repeat_a_round_that_fails_for_hours() {
    let run = calm(&[]).configure(|config| config.call_deadline_after_faults = 10 * HOUR);
    run.run(async |sim| {
        let error = kvrpcpb::KeyError {
            abort: "corruption".into(),
            ..Default::default()
        };
        let response = Response::ScanLock(kvrpcpb::ScanLockResponse {
            error: Some(Box::new(error)),
            ..Default::default()
        });
        fail(&sim, "ScanLock", Failure::Reply(Box::new(response)));
        let gc = sim.client().await?.gc();
        let mut workers = Vec::new();
        for _ in 0..WORKERS {
            workers.push(gc.worker(MINUTE));
            sim.sleep(10 * MINUTE / WORKERS).await;
        }
        // By then, a round of each worker could have failed.
        sim.sleep(4 * HOUR).await;

        let requests = Requests::record(&sim);
        sim.sleep(30 * MINUTE).await;
        // A single worker repeats its round once a minute.
        let rounds = requests.count("ScanLock");
        assert!((1..=60).contains(&rounds), "{rounds}");

        clear_rules(&sim);
        sim.sleep(15 * MINUTE).await;
        assert!(!collected(&sim).is_zero());
        Ok(())
    });
}
