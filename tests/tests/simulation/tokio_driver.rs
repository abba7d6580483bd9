//! The workloads through `TokioDriver` and gRPC, on a simulated network in virtual time.
//!
//! The slow tests must also find the planted bugs `stream-panic-not-reported`, `silent-stream-kept`
//! and `ignore-open-connections`. `tikv_mock::real_driver` describes the faults of connections, and the
//! check that a driver recovers from them.
//!
//! These variables change what `workloads_survive_every_fault` runs. `just sim-driver` sets them.
//!
//! | variable | value |
//! |---|---|
//! | `TIKV_DRIVER_SEEDS` | a range such as `0..1000`, or one seed, whose events are printed |
//! | `TIKV_DRIVER_WORKLOADS` | names separated by commas, or `all` |

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Once;
use std::time::Duration;
use std::{env, io, panic};

use futures_util::FutureExt;
use tikv::driver::TokioDriver;
use tikv::{Config, Connector};
use tikv_mock::real_driver::{self, Dialer, RealDriver};
use tikv_mock::sim::{Failure, FailureKind, Report, RunLimits, SeededRun, SimConfig};
use tikv_mock::workload::Workload;
use tikv_tests::planted_bugs::Mistake;
use tikv_tests::searches::run_each;

/// The seeds of the slow tests. They are short, because gRPC is slow without optimization. Later
/// seeds have full size.
const SEEDS: Range<u64> = 0..100;
/// The seeds of every test run.
const SAMPLE: Range<u64> = 0..4;
/// Half of these runs have ten minutes in which new connections fail.
const SIDE_EFFECT_SEEDS: u64 = 16;
const SLOW_WORK_SEEDS: u64 = 30;
const WORKLOADS: [Workload; 2] = [Workload::Bank, Workload::RawRegister];

/// With several connections, the driver routes around a silent stream, so its calls succeed even
/// if it never replaces that stream. Odd seeds therefore use one connection.
fn driver_of(seed: u64) -> fn(Dialer) -> RealDriver {
    if seed.is_multiple_of(2) {
        return |dialer| new_driver(dialer, Config::default());
    }
    |dialer| {
        let mut config = Config::default();
        config.grpc.connections = 1;
        new_driver(dialer, config)
    }
}

fn new_driver(dialer: Dialer, config: Config) -> RealDriver {
    let connector = Connector::new(move |to| dialer.connect(to.address(), Some(to.user_timeout())));
    let driver = TokioDriver::new(&config.with_connector(connector)).unwrap();
    // The first poll closes it.
    RealDriver::new(driver.clone(), move || {
        driver.close().now_or_never();
    })
}

fn simulation(workload: Workload, seed: u64) -> SeededRun {
    let mut run = workload.simulation(seed, &RunLimits::default());
    if SEEDS.contains(&seed) {
        run = run.configure(|config| {
            (config.clients_max, config.operations_max) = (Some(2), Some(5));
            config.fault_duration = config.fault_duration.min(Duration::from_secs(4));
        });
    }
    run.replay_command(format!("just sim-driver {seed} {workload}"))
}

/// Runs a seed, after `adjust` has changed its settings.
fn try_run(
    workload: Workload,
    seed: u64,
    adjust: impl FnOnce(SeededRun) -> SeededRun,
) -> Result<Report, Box<Failure>> {
    let run = adjust(simulation(workload, seed));
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    real_driver::try_run(workload, run, runtime, driver_of(seed))
}

/// Returns the result of `run`, and the messages of all panics on this thread, including those that tokio or the driver
/// has caught.
fn collect_panics<T>(run: impl FnOnce() -> T) -> (T, Vec<String>) {
    thread_local!(static PANICS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            PANICS.with_borrow_mut(|panics| match panics {
                Some(panics) => panics.push(panic.to_string()),
                None => print(panic),
            });
        }));
    });
    PANICS.set(Some(Vec::new()));
    (run(), PANICS.take().unwrap_or_default())
}

#[test]
fn workloads_survive_every_fault() {
    let number = |text: &str| text.parse::<u64>().expect("a seed is a number");
    let seeds = env::var("TIKV_DRIVER_SEEDS").map_or(SAMPLE, |text| match text.split_once("..") {
        Some((start, end)) => number(start)..number(end),
        None => number(&text)..number(&text) + 1,
    });
    let workloads = match env::var("TIKV_DRIVER_WORKLOADS").as_deref() {
        Ok("all") => Workload::ALL.to_vec(),
        Ok(names) => names.split(',').map(|it| it.parse().unwrap()).collect(),
        Err(_) => WORKLOADS.to_vec(),
    };
    survive(seeds, &workloads);
}

#[test]
fn feeds_survive_every_fault_and_catch_up() {
    // Two of these seeds have a long downtime.
    survive(20..26, &[Workload::Feed]);
}

#[test]
fn checks_of_health_do_no_harm() {
    survive(0..SIDE_EFFECT_SEEDS, &[Workload::SideEffects]);
}

#[test]
fn slow_work_makes_progress() {
    survive(0..SLOW_WORK_SEEDS, &[Workload::SlowWork]);
}

fn survive(seeds: Range<u64>, workloads: &[Workload]) {
    let mut failures = Vec::new();
    for &workload in workloads {
        let run = |seed| {
            let log = |run: SeededRun| match seeds.end - seeds.start {
                1 => run.event_log(io::stderr()),
                _ => run,
            };
            match collect_panics(|| try_run(workload, seed, log)) {
                (Ok(report), panics) if panics.is_empty() => Ok(report),
                (Ok(_), panics) => Err(format!("seed {seed}: {}", panics[0])),
                (Err(failure), _) => Err(failure.to_string()),
            }
        };
        if let Err(failure) = run_each(seeds.clone(), run) {
            failures.push(format!("{workload}: {failure}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn one_seed_is_one_run() {
    for workload in WORKLOADS {
        let run = |seed| try_run(workload, seed, |run| run).unwrap();
        let reports = [3, 4].map(run);
        assert_eq!(reports, [3, 4].map(run), "{workload}");
        assert_ne!(reports[0].digest, reports[1].digest, "{workload}");
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: `just slow` runs it"]
    fn every_short_seed_is_survived() {
        survive(SEEDS, &WORKLOADS);
    }

    #[test]
    #[ignore = "slow: `just slow` runs it"]
    fn every_mistake_of_the_driver_is_found() {
        for mistake in Mistake::of_driver() {
            let workloads = match mistake.name() {
                "ignore-open-connections" => &[Workload::SideEffects][..],
                _ => &WORKLOADS,
            };
            for &workload in workloads {
                // A client that hangs is found at this limit.
                let limit = |config: &mut SimConfig| config.time_limit = Duration::from_secs(600);
                let run = |seed| try_run(workload, seed, |run| run.configure(limit));
                let search = || SEEDS.into_iter().find_map(|seed| run(seed).err());
                let (failure, _) = collect_panics(|| Mistake::with(Some(mistake), search));
                let failure =
                    failure.unwrap_or_else(|| panic!("{workload} does not find {mistake}"));
                println!("{mistake}, {workload}: {failure}");
                run(failure.report.config.seed).expect("the seed passes without the mistake");
                assert!(!matches!(failure.kind, FailureKind::Panic(_)), "{failure}");
            }
        }
    }
}
