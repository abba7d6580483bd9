//! Tasks and memory of a client whose callers time out during a long fault, and its recovery. The real driver and the
//! served cluster run on a simulated network in virtual time, so the figures do not depend on the machine.
//!
//! ```text
//! cargo bench -p tikv --bench overload
//! ```
//!
//! A commit writes 1 KiB to each of two regions. Tasks and heap are each minute's peak growth since
//! the fault began, for client and cluster together. Background work is timed from the last call.
//! Recovery is timed from the end of the fault to the end of the first second with 90 % of the
//! earlier throughput.

mod scenario;
#[path = "../../../tests/src/kit/wrapper.rs"]
#[allow(dead_code, unreachable_pub)] // The benchmark uses a part of it.
mod wrapper;

use clap::Parser;
use scenario::{Sample, Scenario};

#[derive(Parser)]
struct Args {
    /// How long the fault lasts, in simulated minutes.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(2..))]
    minutes: u32,
    /// The numbers of callers.
    #[arg(long, value_delimiter = ',', default_value = "32,320")]
    callers: Vec<u32>,
    /// Given by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let args = Args::parse();
    println!(
        "| fault, calls | callers | tasks: minute 1, 2, last | heap in KiB: minute 1, 2, last | background work ends after | \
         throughput is back after |\n|---|---|---|---|---|---|"
    );
    for scenario in Scenario::ALL {
        for &callers in &args.callers {
            let report = scenario.run(callers, args.minutes);
            let minutes = [0, 1, report.minutes.len() - 1];
            let list = |of: fn(&Sample) -> i64| {
                minutes
                    .map(|it| of(&report.minutes[it]).to_string())
                    .join(", ")
            };
            let time =
                |seconds: Option<u32>| seconds.map_or("never".into(), |it| format!("{it} s"));
            println!(
                "| {} | {callers} | {} | {} | {} | {} |",
                scenario.name(),
                list(|sample| sample.tasks),
                list(|sample| sample.heap_kib),
                time(report.seconds_until_idle),
                time(report.seconds_until_recovered),
            );
        }
    }
}
