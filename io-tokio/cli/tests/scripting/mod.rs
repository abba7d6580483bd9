//! The command line in scripts: output that is read again, exit statuses, and input that is
//! probably a mistake.

mod hints;
mod inputs;
#[cfg(unix)]
mod pipes;
mod prefixes;
mod reads;
#[cfg(target_os = "linux")]
mod terminal;

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tikv::request::Response;
use tikv::request::proto::kvrpcpb;
use tikv_mock::Failure;
use tikv_mock::cluster::Config;

use crate::descriptors::cluster_builder;
use crate::program::{Ended, closed_pipe, command, run, start, tikv};

impl Ended {
    /// The first line of the output of a run that must have succeeded.
    #[track_caller]
    fn first_json(self) -> Value {
        serde_json::from_str(self.ok().lines().next().unwrap()).unwrap()
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn printed_keys_can_be_passed_to_another_command() {
    for script in [
        r#""$0" "$1" delete $("$0" "$1" scan --keys-only --to Cargo)"#,
        r#""$0" "$1" scan --all --keys-only --to Cargo | xargs -r -d '\n' "$0" "$1" delete"#,
    ] {
        let cluster = start().await;
        // The patterns match this file in the working directory.
        cluster.cluster().put("Cargo.toml", "kept");
        for key in [
            "A Cargo.toml",
            "*.toml",
            "?argo.toml",
            "C[a]rgo.toml",
            "--raw",
            "A\tb\n",
        ] {
            cluster.cluster().put(key, "deleted");
        }
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", script, crate::program::PROGRAM]);
        shell.arg(format!("--pd={}", cluster.pd_address()));
        run(shell).await.ok();
        let left = tikv(&cluster, "scan").await.ok();
        assert_eq!(left, "Cargo.toml  kept\n", "{script}");
    }
}

#[tokio::test]
async fn only_keys_in_text_are_escaped_for_the_shell() {
    let cluster = start().await;
    cluster.cluster().put("a b", "c *");
    assert_eq!(tikv(&cluster, "scan").await.ok(), "a\\x20b  c *\n");
    let row = tikv(&cluster, "scan --json").await.first_json();
    assert_eq!(row, json!({ "key": "a b", "value": "c *" }));
    let missing = tikv(&cluster, r"get x,\x20y").await;
    missing.reports(1, r"not found: x,\x20y");
    cluster.cluster().leave_lock("l m", Duration::from_secs(60));
    assert!(tikv(&cluster, "locks").await.ok().starts_with(r"l\x20m  "));
}

#[tokio::test]
async fn a_value_file_is_stored_as_it_is() {
    let cluster = start().await;
    let value = b"{\"say\":\"\\\"hi\\\"\\n\"}\xff\r\n";
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(value).unwrap();
    drop(writer);
    let mut put = command(cluster.pd_address(), ["put", "piped", "--value-file", "-"]);
    put.stdin(reader);
    run(put).await.ok();
    assert_eq!(cluster.cluster().get("piped").unwrap(), value[..]);

    tikv(&cluster, "put file --value-file Cargo.toml")
        .await
        .ok();
    let file = std::fs::read("Cargo.toml").unwrap();
    assert_eq!(cluster.cluster().get("file").unwrap(), file);

    let missing = tikv(&cluster, "put k --value-file none.json").await;
    missing.reports(1, "can't read none.json");
    let both = tikv(&cluster, "put k v --value-file -").await;
    both.reports(2, "cannot be used with");
    assert_eq!(cluster.cluster().get("k"), None);
}

#[tokio::test]
async fn an_empty_value_differs_from_a_missing_key() {
    for mode in [" --raw", ""] {
        let cluster = start().await;
        let tikv = async |line: &str| tikv(&cluster, &format!("{line}{mode}")).await;
        let put = ["put", "k", ""].into_iter().chain(mode.split_whitespace());
        run(command(cluster.pd_address(), put)).await.ok();
        for read in ["get k", "get missing k --allow-missing", "scan"] {
            assert_eq!(tikv(read).await.ok(), "k  \n", "{read}{mode}");
            let rows = tikv(&format!("{read} --json")).await.ok();
            assert_eq!(rows, "{\"key\":\"k\",\"value\":\"\"}\n", "{read}{mode}");
        }
        tikv("get missing").await.reports(1, "not found");
    }
}

#[tokio::test]
async fn a_missing_key_can_be_told_from_a_failure() {
    let cluster = start().await;
    assert_eq!(tikv(&cluster, "get k --allow-missing").await.ok(), "");
    let busy =
        |command| (command == "BatchGet" || command == "Get").then_some(Failure::ServerIsBusy);
    cluster.cluster().on_request(move |it| busy(it.command));
    let failed = tikv(&cluster, "get k --allow-missing --timeout 2s").await;
    failed.reports(1, "deadline exceeded");
}

#[tokio::test]
async fn an_undetermined_write_has_status_3() {
    let cluster = start().await;
    cluster.cluster().on_request(|request| {
        let writes = ["Prewrite", "RawPut", "RawBatchDelete"];
        writes
            .contains(&request.command)
            .then_some(Failure::LoseReply)
    });
    let write = async |line: &str| {
        let ended = tikv(&cluster, &format!("{line} --timeout 2s")).await;
        ended.reports(3, "undetermined");
    };
    tokio::join!(
        write("put a 1"),
        write("delete b"),
        write("put c 1 --raw"),
        write("delete d --raw"),
        write("bench --raw --keys 5"),
        write("bench --raw --keys 5 --workload a"),
    );
    let refused = tikv(&cluster, &format!("put {} 1 --raw", "k".repeat(9000))).await;
    refused.reports(1, "the limit is");
}

#[tokio::test]
async fn a_closed_pipe_hides_no_failure() {
    let cluster = start().await;
    cluster.cluster().put("a", "1");
    cluster.cluster().on_request(|request| {
        let response = Response::RawDeleteRange(kvrpcpb::RawDeleteRangeResponse {
            error: "no deletions".into(),
            ..Default::default()
        });
        (request.command == "RawDeleteRange").then(|| Failure::Reply(Box::new(response)))
    });
    for (line, failure) in [
        (
            "bench --raw --time 10ms --keys 1 --callers 1",
            "no deletions",
        ),
        ("get missing a", "not found: missing"),
        ("get a missing", "not found: missing"),
    ] {
        let mut command = command(cluster.pd_address(), line.split(' '));
        command.stdout(closed_pipe());
        run(command).await.reports(1, failure);
    }
}

#[tokio::test]
async fn an_empty_range_is_reported() {
    let cluster = start().await;
    cluster.cluster().put("m", "1");
    for (line, hint) in [
        ("scan --reverse --from z --to a", "swap them"),
        ("scan --raw --from m --to m", "is not included"),
        ("scan --from a --to=", "leave it out"),
        ("scan --to=", "leave it out"),
        ("regions --from z --to a", "swap them"),
        ("locks --from z --to a", "swap them"),
    ] {
        let ended = tikv(&cluster, line).await;
        ended.reports(0, "warning: the range is empty");
        ended.reports(0, hint);
    }
    let ended = tikv(&cluster, "scan --from x --to y").await;
    assert!(!ended.error.contains("warning"), "{ended:?}");
}

#[tokio::test]
async fn json_has_large_numbers_as_strings_too() {
    let cluster = start().await;
    cluster.cluster().leave_lock("a", Duration::from_secs(60));
    for (line, names) in [
        ("locks --json", &["held_by", "ttl_ms"][..]),
        ("stores --json", &["id"]),
        ("regions --json", &["id", "leader"]),
    ] {
        let row = tikv(&cluster, line).await.first_json();
        for name in names {
            let digits = row[name].as_u64().unwrap().to_string();
            assert_eq!(row[format!("{name}_str")], digits, "{row}");
        }
    }
    let region = tikv(&cluster, "regions --json").await.first_json();
    assert_eq!(region["stores_str"], json!(["1", "2", "3"]));
}

#[tokio::test]
async fn sizes_that_cannot_be_measured_are_refused() {
    let cluster = start().await;
    for flag in [
        "--time 500000000000years",
        "--value-bytes 18446744073709551615",
    ] {
        let ended = tikv(&cluster, &format!("bench --keys 1 {flag}")).await;
        ended.reports(2, "invalid value");
    }
}

#[tokio::test]
async fn help_names_the_escapes_and_what_cannot_be_undone() {
    let cluster = start().await;
    let help = tikv(&cluster, "put --help").await.ok();
    for escape in r#"\xNN \n \r \t \\ \" \' \u{ \empty"#.split(' ') {
        assert!(help.contains(escape), "{escape} in {help}");
    }
    let help = tikv(&cluster, "gc --help").await.ok();
    assert!(help.contains("interruption undoes nothing"), "{help}");
}

#[tokio::test]
async fn no_secret_of_the_options_is_printed() {
    let cluster = start().await;
    let pd = cluster.pd_address();
    let help = command(format!("ann:hunter2@{pd}"), ["--help"]);
    assert!(!run(help).await.ok().contains("hunter2"));

    let get = command(pd, ["get", "k", "--pd", &format!("{pd}?key=hunter2")]);
    let ended = run(get).await;
    ended.reports(1, "`--client-key`");
    assert!(!ended.error.contains("hunter2"), "{ended:?}");
}

#[tokio::test]
async fn pem_text_in_place_of_a_path_is_not_printed() {
    let cluster = start().await;
    let pem = "-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----";
    for flag in ["--ca", "--cert", "--client-key"] {
        for args in [[flag, pem, "get", "k"], ["get", "k", flag, pem]] {
            let ended = run(command(cluster.pd_address(), args)).await;
            ended.reports(2, "take the path of a file");
            assert!(!ended.error.contains("hunter2"), "{ended:?}");
        }
    }
    let ended = run(command(
        cluster.pd_address(),
        ["get", "k", &format!("--ca={pem}")],
    ))
    .await;
    ended.reports(1, "`--ca`");
    assert!(!ended.error.contains("hunter2"), "{ended:?}");
}

#[tokio::test]
async fn a_raw_write_whose_retry_is_refused_has_status_3() {
    for (line, name) in [("put k 1", "RawPut"), ("delete k", "RawBatchDelete")] {
        let cluster = start().await;
        let is_first = AtomicBool::new(true);
        cluster.cluster().on_request(move |request| {
            let error = "storage is closed".into();
            let refusal = match name {
                "RawPut" => Response::RawPut(kvrpcpb::RawPutResponse {
                    error,
                    ..Default::default()
                }),
                _ => Response::RawBatchDelete(kvrpcpb::RawBatchDeleteResponse {
                    error,
                    ..Default::default()
                }),
            };
            (request.command == name).then(|| match is_first.swap(false, Ordering::Relaxed) {
                true => Failure::LoseReply,
                false => Failure::Reply(Box::new(refusal)),
            })
        });
        let line = format!("{line} --raw --timeout 60s");
        tikv(&cluster, &line).await.reports(3, "storage is closed");
        // Now the first attempt is refused.
        tikv(&cluster, &line).await.reports(1, "storage is closed");
    }
}

#[tokio::test]
async fn a_value_is_read_back_as_it_is() {
    let cluster = start().await;
    let value = b"\x1b[31m\\n\xff\r\n";
    cluster.cluster().put("k", value);
    let mut get = command(cluster.pd_address(), ["get", "k", "--value-file", "-"]);
    let printed = tokio::task::spawn_blocking(move || get.output().unwrap());
    assert_eq!(printed.await.unwrap().stdout, value);

    let path = format!(
        "{}/value-{}",
        env!("CARGO_TARGET_TMPDIR"),
        std::process::id()
    );
    let get = async |key| {
        run(command(
            cluster.pd_address(),
            ["get", key, "--value-file", &path],
        ))
        .await
    };
    assert_eq!(get("k").await.ok(), "");
    get("missing").await.reports(1, "not found");
    assert_eq!(std::fs::read(&path).unwrap(), value);
    std::fs::remove_file(&path).unwrap();

    for (line, status, part) in [
        ("get k l --value-file -", 1, "one key"),
        ("get k --json --value-file -", 1, "`--json`"),
        (
            "get k --allow-missing --value-file -",
            2,
            "cannot be used with",
        ),
        ("get k --value-file none/k", 1, "can't write none/k"),
    ] {
        tikv(&cluster, line).await.reports(status, part);
    }
}

#[tokio::test]
async fn a_scan_of_all_rows_has_no_limit() {
    let cluster = start().await;
    (0..300).for_each(|n| cluster.cluster().put(format!("k{n}"), "1"));
    assert_eq!(tikv(&cluster, "scan").await.ok().lines().count(), 100);
    let all = tikv(&cluster, "scan --all").await;
    assert!(!all.error.contains("may be more"), "{all:?}");
    assert_eq!(all.ok().lines().count(), 300);
    let both = tikv(&cluster, "scan --all --limit 7").await;
    both.reports(2, "cannot be used with");
}

#[tokio::test]
async fn advice_of_the_library_is_given_as_options() {
    let start = async |api_version| {
        let config = Config {
            api_version,
            ..Config::default()
        };
        cluster_builder().config(config).start().await.unwrap()
    };
    let shop = start(kvrpcpb::ApiVersion::V2).await;
    tikv(&shop, "get k").await.reports(1, "`--keyspace`");
    tikv(&shop, "put k 1 --raw")
        .await
        .reports(1, "`--keyspace`");
    let raw_only = start(kvrpcpb::ApiVersion::V1ttl).await;
    tikv(&raw_only, "get k").await.reports(1, "`--raw`");
}
