//! The directed cases of the folder `cases`.

use std::collections::BTreeSet;
use std::{env, fs};

use crate::run::{Check, check_all, on_both};

struct Case {
    name: String,
    steps: Vec<Step>,
}

struct Step {
    text: String,
    /// `OUTCOME` or `ORIGINAL != LAYER`. Without it, both must be equal.
    expected: Option<String>,
    /// The row of the layer's README that accepts a difference.
    subject: Option<String>,
}

fn load() -> Vec<Case> {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/differential/cases");
    let paths = fs::read_dir(folder).unwrap().map(|it| it.unwrap().path());
    let paths = paths.filter(|path| path.extension().is_some_and(|it| it == "txt"));
    let files: String = paths.map(|it| fs::read_to_string(it).unwrap()).collect();
    let (mut cases, mut subject) = (Vec::new(), None);
    for line in files
        .lines()
        .filter(|it| !it.is_empty() && !it.starts_with('#'))
    {
        if let Some(name) = line.strip_prefix("case ") {
            let (name, steps) = (name.to_owned(), Vec::new());
            cases.push(Case { name, steps });
            subject = None;
        } else if let Some(accepted) = line.strip_prefix("accept ") {
            subject = Some(accepted.to_owned());
        } else {
            let mut parts = line.split(" => ").map(str::to_owned);
            let (text, expected) = (parts.next().unwrap(), parts.next());
            let differs = expected.as_ref().is_some_and(|it| it.contains(" != "));
            assert!(!differs || subject.is_some(), "no `accept` before {line}");
            cases.last_mut().unwrap().steps.push(Step {
                text,
                expected,
                subject: subject.clone().filter(|_| differs),
            });
        }
    }
    cases
}

pub fn accepted_subjects() -> BTreeSet<String> {
    let steps = load().into_iter().flat_map(|case| case.steps);
    steps.filter_map(|step| step.subject).collect()
}

fn check(case: &Case, is_printed: bool) -> Check {
    let steps: Vec<_> = case.steps.iter().map(|step| &*step.text).collect();
    let (mut report, mut has_failed) = (format!("\ncase {}\n", case.name), false);
    for (step, outcomes) in case.steps.iter().zip(on_both(&steps)) {
        let seen = outcomes.describe();
        let expected = step.expected.as_ref().unwrap_or(&outcomes.original);
        report += &format!("{} => {seen}\n", step.text);
        if seen != *expected {
            report += &format!("    ^ expected {expected}\n");
            has_failed = true;
        }
    }
    if is_printed && !has_failed {
        print!("{report}");
    }
    if has_failed { Err(report) } else { Ok(()) }
}

#[test]
fn directed_cases_differ_only_as_accepted() {
    let (mut cases, filter) = (load(), env::var("TIKV_PEERS_CASE").ok());
    cases.retain(|case| filter.as_ref().is_none_or(|it| case.name.contains(it)));
    assert!(!cases.is_empty(), "no case matches {filter:?}");
    check_all(&cases, 14, |case| check(case, filter.is_some()));
}
