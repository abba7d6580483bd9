//! Round trips, and the files and barriers of `export`.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use tikv::request::Command;
use tikv::{KeyRange, Ttl};

use super::{Process, Site, size};
use crate::program::closed_pipe;

/// Binary keys and values, also empty ones, and one value of 5 MiB.
fn random_rows(seed: u64) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut random = oorandom::Rand32::new(seed);
    let mut bytes = |longest| -> Vec<u8> {
        let len = random.rand_range(0..longest);
        (0..len).map(|_| random.rand_u32() as u8).collect()
    };
    let mut rows: BTreeMap<_, _> = (0..300)
        .map(|index| (bytes(12), bytes(1 + index % 5 * 40)))
        .collect();
    let mut large = bytes(100_000);
    large.resize(5 << 20, b'x');
    rows.insert(bytes(12), large);
    rows
}

#[test]
fn a_round_trip_returns_the_same_bytes() {
    let (source, target) = (
        Site::from_variable("COPY_SOURCE"),
        Site::from_variable("COPY_TARGET"),
    );
    let rows = random_rows(1).into_iter();
    let rows = rows.map(|(key, value)| ([b"trip/", &*key].concat(), value));
    source.wait(source.client.batch_put(rows));
    let file = source.path("f").display().to_string();
    let count = source.rows("trip/").len();
    let printed = source.run("export --prefix trip/ --output f");
    assert!(
        printed.starts_with(&format!("exported  {count} rows as of ")),
        "{printed}"
    );
    target.run(&format!("import {file}"));
    assert!(source.rows("trip/") == target.rows("trip/"));
    let verified = target.run(&format!("import --verify {file}"));
    assert_eq!(
        verified,
        format!("verified  {count} rows, no differences\n")
    );
    assert!(!source.barriers().iter().any(|name| name.contains("export")));
}

#[test]
fn raw_data_keeps_its_ttls_in_another_keyspace() {
    let site = Site::with_keyspaces();
    let (source, target) = (site.raw_client(Some("a")), site.raw_client(Some("b")));
    let ttl = |key: &[u8]| match key.len() % 3 {
        0 => Ttl::Never,
        hours => Ttl::In(Duration::from_secs(hours as u64 * 3600)),
    };
    let rows = random_rows(2);
    site.wait(source.batch_put_with_expiry(rows.iter().map(|(key, value)| (key, value, ttl(key)))));
    site.start("export --raw --keyspace a -o f.gz")
        .ends(0, "raw data has no snapshots");
    assert!(size(&site.path("f.gz")) < 1 << 20);
    site.run("import --keyspace b f.gz");
    let all = |client: &tikv::RawClient| site.wait(client.scan(KeyRange::all()).into_vec());
    assert!(all(&source) == all(&target));
    for key in rows.keys() {
        match (ttl(key), site.wait(target.ttl(key)).unwrap()) {
            (Ttl::In(wanted), Ttl::In(left)) => assert!(wanted.abs_diff(left).as_secs() < 600),
            (wanted, found) => assert_eq!(wanted, found),
        }
    }
}

#[test]
fn raw_data_needs_no_ttl_support() {
    let (source, target) = (Site::new(), Site::new());
    source.run("put --raw a 1");
    let file = source.run("export --raw");
    target.start("import --raw -").input(file).ends(0, "");
    assert_eq!(target.run("scan --raw"), "a  1\n");
}

#[test]
fn exported_rows_have_the_json_format_of_scan() {
    let site = Site::new();
    site.put("a\n\u{2028}", "\"\\ü");
    let file = site.start("export").ends(0, "exported 1 row as");
    let row = site.run("scan --json").replace("}\n", ",\"crc\":");
    assert!(file.lines().nth(1).unwrap().starts_with(&row), "{file}");
}

/// Starts an export that would take 100 s, and waits for its first rows.
fn slow_export(site: &Site, name: &str) -> Process {
    let partial = site.path(&format!("{name}.partial"));
    let export = site.start(&format!("export --prefix k/ -o {name} --rate 4KB/s"));
    export.until(|_| size(&partial) > 0)
}

#[test]
fn a_killed_export_resumes_its_snapshot_after_gc() {
    for name in ["f", "f.gz"] {
        let (source, target) = (Site::new(), Site::new());
        source.fill(400);
        let (rows, line) = (source.rows("k/"), format!("export --prefix k/ -o {name}"));
        let running = slow_export(&source, name);
        source.fails(&line, "another export is writing it");
        drop(running);
        assert!(!source.path(name).exists());
        source.put("k/399", "later");
        source.collect_garbage();
        source.fails(
            &line.replace("k/", "k/1"),
            "an interrupted export of another range",
        );
        source.start(&line).ends(0, "resuming the export of ");
        assert_eq!(
            (
                source.barriers().len(),
                fs::read_dir(&source.folder).unwrap().count()
            ),
            (0, 1)
        );
        target.run(&format!("import {}", source.path(name).display()));
        assert!(target.rows("k/") == rows);
    }
}

