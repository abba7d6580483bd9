//! Runs a test again in a process of its own, in which it may change global state.

use std::process::Command;
use std::{env, thread};

const VARIABLE: &str = "TIKV_TEST_CHILD";

/// The argument of [`run`], if that has started this process.
pub(crate) fn argument() -> Option<String> {
    env::var(VARIABLE).ok()
}

/// Runs the current test in a new process. The error has its status and its standard error.
pub(crate) fn run(argument: &str) -> Result<(), String> {
    let ended = Command::new(env::current_exe().unwrap())
        .args(["--nocapture", "--exact", thread::current().name().unwrap()])
        .env(VARIABLE, argument)
        .output()
        .unwrap();
    let has_passed = String::from_utf8_lossy(&ended.stdout).contains("ok. 1 passed");
    if has_passed && ended.status.success() {
        return Ok(());
    }
    let printed = String::from_utf8_lossy(&ended.stderr);
    Err(format!("{}\n{printed}", ended.status))
}
