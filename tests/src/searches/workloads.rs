//! Every workload over many seeds with every fault on, and the states that these runs must reach.
//!
//! `one_seed_is_one_run` runs seeds twice and compares a digest of all events. It relies on these
//! controls:
//!
//! - Time is `Driver::now` and PD's timestamps, both from the virtual clock.
//! - Random choices come from `Driver::seed` in the client, and from named streams of the seed in
//!   the simulator. The generator is `oorandom`, whose output is stable.
//! - A run has one thread, and the seed picks the next task. Simultaneous events and waiters keep
//!   their order.
//! - With the feature `tokio`, tokio's tasks run in the order in which they are woken, and the seed
//!   decides `select!` only with `--cfg tokio_unstable`. A watchdog in real time ends a run in
//!   which no virtual time passes.
//! - Maps are ordered, or have a hasher with a fixed key.
//! - The simulator's probabilities are integers. Floating point is used for lock TTLs, pipelined
//!   throttling and request units, also in the simulated PD.
//! - A run reads neither the environment nor addresses, and the digest uses fixed-width integers.

use std::ops::Range;

use tikv_mock::sim::{Coverage, CoveragePoint, Report, RunLimits};
use tikv_mock::workload::Workload;

use super::run_each;

fn run_all(workload: Workload, seeds: Range<u64>) -> Coverage {
    run_each(seeds, |seed| workload.run(seed, &RunLimits::default()))
        .unwrap_or_else(|failure| panic!("{workload}: {failure}"))
}

/// Makes a run twice, and checks that both have the same report.
fn run_twice(workload: Workload, seed: u64) -> Report {
    let run = || {
        let report = workload.run(seed, &RunLimits::default());
        report.unwrap_or_else(|failure| panic!("{workload}: {failure}"))
    };
    let report = run();
    assert_eq!(report, run(), "{workload} {seed}");
    report
}

pub(super) fn every_state_is_reached_under_every_fault() {
    // Only pessimistic transactions wait for locks, and `queues` has them.
    // Few of its runs have a commit that finds its lock gone.
    let coverage = run_all(Workload::Bank, 0..200).union(run_all(Workload::Queues, 0..300));
    let missing: Vec<CoveragePoint> = coverage.unhit().filter(|it| !it.is_rare()).collect();
    assert_eq!(missing, [], "never reached");
}

pub(super) fn every_workload_survives_every_fault() {
    let reached = Workload::ALL.iter().map(|&it| run_all(it, 0..50));
    // Few runs have a feed that refuses a split.
    let coverage = reached.fold(run_all(Workload::Feed, 50..200), Coverage::union);
    for point in [
        CoveragePoint::StoreUpgraded,
        CoveragePoint::PdUpgraded,
        CoveragePoint::FeatureRefused,
        CoveragePoint::LateBarrierRefused,
        CoveragePoint::TidbCollected,
        CoveragePoint::PdHttpRateLimited,
        CoveragePoint::KeyspaceDisabled,
        CoveragePoint::FeedDelivered,
        CoveragePoint::FeedTooOld,
        CoveragePoint::FeedChangesTooLarge,
        CoveragePoint::FeedSplitRefused,
    ] {
        assert!(coverage.has(point), "never reached: {point}");
    }
}

pub(super) fn write_skew_is_seen_where_it_is_allowed() {
    assert!(run_all(Workload::WriteSkew, 0..100).has(CoveragePoint::WriteSkew));
}

pub(super) fn one_seed_is_one_run() {
    for &workload in Workload::ALL {
        let [one, other, _] = [3, 4, 5].map(|seed| run_twice(workload, seed).digest);
        assert_ne!(one, other, "two seeds of {workload} are one run");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_workload_survives_a_seed() {
        for &workload in Workload::ALL {
            run_all(workload, 3..4);
        }
    }

    #[test]
    fn feeds_deliver_under_faults_and_end_for_each_cause() {
        for (seed, point) in [
            (20, CoveragePoint::FeedDelivered),
            (15, CoveragePoint::FeedTooOld),
            (32, CoveragePoint::FeedChangesTooLarge),
            (154, CoveragePoint::FeedSplitRefused),
        ] {
            let coverage = run_all(Workload::Feed, seed..seed + 1);
            assert!(coverage.has(point), "seed {seed} never reached: {point}");
        }
    }
}
