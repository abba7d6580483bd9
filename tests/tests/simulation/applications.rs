//! Applications as users write them, in `simulate`: with tokio's tasks and timers, their own error
//! types, and timeouts.

use std::num::NonZeroU32;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use tikv::{Result, TransactionClient};
use tikv_mock::sim::FailureKind;
use tikv_mock::{Fault, Faults, Sim, Simulation};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, interval, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

async fn put(client: &TransactionClient, key: &str) -> Result<()> {
    client.transact(async |txn| txn.put(key, "v").await).await
}

/// The message of a test that has to fail.
pub(crate) fn failure(body: impl AsyncFn(Sim) -> Result<()> + Sync) -> String {
    let test = || Simulation::new("name").runs(30).run(body);
    let panic = catch_unwind(AssertUnwindSafe(test)).unwrap_err();
    *panic.downcast().unwrap()
}

/// Two writers, which a periodic task feeds through a channel. Returns the successful writes.
async fn pipeline(client: TransactionClient) -> u64 {
    let (jobs, queue) = mpsc::channel::<u64>(2);
    let queue = Arc::new(tokio::sync::Mutex::new(queue));
    let writers = [(); 2].map(|()| {
        let (client, queue) = (client.clone(), queue.clone());
        tokio::spawn(async move {
            let mut written = 0;
            loop {
                let Some(job) = queue.lock().await.recv().await else {
                    return written;
                };
                let put = timeout(SECOND, put(&client, ["a", "b"][job as usize % 2])).await;
                written += u64::from(matches!(put, Ok(Ok(()))));
            }
        })
    });
    let mut ticks = interval(Duration::from_millis(150));
    for job in 0..8 {
        ticks.tick().await;
        jobs.send(job).await.unwrap();
    }
    drop(jobs);
    let [first, second] = writers;
    first.await.unwrap() + second.await.unwrap()
}

#[test]
fn timers_of_tokio_and_of_the_simulator_expire_in_order() {
    Simulation::seed(1).run(async |sim| {
        let (started, (done, mut order)) = (Instant::now(), mpsc::unbounded_channel());
        for hours in [4, 1, 3, 2] {
            let (sim, done) = (sim.clone(), done.clone());
            tokio::spawn(async move {
                match hours % 2 {
                    0 => sleep(HOUR * hours).await,
                    _ => sim.sleep(HOUR * hours).await,
                }
                done.send((sim.now().as_millis(), started.elapsed()))
            });
        }
        for hours in 1..=4 {
            let time = HOUR * hours;
            assert_eq!(order.recv().await, Some((time.as_millis() as u64, time)));
        }
        Ok(())
    });
}

#[test]
fn a_call_of_a_tokio_task_takes_its_time_on_the_network() {
    Simulation::seed(1).run(async |sim| {
        let client = sim.client().await?;
        // The executor sleeps meanwhile, and has to notice the call.
        let call = tokio::spawn(async move {
            sleep(Duration::from_millis(12_345)).await;
            let started = Instant::now();
            timeout(HOUR, put(&client, "k")).await.unwrap().unwrap();
            started.elapsed()
        });
        let (took, latency) = (call.await?, sim.config().latency);
        assert!(
            took + Duration::from_millis(1) >= latency.min * 4,
            "{took:?}"
        );
        assert!(took <= latency.max * 20, "{took:?}");
        Ok(())
    });
}

#[test]
fn a_blocking_task_takes_no_virtual_time() {
    Simulation::seed(1).run(async |sim| {
        let sum = tokio::task::spawn_blocking(|| (0..100_000u64).sum::<u64>());
        assert_eq!(timeout(SECOND, sum).await??, 4_999_950_000);
        assert_eq!(sim.now().as_millis(), 0);
        Ok(())
    });
}

#[test]
fn the_same_seed_repeats_a_run_with_tokio_tasks() {
    let mut written = 0;
    for seed in 0..6 {
        let [first, second] = [(); 2].map(|()| {
            let run = Simulation::seed(seed).faults(Faults::all());
            run.start_without_faults().run(async |sim| {
                let client = sim.client().await?;
                sim.start_faults();
                written += pipeline(client).await;
                Ok(())
            })
        });
        assert_eq!(first, second);
    }
    assert!(written > 0);
}

