//! The refusals, repetitions and comparisons of `import`.

use std::fs;

use super::Site;

/// Files of version 1, which all later releases must read.
const SAMPLE: &str = include_str!("samples/v1-transactional.jsonl");
const RAW_SAMPLE: &str = include_str!("samples/v1-raw.jsonl");

fn with_file(text: &str) -> Site {
    let site = Site::new();
    fs::write(site.path("f"), text).unwrap();
    site
}

#[test]
fn the_samples_of_version_1_are_imported() {
    let site = with_file(SAMPLE);
    site.fails("import --raw f", "leave out `--raw`");
    site.run("import f");
    let expected: [(&[u8], &[u8]); 5] = [
        (b"user/1", b"ann"),
        (b"user/2", "{\"name\":\"Jürgen\"}".as_bytes()),
        (b"user/3", b""),
        (b"user/4", "a\\b\n\u{85}\u{2028}".as_bytes()),
        (b"user/\xff\0", b"\0\x80"),
    ];
    assert_eq!(
        site.rows(""),
        expected.map(|(key, value)| tikv::KvPair::new(key, value))
    );

    let site = Site::with_keyspaces();
    let printed = site
        .start("import --keyspace a -")
        .input(RAW_SAMPLE)
        .ends(0, "");
    assert_eq!(
        printed,
        "imported  2 rows written, 0 deleted, 0 unchanged, 1 expired\n"
    );
    assert_eq!(
        site.run("scan --raw --keyspace a"),
        "config  kept\nsession/2  live\n"
    );
    site.start("import --keyspace a --verify -")
        .input(RAW_SAMPLE)
        .ends(0, "");
}

#[test]
fn a_file_is_checked_before_anything_is_written() {
    // Each row is a batch of its own.
    let line = "import f --rate 1000";
    for (text, part) in [
        (
            SAMPLE.replace("u{85}", "u{86}"),
            "f, line 5: the row was changed",
        ),
        (
            SAMPLE.rsplit_once("{\"rows").unwrap().0.into(),
            "f, line 7: the file is cut short",
        ),
        (RAW_SAMPLE.into(), "f, line 3: the row has a TTL"),
    ] {
        let site = with_file(&text);
        site.fails(line, part);
        assert_eq!(site.run("scan") + &site.run("scan --raw"), "");
    }
    let site = with_file(SAMPLE);
    site.fails(
        "import f --max-value-bytes 20",
        "f, line 3: the row is too large, the limit is 20",
    );
    site.fails("import none", "can't read none: ");
    site.fails("import .", "can't read .: ");
    assert_eq!(site.rows(""), []);
}

