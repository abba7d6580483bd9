//! Raw clients that repeat each call until it succeeds, under faults that start with the run.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use tikv_core::{Key, RawClient, Value};
use tikv_mock::check::Violation;
use tikv_mock::sim::{
    Coverage, CoveragePoint, Failure, Faults, Report, Sim, SimDriver, Simulation,
};

use super::run_each;

async fn connect(sim: &Sim, driver: &SimDriver) -> RawClient {
    loop {
        if let Ok(raw) = sim.raw_client_on(driver).await {
            return raw;
        }
    }
}

async fn put(raw: &RawClient, key: Key, value: Value) {
    while raw.put(key.clone(), value.clone()).await.is_err() {}
}

async fn get(raw: &RawClient, key: Key) -> Option<Value> {
    loop {
        if let Ok(value) = raw.get(key.clone()).await {
            return value.map(Value::from);
        }
    }
}

/// Makes the calls of one client, and records them.
async fn read_and_write(sim: Sim, client: u32) {
    let mut rng = sim.rng(&format!("client {client}"));
    let raw = connect(&sim, &sim.driver()).await;
    for n in 0..30 {
        let key = Key::from(format!("k{}", rng.below(5)));
        let invoked = sim.now();
        if rng.bool() {
            let value = Value::from(format!("{client}.{n}"));
            let write = put(&raw, key.clone(), value.clone());
            let id = sim
                .history()
                .lock()
                .raw_write(client, invoked, key, Some(value));
            if sim.maybe_cancel(write).await.is_some() {
                sim.history().lock().raw_write_ok(id, sim.now());
            }
        } else if let Some(value) = sim.maybe_cancel(get(&raw, key.clone())).await {
            sim.history()
                .lock()
                .raw_read(client, invoked, sim.now(), key, value);
        }
        sim.sleep(rng.duration(Duration::ZERO..=Duration::from_millis(40)))
            .await;
    }
}

/// Clients that read and write a few raw keys, with all checks at the end.
async fn registers(sim: Sim) -> Result<(), Violation> {
    let clients: Vec<_> = (0..4)
        .map(|client| sim.spawn(read_and_write(sim.clone(), client)))
        .collect();
    for client in clients {
        client.await;
    }
    sim.check().raw_calls()
}

fn run(seed: u64) -> Result<Report, Box<Failure>> {
    let keys = (0..5).map(|n| format!("k{n}").into());
    Simulation::seed(seed)
        .faults(Faults::all())
        .split_keys(keys)
        .try_run(registers)
}

fn run_all(seeds: Range<u64>) -> Coverage {
    run_each(seeds, run).unwrap_or_else(|failure| panic!("{failure}"))
}

/// Makes the run of each seed twice. The seeds must include 1 and 2.
fn run_twice(seeds: Range<u64>) {
    let mut digests = BTreeMap::new();
    for seed in seeds {
        let report = run(seed).unwrap();
        assert_eq!(report, run(seed).unwrap());
        digests.insert(seed, report.digest);
    }
    assert_ne!(digests[&1], digests[&2]);
}

pub(super) fn registers_hold_under_every_fault() {
    let coverage = run_all(0..100);
    // Only states that raw requests can reach.
    for point in [
        CoveragePoint::ReplyLost,
        CoveragePoint::NeverSent,
        CoveragePoint::EpochNotMatch,
        CoveragePoint::StoreRestarted,
    ] {
        assert!(coverage.has(point), "never reached: {point}");
    }
}

pub(super) fn one_seed_is_one_run_of_registers() {
    run_twice(0..10);
}

#[cfg(test)]
mod tests {
    use tikv_mock::sim::Fault;

    use super::*;

    #[test]
    fn registers_hold_under_every_fault() {
        run_all(3..6);
    }

    #[test]
    fn one_seed_is_one_run() {
        run_twice(1..3);
    }

    #[test]
    fn only_allowed_faults_happen() {
        for seed in 0..20 {
            let only = Faults::none().with(Fault::Split);
            let report = Simulation::seed(seed).faults(only).run(registers);
            assert!(!report.coverage.has(CoveragePoint::ReplyLost));
            assert!(!report.coverage.has(CoveragePoint::LeaderMoved));
        }
    }
}
