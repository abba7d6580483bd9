//! Whole runs in the simulator: every workload over many seeds with every fault on, the states
//! that such a set must have reached, and the proof that the checks find real mistakes.

#[path = "simulation/tokio_driver.rs"]
mod tokio_driver;

use std::ops::Range;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use tikv_mock::sim::{self, Coverage, CoveragePoint, Failure, FailureKind, Report, RunLimits};
use tikv_mock::workload::Workload;
use tikv_mock::{Simulation, Transaction};
use tikv_tests::planted_bugs::{self, Mistake, Row};

/// Enough to reach every state that is not rare.
const SEEDS: Range<u64> = 0..200;

fn run(workload: Workload, seed: u64) -> Result<Report, Box<Failure>> {
    workload.run(seed, &RunLimits::default())
}

fn run_all(workload: Workload, seeds: Range<u64>) -> Result<Coverage, Box<Failure>> {
    run_each(seeds, |seed| run(workload, seed))
}

/// Runs every seed, on all processors, until one fails.
fn run_each<E: Send>(
    seeds: Range<u64>,
    run: impl Fn(u64) -> Result<Report, E> + Sync,
) -> Result<Coverage, E> {
    let next = AtomicU64::new(seeds.start);
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        let worker = || {
            let mut coverage = Coverage::default();
            loop {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed >= seeds.end {
                    return Ok(coverage);
                }
                match run(seed) {
                    Ok(report) => coverage = coverage.union(report.coverage),
                    Err(failure) => {
                        next.store(seeds.end, Ordering::Relaxed);
                        return Err(failure);
                    }
                }
            }
        };
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(worker)).collect();
        workers
            .into_iter()
            .map(|worker| worker.join().expect("a run catches its own panics"))
            .try_fold(
                Coverage::default(),
                |all, coverage| Ok(all.union(coverage?)),
            )
    })
}

/// The coverage points that were not reached and are not rare.
fn missing(coverage: Coverage) -> Vec<CoveragePoint> {
    coverage.unhit().filter(|point| !point.is_rare()).collect()
}

#[test]
fn every_state_is_reached_under_every_fault() {
    let run_all = |workload, seeds| {
        run_all(workload, seeds).unwrap_or_else(|failure| panic!("{workload}: {failure}"))
    };
    let coverage = run_all(Workload::Bank, SEEDS);
    // Only who locks before the commit waits for locks.
    let coverage = coverage.union(run_all(Workload::Queues, 0..60));
    assert_eq!(missing(coverage), [], "never reached");
}

#[test]
fn every_workload_survives_every_fault() {
    let mut coverage = Coverage::default();
    for &workload in Workload::ALL {
        let reached = run_all(workload, 0..50);
        coverage =
            coverage.union(reached.unwrap_or_else(|failure| panic!("{workload}: {failure}")));
    }
    for point in [
        CoveragePoint::StoreUpgraded,
        CoveragePoint::PdUpgraded,
        CoveragePoint::FeatureRefused,
        CoveragePoint::LateBarrierRefused,
        CoveragePoint::TidbCollected,
    ] {
        assert!(coverage.has(point), "never reached: {point}");
    }
}

#[test]
fn a_simulation_is_on_master_unless_it_asks_for_a_version() {
    let test = Simulation::new("a_simulation_is_on_master_unless_it_asks_for_a_version").runs(3);
    for (test, version) in [
        (test.clone(), "master"),
        (test.server_version("8.5.0"), "8.5.0"),
    ] {
        test.run(async |sim| {
            let found = sim.with_cluster(|cluster, _| {
                [cluster.store_version(1), cluster.pd().member_version(0)]
            });
            assert_eq!(found.map(|found| found.to_string()), [version; 2]);
            let client = sim.client().await?;
            let write = async |txn: Transaction| txn.put("k", "v").await;
            sim.race(2, async |_| client.transact(write).await).await;
            Ok(())
        });
    }
}

#[test]
fn write_skew_is_seen_where_it_is_allowed() {
    let coverage =
        run_all(Workload::WriteSkew, 0..100).unwrap_or_else(|failure| panic!("{failure}"));
    assert!(coverage.has(CoveragePoint::WriteSkew));
}

