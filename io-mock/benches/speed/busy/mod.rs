//! The commits of callers that compete for a few keys. [`cells`] lists the loads.

mod call;
mod cells;
mod load;
mod run;
mod tally;

use cells::CELLS;
use load::Cell;
use tally::{CellTally, mean_rate, standard_error};

use crate::args::Args;

pub(crate) fn select(args: &Args) -> Vec<Cell> {
    let parse = |name| Cell::parse(name).unwrap_or_else(|| panic!("invalid cell: {name}"));
    let names = CELLS.iter().filter(|name| args.selects("busy", name));
    names.copied().map(parse).collect()
}

/// Runs the cells, and prints a line for each group of callers.
pub(crate) fn report(cells: &[Cell], args: &Args) -> Result<(), String> {
    if !args.is_tsv {
        println!("\n{HEADER}");
    }
    for cell in cells {
        let (mut runs, mut sum) = (Vec::new(), CellTally::default());
        while needs_run(&runs, &sum, args) {
            let seed = args.first_seed + runs.len() as u64;
            let run = run::run(cell, args.time, seed);
            let run = run.map_err(|error| format!("{}, seed {seed}: {error}", cell.name))?;
            sum.add(&run);
            runs.push(run);
        }
        for (index, group) in cell.groups.iter().enumerate() {
            let name = match cell.groups.len() {
                1 => cell.name.to_owned(),
                _ => format!("{} ({})", cell.name, group.name),
            };
            if !args.is_tsv {
                print_row(&name, index, &sum, &runs);
            } else {
                let kind = if group.kind.writes() {
                    "commits"
                } else {
                    "reads"
                };
                println!("{kind}\t{name}\t{:.2}", mean_rate(&runs, index));
            }
        }
    }
    Ok(())
}

/// Whether a cell runs again, with the next seed. Any change of the client's timing changes which
/// call wins each conflict, as another seed does. So only the mean of enough runs can be compared.
fn needs_run(runs: &[CellTally], sum: &CellTally, args: &Args) -> bool {
    if let Some(seeds) = args.seeds {
        return (runs.len() as u64) < seeds;
    }
    let varies = |group| standard_error(runs, group) > Some(mean_rate(runs, group) * ERROR_MAX);
    runs.len() < RUNS_MIN
        || sum.events < EVENTS_MIN
        || sum.events < EVENTS_MAX && (0..sum.groups.len()).any(varies)
}

fn print_row(name: &str, group: usize, sum: &CellTally, runs: &[CellTally]) {
    let tally = &sum.groups[group];
    let error = standard_error(runs, group).map(|it| format!("{it:.2} in {} runs", runs.len()));
    let p99 = tally.p99().map(|it| it.as_millis().to_string());
    println!(
        "| {name} | {:.1} | {} | {} | {:.2} | {:.1} % | {:.1} % | {:.1} + {:.1} |",
        mean_rate(runs, group),
        error.unwrap_or_default(),
        p99.unwrap_or_default(),
        tally.worst_share(),
        tally.percent_of_calls(tally.failed),
        tally.percent_of_calls(tally.undetermined),
        sum.per_success(sum.requests),
        sum.per_success(sum.timestamps),
    );
}

const RUNS_MIN: usize = 5;
/// Cheap cells run more often: some are slow in only one of ten runs, and the others all agree.
const EVENTS_MIN: u64 = 150_000;
/// The standard error, as a share of the rate, at which a cell needs no more runs.
const ERROR_MAX: f64 = 0.015;
/// The events after which a cell gets no more runs. They take a few seconds.
const EVENTS_MAX: u64 = 600_000;

const HEADER: &str = "\
| cell (group) | successes/s | standard error | p99, ms | slowest caller, to the mean | failed \
| undetermined | the cell's requests + timestamps for each success |
|---|--:|--:|--:|--:|--:|--:|--:|";
