//! The proof that the checks find real mistakes: replays the table of planted bugs.

use tikv_mock::sim::FailureKind;

use crate::planted_bugs::{Mistake, Row};

pub(super) fn every_mistake_is_found_by_the_run_that_the_table_names() {
    Mistake::all().for_each(replay);
}

fn replay(mistake: Mistake) {
    let row = mistake.row().expect("the mistake is in the table");
    let Some(found) = mistake.try_run(row.workload, row.seed) else {
        panic!(
            "seed {} does not find {mistake}; `sim --mutate all` finds one",
            row.seed
        );
    };
    assert_eq!(Row::of(mistake, &found), row, "{}", found.failure);
    // A mistake must be seen by what it does to a caller, and not by a crash of the simulator.
    assert!(
        !matches!(found.failure.kind, FailureKind::Panic(_)),
        "{mistake}: {}",
        found.failure
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(
        not(any(debug_assertions, feature = "mutations")),
        ignore = "needs the feature `mutations`"
    )]
    fn every_tenth_mistake_is_found_by_the_run_that_the_table_names() {
        Mistake::all().step_by(10).for_each(replay);
    }
}
