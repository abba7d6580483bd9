//! Format 1 of the command line: the commands, flags, output and exit statuses that scripts depend on.
//!
//! All expected values are literals, taken from commit `764d7d0`. If a test here fails, repair the code and keep the
//! value. New commands, flags and JSON fields do not fail these tests.

mod cluster;
mod data;
mod usage;

use std::process::Command;

use serde_json::Value;
use tikv_mock::server::GrpcCluster;

/// The result of one run of the program.
#[derive(Debug)]
struct Ended {
    status: Option<i32>,
    out: String,
    error: String,
}

impl Ended {
    /// The standard output of a run that must have succeeded.
    #[track_caller]
    fn ok(self) -> String {
        assert_eq!(self.status, Some(0), "{self:?}");
        self.out
    }

    /// The message of a run that must have failed with status 1.
    #[track_caller]
    fn failure(self) -> String {
        assert_eq!(self.status, Some(1), "{self:?}");
        let last = self.error.lines().last().unwrap_or_default();
        let message = last.strip_prefix("error: ");
        message.unwrap_or_else(|| panic!("{self:?}")).to_owned()
    }

    /// Checks that each line is a JSON object with at least the expected fields, and returns the objects.
    #[track_caller]
    fn json(self, expected: &[Value]) -> Vec<Value> {
        let out = self.ok();
        let lines = out.lines().map(|line| serde_json::from_str(line).unwrap());
        let lines: Vec<Value> = lines.collect();
        assert_eq!(lines.len(), expected.len(), "{out}");
        for (line, expected) in lines.iter().zip(expected) {
            for (name, value) in expected.as_object().unwrap() {
                assert_eq!(line.get(name), Some(value), "{name} in {line}");
            }
        }
        lines
    }
}

async fn start() -> GrpcCluster {
    GrpcCluster::builder().start().await.unwrap()
}

fn command(cluster: &GrpcCluster, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tikv"));
    command.env("PD_ADDRS", cluster.pd_address().to_string());
    command.env_remove("CLICOLOR_FORCE");
    command.args(line.split_whitespace());
    command
}

async fn run(mut command: Command) -> Ended {
    let ended = tokio::task::spawn_blocking(move || command.output().unwrap());
    let ended = ended.await.unwrap();
    Ended {
        status: ended.status.code(),
        out: String::from_utf8(ended.stdout).unwrap(),
        error: String::from_utf8(ended.stderr).unwrap(),
    }
}

async fn tikv(cluster: &GrpcCluster, line: &str) -> Ended {
    run(command(cluster, line)).await
}

/// Compares a text with a pattern in which `#` stands for a decimal number.
#[track_caller]
fn assert_matches(text: &str, pattern: &str) {
    let mut parts = pattern.split('#');
    let mut rest = text.strip_prefix(parts.next().unwrap());
    for part in parts {
        rest = rest
            .filter(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
            .map(|rest| rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.'))
            .and_then(|rest| rest.strip_prefix(part));
    }
    assert_eq!(rest, Some(""), "{text:?} does not match {pattern:?}");
}
