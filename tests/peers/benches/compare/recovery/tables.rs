//! Prints the results as Markdown. Each cell has one value for each client.

use std::time::Duration;

use super::clients::Measured;
use super::faults::FaultRun;
use super::statistics::{Statistics, THRESHOLD, late_failures};
use crate::cell;

const REQUESTS: &str = "requests to stores | requests to PD";

pub fn print_fault_header() {
    println!(
        "\n| event | timeout | calls | failed calls | late failures | slowest call, s | waiting, s | \
         {REQUESTS} | first to last delayed call, s |\n|{}",
        "---|".repeat(10)
    );
}

pub fn print_fault(title: &str, timeout: Duration, run: &FaultRun, has_spread: bool) {
    let measured = &run.measured;
    let late = |moved_at| {
        cell(
            measured
                .iter()
                .map(|it| late_failures(&it.calls, moved_at).to_string()),
        )
    };
    let all = Vec::from_iter(measured.iter().map(|it| Statistics::of(&it.calls)));
    let column = |text: fn(&Statistics) -> String| cell(all.iter().map(text));
    let spread = has_spread.then(|| column(|it| seconds(it.spread)));
    println!(
        "| {title} | {timeout:?} | {} | {} | {} | {} | {} | {} | {} |",
        measured[0].calls.len(),
        column(|it| it.failed.to_string()),
        run.moved_at.map(late).unwrap_or_default(),
        column(|it| seconds(it.slowest)),
        column(|it| format!("{:.1}", it.waiting.as_secs_f64())),
        requests(measured),
        spread.unwrap_or_default(),
    );
}

/// Prints the calls that are delayed for any client. The clients make equal calls at the same time.
pub fn print_slow_calls(measured: &[Measured]) {
    let first = &measured[0].calls;
    for (number, call) in first.iter().enumerate() {
        let latencies = measured.iter().map(|it| it.calls[number].latency);
        if latencies.clone().any(|latency| latency > THRESHOLD) {
            let start = seconds(call.start - first[0].start);
            eprintln!(
                "call {number} at {start} s: {}",
                cell(latencies.map(seconds))
            );
        }
    }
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
