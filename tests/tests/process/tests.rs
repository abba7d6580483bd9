//! No process is left after a test, however it has detached itself.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::{fs, panic};

use super::ChildGuard;

/// Each starts a process in the background, and prints its id.
const DETACHING: [&str; 3] = [
    "sleep 600 >/dev/null 2>&1 & echo $!",
    "set -m; nohup sleep 600 >/dev/null 2>&1 & echo $!",
    "setsid sleep 600 >/dev/null 2>&1 & echo $!",
];

const NO_ORPHANS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/no-orphans");

fn bash(script: &str) -> Command {
    let mut bash = Command::new("bash");
    bash.args(["-c", script]).stdout(Stdio::piped());
    bash
}

/// A process that has ended has no command line, even if no parent has waited for it.
fn is_running(id: &str) -> bool {
    fs::read(format!("/proc/{id}/cmdline")).is_ok_and(|it| !it.is_empty())
}

/// Extends a script of [`DETACHING`], so that it continues only when its process is `sleep`. The
/// command line shows that last: it is empty during `exec`.
fn settled(script: &str) -> String {
    let is_sleep = r#"read -rd '' name </proc/$!/cmdline && [ "$name" = sleep ]"#;
    format!("{script}; until {is_sleep}; do :; done")
}

/// Starts a script that keeps running, and returns the id of its detached process.
fn start(script: &str) -> (ChildGuard, String) {
    // Without a later command, bash would replace itself with `sleep` by `exec`.
    let script = format!("{}; echo ready; sleep 600; exit", settled(script));
    let mut child = ChildGuard::spawn(&mut bash(&script)).unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let id = lines.next().unwrap().unwrap();
    assert_eq!(lines.next().unwrap().unwrap(), "ready");
    (child, id)
}

#[test]
fn a_panic_kills_the_descendants_of_its_own_child_only() {
    let (_other, other_id) = start(DETACHING[0]);
    for script in DETACHING {
        let (child, id) = start(script);
        let child_id = child.id().to_string();
        assert!(is_running(&id) && is_running(&child_id), "{script}");
        let failed = panic::catch_unwind(move || {
            let _child = child;
            panic!("a failed test");
        });
        assert!(failed.is_err());
        assert!(!is_running(&id) && !is_running(&child_id), "{script}");
    }
    assert!(is_running(&other_id));
}

#[test]
fn a_script_that_has_ended_leaves_no_process() {
    for script in DETACHING {
        let output = ChildGuard::output(&mut bash(&settled(script))).unwrap();
        let id = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{script}");
        assert!(!is_running(id.trim()), "{script}");
    }
}

#[test]
fn the_check_of_ci_names_and_kills_a_process_that_is_left() {
    for script in DETACHING {
        let mut check = Command::new(NO_ORPHANS);
        check.args(["bash", "-c", &settled(script)]);
        check.stdout(Stdio::piped()).stderr(Stdio::piped());
        // The guard lives until the end, so that only the script can have killed the process.
        let mut check = ChildGuard::spawn(&mut check).unwrap();
        assert_eq!(check.wait().unwrap().code(), Some(1), "{script}");
        let id = std::io::read_to_string(check.stdout.take().unwrap()).unwrap();
        let error = std::io::read_to_string(check.stderr.take().unwrap()).unwrap();
        let message = format!("process {} has outlived its test: sleep 600", id.trim());
        assert!(error.contains(&message), "{error}");
        assert!(!is_running(id.trim()), "{script}");
    }
}

#[test]
fn the_check_of_ci_keeps_the_status_of_a_command_that_leaves_nothing() {
    for status in [0, 101] {
        let mut check = Command::new(NO_ORPHANS);
        check.args(["sh", "-c", &format!("exit {status}")]);
        let output = ChildGuard::output(&mut check).unwrap();
        assert_eq!(output.status.code(), Some(status), "{output:?}");
    }
}
