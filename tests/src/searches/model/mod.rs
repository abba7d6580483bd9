//! A model of the transactional API: random calls run on the client and on a plain reference, and
//! must have the same results, locks, data and metrics.
//!
//! The workloads judge histories under faults; the model judges each call, without faults. It
//! covers `TransactionClient`, `Transaction`, `Snapshot`, the scans and `FairLocking`. Values and
//! error variants are compared at once; locks, data and `calls_total` once background work has
//! settled.
//!
//! A case draws the server version, region borders, size limits, modes, options, expired locks and
//! dropped futures, and uses handles after their transaction has ended. A failure is shrunk to a
//! few calls, which are printed with the result that was found and those that were allowed.
//! `TIKV_MODEL_CASES` sets the number of cases, by default 1,500, and `TIKV_MODEL_SEED` the first
//! seed. So `just model 1 SEED` repeats a case of `the_client_agrees_with_the_reference`.
//!
//! The cases of the buffer add each method that changes a `MemBuffer`, each `FlagOp`, and restarts
//! of a leader, which lose pessimistic locks.
//!
//! Calls run one after the other, on seven keys, so there are no large pages. Only the cases of
//! group commit have concurrent calls: `put`, `delete` and `update` on keys without locks. Their
//! results must be those of some order. `overlap` runs the same calls together, with lock waits
//! that succeed and futures that are not polled. The search in `random_calls.rs` runs lock calls
//! and statements together with late requests. It reads `TIKV_MODEL_CASES` too.
//!
//! A new call or option needs a variant in `calls`, a rule in `reference`, and a weight in `cases`.
//! A rule that allows an error names its reason: a sentence of the documentation, or a lock or a
//! record in the cluster.
//!
//! | File | Contents |
//! |---|---|
//! | `calls` | the calls and their outcomes, as data |
//! | `reference` | the documented result of each call |
//! | `choices` | the alternatives that the documentation leaves open |
//! | `cases`, `buffer_cases` | the random cases |
//! | `run`, `client`, `convert`, `cluster` | the run of a case on the simulated cluster |
//! | `check` | the comparison, and the report of a difference |
//! | `overlap` | the search with overlapping calls, which has rules in place of the reference |
//! | `reach` | the outcomes that the full search must have |

mod buffer_cases;
mod calls;
mod cases;
mod check;
mod choices;
mod client;
mod cluster;
mod convert;
mod overlap;
mod reach;
mod reference;
mod run;

use std::ops::Range;

use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use tikv_mock::sim::SimRng;

use self::calls::Event;
use self::cases::Case;
use self::check::Failure;
pub(super) use self::overlap::overlapping_calls_end_although_some_are_not_polled;
use self::reach::Reached;
use crate::planted_bugs::Mistake;

const CASES: u64 = 1_500;
/// Bounds the time of a failing test.
const SHRINK_RUNS_MAX: usize = 2_000;

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name} must be a number")),
    )
}

/// Returns the seeds that the environment selects, and whether they are the default ones.
fn seeds(default_count: u64) -> (Range<u64>, bool) {
    let first = variable("TIKV_MODEL_SEED");
    let count = variable("TIKV_MODEL_CASES");
    let start = first.unwrap_or(0);
    let seeds = start..start.saturating_add(count.unwrap_or(default_count));
    (seeds, first.is_none() && count.is_none())
}

/// Each case has a seed of its own, so that it can run without those before it.
fn draw(cases: &impl Strategy<Value = Case>, seed: u64) -> impl ValueTree<Value = Case> {
    // ChaCha takes a fifth of the time of a case without optimization. XorShift needs a mixed seed.
    let mut mixed = SimRng::stream(seed, "model");
    let bytes = [(); 2].map(|()| mixed.range(1..=u64::MAX - 1).to_le_bytes());
    let rng = TestRng::from_seed(RngAlgorithm::XorShift, bytes.as_flattened());
    let config = Config {
        failure_persistence: None,
        ..Config::default()
    };
    cases
        .new_tree(&mut TestRunner::new_with_rng(config, rng))
        .unwrap()
}

