//! The questions of `gc` and `delete`, and the hints that only a terminal gets. `script` of
//! util-linux provides the terminal.

use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv::Timestamp;
use tikv_mock::server::GrpcCluster;

use crate::guard::ChildGuard;
use crate::program::{PROGRAM, command, start};

/// A running program, which is killed when this is dropped.
struct Running {
    child: ChildGuard,
    printed: Arc<Mutex<Vec<u8>>>,
}

impl Running {
    fn start(mut command: Command) -> Self {
        let mut child = ChildGuard::spawn(command.stdout(Stdio::piped())).unwrap();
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
        Running::shell_on_terminal(&line)
    }

    /// Runs a line of the shell, in which `$TIKV` is the program.
    fn shell_on_terminal(line: &str) -> Self {
        let mut script = Command::new("script");
        script.args(["-qec", line, "/dev/null"]);
        script.env("TIKV", PROGRAM);
        script.env("TERM", "xterm").env_remove("NO_COLOR");
        script.env("SHELL", "/bin/sh").stdin(Stdio::piped());
        Running::start(script)
    }

    /// Waits until a text is printed, and returns all output.
    async fn until_printed(&self, text: &str) -> String {
        let printed = || String::from_utf8_lossy(&self.printed.lock().unwrap()).into_owned();
        eventually(|| Some(printed()).filter(|it| it.contains(text))).await
    }

    /// Waits for the question, and returns the safe point in it.
    async fn question(&self) -> Timestamp {
        let printed = self.until_printed("[y/N]").await;
        let mut words = printed.split(|c: char| !c.is_ascii_digit());
        let digits = words.find(|word| word.len() > 15).expect(&printed);
        Timestamp::from_u64(digits.parse().unwrap())
    }

    fn answer(&mut self, line: &str) {
        let input = self.child.stdin.as_mut().unwrap();
        input.write_all(line.as_bytes()).unwrap();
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
    let _gc = Running::start(command(cluster.pd_address(), ["gc"]));
    eventually(|| safe_point(&cluster)).await;
}

#[tokio::test]
async fn a_prefix_is_deleted_only_if_that_is_confirmed() {
    let served = start().await;
    served.cluster().put("a/1", "v");
    for (answer, code) in [("n\n", 1), ("\n", 1), ("\x04", 1), ("Yes\n", 0)] {
        let mut delete = Running::on_terminal(&served, "delete --prefix a/");
        assert!(
            delete
                .until_printed("[y/N]")
                .await
                .contains("The first one is a/1.")
        );
        delete.answer(answer);
        let status = eventually(|| delete.child.try_wait().unwrap()).await;
        assert_eq!(status.code(), Some(code));
        assert_eq!(served.cluster().get("a/1").is_none(), code == 0);
    }
}

#[tokio::test]
async fn a_deletion_shows_its_progress_until_it_is_interrupted() {
    let served = start().await;
    served.cluster().split_at("a/2");
    served.cluster().put("a/1", "v");
    served.cluster().leave_lock("a/2", Duration::from_secs(600));
    let mut delete = Running::on_terminal(&served, "delete --prefix a/ --yes");
    delete.until_printed("1 row deleted").await;
    delete.answer("\x03");
    delete.until_printed("at least 1 row deleted").await;
    let status = eventually(|| delete.child.try_wait().unwrap()).await;
    assert_eq!(status.code(), Some(130));
}

#[tokio::test]
async fn an_empty_scan_names_the_option_for_raw_data() {
    let served = start().await;
    let hint = "to read raw data, pass `--raw`";
    for (line, has_hint) in [
        ("scan", true),
        ("scan --raw", false),
        ("scan --count", false),
        ("scan --json", false),
        ("scan --at now", false),
        ("scan --from z --to a", false),
        ("scan --prefix 'a*'", false),
    ] {
        let line = format!(
            "\"$TIKV\" --pd {} {line}; echo ended $?",
            served.pd_address()
        );
        let running = Running::shell_on_terminal(&line);
        let printed = running.until_printed("ended 0").await;
        assert_eq!(printed.contains(hint), has_hint, "{line}: {printed}");
    }
}