#[cfg(unix)]
#[test]
fn ctrl_c_leaves_a_barrier_only_if_the_export_can_resume() {
    let site = Site::new();
    site.fill(400);
    let piped = site.start("export --rate 4KB");
    piped
        .until(|it| !it.printed("out").is_empty())
        .interrupt()
        .ends(130, "interrupted");
    assert_eq!(site.barriers(), [""; 0]);
    slow_export(&site, "f").interrupt().ends(
        130,
        "f.partial is incomplete; to resume, repeat the command within 1h",
    );
    assert!(site.barriers()[0].starts_with("tikv export "));

    site.cluster().advance_time(Duration::from_secs(2 * 3600));
    site.put("k/000", "later");
    site.collect_garbage();
    site.start("export --prefix k/ -o f")
        .ends(0, "GC has passed it");
    site.run("import --verify f");
}

#[cfg(unix)]
#[test]
fn an_existing_file_is_replaced_only_on_request() {
    use std::os::unix::fs::{PermissionsExt, symlink};

    let site = Site::new();
    fs::write(site.path("f"), "old").unwrap();
    fs::set_permissions(site.path("f"), fs::Permissions::from_mode(0o600)).unwrap();
    symlink("f", site.path("link")).unwrap();
    site.fails(
        "export -o link",
        "can't write link: it exists; `--overwrite` replaces it",
    );
    site.run("export -o link --overwrite");
    assert_eq!(
        site.run("import --verify f"),
        "verified  0 rows, no differences\n"
    );
    assert_eq!(
        fs::metadata(site.path("f")).unwrap().permissions().mode() & 0o777,
        0o600
    );
    for (line, part) in [
        ("export -o .", "can't write .: "),
        ("export -o none/", "can't write none/: "),
        ("export -o none/f", "can't write none/f: "),
        ("export --from b --to a", "the range is empty"),
    ] {
        site.fails(line, part);
    }
    site.start("export --rate 0").ends(2, "more than zero");
    assert_eq!(
        (
            site.barriers().len(),
            fs::read_dir(&site.folder).unwrap().count()
        ),
        (0, 2)
    );
}

#[test]
fn an_export_that_was_interrupted_long_ago_starts_again() {
    let site = Site::new();
    site.fill(400);
    drop(slow_export(&site, "f"));
    let partial = fs::File::options().write(true).open(site.path("f.partial"));
    let yesterday = SystemTime::now() - Duration::from_secs(24 * 3600);
    partial.unwrap().set_modified(yesterday).unwrap();
    site.put("k/000", "today");
    site.start("export --prefix k/ -o f")
        .ends(0, "more than `--barrier-ttl` ago");
    site.run("import --verify f");
    assert_eq!(site.barriers(), [""; 0]);
}

#[cfg(unix)]
#[test]
fn an_export_to_a_full_disk_keeps_its_barrier_only_if_it_can_resume() {
    let site = Site::new();
    site.fill(100);
    // The limit counts blocks of 512 bytes, and the low rate makes batches of about 20 KB.
    for (blocks, left) in [(1, 0), (100, 1)] {
        let line =
            format!("trap '' XFSZ; ulimit -f {blocks}; exec \"$0\" export -o f --rate 100KB");
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &line, crate::program::PROGRAM]);
        shell.env("PD_ADDRS", &site.pd).current_dir(&site.folder);
        // The limit would truncate a coverage profile, and one such file fails the whole report.
        shell.env("LLVM_PROFILE_FILE", "/dev/null");
        Process::start(shell).ends(1, "can't write f: ");
        assert_eq!(
            (
                site.barriers().len(),
                fs::read_dir(&site.folder).unwrap().count()
            ),
            (left, left)
        );
    }
}

#[test]
fn an_export_warns_if_it_is_empty_and_fails_if_it_is_unread() {
    let site = Site::new();
    site.start("export")
        .ends(0, "warning: the range has no rows");
    let closed = Process::with_output(site.command("export"), Some(closed_pipe().into()));
    closed.ends(1, "the export is incomplete");
    assert_eq!(site.barriers(), [""; 0]);
}

#[test]
fn a_slow_export_does_not_postpone_expiry() {
    let site = Site::with_keyspaces();
    let (client, ttl) = (site.raw_client(Some("a")), Duration::from_secs(3600));
    site.wait(client.batch_put_with_ttl([("a", "v".repeat(6000), ttl), ("b", "v".into(), ttl)]));
    // The second response comes while the first row waits for the rate.
    site.cluster().on_request(|request| {
        let delay = tikv_mock::Failure::Delay(Duration::from_millis(300));
        let is_second =
            matches!(request.message, Command::RawGetKeyTtl(it) if it.key.ends_with(b"b"));
        is_second.then_some(delay)
    });
    let file = site.run("export --raw --keyspace a --rate 1000");
    let expiry =
        |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["expires_at"].as_u64();
    let times: Vec<u64> = file.lines().filter_map(expiry).collect();
    assert!(
        times.len() == 2 && times[1].abs_diff(times[0]) < 4,
        "{times:?}"
    );
}

