//! The question that `gc` asks on a terminal. `script` of util-linux provides the terminal.

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv::Timestamp;
use tikv_mock::server::GrpcCluster;

use super::{command, start};

/// A running program, which is killed when this is dropped.
struct Running {
    child: Child,
    printed: Arc<Mutex<Vec<u8>>>,
}

impl Running {
    fn start(mut command: Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let printed = Arc::new(Mutex::new(Vec::new()));
        let (mut out, copy) = (child.stdout.take().unwrap(), printed.clone());
        std::thread::spawn(move || {
            let mut buffer = [0; 256];
            while let Ok(len @ 1..) = out.read(&mut buffer) {
                copy.lock().unwrap().extend(&buffer[..len]);
            }
        });
        Running { child, printed }
    }

    fn on_terminal(cluster: &GrpcCluster, line: &str) -> Self {
        let line = format!("exec \"$TIKV\" --pd {} {line}", cluster.pd_address());
        let mut script = Command::new("script");
        script.args(["-qec", &line, "/dev/null"]);
        script.env("TIKV", env!("CARGO_BIN_EXE_tikv"));
        script.env("SHELL", "/bin/sh").stdin(Stdio::piped());
        Running::start(script)
    }

    /// Waits for the question, and returns the safe point in it.
    async fn question(&self) -> Timestamp {
        let printed = || String::from_utf8_lossy(&self.printed.lock().unwrap()).into_owned();
        eventually(|| printed().contains("[y/N]").then_some(())).await;
        let printed = printed();
        let mut words = printed.split(|c: char| !c.is_ascii_digit());
        let digits = words.find(|word| word.len() > 15).expect(&printed);
        Timestamp::from_u64(digits.parse().unwrap())
    }

    fn answer(&mut self, line: &str) {
        let input = self.child.stdin.as_mut().unwrap();
        input.write_all(line.as_bytes()).unwrap();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

async fn eventually<T>(mut poll: impl FnMut() -> Option<T>) -> T {
    for _ in 0..2000 {
        if let Some(found) = poll() {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the condition was not met in time");
}

fn safe_point(cluster: &GrpcCluster) -> Option<Timestamp> {
    let at = cluster.with(|cluster, _| cluster.pd().gc().txn_safe_point);
    Some(Timestamp::from(at)).filter(|at| !at.is_zero())
}

#[tokio::test]
async fn gc_changes_nothing_unless_it_is_confirmed() {
    let cluster = start().await;
    // The last one is the end of the input.
    for answer in ["n\n", "\n", "yesterday\n", "\x04"] {
        let mut gc = Running::on_terminal(&cluster, "gc");
        gc.question().await;
        gc.answer(answer);
        let status = eventually(|| gc.child.try_wait().unwrap()).await;
        assert_eq!((status.code(), safe_point(&cluster)), (Some(1), None));
    }
}

#[tokio::test]
async fn gc_sets_the_safe_point_that_was_confirmed() {
    let cluster = start().await;
    let mut gc = Running::on_terminal(&cluster, "gc");
    let shown = gc.question().await;
    cluster.cluster().advance_time(Duration::from_secs(3600));
    gc.answer("y\n");
    let set = eventually(|| safe_point(&cluster)).await;
    let distance_ms = set.physical_ms().abs_diff(shown.physical_ms());
    assert!(distance_ms < 20_000, "{shown} was shown, {set} is set");
}

#[tokio::test]
async fn gc_does_not_ask_in_scripts() {
    for line in ["gc --yes", "gc --keep 10m"] {
        let cluster = start().await;
        let _gc = Running::on_terminal(&cluster, line);
        eventually(|| safe_point(&cluster)).await;
    }
    let cluster = start().await;
    let _gc = Running::start(command(&cluster, &["gc"]));
    eventually(|| safe_point(&cluster)).await;
}
