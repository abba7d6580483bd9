//! The reduction of a failed run, which tries many narrower limits.

use tikv_mock::sim::{self, Failure, RunLimits};

use crate::planted_bugs::{Mistake, Row};

fn mistake() -> Mistake {
    "repeat-swaps".parse().unwrap()
}

/// Makes the run that finds the mistake, within `limits`.
fn try_run(limits: &RunLimits) -> Option<Box<Failure>> {
    let mistake = mistake();
    let Row { workload, seed, .. } = mistake.row().expect("the mistake is in the table");
    let run = workload.simulation_with(Some(false), mistake.server_version(), seed, limits);
    Mistake::with(Some(mistake), || workload.try_run(run)).err()
}

pub(super) fn a_failing_run_is_made_smaller() {
    let limits = RunLimits::faults(mistake().faults());
    let failure = try_run(&limits).expect("the mistake is found");
    let struck = failure.fault_events.len();
    let shrunk = sim::shrink(limits, failure, try_run);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(
        not(any(debug_assertions, feature = "mutations")),
        ignore = "needs the feature `mutations`"
    )]
    fn a_run_still_fails_after_the_first_steps_of_its_reduction() {
        let limits = RunLimits::faults(mistake().faults());
        let failure = try_run(&limits).expect("the mistake is found");
        let mut runs = 0;
        let shrunk = sim::shrink(limits, failure, |limits| {
            runs += 1;
            if runs <= 2 { try_run(limits) } else { None }
        });
        assert!(runs > 0);
        let replayed = try_run(&shrunk.limits).expect("it still fails");
        assert_eq!(replayed.to_string(), shrunk.failure.to_string());
    }
}
