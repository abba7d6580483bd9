//! Calls of the model that overlap in time, while some of their futures are kept but not polled.
//!
//! Three transactions, `transact` and single calls of one client use five keys. So lock calls of
//! one transaction run together, and lock waits end when the holder commits or rolls back. A future
//! can stop being polled at any await, for a while or until all other calls have ended.
//!
//! The order of overlapping calls is open, so there is no reference. The search checks that:
//!
//! - a future that is not polled blocks no other call for longer than a second. The locks of an
//!   open transaction are the exception, and `transact` is open only until its timeout;
//! - each error has a reason in the cluster, or in the documentation;
//! - each call has a documented result, also if it is polled again much later.
//!
//! | File | Contents |
//! |---|---|
//! | `cases` | the random cases |
//! | `run` | the run of a case |
//! | `log` | the calls of a run, and the locks that the cluster had |
//! | `waits` | the limit of a wait |
//! | `errors` | the reasons for errors |
//! | `results` | the values, locks and commits of successful calls |

mod cases;
mod errors;
mod log;
mod results;
mod run;
mod waits;

use std::collections::BTreeSet;
use std::ops::Range;

use self::cases::Case;
use super::check::Failure;

const CASES: u64 = 1_000;

/// The situations that the full search must reach.
const WANTED: [&str; 6] = [
    "a lock wait has succeeded",
    "lock calls have overlapped",
    "a paused call has succeeded",
    "Deadlock",
    "Locked",
    "WriteConflict",
];

/// Removes the steps and the pauses that a failure does not need.
fn shrink(mut case: Case, mut failure: Failure) -> String {
    let edits: [fn(&mut Case, usize); 3] = [
        |case, index| _ = case.steps.remove(index),
        |case, index| case.steps[index].pause = None,
        |case, index| _ = case.steps.remove(index),
    ];
    for edit in edits {
        for index in (0..case.steps.len()).rev() {
            let mut smaller = case.clone();
            edit(&mut smaller, index);
            if let Err(found) = run::run(&smaller)
                && found.subject == failure.subject
            {
                (case, failure) = (smaller, found);
            }
        }
    }
    format!("{case}{}", failure.report)
}

/// Runs the case of each seed, and returns the situations that have occurred.
fn run_cases(seeds: Range<u64>) -> BTreeSet<String> {
    let mut reached = BTreeSet::new();
    for seed in seeds {
        let case = Case::draw(seed);
        match run::run(&case) {
            Ok(log) => reached.extend(log.situations()),
            Err(failure) => panic!("the case of seed {seed} fails\n{}", shrink(case, failure)),
        }
    }
    reached
}

pub(in crate::searches) fn overlapping_calls_end_although_some_are_not_polled() {
    let (seeds, is_default) = super::seeds(CASES);
    let reached = run_cases(seeds);
    for wanted in WANTED.into_iter().filter(|_| is_default) {
        assert!(reached.contains(wanted), "no case has reached: {wanted}");
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_first_overlapping_calls_end() {
        super::run_cases(0..30);
    }
}