/// Returns the report of the smallest case that it finds with the same kind of failure.
fn shrink(mut tree: impl ValueTree<Value = Case>, failure: Failure) -> String {
    let Failure { subject, report } = failure;
    let fails = |case: &Case| run::run(case).err().filter(|it| it.subject == subject);
    let (mut smallest, mut has_next) = ((tree.current(), report), tree.simplify());
    for _ in 0..SHRINK_RUNS_MAX {
        if !has_next {
            break;
        }
        let case = tree.current();
        has_next = match fails(&case) {
            None => tree.complicate(),
            Some(failure) => {
                smallest = (case, failure.report);
                tree.simplify()
            }
        };
    }
    // Proptest tries to remove each step only once, before it simplifies the others.
    for index in (0..smallest.0.steps.len()).rev() {
        let mut case = smallest.0.clone();
        case.steps.remove(index);
        if let Some(failure) = fails(&case) {
            smallest = (case, failure.report);
        }
    }
    format!("{:?}\n{}", smallest.0.setup, smallest.1)
}

/// Runs the case of each seed, and passes its events to `inspect`.
///
/// # Panics
///
/// If a case fails, with the report of a smaller one.
fn run_cases(
    cases: &impl Strategy<Value = Case>,
    seeds: Range<u64>,
    mut inspect: impl FnMut(&[Event]),
) {
    for seed in seeds {
        let tree = draw(cases, seed);
        match run::run(&tree.current()) {
            Ok(events) => inspect(&events),
            Err(failure) => panic!(
                "the case of seed {seed} fails; `just model 1 {seed} NAME_OF_THE_SEARCH` repeats \
                 it. Calls with a `+` do not wait for background work.\n{}",
                shrink(tree, failure)
            ),
        }
    }
}

/// Runs the cases of group commit, and returns the number of sets of calls that share a commit.
fn count_shared_commits(seeds: Range<u64>) -> usize {
    let mut shared = 0;
    run_cases(&cases::group_commits(), seeds, |events| {
        let sharing = events.iter().filter(|it| reach::shares_a_commit(it));
        shared += sharing.count();
    });
    shared
}

pub(super) fn the_client_agrees_with_the_reference() {
    let (seeds, is_default) = seeds(CASES);
    let mut reached = Reached::default();
    run_cases(&cases::cases(), seeds, |events| reached.add(events));
    if is_default {
        reached.assert_complete(reach::OF_ALL_CALLS);
    }
}

/// Few of the other cases delete a range after a lock has met a newer version.
pub(super) fn range_deletions_under_locks_agree_with_the_reference() {
    run_cases(&cases::range_deletions(), seeds(CASES / 10).0, |_| {});
}

pub(super) fn calls_of_the_buffer_agree_with_the_reference() {
    let (seeds, is_default) = seeds(CASES);
    let mut reached = Reached::default();
    run_cases(&buffer_cases::cases(), seeds, |events| reached.add(events));
    if is_default {
        reached.assert_complete(reach::OF_THE_BUFFER);
    }
}

pub(super) fn the_planted_bugs_of_the_buffer_are_found() {
    let cases = buffer_cases::cases();
    for mistake in Mistake::of_model() {
        let is_found = (0..CASES).any(|seed| {
            let case = draw(&cases, seed).current();
            Mistake::with(Some(mistake), || run::run(&case).is_err()) && run::run(&case).is_ok()
        });
        assert!(is_found, "no case finds {mistake}");
    }
}

pub(super) fn group_commits_agree_with_the_reference() {
    let (seeds, is_default) = seeds(CASES / 10);
    let shared = count_shared_commits(seeds);
    assert!(
        !is_default || shared >= 50,
        "only {shared} sets share a commit"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_cases_agree_with_the_reference() {
        run_cases(&cases::cases(), 0..200, |_| {});
    }

    #[test]
    fn the_first_range_deletions_agree_with_the_reference() {
        run_cases(&cases::range_deletions(), 0..20, |_| {});
    }

    #[test]
    fn the_first_calls_of_the_buffer_agree_with_the_reference() {
        run_cases(&buffer_cases::cases(), 0..100, |_| {});
    }

    #[test]
    fn the_first_group_commits_agree_with_the_reference() {
        assert!(count_shared_commits(0..20) > 0);
    }

    #[test]
    fn the_same_seed_repeats_the_same_run() {
        let cases = cases::cases();
        for seed in 0..10 {
            let run = || format!("{:?}", run::run(&draw(&cases, seed).current()));
            assert_eq!(run(), run(), "seed {seed}");
        }
    }
}
