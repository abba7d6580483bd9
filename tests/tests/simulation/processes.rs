//! Processes of an application that are paused, crash and start again.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tikv::{Error, TransactionClient};
use tikv_mock::{Fault, Faults, Simulation};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

fn only(fault: Fault) -> Simulation {
    Simulation::new("processes")
        .runs(20)
        .faults(Faults::none().with(fault))
}

#[test]
fn a_process_in_a_task_starts_again_until_it_returns() {
    let most_starts = AtomicU64::new(0);
    only(Fault::ClientCrash).run(async |sim| {
        sim.start_faults();
        let task = tokio::spawn(async move {
            let mut starts = 0;
            let main = async move |client: TransactionClient| {
                starts += 1;
                client.put("k", "v").await.map(|_| starts)
            };
            sim.process("writer", main).await
        });
        most_starts.fetch_max(task.await.unwrap()?, Relaxed);
        Ok(())
    });
    assert!(most_starts.into_inner() > 1);
}

#[test]
fn neither_destructors_nor_tasks_of_an_ended_process_reach_the_cluster() {
    only(Fault::ClientCrash)
        .faults(Faults::none())
        .runs(2)
        .run(async |sim| {
            let rollbacks = Arc::new(AtomicU64::new(0));
            let counted = rollbacks.clone();
            sim.cluster().on_request(move |request| {
                counted.fetch_add(u64::from(request.command.ends_with("Rollback")), Relaxed);
                None
            });
            sim.stop_faults().await;
            let ticks = Arc::new(AtomicU64::new(0));
            let process = sim.process("holder", async |client| {
                let txn = client.begin_pessimistic().await.unwrap();
                txn.put("held", "v").await.unwrap();
                let tick = async |client: TransactionClient, ticks: Arc<AtomicU64>| loop {
                    let _ = client.get("k").await;
                    ticks.fetch_add(1, Relaxed);
                    sleep(SECOND / 10).await;
                };
                tokio::spawn(tick(client.clone(), ticks.clone()));
                sim.spawn(tick(client.clone(), ticks.clone()));
                client.runtime().spawn(tick(client.clone(), ticks.clone()));
                pending::<()>().await;
            });
            assert!(timeout(SECOND, process).await.is_err());
            let before = ticks.load(Relaxed);
            assert!(before > 0);
            // Longer than a call may hang.
            sleep(600 * SECOND).await;
            assert_eq!(ticks.load(Relaxed), before);
            assert_eq!(rollbacks.load(Relaxed), 0);
            Ok(())
        });
}

#[test]
fn a_crash_may_drop_open_transactions_of_the_layer() {
    let writes = AtomicU64::new(0);
    only(Fault::ClientCrash).run(async |sim| {
        sim.start_faults();
        sim.process("shop", async |_| {
            let endpoints = Vec::<String>::new();
            let client = tikv_client::TransactionClient::new(endpoints)
                .await
                .unwrap();
            let write = async |client: tikv_client::TransactionClient| {
                let mut txn = client.begin_optimistic().await.unwrap();
                sleep(SECOND).await;
                txn.get("k".to_owned()).await.unwrap();
                txn.commit().await.unwrap();
            };
            let mut tasks = JoinSet::new();
            tasks.spawn(write(client.clone()));
            let task = sim.spawn(write(client.clone()));
            writes.fetch_add(1, Relaxed);
            write(client).await;
            tasks.join_all().await;
            task.await;
        })
        .await;
        Ok(())
    });
    assert!(writes.into_inner() > 20);
}

#[test]
fn a_pause_delays_timers_for_up_to_the_fault_duration() {
    let default = only(Fault::ClientPause).runs(40);
    let long = default.clone().fault_duration(90 * SECOND);
    for (simulation, expected) in [(default, 15..=21), (long, 60..=91)] {
        let longest = AtomicU64::new(0);
        simulation.run(async |sim| {
            sim.start_faults();
            sim.process("clock", async |_client| {
                for _ in 0..20 {
                    let began = Instant::now();
                    sleep(SECOND / 10).await;
                    longest.fetch_max(began.elapsed().as_secs(), Relaxed);
                }
            })
            .await;
            Ok(())
        });
        assert!(expected.contains(&longest.load(Relaxed)), "{longest:?}");
    }
}

#[test]
fn a_client_on_a_driver_causes_no_false_alarm() {
    Simulation::new("processes")
        .runs(3)
        .faults(Faults::none())
        .run(async |sim| {
            let client = sim.client_on(&sim.driver()).await?;
            let write = async |_| {
                let txn = client.begin_pessimistic().await?;
                txn.put("k", "v").await?;
                txn.commit().await.map(drop)
            };
            sim.race(2, write)
                .await
                .into_iter()
                .collect::<Result<(), Error>>()
        });
}

#[test]
fn a_process_that_borrows_runs_in_a_tokio_task_with_the_configuration_of_production() {
    let simulation = Simulation::new("processes")
        .runs(2)
        .keyspace("a")
        .keyspace("b");
    simulation.faults(Faults::none()).run(async |sim| {
        let mut config = tikv::Config::default();
        config.keyspace = Some("b".into());
        config.txn.max_entry_bytes = 100;
        let configured = sim.with_client_config(config);
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(async move {
            let process = configured.process("writer", async |client| {
                configured.sleep(SECOND).await;
                let refused = client.put("large", vec![0; 200]).await.unwrap_err();
                assert_eq!(refused.kind(), tikv::ErrorKind::TooLarge);
                client.put("k", "v").await
            });
            process.await
        });
        tasks.join_next().await.unwrap().unwrap()?;
        assert_eq!(sim.cluster().in_keyspace("b").get("k"), Some("v".into()));
        // The original handle keeps its options.
        sim.client().await?.put("large", vec![0; 200]).await?;
        Ok(())
    });
}
