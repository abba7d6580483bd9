//! Starts the program, and collects what it prints.

use std::ffi::OsStr;
use std::io::{PipeWriter, Write};
use std::process::{Command, Output, Stdio};

use tikv_mock::server::GrpcCluster;

use crate::descriptors::cluster_builder;
use crate::guard::ChildGuard;

/// The path of the program, for a shell that starts it.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_tikv");

/// The result of one run of the program.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) status: Option<i32>,
    pub(crate) out: String,
    pub(crate) error: String,
}

impl Ended {
    /// The standard output of a run that must have succeeded.
    #[track_caller]
    pub(crate) fn ok(self) -> String {
        assert_eq!(self.status, Some(0), "{self:?}");
        self.out
    }

    /// Checks the exit status and a part of standard error.
    #[track_caller]
    pub(crate) fn reports(&self, status: i32, part: &str) {
        let is_right = self.status == Some(status) && self.error.contains(part);
        assert!(is_right, "expected {status} and {part:?}: {self:?}");
    }
}

impl From<Output> for Ended {
    fn from(output: Output) -> Self {
        Ended {
            status: output.status.code(),
            out: String::from_utf8(output.stdout).unwrap(),
            error: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

pub(crate) async fn start() -> GrpcCluster {
    cluster_builder().start().await.unwrap()
}

/// The program for the cluster of this PD, without input and without forced colours.
pub(crate) fn command(pd: impl ToString, args: impl IntoIterator<Item: AsRef<OsStr>>) -> Command {
    // An emulator, if the program is built for another processor.
    let runner = std::env::var("TIKV_TEST_RUNNER").ok();
    let mut command = Command::new(runner.as_deref().unwrap_or(PROGRAM));
    command.args(runner.map(|_| PROGRAM));
    command.env("PD_ADDRS", pd.to_string()).args(args);
    command.env_remove("CLICOLOR_FORCE").stdin(Stdio::null());
    command
}

/// Waits on another thread, because the cluster may run on this one.
pub(crate) async fn run(mut command: Command) -> Ended {
    let output = tokio::task::spawn_blocking(move || ChildGuard::output(&mut command).unwrap());
    output.await.unwrap().into()
}

pub(crate) async fn tikv(cluster: &GrpcCluster, line: &str) -> Ended {
    run(command(cluster.pd_address(), line.split_whitespace())).await
}

/// The output of a line that must succeed.
pub(crate) async fn prints(cluster: &GrpcCluster, line: &str) -> String {
    let ended = tikv(cluster, line).await;
    assert_eq!(ended.status, Some(0), "{line}: {}", ended.error);
    ended.out
}

/// Sends a signal, such as `INT`, to a process that the test has started.
#[cfg(unix)]
pub(crate) fn signal(child: &std::process::Child, name: &str) {
    let line = format!("kill -{name} {}", child.id());
    let status = Command::new("sh").args(["-c", &line]).status();
    assert!(status.unwrap().success(), "{line}");
}

/// A pipe that nobody reads.
pub(crate) fn closed_pipe() -> PipeWriter {
    let (reader, mut writer) = std::io::pipe().unwrap();
    drop(reader);
    // A process that another test is starting may briefly have a copy of the reader.
    while writer.write_all(b"\n").is_ok() {}
    writer
}
