//! `get`, `put`, `delete`, `scan` and `bench`.

use std::time::Duration;

use serde_json::json;
use tikv::request::proto::kvrpcpb::ApiVersion;
use tikv_mock::cluster::Config;

use super::assert_matches;
use crate::descriptors::cluster_builder;
use crate::program::{start, tikv};

#[tokio::test]
async fn rows_are_written_read_and_deleted() {
    for (mode, other) in [("", "--raw"), ("--raw", "")] {
        let cluster = start().await;
        let run = async |line: &str| tikv(&cluster, &format!("{line} {mode}")).await;
        assert_eq!(run("put a 1").await.ok(), "");
        assert_eq!(run("put b 2 --json").await.ok(), "");
        assert_eq!(run("get b a").await.ok(), "b  2\na  1\n");
        let row = json!({ "key": "a", "value": "1" });
        run("get a --json").await.json(&[row]);
        let in_other_mode = tikv(&cluster, &format!("get a {other}")).await;
        assert_eq!(in_other_mode.failure(), "not found: a");

        let partly = run("get x a y").await;
        assert_eq!(partly.out, "a  1\n");
        assert_eq!(partly.failure(), "not found: x, y");
        assert_eq!(run("delete a b missing").await.ok(), "");
        assert_eq!(run("get a b").await.failure(), "not found: a, b");
    }
}

#[tokio::test]
async fn escapes_stand_for_bytes() {
    let cluster = start().await;
    let key = r#"k\x00\xFF\n\r\t\\\"\'\u{85}ü"#;
    tikv(&cluster, &format!(r"put {key} \x01\xfe")).await.ok();
    let stored = cluster.cluster().get(b"k\0\xff\n\r\t\\\"'\xc2\x85\xc3\xbc");
    assert_eq!(stored.as_deref(), Some(&b"\x01\xfe"[..]));
    let printed = r#"k\x00\xff\n\r\t\\"'\u{85}ü"#;
    let text = tikv(&cluster, "scan").await.ok();
    assert_eq!(text, format!("{printed}  \\x01\\xfe\n"));
    let row = json!({ "key": printed, "value": r"\x01\xfe" });
    tikv(&cluster, "scan --json").await.json(&[row]);
}

#[tokio::test]
async fn ranges_are_scanned() {
    for mode in ["", "--raw"] {
        let cluster = start().await;
        let run = async |line: &str| tikv(&cluster, &format!("{mode} {line}")).await;
        for row in ["a 1", "b/1 2", "b/2 3", "c 4"] {
            run(&format!("put {row}")).await.ok();
        }
        for (line, expected) in [
            ("scan", "a  1\nb/1  2\nb/2  3\nc  4\n"),
            ("scan --prefix b/", "b/1  2\nb/2  3\n"),
            ("scan --from b/2", "b/2  3\nc  4\n"),
            ("scan --to b/1", "a  1\n"),
            ("scan --from b/1 --to c --reverse", "b/2  3\nb/1  2\n"),
            ("scan --prefix b/ --keys-only", "b/1\nb/2\n"),
            ("scan --prefix missing", ""),
        ] {
            assert_eq!(run(line).await.ok(), expected, "{line}");
        }
        let limited = run("scan --limit 2").await;
        let notice = "2 rows; there may be more (`--limit`)\n";
        assert!(limited.error.ends_with(notice), "{limited:?}");
        assert_eq!(limited.ok(), "a  1\nb/1  2\n");
        let row = json!({ "key": "c", "value": "4" });
        run("scan --from c --json").await.json(&[row]);
        let key = json!({ "key": "c" });
        let keys = run("scan --from c --keys-only --json").await.json(&[key]);
        assert_eq!(keys[0].get("value"), None);
    }
}

#[tokio::test]
async fn writes_use_the_given_keyspace_and_ttl() {
    let config = Config {
        api_version: ApiVersion::V2,
        ..Config::default()
    };
    let builder = cluster_builder().config(config).keyspaces(["shop"]);
    let cluster = builder.start().await.unwrap();
    let run = async |line: &str| tikv(&cluster, &format!("--keyspace shop {line}")).await;
    run("put k txn").await.ok();
    let stored = cluster.cluster().in_keyspace("shop").get("k");
    assert_eq!(stored.as_deref(), Some(&b"txn"[..]));

    run("put k raw --raw --ttl 1h").await.ok();
    let half_an_hour = Duration::from_secs(1801);
    cluster.cluster().advance_time(half_an_hour);
    assert_eq!(run("get k --raw").await.ok(), "k  raw\n");
    cluster.cluster().advance_time(half_an_hour);
    assert_eq!(run("get k --raw").await.failure(), "not found: k");
}

#[tokio::test]
async fn bench_reports_reads_and_writes() {
    let cluster = start().await;
    let bench = "bench --callers 2 --time 50ms --reads 100 --keys 3 --value-bytes 5";
    assert_matches(
        &tikv(&cluster, bench).await.ok(),
        "reads  # per second; p50 # ms, p99 # ms, p99.9 # ms\n\
         writes  0 per second; p50 0 ms, p99 0 ms, p99.9 0 ms\n",
    );
    let ended = tikv(&cluster, &format!("{bench} --raw --json")).await;
    let writes = json!({ "calls": "writes", "per_second": 0.0 });
    for line in ended.json(&[json!({ "calls": "reads" }), writes]) {
        for name in ["per_second", "p50_ms", "p99_ms", "p999_ms"] {
            assert!(line[name].is_number(), "{name} in {line}");
        }
    }
}

#[tokio::test]
async fn a_word_after_the_time_of_a_read_is_a_key() {
    let served = start().await;
    let run = async |line: &str| tikv(&served, line).await;
    run("put ago 1").await.ok();
    assert_eq!(run("get --at now ago").await.ok(), "ago  1\n");
    assert_eq!(run("get --at 1h ago").await.failure(), "not found: ago");
    let unquoted = "get --at 2020-01-01 10:30";
    assert_eq!(run(unquoted).await.failure(), "not found: 10:30");
    let allowed = run(&format!("{unquoted} --allow-missing")).await;
    assert_eq!((allowed.status, &*allowed.out), (Some(0), ""));
    assert_eq!(run("scan --at 5m ago").await.status, Some(2));
}
