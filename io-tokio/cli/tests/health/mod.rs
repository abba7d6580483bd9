//! `stores`, `regions` and `gc --status` in clusters with problems.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tikv_mock::server::GrpcCluster;

use crate::descriptors::cluster_builder;
use crate::program::{prints, tikv};

const MINUTE: Duration = Duration::from_secs(60);

async fn rows(cluster: &GrpcCluster, line: &str) -> Vec<Value> {
    let out = prints(cluster, &format!("{line} --json")).await;
    out.lines()
        .map(|it| serde_json::from_str(it).unwrap())
        .collect()
}

/// The exit status and the standard error.
async fn ends(cluster: &GrpcCluster, line: &str) -> (Option<i32>, String) {
    let ended = tikv(cluster, line).await;
    (ended.status, ended.error)
}

#[tokio::test]
async fn a_dead_store_is_marked_at_once_and_ages() {
    let builder = cluster_builder().server_version("8.5.7");
    let cluster = builder.start().await.unwrap();
    let healthy = "Tikv  Up, responds, last heartbeat 0s ago, version 8.5.7\n";
    let long = prints(&cluster, "stores --long --check").await;
    assert!(long.ends_with(healthy), "{long}");

    cluster.stop_store(2).await;
    let text = prints(&cluster, "stores").await;
    let lines: Vec<&str> = text.lines().collect();
    assert!(
        lines[0].ends_with("Tikv  ") && lines[2].ends_with("Tikv  "),
        "{text}"
    );
    assert!(
        lines[1].contains("Tikv  Up, DOES NOT RESPOND, last heartbeat"),
        "{text}"
    );
    let failure = (Some(1), "error: 1 of 3 stores are down\n".to_owned());
    assert_eq!(ends(&cluster, "stores --check").await, failure);

    cluster.with(|cluster, _| cluster.set_store_offline(3));
    for (time, state) in [(MINUTE, "Disconnected"), (30 * MINUTE, "Down")] {
        cluster.cluster().advance_time(time);
        let rows = rows(&cluster, "stores").await;
        let found: Vec<_> = rows
            .iter()
            .map(|it| [&it["state"], &it["responds"]])
            .collect();
        let expected = json!([["Up", true], [state, false], ["Offline", true]]);
        assert_eq!(json!(found), expected);
        assert!(rows[1]["heartbeat_age_seconds"].as_u64() >= Some(time.as_secs() - 1));
        assert_eq!(rows[1]["version"], "8.5.7");
    }
    let line = prints(&cluster, "stores --json").await;
    assert!(
        line.contains(r#""id_str":"1","labels":{},"#),
        "new keys come last: {line}"
    );
}

#[tokio::test]
async fn stores_that_hang_are_checked_together() {
    let cluster = cluster_builder().stores(5).start().await.unwrap();
    (1..=5).for_each(|store| cluster.pause_store(store));
    let began = Instant::now();
    let rows = rows(&cluster, "stores --timeout 2s").await;
    assert_eq!(rows.iter().filter(|it| it["responds"] == false).count(), 5);
    // Each check takes half of the timeout.
    assert!(began.elapsed() < Duration::from_secs(5));
}

#[tokio::test]
async fn replicas_that_are_dead_down_or_pending_are_marked() {
    let cluster = cluster_builder().start().await.unwrap();
    let region = cluster.regions()[0];
    let start = format!("{region}  \"\"..end  leader on store 1, replicas on ");
    cluster.with(|it, _| it.set_peer_state(region, 3, |peer| peer.applying_snapshot = true));
    let text = prints(&cluster, "regions --check").await;
    assert_eq!(text, format!("{start}[1, 2, 3]  pending on [3]\n"));

    cluster.with(|it, _| it.set_peer_state(region, 2, |peer| peer.down = true));
    let text = prints(&cluster, "regions").await;
    assert_eq!(
        text,
        format!("{start}[1, 3]  DOWN on [2]  pending on [3]\n")
    );
    let (status, error) = ends(&cluster, "regions --check").await;
    assert!(
        status == Some(1) && error.contains("1 of 1 regions"),
        "{error}"
    );

    // PD has not noticed this yet.
    cluster.pause_store(1);
    let (text, rows) = tokio::join!(
        prints(&cluster, "regions --timeout 2s"),
        rows(&cluster, "regions --timeout 2s")
    );
    let marks = "LEADER DOES NOT RESPOND  NO RESPONSE from [1]  DOWN on [2]  pending on [3]";
    assert_eq!(text, format!("{start}[1, 3]  {marks}\n"));
    let health = ["leader_responds", "unresponsive", "down", "pending"].map(|it| &rows[0][it]);
    assert_eq!(json!(health), json!([false, [1], [2], [3]]));
}

#[tokio::test]
async fn the_status_of_gc_has_safe_points_and_barriers() {
    for version in ["8.5.7", "master"] {
        let builder = cluster_builder().server_version(version);
        let cluster = builder.start().await.unwrap();
        let never = "safe point  none\nlast complete round  none\nbarriers  none\n";
        assert_eq!(prints(&cluster, "gc --status").await, never);

        let client = cluster.cluster().client().await.unwrap();
        let at = client.current_timestamp().await.unwrap();
        let advanced =
            cluster.with(|it, now_ms| it.pd_mut().advance_safe_points(now_ms, at.as_u64()));
        advanced.unwrap();
        client
            .gc()
            .barrier("backup", at.next(), 60 * MINUTE)
            .await
            .unwrap()
            .leave();
        cluster.cluster().advance_time(10 * MINUTE + MINUTE / 60);

        let text = prints(&cluster, "gc --status").await;
        let names = ["safe point", "last complete round", "barrier"];
        assert_eq!(text.lines().count(), 3, "{text}");
        for (line, name) in text.lines().zip(names) {
            assert!(line.starts_with(&format!("{name}  {at} (")), "{text}");
            assert!(line.contains("Z, 10m "), "{text}");
        }
        assert!(text.contains("ago)  \"backup\", expires in 1h "), "{text}");
        let status = &rows(&cluster, "gc --status").await[0];
        let barrier = &status["barriers"][0];
        assert_eq!(barrier["name"], "backup");
        for (of, name) in [
            (status, "safe_point"),
            (status, "collected"),
            (barrier, "at"),
        ] {
            assert_eq!(of[format!("{name}_str")], at.to_string());
            let age = of[format!("{name}_age_seconds")].as_u64().unwrap();
            assert!((600..660).contains(&age), "{status}");
        }
        assert_eq!(ends(&cluster, "gc --status --keep 1h").await.0, Some(2));
    }
}
