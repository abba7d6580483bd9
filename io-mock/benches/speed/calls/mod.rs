//! The requests and instructions of everyday calls, without contention and with cached regions.

mod cases;
mod run;

use cases::{CASES, Case};
use run::CALLS;

use crate::args::Args;
use crate::callgrind;

pub(crate) fn select(args: &Args) -> Vec<&'static Case> {
    CASES
        .iter()
        .filter(|case| args.selects("calls", case.name))
        .collect()
}

/// Measures the cases, and prints the means of one call.
pub(crate) fn report(cases: &[&Case], args: &Args) -> Result<(), String> {
    let mut requests = Vec::new();
    for case in cases {
        requests.push(run::run(case).map_err(|error| format!("{}: {error}", case.name))?);
    }
    if callgrind::is_child() {
        return Ok(());
    }
    let names: Vec<_> = cases.iter().map(|case| case.name).collect();
    let instructions = if args.is_tsv || callgrind::is_installed() {
        let totals = callgrind::run(&names).map_err(|error| format!("valgrind: {error}"))?;
        totals.iter().map(|it| (it / CALLS).to_string()).collect()
    } else {
        vec!["needs valgrind".to_owned(); cases.len()]
    };

    if !args.is_tsv {
        println!("\n| call | instructions | requests | commands |\n|---|--:|--:|---|");
    }
    let mean = |count: u64| count as f64 / CALLS as f64;
    for ((name, requests), instructions) in names.iter().zip(requests).zip(instructions) {
        let total = mean(requests.values().sum());
        if args.is_tsv {
            println!("requests\t{name}\t{total}\ninstructions\t{name}\t{instructions}");
        } else {
            let describe = |(command, count)| format!("{} {command}", mean(count));
            let commands = Vec::from_iter(requests.into_iter().map(describe)).join(", ");
            println!("| {name} | {instructions} | {total} | {commands} |");
        }
    }
    Ok(())
}
