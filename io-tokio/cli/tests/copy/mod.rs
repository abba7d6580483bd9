//! `tikv export`, `import` and `mirror` as processes.

mod bank;
mod export;
mod import;
mod mirror;
mod repetitions;
mod safeguards;
mod streams;
mod unattended;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use tikv::request::proto::kvrpcpb::ApiVersion;
use tikv::{KeyRange, KvPair, RawClient, TransactionClient};
use tikv_mock::server::{GrpcCluster, GrpcClusterBuilder};
use tokio::runtime::Runtime;

use super::{PATIENCE, eventually};
use crate::descriptors::cluster_builder;
use crate::guard::ChildGuard;
use crate::program;

/// A cluster on threads of its own, so that a test can block, and a folder in which commands run.
pub(crate) struct Site {
    /// `None` for a real cluster.
    served: Option<GrpcCluster>,
    pub(crate) pd: String,
    pub(crate) client: TransactionClient,
    folder: TempDir,
    runtime: Runtime,
}

impl Site {
    pub(crate) fn new() -> Self {
        Site::with(cluster_builder(), None)
    }

    /// A cluster with API v2, whose client is in the keyspace `a`; the other one is `b`.
    fn with_keyspaces() -> Self {
        let config = tikv_mock::cluster::Config {
            api_version: ApiVersion::V2,
            ..Default::default()
        };
        Site::with(
            cluster_builder().config(config).keyspaces(["a", "b"]),
            Some("a"),
        )
    }

    fn with(builder: GrpcClusterBuilder, keyspace: Option<&str>) -> Self {
        let runtime = Runtime::new().unwrap();
        let served = runtime.block_on(builder.start()).unwrap();
        let feeds = served.cluster().change_data();
        feeds.set_resolved_ts_interval(Duration::from_millis(20));
        feeds.set_api_v2_lag(Duration::ZERO);
        Site::at(
            served.pd_address().to_string(),
            keyspace,
            Some(served),
            runtime,
        )
    }

    /// The real cluster that a variable names, or a simulated one.
    fn from_variable(name: &str) -> Self {
        match std::env::var(name) {
            Ok(pd) => Site::at(pd, None, None, Runtime::new().unwrap()),
            Err(_) => Site::new(),
        }
    }

    fn at(
        pd: String,
        keyspace: Option<&str>,
        served: Option<GrpcCluster>,
        runtime: Runtime,
    ) -> Self {
        let client = runtime.block_on(config(keyspace).connect(&*pd)).unwrap();
        let folder = tempfile::tempdir().unwrap();
        Site {
            served,
            pd,
            client,
            folder,
            runtime,
        }
    }

    pub(crate) fn cluster(&self) -> tikv_mock::Cluster {
        self.served.as_ref().unwrap().cluster()
    }

    #[track_caller]
    pub(crate) fn wait<T>(&self, call: impl IntoFuture<Output = tikv::Result<T>>) -> T {
        self.runtime.block_on(call.into_future()).unwrap()
    }

    fn raw_client(&self, keyspace: Option<&str>) -> RawClient {
        self.wait(config(keyspace).connect_raw(&*self.pd))
    }

    pub(crate) fn put(&self, key: &str, value: &str) {
        self.wait(self.client.put(key, value));
    }

    /// Writes the keys `k/000` and so on, with values of 1,000 bytes.
    fn fill(&self, rows: usize) {
        let row = |index| (format!("k/{index:03}"), format!("{index:01000}"));
        self.wait(self.client.batch_put((0..rows).map(row)));
    }

    pub(crate) fn rows(&self, prefix: &str) -> Vec<KvPair> {
        self.wait(
            self.wait(self.client.snapshot())
                .scan(KeyRange::prefix(prefix))
                .into_vec(),
        )
    }

    pub(crate) fn barriers(&self) -> Vec<String> {
        let barriers = self.wait(self.client.gc().status()).barriers;
        barriers.into_iter().map(|barrier| barrier.name).collect()
    }

