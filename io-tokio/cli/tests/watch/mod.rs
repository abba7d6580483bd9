//! `tikv watch`: its output, its ends, and its errors.

use std::io::{BufRead, BufReader, Read};
use std::process::{ChildStdout, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tikv::{Timestamp, TransactionClient};
use tikv_mock::server::{GrpcCluster, GrpcClusterBuilder};
use tikv_mock::{Cluster, RegistrationError};
use tokio::runtime::Runtime;

use super::{PATIENCE, eventually};
use crate::descriptors::cluster_builder;
use crate::guard::ChildGuard;
use crate::program::command;

/// A cluster on threads of its own, so that a test can block.
struct Setup {
    cluster: Cluster,
    client: TransactionClient,
    served: GrpcCluster,
    runtime: Runtime,
}

impl Setup {
    fn new() -> Self {
        Setup::with(cluster_builder())
    }

    fn with(builder: GrpcClusterBuilder) -> Self {
        let runtime = Runtime::new().unwrap();
        let served = runtime.block_on(builder.start()).unwrap();
        let client = runtime.block_on(tikv::connect(served.pd_endpoints()));
        let cluster = served.cluster();
        let interval = Duration::from_millis(10);
        cluster.change_data().set_resolved_ts_interval(interval);
        Setup {
            cluster,
            client: client.unwrap(),
            served,
            runtime,
        }
    }

    fn now(&self) -> Timestamp {
        let now = self.client.current_timestamp();
        self.runtime.block_on(now).unwrap()
    }

    fn delete(&self, key: &str) {
        let deleted = async { self.client.delete(key).await };
        self.runtime.block_on(deleted).unwrap();
    }

    fn watch(&self, flags: &str) -> Watch {
        let args = ["watch"].into_iter().chain(flags.split_whitespace());
        let mut command = command(self.served.pd_address(), args);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = ChildGuard::spawn(&mut command).unwrap();
        let out = child.stdout.take().map(BufReader::new);
        let until = Instant::now() + PATIENCE;
        Watch { child, out, until }
    }
}

/// A running command, which is killed when this is dropped.
struct Watch {
    child: ChildGuard,
    out: Option<BufReader<ChildStdout>>,
    until: Instant,
}

impl Watch {
    /// The next line; `None` at the end of the output.
    fn line(&mut self) -> Option<String> {
        assert!(Instant::now() < self.until, "the command goes on");
        self.out.as_mut()?.lines().next().map(Result::unwrap)
    }

    /// The lines of the next batches, until they have `count` changes; and their last checkpoint.
    fn changes(&mut self, count: usize) -> (Vec<String>, String) {
        let mut changes = Vec::new();
        loop {
            let line = self.line().unwrap_or_else(|| panic!("{:?}", self.end()));
            if !line.contains("checkpoint") {
                changes.push(line);
            } else if changes.len() >= count {
                return (changes, line);
            }
        }
    }

    /// Waits for the end. Returns the status, the last line, and standard error.
    fn end(&mut self) -> (Option<i32>, String, String) {
        let last = std::iter::from_fn(|| self.line()).last();
        eventually(|| self.child.try_wait().unwrap().is_some());
        let (mut pipe, mut error) = (self.child.stderr.take().unwrap(), String::new());
        pipe.read_to_string(&mut error).unwrap();
        // A slow machine causes this note.
        let lines = error.lines().filter(|it| !it.starts_with("waiting for PD"));
        let status = self.child.wait().unwrap().code();
        (status, last.unwrap_or_default(), lines.collect())
    }

    #[cfg(unix)]
    fn stop(&self, signal: &str) {
        crate::program::signal(&self.child, signal);
    }
}

/// The rows without their commit timestamps.
fn rows(lines: &[String]) -> Vec<String> {
    let without_time = |line: &String| {
        let parts: Vec<&str> = line.splitn(3, "  ").collect();
        parts[1].parse::<u64>().expect(line);
        format!("{}  {}", parts[0], parts[2])
    };
    lines.iter().map(without_time).collect()
}

#[test]
fn changes_are_printed_and_a_checkpoint_resumes_them() {
    let setup = Setup::new();
    setup.cluster.put("a/1", "before");
    let mut watch = setup.watch("--prefix a/");
    assert!(watch.line().unwrap().starts_with("checkpoint  "));
    setup.cluster.put("b", "outside");
    setup.cluster.put("a/x y", "one\ntwo");
    setup.delete("a/1");
    let (changes, checkpoint) = watch.changes(2);
    assert_eq!(rows(&changes), [r"put  a/x\x20y  one\ntwo", "delete  a/1"]);

    drop(watch);
    setup.cluster.put("a/x y", "three");
    let after = checkpoint.strip_prefix("checkpoint  ").unwrap();
    let mut watch = setup.watch(&format!("--from a --to b --old-values --after {after}"));
    assert_eq!(watch.line().unwrap(), checkpoint);
    let expected = [r"old  a/x\x20y  one\ntwo", r"put  a/x\x20y  three"];
    assert_eq!(rows(&watch.changes(2).0), expected);

    let mut watch = setup.watch("--prefix a/1 --after 1h");
    let expected = ["put  a/1  before", "delete  a/1"];
    assert_eq!(rows(&watch.changes(2).0), expected);
}

#[test]
fn json_has_the_fields_of_scan_and_timestamps_as_strings() {
    let setup = Setup::new();
    let start = setup.now();
    setup.cluster.put(b"a\xff", "1\n");
    setup.delete("a");
    setup.cluster.put(b"a\xff", "2");
    for (flags, old) in [("", ""), ("--old-values", r#""old_value":"1\\n","#)] {
        let mut watch = setup.watch(&format!("--to r --json --after {start} {flags}"));
        let first = format!(r#"{{"checkpoint":{start},"checkpoint_str":"{start}"}}"#);
        assert_eq!(watch.line().unwrap(), first);
        let (lines, _) = watch.changes(3);
        let [deletion, last]: [Value; 2] = [1, 2].map(|n| lines[n].parse().unwrap());
        assert_eq!(deletion.get("value"), Some(&json!(null)));
        assert_eq!(deletion.get("old_value").is_some(), !old.is_empty());
        let (commit, began) = (&last["commit_ts"], &last["start_ts"]);
        assert!(commit.as_u64() > began.as_u64());
        let expected = format!(
            r#"{{"key":"a\\xff","value":"2",{old}"commit_ts":{commit},"commit_ts_str":"{commit}","start_ts":{began},"start_ts_str":"{began}"}}"#
        );
        assert_eq!(lines[2], expected);
    }
}

#[test]
fn a_whole_keyspace_can_be_watched() {
    let config = tikv_mock::cluster::Config {
        api_version: tikv::request::proto::kvrpcpb::ApiVersion::V2,
        ..Default::default()
    };
    let setup = Setup::with(cluster_builder().config(config).keyspaces(["shop"]));
    setup.cluster.change_data().set_api_v2_lag(Duration::ZERO);
    setup.cluster.in_keyspace("shop").put("row", "1");
    let mut watch = setup.watch("--keyspace shop --after 0");
    assert_eq!(rows(&watch.changes(1).0), ["put  row  1"]);
}

#[test]
fn the_timeout_limits_only_the_start() {
    let setup = Setup::new();
    // A slow machine needs a longer one to start.
    for millis in (0..8).map(|doublings| 200 << doublings) {
        let mut watch = setup.watch(&format!("--prefix a --timeout {millis}ms"));
        if watch.line().is_some() {
            std::thread::sleep(Duration::from_millis(millis));
            setup.cluster.change_data().break_calls();
            setup.cluster.put("a", "late");
            return assert_eq!(rows(&watch.changes(1).0), ["put  a  late"]);
        }
    }
    panic!("the command does not start");
}

#[test]
fn a_closed_output_is_no_failure() {
    let setup = Setup::new();
    let mut watch = setup.watch("--prefix a");
    watch.line().unwrap();
    watch.out = None;
    assert_eq!(watch.end(), (Some(0), String::new(), String::new()));
}

#[cfg(unix)]
#[test]
fn a_signal_ends_the_watch_and_leaves_its_barrier() {
    let setup = Setup::new();
    for (signal, flags, minutes) in [("INT", "", 60), ("TERM", "--barrier-ttl 1day", 24 * 60)] {
        let start = setup.now();
        let mut watch = setup.watch(&format!("--prefix a --barrier copy {flags}"));
        watch.line().unwrap();
        watch.stop(signal);
        let (status, _, error) = watch.end();
        assert_eq!((status, &*error), (Some(0), ""));
        let gc = setup.client.gc();
        let barriers = setup.runtime.block_on(gc.status()).unwrap().barriers;
        assert!(barriers[0].name == "copy" && barriers[0].at > start);
        let left = barriers[0].ttl.unwrap().as_secs() / 60;
        assert!((minutes..2 * minutes).contains(&left), "{left}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn the_barrier_waits_for_a_consumer_that_is_stuck() {
    let setup = Setup::new();
    let barrier = || {
        setup
            .runtime
            .block_on(setup.client.gc().status())
            .unwrap()
            .barriers[0]
            .at
    };
    let mut watch = setup.watch("--prefix a --barrier index --barrier-ttl 3s");
    let checkpoint =
        |line: String| Timestamp::from_u64(line["checkpoint  ".len()..].parse().unwrap());
    let saved = checkpoint(watch.line().unwrap());
    // The process has no virtual time. It renews the barrier three times meanwhile.
    std::thread::sleep(Duration::from_millis(2500));
    assert!(barrier() <= saved);
    loop {
        let at = barrier();
        assert!(at <= checkpoint(watch.line().unwrap()));
        if at > saved {
            break;
        }
    }
}

#[test]
fn the_error_for_an_oversized_commit_names_the_flags_to_retry_or_skip_it() {
    let setup = Setup::new();
    let start = setup.now();
    setup.cluster.put("a/large", vec![b'v'; 2000]);
    setup.cluster.put("a/small", "v");
    let mut watch = setup.watch(&format!("--prefix a --max-bytes 1KiB --after {start}"));
    let (status, last, error) = watch.end();
    let flags: Vec<&str> = error.split('`').skip(1).step_by(2).collect();
    assert_eq!((status, flags[1]), (Some(1), "--max-bytes"), "{error}");
    assert_eq!(flags[0].replace("--after", "checkpoint "), last);
    let mut resumed = setup.watch(&format!("--prefix a --max-bytes 1.5M {}", flags[0]));
    assert!(rows(&resumed.changes(2).0)[0].starts_with("put  a/large"));
    let mut skipped = setup.watch(&format!("--prefix a --max-bytes 1KiB {}", flags[2]));
    assert_eq!(rows(&skipped.changes(1).0), ["put  a/small  v"]);
}

#[test]
fn a_backlog_goes_to_disk_unless_that_is_off_or_missing() {
    let setup = Setup::new();
    let (start, service) = (setup.now(), setup.cluster.change_data());
    (0..100).for_each(|index| setup.cluster.put(format!("a/{index}"), "v"));
    for (flags, is_read_once) in [
        ("", true),
        ("--spill-max-bytes 0", false),
        ("--spill-dir missing", false),
    ] {
        let before = service.stats().rows;
        let mut watch = setup.watch(&format!(
            "--prefix a --max-bytes 8KiB --after {start} {flags}"
        ));
        assert_eq!(watch.changes(100).0.len(), 100);
        assert_eq!(service.stats().rows - before < 130, is_read_once, "{flags}");
        watch.child.kill().unwrap();
        assert_eq!(
            watch.end().2.contains("`--spill-dir`"),
            flags.contains("missing")
        );
    }
}

#[cfg(target_os = "linux")]
#[test]
fn the_file_of_a_backlog_is_private_and_has_no_name() {
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    let (setup, folder) = (Setup::new(), tempfile::tempdir().unwrap());
    let (start, path) = (setup.now(), folder.path().canonicalize().unwrap());
    setup.cluster.change_data().withhold_resolved_ts(true);
    (0..100).for_each(|index| setup.cluster.put(format!("a/{index}"), "v"));
    let flags = format!(
        "--prefix a --max-bytes 8KiB --after {start} --spill-dir {}",
        path.display()
    );
    let watch = setup.watch(&flags);
    let file = || {
        let open = fs::read_dir(format!("/proc/{}/fd", watch.child.id())).unwrap();
        let mut open = open.flatten().map(|it| it.path());
        let found = open.find(|it| it.read_link().is_ok_and(|to| to.starts_with(&path)));
        fs::metadata(found?).ok().filter(|it| it.len() > 0)
    };
    eventually(|| file().is_some());
    assert_eq!(
        file().map(|it| (it.mode() & 0o777, it.nlink())),
        Some((0o600, 0))
    );
    assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
}

#[test]
fn a_split_is_reported_or_refused() {
    let setup = Setup::new();
    let service = setup.cluster.change_data();
    service.refuse_registrations(3, RegistrationError::RegionNotFound);
    let (status, _, error) = setup.watch("--from s --no-split").end();
    assert!(error.ends_with("leave out `--no-split`"), "{error}");
    assert_eq!((status, setup.served.regions().len()), (Some(1), 1));

    service.refuse_registrations(3, RegistrationError::RegionNotFound);
    let mut watch = setup.watch("--from s");
    watch.line().unwrap();
    watch.line().unwrap();
    watch.out = None;
    let (_, _, error) = watch.end();
    assert!(error.starts_with("warning: split region"), "{error}");
}

#[test]
fn errors_name_the_flag_to_change() {
    let setup = Setup::new();
    let old = setup.now();
    // A client does not compare a recent timestamp with the safe point.
    setup.cluster.advance_time(Duration::from_secs(3600));
    let advance = tikv::request::proto::pdpb::AdvanceTxnSafePointRequest {
        target: setup.now().as_u64(),
        ..Default::default()
    };
    let advanced = async { setup.client.pd().send(advance).await };
    setup.runtime.block_on(advanced).unwrap();
    for (flags, status, part) in [
        ("", 1, "`--to r` or `--from s`, and `--keyspace`"),
        ("--prefix row/", 1, "`--prefix`"),
        ("--from b --to a", 1, "`--from` is after `--to`"),
        ("--to a --raw", 1, "leave out `--raw`"),
        ("--to a --max-bytes 0", 1, "`--max-bytes`"),
        ("--to a --max-bytes lots", 2, "a size such as"),
        ("--to a --barrier-ttl 1h", 2, "--barrier <NAME>"),
        ("--to a --barrier b --barrier-ttl 0s", 1, "`--barrier-ttl`"),
        ("--to a --after soon", 2, "write a checkpoint"),
        ("--to a --after 2999-01-01T00:00:00Z", 1, "`--after`"),
        ("--to a --after 1769850000", 1, "is in 1970"),
        (&format!("--to a --after {old}"), 1, "a later `--after`"),
    ] {
        let (found, last, error) = setup.watch(flags).end();
        assert_eq!((found, &*last), (Some(status), ""), "{flags}: {error}");
        assert!(error.contains(part), "{flags}: {error}");
    }
}

#[test]
fn the_short_help_warns_of_raw_writes() {
    let help = Setup::new().watch("-h").line().unwrap();
    assert!(help.contains("Never watch an API v1 cluster that takes raw writes"));
}
