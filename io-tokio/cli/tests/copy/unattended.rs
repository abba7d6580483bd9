//! The commands under a service manager or cron: restarts, large rows, and warnings.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use tikv::request::proto::pdpb::{GetStoreResponse, StoreStats};
use tikv::request::{Command, Response};
use tikv_mock::Failure;

use super::Site;
use super::mirror::{follow, line};

#[test]
fn a_forgotten_or_ended_mirror_does_not_restart_with_overwrite() {
    let (source, target) = (Site::new(), Site::new());
    source.fill(3);
    let service = follow(&source, &target, "--overwrite");
    source.run(&line(&target, "--forget"));
    service.ends(1, "the checkpoint was removed");
    let again = line(&target, "--overwrite --once");
    source.fails(&again, "first pass `--forget`");
    assert!(
        source
            .fails(&line(&target, "--status"), "has ended")
            .starts_with("ended  ")
    );
    assert_eq!(source.barriers(), [""; 0]);
    source
        .start(&line(&target, "--forget"))
        .ends(0, "can now replace the target's data");
    source.run(&again);
    source.run(&line(&target, "--end --source-lost --pd none"));
    source.fails(&again, "was ended");
}

#[test]
fn end_and_forget_fail_until_a_retry_removes_the_barrier() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for (flag, records) in [("--forget", 0), ("--end", 1)] {
        let (source, target) = (Site::new(), Site::new());
        source.run(&line(&target, "--once"));
        let unreachable = format!("{flag} --timeout 2s --pd {}", silent.local_addr().unwrap());
        source.fails(&line(&target, &unreachable), &format!("repeat `{flag}`"));
        source.fails(&line(&target, "--status"), "has ended");
        assert_eq!(source.barriers().len(), 1);
        source.run(&line(&target, flag));
        assert_eq!(
            (source.barriers().len(), target.rows("").len()),
            (0, records)
        );
    }
}

#[test]
fn a_watch_that_fails_at_each_start_releases_gc() {
    let site = Site::new();
    let commit = site.wait(async {
        let txn = site.client.begin().await?;
        txn.put("k", "v".repeat(8000)).await?;
        let mut feed = site.client.watch("k".."l").await?;
        txn.commit().await?;
        loop {
            if let Some(change) = feed.try_next().await?.unwrap().changes.pop() {
                return Ok(change.commit_ts);
            }
        }
    });
    let line = format!(
        "watch --prefix k --barrier w --max-bytes 4KiB --after {}",
        commit.previous()
    );
    for is_held in [true, true, false, false] {
        site.fails(&line, "exceed the limit");
        let barriers = site.wait(site.client.gc().status()).barriers;
        assert_eq!(
            barriers.iter().any(|it| it.ttl != Some(Duration::ZERO)),
            is_held
        );
        site.cluster().advance_time(Duration::from_secs(3000));
    }
}

#[test]
fn large_rows_after_small_ones_are_read_again_in_small_pages() {
    let (source, target) = (Site::new(), Site::new());
    source.fill(100);
    let keys = || (0..18).map(|index| format!("k/large/{index:02}"));
    keys().for_each(|key| source.put(&key, &"v".repeat(1_000_000)));
    let small = Arc::new(AtomicU32::new(0));
    let counted = small.clone();
    source.cluster().on_request(move |request| {
        let is_small = match request.message {
            Command::Scan(scan) => scan.limit == 16,
            Command::BatchGet(get) => get.keys.len() == 16,
            _ => false,
        };
        counted.fetch_add(is_small.into(), Relaxed);
        None
    });
    let bare: String = keys()
        .map(|key| format!("{{\"key\":\"{key}\",\"value\":\"\"}}\n"))
        .collect();
    std::fs::write(source.path("bare"), bare).unwrap();
    for (line, part) in [
        ("export -o f", "118 rows"),
        (&line(&target, "--once"), "118 rows"),
        ("import bare --no-header --overwrite", "18 rows written"),
    ] {
        assert!(
            source.run(line).contains(part) && small.swap(0, Relaxed) > 0,
            "{line}"
        );
    }
    source.run(&format!("import f --verify --pd {}", target.pd));
}

#[test]
fn states_that_will_make_a_copy_fail_cause_warnings() {
    let (source, target) = (Site::new(), Site::new());
    let once = line(&target, "--once");
    source.start(&once).ends(0, "at the target: GC has not run");
    target.collect_garbage();
    assert!(
        !source
            .start(&once)
            .exited()
            .printed("error")
            .contains("warning")
    );
    source
        .start(&format!("{once} --spill-dir none"))
        .ends(0, "can't create a file in none");
    source
        .start("import --raw --no-header -")
        .input("")
        .ends(0, "a mirror reads this cluster");
    target
        .start("import -")
        .input(source.run("export"))
        .ends(0, "a mirror writes the keys");
    target.cluster().on_request(|request| {
        let stats = Some(StoreStats {
            capacity: 1000,
            available: 70,
            ..Default::default()
        });
        let response = Response::GetStore(GetStoreResponse {
            stats: stats.map(Box::new),
            ..Default::default()
        });
        (request.command == "GetStore").then(|| Failure::Reply(Box::new(response)))
    });
    source.start(&line(&target, "")).until(|it| {
        it.printed("error")
            .contains("at the target: store 1 has less than 10 %")
    });
}

#[cfg(target_os = "linux")]
#[test]
fn a_reader_that_leaves_the_last_bytes_fails_an_export() {
    let site = Site::new();
    let (mut reader, writer) = std::io::pipe().unwrap();
    let export = super::Process::with_output(site.command("export"), Some(writer.into()));
    std::io::Read::read_exact(&mut reader, &mut [0]).unwrap();
    drop(reader);
    export.ends(1, "the export is incomplete");
}

#[cfg(target_os = "linux")]
#[test]
fn a_closed_terminal_ends_an_export_cleanly_unless_that_is_ignored() {
    let site = Site::new();
    for (handling, rows, status) in [
        ("--ignore-signal=HUP", 10, 0),
        ("--default-signal=HUP", 400, 130),
    ] {
        site.fill(rows);
        let mut command = std::process::Command::new("env");
        command.args([
            handling,
            crate::program::PROGRAM,
            "export",
            "--rate=4KB",
            "--pd",
            &site.pd,
        ]);
        let export = super::Process::start(command).until(|it| !it.printed("out").is_empty());
        export.signal("HUP").ends(status, "");
        assert_eq!(site.barriers(), [""; 0]);
    }
}