    /// Runs GC as far as the barriers allow.
    pub(crate) fn collect_garbage(&self) {
        let now = self.wait(self.client.current_timestamp()).as_u64();
        let served = self.served.as_ref().unwrap();
        for command in [
            serde_json::json!({ "advance_gc_safe_point": { "safe_point": now } }),
            serde_json::json!({ "run_gc": {} }),
        ] {
            let command = serde_json::from_value(command).unwrap();
            self.runtime.block_on(served.execute(command)).unwrap();
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = program::command(&self.pd, line.split_whitespace());
        command.current_dir(self.folder.path());
        command
    }

    fn start(&self, line: &str) -> Process {
        Process::start(self.command(line))
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    fn run(&self, line: &str) -> String {
        self.start(line).ends(0, "")
    }

    /// Runs a command that must fail with this message, and returns its output.
    #[track_caller]
    fn fails(&self, line: &str, part: &str) -> String {
        self.start(line).ends(1, part)
    }
}

fn config(keyspace: Option<&str>) -> tikv::Config {
    let mut config = tikv::Config::default();
    config.keyspace = keyspace.map(Into::into);
    config
}

/// A running command, which is killed when this is dropped. It prints to files, so that it never
/// blocks.
pub(crate) struct Process {
    child: ChildGuard,
    folder: TempDir,
}

impl Process {
    pub(crate) fn start(command: Command) -> Self {
        Process::with_output(command, None)
    }

    fn with_output(mut command: Command, output: Option<Stdio>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let file = |name| File::create(folder.path().join(name)).unwrap();
        command
            .stdin(Stdio::piped())
            .stdout(output.unwrap_or(file("out").into()))
            .stderr(file("error"));
        let child = ChildGuard::spawn(&mut command).unwrap();
        Process { child, folder }
    }

    /// Starts a command whose standard error is full, and perhaps its output. That lasts while the
    /// stream is kept.
    #[cfg(unix)]
    fn blocked(
        mut command: Command,
        is_output_full: bool,
    ) -> (Self, std::os::unix::net::UnixStream) {
        let (mut full, unread) = std::os::unix::net::UnixStream::pair().unwrap();
        full.set_nonblocking(true).unwrap();
        while std::io::Write::write_all(&mut full, &[0; 64]).is_ok() {}
        full.set_nonblocking(false).unwrap();
        let full = || Stdio::from(std::os::fd::OwnedFd::from(full.try_clone().unwrap()));
        let output = if is_output_full {
            full()
        } else {
            Stdio::null()
        };
        let child = ChildGuard::spawn(command.stdout(output).stderr(full())).unwrap();
        let folder = tempfile::tempdir().unwrap();
        (Process { child, folder }, unread)
    }

    pub(crate) fn printed(&self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.folder.path().join(name)).unwrap()).into()
    }

    /// Writes all of its input. A command that fails may not read it.
    fn input(mut self, bytes: impl AsRef<[u8]>) -> Self {
        let _ = std::io::Write::write_all(&mut self.child.stdin.take().unwrap(), bytes.as_ref());
        self
    }

    /// Waits for a condition, while the command must keep running.
    #[track_caller]
    pub(crate) fn until(mut self, mut is_so: impl FnMut(&Self) -> bool) -> Self {
        eventually(|| {
            assert_eq!(
                self.child.try_wait().unwrap(),
                None,
                "{}",
                self.printed("error")
            );
            is_so(&self)
        });
        self
    }

    #[cfg(unix)]
    pub(crate) fn interrupt(self) -> Self {
        self.signal("INT")
    }

    #[cfg(unix)]
    fn signal(self, name: &str) -> Self {
        program::signal(&self.child, name);
        self
    }

    #[track_caller]
    pub(crate) fn exited(mut self) -> Self {
        eventually(|| self.child.try_wait().unwrap().is_some());
        self
    }

    /// Checks the exit status and a part of standard error. Returns the output.
    #[track_caller]
    pub(crate) fn ends(mut self, status: i32, part: &str) -> String {
        self = self.exited();
        let (found, error) = (self.child.wait().unwrap(), self.printed("error"));
        assert!(
            found.code() == Some(status) && error.contains(part),
            "{found}: {error}"
        );
        self.printed("out")
    }
}

fn size(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}