/// A dependency may enable the feature, which must not change what a seed does.
#[test]
fn a_run_that_does_not_use_tokio_is_the_same_without_it() {
    let other_runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    for seed in 0..6 {
        let run = || {
            let run = Simulation::seed(seed).faults(Faults::all());
            run.start_without_faults().run(async |sim| {
                let client = sim.client().await?;
                sim.race(4, async |_| put(&client, "k").await).await;
                Ok(())
            })
        };
        assert_eq!(run(), other_runtime.block_on(async { run() }));
    }
}

#[test]
fn a_failure_with_tokio_tasks_is_reduced() {
    let text = failure(async |sim| {
        let client = sim.client().await?;
        sim.start_faults();
        assert_eq!(pipeline(client).await, 8, "a write failed");
        Ok(())
    });
    assert!(text.contains("a write failed"), "{text}");
    let (_, command) = text.split_once("TIKV_SIM_SEED=").unwrap();
    assert!(command.contains('/'), "{text}");
    assert!(command.ends_with("cargo test name"), "{text}");
}

#[test]
fn a_failure_that_depends_on_select_repeats_or_says_what_to_set() {
    let text = failure(async |sim| {
        sim.start_faults();
        // So many choices that no two runs are equal by chance.
        for _ in 0..8 {
            let millis = tokio::select! { () = async {} => 1, () = async {} => 2 };
            sim.sleep(Duration::from_millis(millis)).await;
        }
        panic!("planted");
    });
    assert!(text.contains("planted"), "{text}");
    let asks = text.contains("does not repeat") && text.contains("--cfg tokio_unstable");
    assert_eq!(asks, !cfg!(tokio_unstable), "{text}");
}

#[test]
fn a_failure_that_depends_on_an_earlier_run_says_so() {
    let runs = AtomicU64::new(0);
    let text = failure(async |sim| {
        sim.sleep(SECOND * runs.fetch_add(1, Ordering::Relaxed) as u32)
            .await;
        panic!("planted");
    });
    assert!(text.contains("does not repeat"), "{text}");
}

#[test]
fn a_panic_in_a_detached_task_fails_the_run() {
    for task in ["spawned", "blocking", "local"] {
        let run = Simulation::seed(1).try_run(async |sim| {
            let local = tokio::task::LocalSet::new();
            let plant = || panic!("planted");
            let _detached: tokio::task::JoinHandle<()> = match task {
                "spawned" => tokio::spawn(async move { plant() }),
                "blocking" => tokio::task::spawn_blocking(plant),
                _ => local.spawn_local(async move { plant() }),
            };
            sim.sleep(SECOND).await;
            local.await;
            Ok(())
        });
        let kind = run.expect_err(task).kind;
        assert_eq!(kind, FailureKind::Panic("planted".into()));
    }
}

#[test]
fn the_body_has_no_task_budget() {
    Simulation::seed(1).run(async |_| {
        let (sender, mut queue) = mpsc::unbounded_channel();
        (0..300).for_each(|n| sender.send(n).unwrap());
        let ready = std::iter::from_fn(|| queue.recv().now_or_never());
        assert_eq!(ready.count(), 300);
        Ok(())
    });
}

#[test]
fn a_stuck_application_fails_the_run() {
    for (has_periodic_task, kind) in [(false, FailureKind::Deadlock), (true, FailureKind::Timeout)]
    {
        let run = Simulation::seed(1).start_without_faults();
        let run = run.try_run(async |_| {
            let (_sender, never) = oneshot::channel::<()>();
            if has_periodic_task {
                tokio::spawn(async {
                    loop {
                        sleep(HOUR).await;
                    }
                });
            }
            Ok(never.await?)
        });
        assert_eq!(run.unwrap_err().kind, kind);
    }
}

#[test]
fn a_socket_fails_the_run_with_advice() {
    let run = Simulation::seed(1).try_run(async |_| {
        tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        Ok(())
    });
    let text = run.unwrap_err().to_string();
    assert!(text.contains("take clients from `sim.client()`"), "{text}");
}

