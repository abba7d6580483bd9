//! `stores`, `regions`, `locks` and `gc`.

use std::time::Duration;

use serde_json::json;

use super::assert_matches;
use crate::descriptors::cluster_builder;
use crate::program::{start, tikv};

#[tokio::test]
async fn stores_are_listed() {
    let cluster = cluster_builder().stores(2).start().await.unwrap();
    cluster.with(|cluster, _| {
        cluster.label_store(2, "engine", "tiflash");
        cluster.label_store(2, "zone", "a");
    });
    let addresses: Vec<_> = cluster.stores().map(|(_, at)| at.to_string()).collect();
    let (first, second) = (&addresses[0], &addresses[1]);
    assert_eq!(
        tikv(&cluster, "stores").await.ok(),
        format!("1  {first}  Tikv  \n2  {second}  Tiflash  engine=tiflash zone=a\n"),
    );
    let labels = json!({ "engine": "tiflash", "zone": "a" });
    tikv(&cluster, "stores --json").await.json(&[
        json!({ "id": 1, "address": first, "engine": "Tikv", "labels": {} }),
        json!({ "id": 2, "address": second, "engine": "Tiflash", "labels": labels }),
    ]);
}

#[tokio::test]
async fn regions_are_listed() {
    let transactions = cluster_builder().regions(["m"]);
    let raw = cluster_builder().raw_regions(["m"]);
    for (builder, mode) in [(transactions, ""), (raw, "--raw")] {
        let cluster = builder.start().await.unwrap();
        let run = async |line: &str| tikv(&cluster, &format!("{line} {mode}")).await;
        let ids = cluster.regions();
        let (left, right) = (ids[0], ids[1]);
        let first = format!("{left}  \"\"..\"m\"  leader on store 1, replicas on [1, 2, 3]\n");
        let second = format!("{right}  \"m\"..end  leader on store 2, replicas on [1, 2, 3]\n");
        assert_eq!(run("regions").await.ok(), format!("{first}{second}"));
        assert_eq!(run("regions --to m").await.ok(), first);
        assert_eq!(run("regions --from m").await.ok(), second);
        assert_eq!(run("regions --prefix x").await.ok(), second);
        run("regions --json").await.json(&[
            json!({ "id": left, "start": "", "end": "m", "leader": 1, "stores": [1, 2, 3] }),
            json!({ "id": right, "start": "m", "end": null, "leader": 2, "stores": [1, 2, 3] }),
        ]);
    }
}

#[tokio::test]
async fn locks_are_listed() {
    let cluster = start().await;
    let run = async |line: &str| tikv(&cluster, line).await;
    cluster.cluster().leave_lock("a", Duration::from_secs(3600));
    let client = cluster.cluster().client().await.unwrap();
    let holder = client.begin_pessimistic().await.unwrap();
    holder.put("b", "1").await.unwrap();
    let held_by = holder.start_timestamp().as_u64();

    let first = "a  prewritten, held by # for #s, primary \"a\"\n";
    let second = format!("b  pessimistic, held by {held_by} for #s, primary \"b\"\n");
    assert_matches(&run("locks").await.ok(), &format!("{first}{second}"));
    assert_matches(&run("locks --to b").await.ok(), first);
    assert_matches(&run("locks --from b").await.ok(), &second);
    assert_matches(&run("locks --prefix a").await.ok(), first);
    assert_eq!(run("locks --older-than 1h").await.ok(), "");
    let locks = run("locks --json").await.json(&[
        json!({ "key": "a", "primary": "a", "ttl_ms": 3_600_000, "pessimistic": false }),
        json!({ "key": "b", "primary": "b", "held_by": held_by, "pessimistic": true }),
    ]);
    assert!(locks[0]["age_seconds"].is_u64(), "{locks:?}");
    holder.rollback().await.unwrap();
}

#[tokio::test]
async fn expired_locks_are_resolved() {
    let cluster = start().await;
    for key in ["a", "b", "c"] {
        cluster.cluster().leave_lock(key, Duration::from_secs(1));
    }
    cluster.cluster().advance_time(Duration::from_secs(10));
    let text = tikv(&cluster, "locks --resolve --to c").await.ok();
    assert_eq!(text, "2  locks removed\n");
    let ended = tikv(&cluster, "locks --resolve --json").await;
    ended.json(&[json!({ "removed": 1 })]);
    cluster.cluster().assert_no_locks();
}

#[tokio::test]
async fn gc_fails_if_the_safe_point_is_higher_already() {
    let cluster = start().await;
    let advanced = cluster.with(|cluster, now_ms| {
        let now = cluster.pd_mut().next_tso(now_ms);
        cluster.pd_mut().advance_safe_points(now_ms, now)
    });
    advanced.unwrap();
    tikv(&cluster, "gc --keep 1h").await.failure();
}

#[tokio::test]
#[ignore = "a round of GC takes 100 s of real time"]
async fn gc_reports_the_safe_point() {
    // A lock that is two hours old, and a barrier that is younger, but older than `--keep`.
    let round = async |flags: &str, has_barrier: bool| {
        let (cluster, hour) = (start().await, Duration::from_secs(3600));
        cluster.cluster().leave_lock("a", Duration::from_secs(1));
        cluster.cluster().advance_time(hour / 2);
        let client = cluster.cluster().client().await.unwrap();
        let at = client.current_timestamp().await.unwrap();
        if has_barrier {
            let barrier = client.gc().barrier("backup", at, hour * 24).await;
            barrier.unwrap().leave();
        }
        cluster.cluster().advance_time(hour * 3 / 2);
        let ended = tikv(&cluster, &format!("gc --keep 1h {flags}")).await;
        let safe_point = cluster.with(|cluster, _| cluster.pd().gc().gc_safe_point);
        (ended, safe_point)
    };
    let (text, blocked, json) =
        tokio::join!(round("", false), round("", true), round("--json", false));

    let (ended, at) = text;
    let expected = format!("{at}  is the safe point; 1 locks removed in 1 regions\n");
    assert_eq!(ended.ok(), expected);
    // The description of the barrier comes from PD.
    let (ended, at) = blocked;
    let out = ended.ok();
    let start = format!("{at}  is the safe point, kept lower by ");
    let end = "; 1 locks removed in 1 regions\n";
    assert!(out.starts_with(&start) && out.ends_with(end), "{out}");
    let (ended, at) = json;
    let report = json!({ "safe_point": at, "blocker": null, "resolved_locks": 1, "regions": 1 });
    assert_eq!(ended.json(&[report])[0]["safe_point_str"], at.to_string());
}
