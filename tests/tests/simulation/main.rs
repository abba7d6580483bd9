//! The simulator as a tool: server versions, determinism across processes, and the checks that
//! every run gets. The long searches are in `tikv_tests::searches`.

mod applications;
mod election;
mod false_alarms;
mod processes;
mod reports;
mod tokio_driver;

use std::process::{Command, Output};

use tikv_mock::{Simulation, Transaction};
use tikv_tests::planted_bugs::Mistake;

/// Runs the program `sim`.
fn sim(arguments: &[&str]) -> Output {
    let output = Command::new(env!("CARGO_BIN_EXE_sim"))
        .args(arguments)
        .output();
    output.expect("the simulator can be run")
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

/// `.ci/run simulation` compares more seeds.
#[test]
fn one_seed_is_one_run_in_every_process() {
    let run = || {
        let sim = sim(&["--seeds", "0..2", "--workload", "mixed", "--jobs", "1"]);
        let told = String::from_utf8_lossy(&sim.stdout).into_owned();
        // The last line says how long it took.
        let seeds = told.lines().filter(|line| line.starts_with("seed "));
        seeds.map(str::to_owned).collect::<Vec<String>>()
    };
    let seeds = run();
    assert_eq!(seeds.len(), 2);
    assert_eq!(seeds, run());
}

#[test]
fn a_search_is_selected_by_its_name() {
    let unknown = sim(&["--search", "nothing"]);
    assert_eq!(unknown.status.code(), Some(2));
    let names = String::from_utf8_lossy(&unknown.stderr);
    assert!(names.contains("one_seed_is_one_run"), "{names}");
}

#[test]
#[cfg_attr(
    not(any(debug_assertions, feature = "mutations")),
    ignore = "needs the feature `mutations`"
)]
fn the_default_client_checks_find_planted_store_bugs() {
    for (name, rule) in [
        ("store-loses-commits", "lost commit"),
        ("store-reads-stale-snapshot", "inconsistent snapshot"),
        ("store-ignores-conflicts", "lost update"),
    ] {
        let bug: Mistake = name.parse().unwrap();
        let add_one = async |txn: Transaction| {
            let count = txn.get("count").await?.map_or(0, |count| count.len());
            txn.put("count", vec![b'x'; count + 1]).await
        };
        let run = |seed| {
            Simulation::seed(seed).try_run(async |sim| {
                // The calls of one client would take turns, and send no conflicting commits.
                let clients = [sim.client().await?, sim.client().await?];
                for _ in 0..5 {
                    sim.race(4, async |index| clients[index % 2].transact(add_one).await)
                        .await;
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
