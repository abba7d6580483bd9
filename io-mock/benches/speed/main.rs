//! The client's speed in figures that do not depend on the load of the machine: the requests and
//! instructions of everyday calls, and the commits on busy keys in virtual time.
//!
//! ```text
//! cargo bench -p tikv-mock --bench speed -- --help
//! ```
//!
//! `.ci/measure` also builds this source with earlier releases, and with no dependency but
//! `bytes`. Put a use of a newer API under `cfg(not(without_FUNCTION))`, and name the function in
//! that script.

#![allow(unexpected_cfgs, reason = "only `.ci/measure` sets them")]

mod args;
mod busy;
mod callgrind;
mod calls;
mod model;

use std::process::ExitCode;

use args::{Args, USAGE};

fn main() -> ExitCode {
    let has = |flag| std::env::args().any(|argument| argument == flag);
    // `cargo test --all-targets` runs this program too, but without `--bench`.
    if has("--help") || !has("--bench") {
        println!("{USAGE}");
    } else if let Err(message) = Args::parse().and_then(|args| run(&args)) {
        eprintln!("speed: {message}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(args: &Args) -> Result<(), String> {
    let (cases, cells) = (calls::select(args), busy::select(args));
    if cases.is_empty() && cells.is_empty() {
        return Err("no call or cell matches the filters".into());
    }
    if !cases.is_empty() {
        calls::report(&cases, args)?;
    }
    if !cells.is_empty() && !callgrind::is_child() {
        busy::report(&cells, args)?;
    }
    Ok(())
}
