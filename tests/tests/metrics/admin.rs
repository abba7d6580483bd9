//! The metrics of garbage collection, safe points, safe timestamps and range tasks.

use std::time::{Duration, SystemTime};

use tikv::{Error, Timestamp};
use tikv_mock::Failure;

use super::scene::{Exporter, Scene, recorder, sleep_ms};

scenarios!(
    rounds_of_gc_are_recorded,
    loads_of_the_safe_point_are_counted,
    safe_timestamps_are_counted,
    range_tasks_show_their_progress,
);

const SECOND: Duration = Duration::from_secs(1);

async fn rounds_of_gc_are_recorded(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await.with_timeout(SECOND);
    client.gc().run(600 * SECOND).await.unwrap();
    exporter.expect(&[
        (r#"gc_rounds_total{result="ok"}"#, 1),
        (r#"gc_rounds_total{result="error"}"#, 0),
    ]);
    let safe_point = client
        .gc()
        .collected_safe_point()
        .await
        .unwrap()
        .physical_ms();
    // Nothing would keep it current.
    assert_eq!(exporter.sum("gc_safe_point_timestamp_seconds"), 0.0);
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    assert!((now - 600.0..=now).contains(&exporter.sum("gc_last_round_timestamp_seconds")));

    {
        // The worker of another process shows the safe point without a round of its own.
        let other = recorder();
        let _installed = metrics::set_default_local_recorder(&other);
        let shown = async || {
            sleep_ms(1100).await;
            Exporter(other.handle()).sum("gc_safe_point_timestamp_seconds")
        };
        let gc = scene.client().await.gc();
        let (first, second) = (gc.worker(600 * SECOND), gc.worker(600 * SECOND));
        assert_eq!(shown().await, safe_point as f64 / 1000.0);
        drop(first);
        assert_eq!(shown().await, safe_point as f64 / 1000.0);
        drop(second);
        assert_eq!(shown().await, 0.0);
    }

    let _worker = client.gc().worker(600 * SECOND);
    sleep_ms(100).await;
    let shown = exporter.sum("gc_safe_point_timestamp_seconds");
    assert_eq!(shown, safe_point as f64 / 1000.0);

    for command in ["UnsafeDestroyRange", "GetAllStores"] {
        scene.fail_all(command, Failure::LoseReply);
        client
            .gc()
            .unsafe_destroy_range("a".."b")
            .await
            .unwrap_err();
    }
    exporter.expect(&[
        (r#"gc_unsafe_destroy_range_failures{type="send"}"#, 1),
        (r#"gc_unsafe_destroy_range_failures{type="get_stores"}"#, 1),
    ]);
}

async fn loads_of_the_safe_point_are_counted(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    let snapshot = client.snapshot().await.unwrap();
    sleep_ms(1500).await;
    scene.fail_once("GetGcState", Failure::LoseReply);
    snapshot.get("a").await.unwrap();
    exporter.expect(&[
        (r#"load_safepoint_total{type="fail"}"#, 1),
        (r#"load_safepoint_total{type="ok"}"#, 1),
    ]);
    scene.cluster.upgrade("8.5.0");
    sleep_ms(1500).await;
    snapshot.get("b").await.unwrap();
    exporter.expect(&[(r#"load_safepoint_total{type="ok_compatible"}"#, 1)]);

    let future = Timestamp::new(snapshot.timestamp().physical_ms() + 60_000, 0);
    client.snapshot_at(future).get("a").await.unwrap_err();
    exporter.expect(&[
        ("validate_read_ts_from_pd_count", 1),
        ("low_resolution_tso_update_interval_seconds", 2),
    ]);
}

async fn safe_timestamps_are_counted(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    for region in scene.served.regions() {
        scene
            .served
            .with(|cluster, now| cluster.advance_safe_ts(now, region));
    }
    let safe_ts = client.oracle().safe_timestamp(None).await.unwrap();
    exporter.expect(&[(r#"safets_update_counter{result="success"}"#, 1)]);
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    let gap = now - safe_ts.physical_ms() as f64 / 1000.0;
    assert!((gap - 60.0..=gap).contains(&exporter.sum("min_safets_gap_seconds")));
}

async fn range_tasks_show_their_progress(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    let completed = r#"range_task_stats{type="for_each",result="completed-regions"}"#;
    let exporter = &exporter;
    let task = |part: tikv::KeyRange| async move {
        sleep_ms(1000).await;
        if part.end().is_some() {
            return Ok(());
        }
        exporter.expect(&[(completed, 2)]);
        Err(Error::invalid_argument("the last part"))
    };
    let task = client.regions().for_each(.., task);
    task.regions_per_task(1).concurrency(1).await.unwrap_err();
    exporter.expect(&[
        (completed, 0),
        (
            r#"range_task_stats{type="for_each",result="failed-regions"}"#,
            1,
        ),
        ("range_task_push_duration_count", 2),
    ]);
    assert!((2.0..2.1).contains(&exporter.sum("range_task_push_duration_sum")));
}
