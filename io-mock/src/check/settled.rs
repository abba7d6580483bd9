//! Compares the results of `settle` with the commits that the cluster has applied.

use tikv_core::{CommitToken, Outcome, Timestamp};

use super::{CheckResult, GroundTruth, Violation};

/// The commits of a run that have tokens.
#[derive(Debug, Default)]
pub(crate) struct Settlements {
    /// Those that are settled at the end of the run, with their start timestamps.
    pub(crate) tokens: Vec<(Timestamp, CommitToken)>,
    pub(crate) results: Vec<Settlement>,
}

/// One result of `settle`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settlement {
    pub(crate) start_ts: Timestamp,
    pub(crate) outcome: Outcome,
    /// The cluster's safe point when the call returned.
    pub(crate) safe_point: Timestamp,
}

/// Checks each result. The ground truth is that of the end, so it also shows a later commit.
pub(crate) fn outcomes_are_true(results: &[Settlement], truth: &GroundTruth) -> CheckResult {
    for result in results {
        let commits = truth.commits(result.start_ts);
        let is_true = match result.outcome {
            Outcome::Committed(ts) => {
                !commits.is_empty() && commits.iter().all(|(_, at)| *at == ts)
            }
            Outcome::NotCommitted => commits.is_empty(),
            Outcome::TooOld => result.safe_point >= result.start_ts,
        };
        if !is_true {
            let detail = format!("{result:?}, but TiKV has the commits {commits:?}");
            return Err(Violation::new("settled wrongly", detail));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::ground_truth::{put, truth};

    #[test]
    fn only_the_true_outcome_passes() {
        let truth = truth([put("a", 5, 9, "1")]);
        for (start_ts, outcome, is_true) in [
            (5, Outcome::Committed(9.into()), true),
            (5, Outcome::Committed(8.into()), false),
            (5, Outcome::NotCommitted, false),
            (5, Outcome::TooOld, true),
            (6, Outcome::Committed(9.into()), false),
            (6, Outcome::NotCommitted, true),
            (6, Outcome::TooOld, false),
        ] {
            let result = Settlement {
                start_ts: start_ts.into(),
                outcome,
                safe_point: 5.into(),
            };
            assert_eq!(
                outcomes_are_true(&[result], &truth).is_ok(),
                is_true,
                "{result:?}"
            );
        }
    }
}
