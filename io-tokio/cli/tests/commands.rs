//! Runs the program against a simulated cluster.

mod copy;
#[path = "../../tests/common/descriptors.rs"]
mod descriptors;
#[path = "../../../tests/tests/process/guard.rs"]
mod guard;
mod health;
mod program;
mod released;
mod scripting;
mod watch;
mod workloads;

use std::time::{Duration, Instant};

use descriptors::cluster_builder;
use program::{closed_pipe, command, prints, run, start, tikv};

/// The longest wait for something that must happen.
const PATIENCE: Duration = Duration::from_secs(60);

#[track_caller]
fn eventually(mut is_so: impl FnMut() -> bool) {
    let until = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < until, "the condition was not met in time");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_is_written_and_read() {
    let cluster = start().await;
    for raw in ["", " --raw"] {
        let run = async |line: &str| prints(&cluster, &format!("{line}{raw}")).await;
        run("put a/1 one").await;
        run("put a/\\xff two").await;
        run("put b three").await;
        assert_eq!(run("get a/1").await, "a/1  one\n");
        assert_eq!(run("scan --prefix a/").await, "a/1  one\na/\\xff  two\n");
        let last = run("scan --reverse --limit 1 --json").await;
        assert_eq!(last, "{\"key\":\"b\",\"value\":\"three\"}\n");
        run("delete a/1 b").await;
        let missing = tikv(&cluster, &format!("get a/1{raw}")).await;
        assert_eq!(
            (missing.status, &*missing.error),
            (Some(1), "error: not found: a/1\n")
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_is_shown_and_measured() {
    let cluster = start().await;
    let run = async |line: &str| prints(&cluster, line).await;
    assert!(run("regions").await.contains("\"\"..end  leader on store"));
    assert!(
        run("stores --json")
            .await
            .contains("\"address\":\"127.0.0.1:")
    );
    let client = tikv::connect(cluster.pd_address().to_string())
        .await
        .unwrap();
    let holder = client.begin_pessimistic().await.unwrap();
    holder.put("k", "1").await.unwrap();
    assert!(run("locks").await.starts_with("k  pessimistic, held by "));
    holder.rollback().await.unwrap();
    for raw in ["", " --raw"] {
        let measured = run(&format!(
            "bench --time 300ms --keys 50 --callers 2 --reads 50 --json{raw}"
        ))
        .await;
        assert_eq!(measured.lines().count(), 2, "{measured}");
        assert_eq!(run(&format!("scan --prefix tikv-bench/{raw}")).await, "");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_leave_no_locks() {
    let cluster = cluster_builder().regions(["m"]).start().await.unwrap();
    // One request in the background needs a second attempt.
    let is_first = std::sync::atomic::AtomicBool::new(true);
    cluster.cluster().on_request(move |request| {
        let fails = request.command == "Commit"
            && is_first.swap(false, std::sync::atomic::Ordering::Relaxed);
        fails.then_some(tikv_mock::Failure::DiskFull)
    });
    prints(&cluster, "delete a z").await;
    assert!(!prints(&cluster, "locks").await.contains("held by"));

    assert_ne!(tikv(&cluster, "gc --keep 1h --raw").await.status, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_output_ends_the_command_without_an_error() {
    let cluster = start().await;
    prints(&cluster, "put a 1").await;
    let mut get = command(cluster.pd_address(), ["get", "a", "a"]);
    get.stdout(closed_pipe());
    let ended = run(get).await;
    assert_eq!((ended.status, &*ended.error), (Some(0), ""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn options_that_need_each_other_may_be_on_either_side_of_the_command() {
    let cluster = start().await;
    for (line, part) in [
        ("--pd none --raw put k v --ttl 1m", "is not host:port"),
        (
            "--ca /none get k --cert c --client-key k",
            "can't read /none",
        ),
        ("put k v --ttl 1m", "`--ttl` needs `--raw`"),
        ("get k --cert c --client-key k", "`--cert` needs `--ca`"),
        ("get k --ca f --cert c", "`--cert` and `--client-key`"),
        ("get k --ca f --client-key k", "`--cert` and `--client-key`"),
    ] {
        let error = tikv(&cluster, line).await.error;
        assert!(error.contains(part), "{line}: {error}");
    }
}
