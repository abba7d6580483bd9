//! `bench --workload`, `bench --group-commit`, and the end of `bench` at Ctrl-C.

use serde_json::Value;
use tikv::request::Command;

use crate::program::{prints, start, tikv};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_kind_of_operation_is_reported_and_only_its_keys_are_deleted() {
    for raw in ["", " --raw"] {
        let cluster = start().await;
        let run = async |line: &str| prints(&cluster, &format!("{line}{raw}")).await;
        run("put tikv-bench/other 1").await;
        run("put z 2").await;
        for (workload, expected) in [
            ("a", "reads updates all"),
            ("B --distribution uniform", "reads updates all"),
            ("c --value-bytes 0", "reads all"),
            ("d", "reads inserts all"),
            ("e", "scans inserts all"),
            ("F --distribution latest", "reads read-modify-writes all"),
        ] {
            let line =
                format!("bench --time 200ms --keys 20 --callers 40 --json --workload {workload}");
            let (mut names, mut rates) = (Vec::new(), Vec::new());
            for line in run(&line).await.lines() {
                let line: Value = serde_json::from_str(line).unwrap();
                names.push(line["calls"].as_str().unwrap().to_owned());
                rates.push(line["per_second"].as_f64().unwrap());
            }
            assert_eq!(names.join(" "), expected);
            let all = rates.pop().unwrap();
            assert!((all - rates.iter().sum::<f64>()).abs() < 0.01, "{rates:?}");
            assert_eq!(run("scan").await, "tikv-bench/other  1\nz  2\n", "{line}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flags_that_do_not_fit_are_refused() {
    let cluster = start().await;
    for (flags, part) in [
        ("--workload g", "[possible values: a, b, c, d, e, f]"),
        ("--workload a --reads 90", "cannot be used with"),
        ("--distribution latest --reads 90", "cannot be used with"),
        ("--distribution uniform", "--workload <WORKLOAD>"),
        (
            "--workload a --distribution hot",
            "zipfian, uniform, latest",
        ),
    ] {
        let ended = tikv(&cluster, &format!("bench {flags}")).await;
        ended.reports(2, part);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_commit_makes_fewer_commits_than_writes() {
    for (flags, is_shared) in [
        ("--reads 0 --group-commit", true),
        ("--workload a --group-commit", true),
        ("--workload f --group-commit", true),
        ("--reads 0", false),
        ("--workload a", false),
    ] {
        let cluster = start().await;
        let (sender, sizes) = std::sync::mpsc::channel();
        cluster.cluster().on_request(move |sent| {
            // The deletions at the end have no values.
            if let Command::Prewrite(prewrite) = sent.message
                && !prewrite.mutations[0].value.is_empty()
            {
                sender.send(prewrite.mutations.len()).unwrap();
            }
            None
        });
        let line = format!("bench --time 500ms --keys 100 --value-bytes 1 {flags}");
        prints(&cluster, &line).await;
        assert_eq!(sizes.try_recv(), Ok(100), "one commit loads the keys");
        let sizes = Vec::from_iter(sizes.try_iter());
        let (commits, writes) = (sizes.len(), sizes.iter().sum::<usize>());
        assert_eq!(commits < writes, is_shared, "{flags}: {commits}, {writes}");
        assert_eq!(prints(&cluster, "scan").await, "", "{flags}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_commit_is_refused_where_it_cannot_apply() {
    let cluster = start().await;
    for (line, part) in [
        ("bench --raw", "leave out `--group-commit` or `--raw`"),
        ("--raw bench", "leave out `--group-commit` or `--raw`"),
        ("bench --workload c", "use workload a, b or f"),
        ("bench --workload d", "use workload a, b or f"),
        ("bench --workload e", "use workload a, b or f"),
        ("bench --reads 100", "set `--reads` below 100"),
    ] {
        let ended = tikv(&cluster, &format!("{line} --group-commit")).await;
        ended.reports(1, part);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_cannot_be_deleted_are_named() {
    let cluster = start().await;
    cluster.cluster().on_request(|sent| {
        matches!(sent.command, "Get" | "Scan").then_some(tikv_mock::Failure::ServerIsBusy)
    });
    let ended = tikv(&cluster, "bench --workload c --keys 5 --timeout 1s").await;
    assert_ne!(ended.status, Some(0));
    assert!(ended.error.contains("begin with `tikv-bench/"), "{ended:?}");
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_keys_are_deleted_after_ctrl_c() {
    use std::process::Stdio;
    use std::sync::{Arc, Mutex};

    use crate::guard::ChildGuard;
    use crate::program::{Ended, command, signal};

    for (flags, request, value_bytes, lines) in [
        ("--workload d --keys 20", "Get", 1000, 3),
        ("--workload a --keys 20 --value-bytes 7", "Get", 7, 3),
        ("--keys 20", "Get", 64, 2),
        // While the records are loaded.
        (
            "--workload a --keys 4000000000 --value-bytes 7",
            "Prewrite",
            7,
            0,
        ),
    ] {
        let cluster = start().await;
        let seen = Arc::new(Mutex::new(false));
        cluster.cluster().on_request({
            let seen = seen.clone();
            move |sent| {
                *seen.lock().unwrap() |= sent.command == request;
                None
            }
        });
        let line = format!("bench --time 60s --callers 2 {flags}");
        let mut bench = command(cluster.pd_address(), line.split(' '));
        let bench = bench.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut bench = ChildGuard::spawn(bench).unwrap();
        let row = loop {
            assert_eq!(bench.try_wait().unwrap(), None, "{flags}");
            let row = prints(&cluster, "scan --limit 1").await;
            if *seen.lock().unwrap() && !row.is_empty() {
                break row;
            }
        };
        // A backslash is printed twice.
        let value = row.split_whitespace().nth(1).unwrap().replace(r"\\", "/");
        signal(&bench, "INT");
        let output = tokio::task::spawn_blocking(|| bench.wait_with_output().unwrap());
        let ended = Ended::from(output.await.unwrap());
        assert_eq!(ended.status, Some(130), "{ended:?}");
        assert_eq!(ended.out.lines().count(), lines);
        assert_eq!(value.len(), value_bytes, "{flags}");
        assert_eq!(prints(&cluster, "scan").await, "", "{flags}");
    }
}