#[test]
fn tasks_end_with_the_body_and_their_locks_are_resolved() {
    let test = Simulation::new("tasks_end_with_the_body_and_their_locks_are_resolved");
    test.runs(8).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("held", "v").await?;
        let holder = tokio::spawn(async move {
            let _held = txn;
            loop {
                let _ = put(&client, "k").await;
                sleep(SECOND / 4).await;
            }
        });
        // It would panic if it outlived the task.
        sim.spawn(async { holder.await.unwrap() });
        sim.start_faults();
        sleep(SECOND).await;
        Ok(())
    });
}

#[test]
fn a_call_that_hangs_in_a_tokio_task_fails_the_run() {
    let run = Simulation::seed(1).try_run(async |sim| {
        let client = sim.client().await?.with_backoff_weight(NonZeroU32::MAX);
        sim.stop_faults().await;
        let _outage = sim.cluster().stop_leader_of("k");
        tokio::spawn(async move { client.snapshot().await?.get("k").await }).await??;
        Ok(())
    });
    let failure = run.unwrap_err();
    assert_eq!(failure.kind, FailureKind::Timeout, "{failure}");
    assert!(failure.at.as_millis() < 300_000, "{failure}");
}

#[tokio::test]
async fn an_async_test_may_simulate() {
    let text = failure(async |sim| {
        let task = tokio::spawn(async { Sim::current().map(|sim| sim.config().seed) });
        assert_eq!(task.await.unwrap(), Some(sim.config().seed));
        sleep(HOUR).await;
        panic!("planted");
    });
    assert!(text.contains("planted\n  at 3600000 ms"), "{text}");
    assert!(Sim::current().is_none());
}

#[test]
fn a_body_returns_its_own_error() {
    #[derive(Debug, thiserror::Error)]
    enum ShopError {
        #[error(transparent)]
        Tikv(#[from] tikv::Error),
        #[error("sold out")]
        SoldOut,
    }
    let test = || {
        tikv_mock::simulate_with_error("name", async |sim| {
            sim.client().await?;
            Err(ShopError::SoldOut)
        });
    };
    let text: Box<String> = catch_unwind(test).unwrap_err().downcast().unwrap();
    assert!(text.contains("the application failed: sold out"), "{text}");
}

#[test]
fn stop_faults_resolves_the_locks_of_a_crashed_client() {
    let test = Simulation::new("stop_faults_resolves_the_locks_of_a_crashed_client");
    test.runs(3).run(async |sim| {
        let (driver, keys) = (sim.driver(), ["a", "b", "c"]);
        let crashed = sim.client_on(&driver).await?.begin_pessimistic().await?;
        crashed.lock_keys(keys).await?;
        driver.crash();
        let client = sim.client().await?.with_timeout(SECOND);
        sim.start_faults();
        sim.stop_faults().await;
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(keys).await?;
        txn.rollback().await
    });
}

#[test]
fn stop_faults_waits_for_a_write_that_arrives_after_its_timeout() {
    let test = Simulation::new("stop_faults_waits_for_a_write_that_arrives_after_its_timeout");
    let test = test.runs(12).faults(Faults::none().with(Fault::Delay));
    let [after_stop, after_sleep] = [true, false].map(|stops| {
        let arrived = AtomicU64::new(0);
        test.clone().run(async |sim| {
            let raw = sim.raw_client().await?.with_timeout(SECOND / 4);
            sim.start_faults();
            for key in (0..30).map(|n| format!("k{n}")) {
                if raw.put(&key, "late").await.is_err() {
                    match stops {
                        true => sim.stop_faults().await,
                        false => sim.sleep(SECOND * 120).await,
                    }
                    let is_written = sim.raw_client().await?.get(&key).await?.is_some();
                    arrived.fetch_or(
                        u64::from(is_written) << sim.config().seed,
                        Ordering::Relaxed,
                    );
                    break;
                }
            }
            Ok(())
        });
        arrived.into_inner()
    });
    assert_ne!(after_sleep, 0);
    assert_eq!(after_stop, after_sleep);
}
