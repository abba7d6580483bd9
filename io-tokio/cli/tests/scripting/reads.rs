//! `get --at`, `scan --at` and `scan --count`.

use std::time::Duration;

use serde_json::json;

use crate::program::{start, tikv};

#[tokio::test]
async fn get_and_scan_read_an_earlier_snapshot_with_the_at_flag() {
    let served = start().await;
    let (cluster, run) = (served.cluster(), async |line: &str| {
        tikv(&served, line).await
    });
    let client = tikv::connect(served.pd_address().to_string())
        .await
        .unwrap();
    cluster.put("a", "old");
    cluster.put("b", "deleted");
    cluster.advance_time(Duration::from_secs(5));
    let then = client.current_timestamp().await.unwrap();
    cluster.advance_time(Duration::from_secs(600));
    run("put a new").await.ok();
    run("delete b").await.ok();

    let time = humantime::format_rfc3339(then.to_time());
    for at in [
        then.to_string(),
        time.to_string(),
        "5m".into(),
        "-5m".into(),
    ] {
        let rows = "a  old\nb  deleted\n";
        assert_eq!(run(&format!("get a b --at {at}")).await.ok(), rows);
        assert_eq!(run(&format!("scan --at {at}")).await.ok(), rows);
        assert_eq!(run(&format!("scan --count --at {at}")).await.ok(), "2\n");
    }
    assert_eq!(run("scan --at now").await.ok(), "a  new\n");
    run("get a --at 1h").await.reports(1, "not found: a");
    let unquoted = run("get a --at 2020-01-01 10:30").await.error;
    assert!(unquoted.contains("needs quotes"), "{unquoted}");
    assert!(
        unquoted.contains("read at 2020-01-01T00:00:00Z"),
        "{unquoted}"
    );

    let collect = json!({ "advance_gc_safe_point": { "safe_point": then.next().as_u64() } });
    served
        .execute(serde_json::from_value(collect).unwrap())
        .await
        .unwrap();
    for command in ["get a", "scan", "scan --count"] {
        for (flags, status, part) in [
            (format!("--at {then}"), 1, "the oldest time for `--at` is"),
            ("--at 2999-01-01T00:00:00Z".into(), 1, "is in the future"),
            ("--at 5m --raw".into(), 1, "raw data has no earlier states"),
            ("--at 1769850000".into(), 2, "this is in 1970"),
        ] {
            let ended = run(&format!("{command} {flags}")).await;
            ended.reports(status, part);
            assert_eq!(ended.out, "");
        }
    }
}

#[tokio::test]
async fn a_count_has_no_limit_by_default() {
    let served = start().await;
    let pd = served.pd_address().to_string();
    served.cluster().split_at("a/2");
    let rows = || (0..300).map(|row| (format!("a/{row}"), "v"));
    let client = tikv::connect(&*pd).await.unwrap();
    client.batch_put(rows()).await.unwrap();
    let raw_client = tikv::connect_raw(&*pd).await.unwrap();
    raw_client.batch_put(rows()).await.unwrap();
    for raw in ["", "--raw"] {
        for (flags, out, error) in [
            ("", "300\n", ""),
            ("--all --json", "{\"count\":300}\n", ""),
            ("--prefix a/1", "111\n", ""),
            ("--prefix b", "0\n", ""),
            (
                "--limit 7",
                "7\n",
                "7 rows; there may be more (`--limit`)\n",
            ),
        ] {
            let ended = tikv(&served, &format!("scan --count {flags} {raw}")).await;
            assert_eq!(ended.error, error, "{flags} {raw}");
            assert_eq!(ended.ok(), out, "{flags} {raw}");
        }
    }
}
