//! Tests of the simulator itself.

mod abrupt_gc;
mod raw_client;
mod timing;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tikv_core::KeyRange;
use tikv_core::driver::{Driver, Io, Why};

use self::raw_client::RawTestClient;
use crate::check::Violation;
use crate::history::Outcome;
use crate::sim::{FailureKind, Fault, Faults, RunLimits, Sim, SimConfig, Simulation};

#[test]
fn checks_fail_if_nothing_was_recorded() {
    Simulation::seed(1).run(async |sim| {
        let client = sim.client_on(&sim.driver()).await?;
        client.transact(async |txn| txn.put("k", "1").await).await?;
        let check = sim.check();
        for result in [
            check.clients(),
            check.transactions(),
            check.snapshot_isolation(),
            check.raw_calls(),
            check.constant_total(&KeyRange::all(), 1),
        ] {
            let violation = result.expect_err("there is nothing to check");
            assert_eq!(violation.rule, "nothing to check");
        }
        Ok(())
    });
}

#[test]
fn clients_of_a_simulation_are_recorded() {
    Simulation::seed(1).run(async |sim| {
        let client = sim.client().await?;
        client.transact(async |txn| txn.put("k", "1").await).await?;
        assert!(client.snapshot().await?.get("k").await?.is_some());
        let history = sim.history().lock().clone();
        let [written, read] = &history.transactions[..] else {
            panic!("{history:?}");
        };
        assert_eq!(written.writes, [("k".into(), Some("1".into()))]);
        assert!(matches!(written.outcome, Outcome::Committed(_)));
        assert_eq!(read.reads[0].rows, [("k".into(), "1".into())]);
        sim.check().clients()
    });
}

#[test]
fn time_is_virtual() {
    let started = std::time::Instant::now();
    let report = Simulation::seed(1).run(async |sim| {
        let nap = sim.spawn({
            let sim = sim.clone();
            async move { sim.sleep(Duration::from_secs(7_200)).await }
        });
        sim.sleep(Duration::from_secs(3_600)).await;
        nap.await;
        assert_eq!(sim.now().as_millis(), 7_200_000);
        Ok(())
    });
    assert_eq!(report.virtual_ms, 7_200_000);
    assert!(started.elapsed() < Duration::from_secs(60));
}

#[test]
fn with_cluster_passes_the_current_virtual_time() {
    Simulation::seed(1).run(async |sim| {
        sim.sleep(Duration::from_secs(3_600)).await;
        let begun = sim.client().await?.begin().await?.start_timestamp();
        let now_ms = sim.with_cluster(|_, now_ms| now_ms);
        assert!(now_ms - begun.physical_ms() < 1_000, "{now_ms} and {begun}");
        Ok(())
    });
}

fn failure_of<F>(body: F) -> FailureKind
where
    F: AsyncFnOnce(Sim) -> Result<(), Violation>,
{
    Simulation::seed(3).try_run(body).unwrap_err().kind
}

#[test]
fn pending_calls_fail_the_run() {
    let stuck = failure_of(async |sim| {
        std::future::pending::<()>().await;
        drop(sim);
        Ok(())
    });
    assert_eq!(stuck, FailureKind::Deadlock);
    let a_call = failure_of(async |sim| {
        let driver: Arc<dyn Driver> = Arc::new(sim.driver());
        let io = Io::new(&driver, "call");
        loop {
            let later = io.now() + Duration::from_secs(1);
            io.sleep_until(later, Why::Readiness).await;
        }
    });
    assert_eq!(a_call, FailureKind::Timeout);
    let the_application = failure_of(async |sim| {
        loop {
            sim.sleep(Duration::from_secs(10)).await;
        }
    });
    assert_eq!(the_application, FailureKind::Timeout);
    let spins = failure_of(async |_| {
        std::future::poll_fn::<(), _>(|cx| {
            cx.waker().wake_by_ref();
            std::task::Poll::Pending
        })
        .await;
        Ok(())
    });
    assert_eq!(spins, FailureKind::Livelock);
}

#[test]
fn panic_reports_the_replay_command() {
    let panicked = failure_of(async |_| panic!("at the {}th", 3));
    assert_eq!(panicked, FailureKind::Panic("at the 3th".into()));
    let failure = Simulation::seed(5)
        .faults(Faults::all())
        .replay_command("just replay 5")
        .try_run(async |_| Err(Violation::new("rule", "broken")))
        .unwrap_err();
    let text = failure.to_string();
    for part in [
        "seed 5: rule: broken",
        "stores",
        "latency",
        "replay: just replay 5",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn builder_calls_do_not_undo_each_other() {
    let change = |config: &mut SimConfig| config.stores = 9;
    let limits = RunLimits {
        clients: Some(2),
        ..RunLimits::default()
    };
    let faults = Faults::none().with(Fault::Split).with(Fault::LinkPartition);
    let seed = Simulation::seed(6);
    let config = seed
        .configure(change)
        .limits(&limits)
        .faults(faults)
        .config()
        .clone();
    assert_eq!((config.stores, config.clients_max), (9, Some(2)));
    assert_eq!(config.faults, SimConfig::of(6, faults).faults);
    let seed = Simulation::seed(6);
    let reversed = seed.faults(faults).limits(&limits).configure(change);
    assert_eq!(*reversed.config(), config);
}

#[test]
fn background_work_ends_with_its_client() {
    Simulation::seed(1).run(async |sim| {
        let ticks = Arc::new(AtomicU64::new(0));
        let driver: Arc<dyn Driver> = Arc::new(sim.driver());
        let counted = ticks.clone();
        Io::new(&driver, "parent").spawn("ticks", |io| async move {
            loop {
                let later = io.now() + Duration::from_millis(10);
                io.sleep_until(later, Why::Heartbeat).await;
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
        sim.sleep(Duration::from_millis(105)).await;
        assert_eq!(ticks.load(Ordering::Relaxed), 10);
        let clone = driver.clone();
        drop(driver);
        sim.sleep(Duration::from_millis(100)).await;
        assert_eq!(ticks.load(Ordering::Relaxed), 20);
        drop(clone);
        sim.sleep(Duration::from_millis(100)).await;
        assert_eq!(ticks.load(Ordering::Relaxed), 20);
        Ok(())
    });
}

#[test]
fn a_crashed_client_does_nothing_more() {
    Simulation::seed(1).run(async |sim| {
        let crashed = sim.driver();
        let plain = RawTestClient::new(&sim, &crashed).await;
        plain.put("k".into(), "1".into()).await;
        let late = plain.clone();
        crashed.spawn(Box::pin(
            async move { late.put("k".into(), "2".into()).await },
        ));
        crashed.crash();
        sim.sleep(Duration::from_secs(5)).await;
        let reader = RawTestClient::new(&sim, &sim.driver()).await;
        assert_eq!(reader.get("k".into()).await, Some("1".into()));
        Ok(())
    });
}

#[test]
fn a_call_can_be_dropped_at_any_await() {
    for polls in 0..6 {
        Simulation::seed(1).run(async |sim| {
            let plain = RawTestClient::new(&sim, &sim.driver()).await;
            let put = plain.put("k".into(), "1".into());
            let ended = sim.cancel_after(polls, put).await.is_some();
            // A put sends three requests.
            assert_eq!(ended, polls >= 3);
            Ok(())
        });
    }
}
