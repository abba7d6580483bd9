//! Work that outlives its caller: how much of it there is, and when it ends.

use std::time::Duration;

use futures_util::future::join_all;
use tikv_core::{TransactionClient, TransactionOptions};
use tikv_mock::sim::Sim;

use super::{Probe, SECOND, TIMEOUT, WRITES, all_modes, delay_writes, hang, write};
use crate::{calm, leader_of, lock_on, region_of, two_phase, writing};

/// Callers that each commit again and again for `time`. They time out, or `drop` their calls.
async fn load(
    sim: &Sim,
    client: &TransactionClient,
    options: &TransactionOptions,
    (callers, drops): (usize, bool),
    time: Duration,
) {
    let end = sim.now() + time;
    let caller = |caller| {
        let (on, options) = (sim.clone(), options.clone());
        let client = match drops {
            true => client.clone(),
            false => client.with_timeout(TIMEOUT),
        };
        sim.spawn(async move {
            while on.now() < end {
                let id = format!("{caller}/{}", on.now().as_millis());
                let limit = if drops { TIMEOUT } else { 10 * SECOND };
                on.within(limit, write(&client, options.clone(), &id)).await;
            }
        })
    };
    join_all((0..callers).map(caller)).await;
}

#[test]
fn tasks_do_not_pile_up_while_writes_hang_and_end_within_a_minute() {
    for (options, drops) in all_modes().iter().flat_map(|it| [(it, false), (it, true)]) {
        calm(&["m"]).run(async |sim| {
            let (probe, client) = Probe::connect(&sim, |it| it.txn.max_stalled_tasks = 8).await?;
            let idle = probe.tasks();
            hang(&sim, WRITES);
            load(&sim, &client, options, (1, drops), 60 * SECOND).await;
            let first = probe.tasks();
            load(&sim, &client, options, (1, drops), 60 * SECOND).await;
            let second = probe.tasks();
            let case = format!("{first}, then {second} tasks; dropped: {drops}, {options:?}");
            // Up to 60 are the late lock requests of 30 s.
            assert!(second <= first + first / 4 && second <= 100, "{case}");
            sim.sleep(60 * SECOND).await;
            assert_eq!(probe.tasks(), idle, "{case}");
            Ok(())
        });
    }
}

#[test]
fn a_commit_succeeds_as_soon_as_writes_stop_hanging() {
    calm(&["m"]).run(async |sim| {
        let (probe, client) = Probe::connect(&sim, |_| {}).await?;
        let options = TransactionOptions::optimistic();
        hang(&sim, WRITES);
        load(&sim, &client, &options, (32, false), 30 * SECOND).await;
        assert!(probe.tasks() <= 256, "{}", probe.tasks());
        hang(&sim, &[]);
        Ok(write(&client.with_timeout(TIMEOUT), options, "next").await?)
    });
}

#[test]
#[ignore = "a measurement: ten simulated minutes"]
fn background_tasks_are_bounded_per_caller_while_writes_hang() {
    for callers in [32, 320] {
        calm(&["m"]).run(async |sim| {
            let (probe, client) = Probe::connect(&sim, |_| {}).await?;
            let (options, mut tasks) = (TransactionOptions::optimistic(), Vec::new());
            hang(&sim, WRITES);
            for _ in 0..10 {
                load(&sim, &client, &options, (callers, false), 60 * SECOND).await;
                tasks.push(probe.tasks());
            }
            println!("{callers} callers, tasks after each minute: {tasks:?}");
            assert!(tasks.iter().all(|tasks| *tasks <= 8 * callers));
            Ok(())
        });
    }
}

#[test]
fn a_store_that_hangs_does_not_disturb_commits_to_others() {
    calm(&["m"]).run(async |sim| {
        let limit = |config: &mut tikv_core::ProtocolConfig| config.txn.max_stalled_tasks = 1;
        let (_, client) = Probe::connect(&sim, limit).await?;
        let hung = sim.with_cluster(|cluster, now_ms| {
            let other = leader_of(cluster, "a").0 % 3 + 1;
            let region = region_of(cluster, "z");
            assert!(cluster.transfer_leader(now_ms, region, other));
            other
        });
        delay_writes(&sim, move |request| {
            (request.store == Some(hung)).then_some(3600 * SECOND)
        });
        let options = two_phase();
        for round in 0..10 {
            load(&sim, &client, &options, (8, false), SECOND).await;
            writing(&client, &[&format!("b{round}")])
                .await?
                .commit()
                .await?;
        }
        Ok(())
    });
}