#[test]
fn the_longest_key_is_that_of_the_client() {
    let site = Site::with_keyspaces();
    let import = |len| {
        let row = format!(r#"{{"key":"{}","value":""}}"#, "k".repeat(len));
        site.start("import --keyspace a --no-header -").input(row)
    };
    import(7275).ends(0, "");
    import(7276).ends(1, "line 1: key is 7276 bytes, the limit is 7275");
    assert!(
        site.runtime
            .block_on(site.client.put("k".repeat(7276), ""))
            .is_err()
    );
}

#[test]
fn a_pipe_is_checked_before_anything_is_written() {
    let site = Site::new();
    let cut: String = SAMPLE.split_inclusive('\n').take(4).collect();
    for flags in ["", "--overwrite"] {
        let before = site.rows("");
        let import = site
            .start(&format!("import - {flags} --rate 1000"))
            .input(&cut);
        import.ends(1, "standard input, line 5: the file is cut short");
        assert_eq!(site.rows(""), before);
        site.put("user/0", "other");
        site.put("user/1", "other");
    }
    site.start("import -")
        .input(SAMPLE)
        .ends(1, "would delete 1 key and replace 1 value");
    site.start("import - --overwrite").input(SAMPLE).ends(0, "");
    site.start("import -").input(SAMPLE).ends(0, "");
}

#[test]
fn other_data_is_reported_refused_or_replaced() {
    let site = with_file(SAMPLE);
    for (key, value) in [
        ("user", "a"),
        ("user/1", "ann"),
        ("user/2", "b"),
        ("user/9", "c"),
        ("user0", "d"),
    ] {
        site.put(key, value);
    }
    let before = site.rows("");
    site.fails(
        "import f",
        "holds other data, such as key user/2; `--overwrite` replaces the keys `--from 'user/' --to 'user0'`",
    );
    let printed = site.fails("import --verify f", "differs from the file at 5 keys");
    let expected = "changed  user/2\nmissing  user/3\nmissing  user/4\nextra  user/9\nmissing  user/\\xff\\x00\n";
    assert_eq!((&*printed, site.rows("")), (expected, before));
    let printed = site.run("import --overwrite f --json");
    assert_eq!(
        printed,
        "{\"deleted\":1,\"expired\":0,\"rows\":5,\"unchanged\":1,\"written\":4}\n"
    );
    site.run("import --verify f");
    assert_eq!(site.run("get user user0"), "user  a\nuser0  d\n");
}

#[test]
fn only_the_first_differences_are_printed() {
    let (source, target) = (Site::new(), Site::new());
    source.fill(50);
    let verify = target
        .start("import --verify --json -")
        .input(source.run("export"));
    let printed = verify.ends(1, "at 50 keys");
    assert_eq!(
        printed.lines().last(),
        Some(r#"{"difference":"missing","key":"k/019"}"#)
    );
}

#[cfg(unix)]
#[test]
fn an_interrupted_import_is_completed_by_the_same_command() {
    let source = Site::new();
    source.fill(400);
    let target = with_file(&source.run("export --prefix k/"));
    let import = target
        .start("import f --rate 4KB")
        .until(|_| !target.rows("k/").is_empty());
    let import = import.interrupt().exited();
    let written = target.rows("k/").len();
    import.ends(130, &format!("the import is incomplete: {written} row"));
    target.cluster().assert_no_locks();
    let printed = target.run("import f");
    assert!(
        printed.ends_with(&format!("0 deleted, {written} unchanged, 0 expired\n")),
        "{printed}"
    );
    assert!(target.rows("") == source.rows(""));
}

#[test]
fn a_write_of_unknown_outcome_has_its_exit_status() {
    let site = with_file(SAMPLE);
    let lose = |request: &tikv_mock::RequestInfo<'_>| {
        (request.command == "Prewrite").then_some(tikv_mock::Failure::LoseReply)
    };
    site.cluster().on_request(lose);
    site.start("import f --timeout 3s")
        .ends(3, "the import is incomplete: at least ");
}

#[test]
fn a_raw_import_warns_if_a_write_without_a_response_has_a_repeated_key() {
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    for (last_key, has_warning) in [("a", true), ("c", false)] {
        let row = |key: &str, value: &str| format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n");
        // The large row ends the first batch.
        let rows = [("a", "1"), ("b", &"1".repeat(1 << 20)), (last_key, "2")];
        let site = with_file(&rows.map(|(key, value)| row(key, value)).concat());
        let has_lost = AtomicBool::new(false);
        site.cluster().on_request(move |request| {
            let is_write = request.command == "RawBatchPut" && !request.keys().is_empty();
            let is_lost = is_write && !has_lost.swap(true, Relaxed);
            is_lost.then_some(tikv_mock::Failure::LoseReply)
        });
        let import = site
            .start("import f --raw --no-header --overwrite")
            .exited();
        let warnings = import.printed("error");
        assert_eq!(
            warnings.contains("key a got no response"),
            has_warning,
            "{warnings}"
        );
        import.ends(0, "");
        site.run("import f --raw --no-header --verify");
    }
}

#[test]
fn rows_of_scan_are_imported_with_a_flag() {
    for raw in ["", "--raw"] {
        let source = Site::new();
        source.run(&format!("put a\\xff 1 {raw}"));
        source.run(&format!("put b 2 {raw}"));
        let target = with_file(&source.run(&format!("scan --json --reverse {raw}")));
        target.run(&format!("put b 0 {raw}"));
        target.run(&format!("put ab 3 {raw}"));
        target.fails(&format!("import f {raw}"), "pass `--no-header`");
        target.fails(
            &format!("import f --no-header {raw}"),
            "such as key b; `--overwrite` replaces the values",
        );
        target.run(&format!("import f --no-header --overwrite {raw}"));
        assert_eq!(
            target.run(&format!("scan {raw}")),
            "ab  3\na\\xff  1\nb  2\n"
        );
    }
}

/// `script` of util-linux provides the terminal.
#[cfg(target_os = "linux")]
#[test]
fn a_terminal_shows_the_progress() {
    let site = Site::new();
    site.fill(400);
    fs::write(site.path("f"), site.run("export")).unwrap();
    let target = Site::new();
    for (line, part) in [
        ("export -o g".into(), "exporting: "),
        ("import --verify f".into(), "verifying: "),
        (
            format!("mirror --prefix k/ --target {}", target.pd),
            "copying, lag ",
        ),
    ] {
        let line: String = format!("exec \"$TIKV\" --pd {} {line} --rate 2KB", site.pd);
        let mut script = std::process::Command::new("script");
        script
            .args(["-qec", &line, "/dev/null"])
            .current_dir(&site.folder);
        script.envs([
            ("TIKV", crate::program::PROGRAM),
            ("SHELL", "/bin/sh"),
            ("TERM", "xterm"),
        ]);
        super::Process::start(script).until(|it| {
            [part, " rows, "]
                .iter()
                .all(|part| it.printed("out").contains(part))
        });
    }
}

#[test]
fn the_last_row_of_a_repeated_key_wins_across_batches() {
    let site = with_file("{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"a\",\"value\":\"2\"}");
    site.run("import f --no-header --rate 1000");
    assert_eq!(site.run("scan"), "a  2\n");
}

#[test]
fn a_row_that_is_about_to_expire_may_be_missing() {
    let site = Site::with_keyspaces();
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    for (seconds, status) in [(50, 0), (3600, 1)] {
        let row = format!(r#"{{"key":"a","value":"","expires_at":{}}}"#, now + seconds);
        let verify = site.start("import - --raw --keyspace a --no-header --verify");
        verify.input(row).ends(status, "");
    }
}

#[cfg(unix)]
#[test]
fn ctrl_c_during_a_write_without_a_response_has_an_unknown_outcome() {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    static WRITES: AtomicUsize = AtomicUsize::new(0);
    let site = Site::new();
    site.cluster().on_request(|request| {
        let is_write = request.command == "Prewrite";
        WRITES.fetch_add(is_write.into(), Relaxed);
        is_write.then_some(tikv_mock::Failure::Delay(super::PATIENCE))
    });
    let import = site.start("import -").input(SAMPLE);
    let import = import.until(|_| WRITES.load(Relaxed) > 0);
    let import = import.interrupt().exited();
    assert!(
        import
            .printed("error")
            .contains("the import is incomplete: at least 0 rows written")
    );
    import.ends(3, "writes in flight may still be applied");
}

#[test]
fn rows_without_a_header_are_written_while_their_producer_runs() {
    use std::io::Write;

    let site = Site::new();
    let mut import = site.start("import --no-header -");
    for value in ["1", "2"] {
        let pipe = import.child.stdin.as_mut().unwrap();
        writeln!(pipe, r#"{{"key":"k","value":"{value}"}}"#).unwrap();
        import = import.until(|_| site.cluster().get("k") == Some(value.into()));
    }
    import
        .input("damaged")
        .ends(1, "the import is incomplete: 2 rows written");
}

#[test]
fn an_expired_row_of_an_unchecked_pipe_neither_counts_as_imported_nor_deletes_early() {
    let site = Site::with_keyspaces();
    // Blank lines make the pipe too large for the memory, and each row is a batch of its own.
    let cut = RAW_SAMPLE.rsplit_once("{\"rows").unwrap().0.to_owned()
        + &format!("{:9999}\n", "").repeat(900);
    let line = "import - --keyspace a --spill-max-bytes 0 --rate 1000";
    site.run("put z live --raw --keyspace a");
    site.start(line)
        .input(&cut)
        .ends(1, "the cluster holds data");
    site.run("put session/1 live --raw --keyspace a");
    site.start(&format!("{line} --overwrite"))
        .input(&cut)
        .ends(1, "2 rows written, 0 deleted");
}

#[test]
fn a_short_pipe_without_a_header_is_checked_before_anything_is_written() {
    let site = Site::new();
    let row = |key: &str| format!("{{\"key\":\"{key}\",\"value\":\"new\"}}\n");
    // More than one batch.
    let rows: String = (0..5000).map(|index| row(&format!("k/{index}"))).collect();
    for raw in ["", "--raw"] {
        site.run(&format!("put z old {raw}"));
        for (flags, last, part) in [
            ("--overwrite", r#"{"key":"x","val"#.into(), "line 5001"),
            ("--only-missing", row(&"k".repeat(9000)), "line 5001"),
            ("", row("z"), "holds other data, such as key z"),
        ] {
            site.start(&format!("import --no-header - {flags} {raw}"))
                .input(rows.clone() + &last)
                .ends(1, part);
            assert_eq!(site.run(&format!("scan {raw}")), "z  old\n", "{flags}");
        }
    }
}
