//! Runs the fuzz target `operation` on the files that are named as arguments, without libFuzzer.
//!
//! `cargo test` replays only a sample of that target's archive. `.ci/run` builds this program with
//! the optimized simulator, and replays all of it.

pub mod application;
pub mod faulty_feed;
pub mod faulty_server;
pub mod script;
pub mod world;

use std::panic::catch_unwind;
use std::path::PathBuf;
use std::process::ExitCode;
use std::{env, fs};

fn main() -> ExitCode {
    let inputs: Vec<PathBuf> = env::args_os().skip(1).map(PathBuf::from).collect();
    if inputs.is_empty() {
        eprintln!("usage: replay-operation FILE...");
        return ExitCode::from(2);
    }
    for path in &inputs {
        let data = match fs::read(path) {
            Ok(data) => data,
            Err(error) => {
                eprintln!("{} can't be read: {error}", path.display());
                return ExitCode::from(2);
            }
        };
        if catch_unwind(|| application::run(&data)).is_err() {
            eprintln!("{} fails", path.display());
            return ExitCode::FAILURE;
        }
    }
    println!("{0} of {0} inputs ok", inputs.len());
    ExitCode::SUCCESS
}