#[test]
fn the_page_size_limits_every_scan() {
    let (source, target) = (Site::new(), Site::new());
    source.fill(20);
    let largest = Arc::new(AtomicU32::new(0));
    for site in [&source, &target] {
        let largest = largest.clone();
        site.cluster().on_request(move |request| {
            if let Command::Scan(scan) = request.message {
                largest.fetch_max(scan.limit, Relaxed);
            }
            None
        });
    }
    source.run("export -o f --page-size 3");
    source.run("import f --verify --page-size 3");
    source.run(&format!(
        "mirror --prefix k/ --once --target {} --page-size 3",
        target.pd
    ));
    assert_eq!(largest.load(Relaxed), 3);
}

#[test]
fn an_export_does_not_finish_the_partial_file_of_another() {
    let site = Site::new();
    site.fill(8);
    fs::write(site.path("f"), "good").unwrap();
    let first = site.start("export -o f --overwrite --rate 2KB");
    let first = first.until(|_| size(&site.path("f.partial")) > 0);
    fs::write(site.path("other"), "incomplete").unwrap();
    // Wine, and some file systems of Windows, can move an open file but can't replace it.
    #[cfg(windows)]
    fs::rename(site.path("f.partial"), site.path("moved")).unwrap();
    fs::rename(site.path("other"), site.path("f.partial")).unwrap();
    first.ends(1, "its partial file was deleted or replaced");
    assert_eq!(fs::read(site.path("f")).unwrap(), b"good");
    assert_eq!(site.barriers(), [""; 0]);
}

#[cfg(unix)]
#[test]
fn ctrl_c_while_the_barrier_is_set_leaves_nothing() {
    let site = Site::new();
    let (arrived, has_arrived) = std::sync::mpsc::sync_channel(1);
    let (resume, may_resume) = std::sync::mpsc::channel::<()>();
    let may_resume = std::sync::Mutex::new(may_resume);
    site.cluster().on_request(move |request| {
        if request.command.starts_with("SetGcBarrier") {
            let _ = arrived.try_send(());
            let _ = may_resume.lock().unwrap().recv_timeout(super::PATIENCE);
        }
        None
    });
    let export = site
        .start("export -o f")
        .until(|_| has_arrived.try_recv().is_ok())
        .interrupt();
    drop(resume);
    export.ends(130, "interrupted");
    assert_eq!(
        (
            site.barriers().len(),
            fs::read_dir(&site.folder).unwrap().count()
        ),
        (0, 0)
    );
}

#[cfg(unix)]
#[test]
fn an_export_that_has_just_ended_resumes_also_over_a_read_only_file() {
    use std::os::unix::fs::PermissionsExt;

    let site = Site::new();
    site.put("a", "1");
    site.put("b", &"2".repeat(100_000));
    fs::write(site.path("f"), "").unwrap();
    fs::set_permissions(site.path("f"), fs::Permissions::from_mode(0o400)).unwrap();
    let mode = |name| fs::metadata(site.path(name)).unwrap().permissions().mode() & 0o777;
    let stalled = site
        .start("export -o f --rate 100")
        .until(|_| size(&site.path("f.partial")) > 0);
    let partial = fs::File::open(site.path("f.partial")).unwrap();
    partial.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    stalled.interrupt().ends(130, "to resume");
    assert_eq!(mode("f.partial"), 0o600);
    site.start("export -o f").ends(0, "after row 1");
    assert_eq!(mode("f"), 0o400);
}

#[test]
fn a_slow_export_reads_a_value_together_with_its_ttl() {
    let site = Site::with_keyspaces();
    let (client, ttl) = (site.raw_client(Some("a")), Duration::from_secs(3600));
    let keys = || (0..8).map(|key| [key]);
    site.wait(client.batch_put_with_ttl(keys().map(|key| (key, "old".repeat(100), ttl))));
    let export = site.start("export --raw --keyspace a --rate 500 --page-size 4");
    let export = export.until(|it| it.printed("out").contains("old"));
    site.wait(client.batch_put(keys().map(|key| (key, "new"))));
    let file = export.ends(0, "");
    assert_eq!(
        file.matches("old\"").count(),
        file.matches("expires_at").count(),
        "{file}"
    );
}

#[cfg(unix)]
#[test]
fn an_export_ends_although_standard_error_is_full() {
    let site = Site::new();
    for line in ["export", "export --raw"] {
        let (export, _unread) = Process::blocked(site.command(line), false);
        assert!(export.exited().child.wait().unwrap().success());
    }
    assert_eq!(site.barriers(), [""; 0]);
}