#[test]
fn one_seed_is_one_run() {
    for &workload in Workload::ALL {
        for seed in [3, 4, 5] {
            let (first, second) = (run(workload, seed).unwrap(), run(workload, seed).unwrap());
            assert_eq!(first, second, "{workload} {seed}");
        }
        let (one, other) = (run(workload, 3).unwrap(), run(workload, 4).unwrap());
        assert_ne!(
            one.digest, other.digest,
            "two seeds of {workload} are one run"
        );
    }
}

#[test]
fn one_seed_is_one_run_in_every_process() {
    let run = || {
        let sim = Command::new(env!("CARGO_BIN_EXE_sim"))
            .args(["--seeds", "0..10", "--workload", "mixed", "--jobs", "1"])
            .output()
            .expect("the simulator can be run");
        let told = String::from_utf8_lossy(&sim.stdout).into_owned();
        // The last line says how long it took.
        let seeds = told.lines().filter(|line| line.starts_with("seed "));
        seeds.map(str::to_owned).collect::<Vec<String>>()
    };
    let seeds = run();
    assert_eq!(seeds.len(), 10);
    assert_eq!(seeds, run());
}

#[test]
fn clients_are_checked_without_being_asked() {
    for (name, rule) in [
        ("store-loses-commits", "lost commit"),
        ("store-reads-stale-snapshot", "inconsistent snapshot"),
        ("store-ignores-conflicts", "lost update"),
    ] {
        let bug = mistake(name);
        let add_one = async |txn: Transaction| {
            let count = txn.get("count").await?.map_or(0, |count| count.len());
            txn.put("count", vec![b'x'; count + 1]).await
        };
        let run = |seed| {
            Simulation::seed(seed).try_run(async |sim| {
                let client = sim.client().await?;
                for _ in 0..5 {
                    sim.race(4, async |_| client.transact(add_one).await).await;
                }
                sim.stop_faults().await;
                sim.check().clients()
            })
        };
        let failure = (0..50).find_map(|seed| Mistake::with(Some(bug), || run(seed)).err());
        let found = failure.expect(name).kind.rule();
        assert_eq!(found, rule, "{name}");
    }
}

fn mistake(name: &str) -> Mistake {
    let named = Mistake::all().find(|mistake| mistake.name() == name);
    named.unwrap_or_else(|| panic!("no planted bug is called {name}"))
}

/// What the book says of a mistake.
fn row(name: &str) -> Row {
    let rows = planted_bugs::table().expect("the table can be read");
    let row = rows.into_iter().find(|row| row.name == name);
    row.unwrap_or_else(|| panic!("{name} is not in the table"))
}

#[test]
fn a_failing_run_is_made_smaller() {
    let name = "repeat-swaps";
    let mistake = mistake(name);
    let Row { workload, seed, .. } = row(name);
    let try_run = |limits: &RunLimits| {
        let run = workload.simulation_on(mistake.server_version(), seed, limits);
        Mistake::with(Some(mistake), || workload.try_run(run)).err()
    };
    let failure = try_run(&RunLimits::default()).expect("the mistake is found");
    let struck = failure.fault_events.len();
    let shrunk = sim::shrink(RunLimits::default(), failure, try_run);
    let small = &shrunk.failure;
    assert!(
        small.fault_events.len() <= 5 && small.fault_events.len() < struck,
        "{small}"
    );
    assert!(small.report.stats.rpcs < 1_000, "{small}");
    let replayed = try_run(&shrunk.limits).expect("it still fails");
    assert_eq!(replayed.to_string(), small.to_string());
    assert!(replayed.to_string().contains(&shrunk.limits.to_string()));
}

#[test]
fn every_mistake_is_found_by_the_run_that_the_book_names() {
    for mistake in Mistake::all() {
        let name = mistake.name();
        let row = row(name);
        let Some(found) = mistake.try_run(row.workload, row.seed) else {
            panic!(
                "seed {} does not find {name}; `sim --mutate all` finds one",
                row.seed
            );
        };
        assert_eq!(Row::of(mistake, &found), row, "{}", found.failure);
        // A mistake must be seen by what it does to a caller, and not by a crash of the simulator.
        assert!(
            !matches!(found.failure.kind, FailureKind::Panic(_)),
            "{name}: {}",
            found.failure
        );
    }
}
