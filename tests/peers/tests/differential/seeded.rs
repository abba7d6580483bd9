//! Compares the outcomes of drawn scripts.

use std::env;

use crate::generate::script;
use crate::run::{Check, Outcomes, check_all, on_both};

const DEFAULT_SEEDS: &str = "0..48";

const CONFLICT: &str = "MultipleKeyErrors(KeyError(conflict retryable))";
const EXISTS: &str = "MultipleKeyErrors(KeyError(already_exist))";
const LOCKED: &str = "ResolveLockError";

/// A row of the layer's README, and a test of a step with its two outcomes.
type Accepted = (&'static str, fn(&str, &str, &str) -> bool);

/// The differences that a script cannot avoid. They leave both sides in the same state.
pub const ACCEPTED: [Accepted; 2] = [
    (
        "commits that meet a lock or a conflict",
        |step, original, layer| {
            let is_refusal = |outcome| [CONFLICT, EXISTS, LOCKED].contains(&outcome);
            step.ends_with(" commit") && is_refusal(original) && is_refusal(layer)
        },
    ),
    ("failed lock calls", |step, original, layer| {
        let has_many_keys = step.contains(',');
        has_many_keys && original == LOCKED && layer == format!("PessimisticLockError({LOCKED})")
    }),
];

fn is_accepted(step: &str, outcomes: &Outcomes) -> bool {
    let Outcomes { original, layer } = outcomes;
    outcomes.describe() == *original || ACCEPTED.iter().any(|it| it.1(step, original, layer))
}

fn check(seed: u64, is_printed: bool) -> Check {
    let script = script(seed);
    let steps: Vec<_> = script.iter().map(String::as_str).collect();
    let mut report = format!("\ncase seed {seed}\n");
    for (step, outcomes) in steps.iter().zip(on_both(&steps)) {
        report += &format!("{step} => {}\n", outcomes.describe());
        if !is_accepted(step, &outcomes) {
            return Err(report);
        }
    }
    if is_printed {
        print!("{report}");
    }
    Ok(())
}

#[test]
fn seeded_scripts_differ_only_as_accepted() {
    let seeds = env::var("TIKV_PEERS_SEEDS").unwrap_or(DEFAULT_SEEDS.into());
    let number = |text: &str| text.parse::<u64>().expect("a seed, or FIRST..END");
    let seeds: Vec<_> = match seeds.split_once("..") {
        Some((first, end)) => (number(first)..number(end)).collect(),
        None => vec![number(&seeds)],
    };
    check_all(&seeds, 6, |seed| check(*seed, seeds.len() == 1));
}
