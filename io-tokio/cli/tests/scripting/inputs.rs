//! Mistyped durations, text that could control a terminal, and values that are too large.

use std::fs::File;
use std::io::Write;
use std::time::Duration;

use tikv::error::needs_escape;

use crate::program::{command, run, start, tikv};

const TEXT: &str = "ü\n\x1b[2J\x7f\u{9b}\u{2028}\u{202e}";
const ESCAPED: &str = r"ü\n\x1b[2J\x7f\u{9b}\u{2028}\u{202e}";

#[tokio::test]
async fn every_duration_warns_that_a_capital_m_is_months() {
    let cluster = start().await;
    // Each ends early, so that nothing runs for months.
    for line in [
        "get k --timeout",
        "--timeout",
        "locks --older-than",
        "put k v --ttl",
        "gc --raw --keep",
        "bench --cert c --time",
    ] {
        let error = async |time| tikv(&cluster, &format!("{line} {time}")).await.error;
        let warning = "warning: `M` in `1h30M` means months; write `1h30m` for minutes";
        assert_eq!(error("1h30M").await.matches(warning).count(), 1, "{line}");
        assert!(!error("5months").await.contains("warning"), "{line}");
    }
}

#[tokio::test]
async fn texts_of_servers_are_escaped_in_rows_and_exact_in_json() {
    let cluster = start().await;
    cluster.with(|state, _| state.label_store(1, "zone", TEXT));
    cluster.with(|state, _| state.label_store(2, "zone", &"z".repeat(100_000)));
    cluster.cluster().put(TEXT, TEXT);
    let client = tikv::connect(cluster.pd_endpoints()).await.unwrap();
    let (gc, now) = (client.gc(), client.current_timestamp().await.unwrap());
    let barrier = gc.barrier(TEXT, now, Duration::from_secs(600));
    let _barrier = barrier.await.unwrap();
    for (line, rows) in [("stores", 3), ("scan", 1), ("gc --status", 3)] {
        let text = tikv(&cluster, line).await.ok();
        assert!(text.lines().count() == rows && text.len() < 5000, "{text}");
        assert!(text.contains(ESCAPED) || line == "gc --status", "{text}");
        let json = tikv(&cluster, &format!("{line} --json")).await.ok();
        for row in text.lines().chain(json.lines()) {
            assert!(!row.contains(needs_escape), "{row:?}");
        }
    }
    let store = tikv(&cluster, "stores --json").await.first_json();
    assert_eq!(store["labels"]["zone"], TEXT);
    let status = tikv(&cluster, "gc --status --json").await.first_json();
    assert_eq!(status["barriers"][0]["name"], TEXT);
}

#[tokio::test]
async fn arguments_are_escaped_and_shortened_in_errors() {
    let cluster = start().await;
    for line in [
        "@",
        "get k --@",
        r"get \u{@}",
        "scan --limit @",
        "bench --workload @",
        "get k --timeout @",
        "get k --address-map @",
        "get k --keyspace @",
        "put k --value-file @",
    ] {
        for text in [TEXT.to_owned(), TEXT.repeat(2000)] {
            let args = line.split(' ').map(|arg| arg.replace('@', &text));
            let mut command = command(cluster.pd_address(), args);
            // Without colours, escape sequences are removed anyway.
            command.env_remove("NO_COLOR").env("CLICOLOR_FORCE", "1");
            let error = run(command).await.error;
            let is_raw = |char| needs_escape(char) && !['\n', '\x1b'].contains(&char);
            let is_escaped = !error.contains("\x1b[2J") && !error.contains(is_raw);
            assert!(is_escaped && error.contains(r"ü\n"), "{line}: {error:?}");
            assert!(error.len() < 10_000, "{line}: {}", error.len());
        }
    }
}

#[tokio::test]
async fn a_value_that_is_too_large_is_not_read_to_its_end() {
    let cluster = start().await;
    let path = format!(
        "{}/sparse-{}",
        env!("CARGO_TARGET_TMPDIR"),
        std::process::id()
    );
    File::create(&path).unwrap().set_len(1 << 28).unwrap();
    for (flags, limit, refusal) in [
        (&[][..], 6 << 20, "entry of 268435457 bytes at key k"),
        (&["--raw"], 64 << 20, "raise `--max-value-bytes`"),
        (&["--raw", "--max-value-bytes=9"], 9, "the limit is 9;"),
    ] {
        let put = |file: &str| {
            command(
                cluster.pd_address(),
                [&["put", "k", "--value-file", file], flags].concat(),
            )
        };
        run(put(&path)).await.reports(1, refusal);

        let (reader, mut writer) = std::io::pipe().unwrap();
        let written = std::thread::spawn(move || {
            let mebibyte = vec![0; 1 << 20];
            (0..256)
                .take_while(|_| writer.write_all(&mebibyte).is_ok())
                .count()
                << 20
        });
        let mut piped = put("-");
        piped.stdin(reader);
        run(piped).await.reports(1, "the value of more than");
        assert!(written.join().unwrap() <= limit + (1 << 20));
    }
    std::fs::remove_file(path).unwrap();
}

#[tokio::test]
async fn bench_refuses_a_value_before_it_connects() {
    let cluster = start().await;
    cluster.stop_pd().await;
    for raw in ["", " --raw"] {
        let line = format!("bench --workload a --value-bytes 1073741824 --timeout 1s{raw}");
        tikv(&cluster, &line).await.reports(1, "is too large");
    }
}

#[tokio::test]
async fn durations_and_sizes_are_read_as_in_files() {
    let cluster = start().await;
    let line = "put k v --raw --timeout 5S --max-value-bytes 1MiB";
    tikv(&cluster, line).await.ok();
    for (line, expected) in [
        ("get k --timeout 0", "`--timeout` must be longer"),
        ("get k --timeout 5x", "unknown time unit"),
        ("bench --value-bytes 2GiB", "the maximum is 1 GiB"),
        ("bench --value-bytes 1,5K", "a size such as"),
    ] {
        let error = tikv(&cluster, line).await.error;
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[tokio::test]
async fn the_help_of_import_explains_the_escapes() {
    let help = tikv(&start().await, "help import").await.ok();
    for part in [r#"`"C:\\\\temp"` stores `C:\temp`"#, r"\xNN"] {
        assert!(help.contains(part), "{help}");
    }
}

#[cfg(unix)]
#[tokio::test]
async fn the_soft_limit_on_open_files_does_not_limit_the_connections() {
    let builder = crate::descriptors::cluster_builder().stores(12);
    let cluster = builder.start().await.unwrap();
    let check_with = async |limit: &str| {
        let mut shell = std::process::Command::new("sh");
        let script = format!(r#"ulimit {limit} && exec "$0" stores --check"#);
        shell
            .args(["-c", &script, crate::program::PROGRAM])
            .env("PD_ADDRS", cluster.pd_address().to_string());
        run(shell).await
    };
    check_with("-Sn 16").await.ok();
    check_with("-n 16")
        .await
        .reports(1, "raise it with `ulimit -n`");
}
