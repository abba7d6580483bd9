//! Prints the results as Markdown. Each cell has one value for each client.

use std::time::Duration;

use super::clients::Measured;
use super::statistics::Statistics;
use crate::cell;

const REQUESTS: &str = "requests to stores | requests to PD";

pub fn print_fault_header() {
    println!(
        "\n| event | calls | failed calls | slowest call, s | waiting, s | {REQUESTS} \
         | first to last delayed call, s |\n|{}",
        "---|".repeat(8)
    );
}

pub fn print_fault(title: &str, measured: &[Measured], has_spread: bool) {
    let all = Vec::from_iter(measured.iter().map(|it| Statistics::of(&it.calls)));
    let column = |text: fn(&Statistics) -> String| cell(all.iter().map(text));
    let spread = has_spread.then(|| column(|it| seconds(it.spread)));
    println!(
        "| {title} | {} | {} | {} | {} | {} | {} |",
        measured[0].calls.len(),
        column(|it| it.failed.to_string()),
        column(|it| seconds(it.slowest)),
        column(|it| format!("{:.1}", it.waiting.as_secs_f64())),
        requests(measured),
        spread.unwrap_or_default(),
    );
}

pub fn print_lock_header() {
    println!("\n| 100 locks | total time, s | {REQUESTS} |\n|---|---|---|---|");
}

pub fn print_locks(title: &str, measured: &[Measured]) {
    let times = measured.iter().map(|it| {
        let call = it.calls[0];
        let prefix = if call.has_failed { "failed after " } else { "" };
        format!("{prefix}{}", seconds(call.latency))
    });
    println!("| {title} | {} | {} |", cell(times), requests(measured));
}

fn requests(measured: &[Measured]) -> String {
    let column = |to: usize| cell(measured.iter().map(|it| it.requests[to].to_string()));
    format!("{} | {}", column(0), column(1))
}

fn seconds(time: Duration) -> String {
    format!("{:.2}", time.as_secs_f64())
}