#[test]
fn hung_secondary_commits_and_lock_resolution_stop_after_a_lock_ttl() {
    calm(&["m"]).run(async |sim| {
        let (probe, client) = Probe::connect(&sim, |_| {}).await?;
        let idle = probe.tasks();
        delay_writes(&sim, |request| {
            let is_secondary = request.is("Commit") && request.keys == ["z".into()];
            (is_secondary || request.is("ResolveLock")).then_some(3600 * SECOND)
        });
        writing(&client, &["a", "z"]).await?.commit().await?;
        assert!(client.snapshot().await?.get("z").await?.is_some());
        sim.sleep(19 * SECOND).await;
        assert!(probe.tasks() >= idle + 2);
        sim.sleep(2 * SECOND).await;
        assert_eq!(probe.tasks(), idle);
        Ok(())
    });
}

#[test]
fn a_slow_cleanup_finishes_if_it_makes_progress() {
    let keys = ["a", "b", "c", "d", "e", "f"];
    for options in [two_phase(), TransactionOptions::pessimistic()] {
        for commits in [true, false] {
            calm(&keys[1..]).run(async |sim| {
                let (_, client) = Probe::connect(&sim, |it| it.txn.commit_concurrency = 1).await?;
                let txn = client.begin_with(options.clone()).await?;
                txn.batch_put(keys.map(|key| (key, "1"))).await?;
                delay_writes(&sim, |request| {
                    let is_cleanup = request.is_any(&["Commit", "PessimisticRollback"]);
                    is_cleanup.then_some(9 * SECOND)
                });
                match commits {
                    true => drop(txn.commit().await?),
                    false => drop(txn),
                }
                assert_eq!(client.close(100 * SECOND).await.left, 0);
                assert!(keys.iter().all(|key| lock_on(&sim, key).is_none()));
                Ok(())
            });
        }
    }
}

#[test]
fn a_commit_that_is_stopped_after_its_commit_point_is_not_rolled_back() {
    for (options, late) in [
        (TransactionOptions::optimistic(), "Prewrite"),
        (two_phase(), "Commit"),
    ] {
        calm(&["m"]).run(async |sim| {
            let (_, client) = Probe::connect(&sim, |_| {}).await?;
            let received = delay_writes(&sim, move |request| {
                (request.is(late)).then_some(25 * SECOND)
            });
            let written = write(&client.with_timeout(TIMEOUT), options.clone(), "").await;
            assert!(written.is_err_and(|error| error.is_undetermined()));
            sim.sleep(30 * SECOND).await;
            assert_eq!(received.count("BatchRollback"), 0);
            hang(&sim, &[]);
            let found = client.snapshot().await?.batch_get(["a", "z"]).await?;
            assert_eq!(found[0], found[1]);
            Ok(())
        });
    }
}

#[test]
fn a_dropped_commit_that_is_stopped_before_its_commit_point_removes_its_locks() {
    calm(&["m"]).run(async |sim| {
        let (_, client) = Probe::connect(&sim, |_| {}).await?;
        delay_writes(&sim, |request| {
            let hangs = request.is("Prewrite") && request.keys == ["z".into()];
            hangs.then_some(3600 * SECOND)
        });
        let written = sim.within(TIMEOUT, write(&client, two_phase(), "")).await;
        assert!(written.is_none() && lock_on(&sim, "a").is_some());
        sim.sleep(21 * SECOND).await;
        assert!(lock_on(&sim, "a").is_none());
        Ok(())
    });
}

#[test]
fn a_caller_that_waits_is_not_limited_by_the_lock_ttl() {
    for options in all_modes() {
        calm(&["m"]).run(async |sim| {
            let (_, client) = Probe::connect(&sim, |it| it.txn.lock_ttl = 5 * SECOND).await?;
            delay_writes(&sim, |request| {
                let locks = request.is_any(&["Prewrite", "PessimisticLock", "Flush"]);
                locks.then_some(10 * SECOND)
            });
            Ok(write(&client, options.clone(), "").await?)
        });
    }
}
