//! `simulate` finds the bugs of the [catalogue](crate::applications), and passes their twins.
//! `TIKV_SIM_RUNS` sets the number of seeds.

use crate::applications::ALL;

/// The default of `simulate`.
const RUNS: u64 = 200;

/// One seed in 20.
const PERCENT_MIN: f64 = 5.0;

pub(super) fn application_bugs_are_found() {
    let mut too_rare = Vec::new();
    for application in ALL {
        let percent = application.percent_found(RUNS);
        println!("{percent:5.1} % of the seeds find {}", application.name);
        if percent < PERCENT_MIN {
            too_rare.push(application.name);
        }
    }
    assert!(too_rare.is_empty(), "too few seeds find {too_rare:?}");
}

pub(super) fn correct_applications_pass() {
    for application in ALL {
        application.assert_twin_passes(RUNS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_seeds_find_bugs_and_pass_the_twins() {
        ALL.iter().for_each(|it| it.assert_twin_passes(2));
        assert!(ALL.iter().any(|it| it.percent_found(2) > 0.0));
    }
}
