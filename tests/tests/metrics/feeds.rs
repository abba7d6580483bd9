//! The metrics and the log of change feeds.

use std::time::Duration;

use tikv::feed::ChangeFeed;
use tikv_mock::RegistrationError;

use super::scene::{Exporter, Scene, run, sleep_ms};
use crate::logs::logged_by;

scenarios!(
    lag_and_memory_follow_the_application,
    registrations_and_passes_are_counted,
    a_feed_that_is_not_read_fills_its_disk_and_is_counted,
);

/// The memory that is counted for a key and a value of one byte each.
const CHANGE_BYTES: u64 = 386;

/// Takes batches until they have had `count` changes.
async fn take(feed: &mut ChangeFeed, mut count: usize) {
    while count > 0 {
        count -= feed.try_next().await.unwrap().unwrap().changes.len();
    }
}

async fn lag_and_memory_follow_the_application(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    assert_eq!(exporter.scrape().sum("feed_lag_seconds"), None);
    let unread = client.watch("a".."b").await.unwrap();
    let mut read = client.watch("a".."b").await.unwrap();
    scene.cluster.put("a", "1");
    sleep_ms(10_500).await;
    exporter.expect(&[("feed_held_bytes", 2 * CHANGE_BYTES)]);

    take(&mut read, 1).await;
    sleep_ms(1000).await;
    exporter.expect(&[("feed_held_bytes", CHANGE_BYTES)]);
    let lag = exporter.sum("feed_lag_seconds");
    assert!((10.5..11.5).contains(&lag), "{lag}");

    drop(unread);
    sleep_ms(10).await;
    exporter.expect(&[("feed_held_bytes", 0)]);
    let lag = exporter.sum("feed_lag_seconds");
    assert!((0.5..2.5).contains(&lag), "{lag}");

    client.close(Duration::ZERO).await;
    sleep_ms(10).await;
    exporter.expect(&[("feed_lag_seconds", 0)]);
}

async fn registrations_and_passes_are_counted(exporter: Exporter) {
    let scene = Scene::small().await;
    let client = scene.client().await;
    let watch = client.watch("a".."c").max_bytes(2 * CHANGE_BYTES as usize);
    let mut feed = watch.await.unwrap();
    sleep_ms(1500).await;
    let service = scene.cluster.change_data();
    service.end_registrations_of("a", RegistrationError::NotLeader);
    sleep_ms(1500).await;
    exporter.expect(&[
        (r#"feed_registrations_total{cause="start"}"#, 2),
        (r#"feed_registrations_total{cause="not_leader"}"#, 1),
    ]);

    for value in ["1", "2", "3"] {
        scene.cluster.put("a", value);
    }
    take(&mut feed, 3).await;
    exporter.expect(&[
        ("feed_passes_total", 1),
        (r#"feed_registrations_total{cause="pass"}"#, 2),
        ("feed_registrations_total", service.stats().scans),
        (r#"feed_errors_total{type="final"}"#, 0),
    ]);

    scene.cluster.put("a", vec![0; 999]);
    while feed.try_next().await.is_ok() {}
    exporter.expect(&[(r#"feed_errors_total{type="final"}"#, 1)]);
}

async fn a_feed_that_is_not_read_fills_its_disk_and_is_counted(exporter: Exporter) {
    let scene = Scene::small().await;
    let watch = scene.client().await.watch("a".."b").max_bytes(8 << 10);
    let mut feed = watch.spill_to(std::env::temp_dir(), 1 << 20).await.unwrap();
    sleep_ms(1500).await;
    (0..50).for_each(|_| scene.cluster.put("a", vec![0; 1_000]));
    sleep_ms(35_000).await;
    exporter.expect(&[(r#"feed_behind_total{cause="consumer"}"#, 1)]);
    let spilled = exporter.sum("feed_spilled_bytes");
    assert!((44_000.0..52_000.0).contains(&spilled), "{spilled}");
    take(&mut feed, 50).await;
    sleep_ms(1500).await;
    exporter.expect(&[("feed_spilled_bytes", 0)]);
}

/// The fields of the log while a feed of `s..t` runs for `seconds` after `prepare`.
fn log_of_feed(prepare: impl FnOnce(&Scene), seconds: u64) -> Vec<String> {
    let scenario = async |_| {
        let scene = Scene::small().await;
        let _feed = scene.client().await.watch("s".."t").await.unwrap();
        prepare(&scene);
        sleep_ms(seconds * 1000).await;
    };
    logged_by(|| drop(run(scenario)))
}

/// The fields that follow each occurrence of a message.
fn fields_of<'a>(log: &'a [String], message: &str, count: usize) -> Vec<&'a [String]> {
    let events = log.windows(1 + count).filter(|it| it[0] == message);
    events.map(|it| &it[1..]).collect()
}

#[test]
fn a_blocked_feed_is_logged_every_30_seconds() {
    let hour = Duration::from_secs(3600);
    let log = log_of_feed(|scene| scene.cluster.leave_lock("stock", hour), 80);
    let events = fields_of(&log, "change feed waits for a transaction", 4);
    assert_eq!(events.len(), 2, "{log:?}");
    assert_eq!(fields_of(&log, "change feed is behind", 3)[0][2], "lock");
    let [region, key, start_ts, waited] = events[0] else {
        unreachable!("four fields");
    };
    assert!(region.parse::<u64>().is_ok() && start_ts.parse::<u64>().is_ok());
    assert!(key == "stock" && waited.starts_with('3'), "{events:?}");
}

#[test]
fn the_key_that_blocks_a_feed_is_escaped_in_the_log() {
    let hour = Duration::from_secs(3600);
    let log = log_of_feed(|scene| scene.cluster.leave_lock("s\u{202e}", hour), 40);
    let events = fields_of(&log, "change feed waits for a transaction", 2);
    assert_eq!(events[0][1], r"s\u{202e}");
}

#[test]
fn a_wait_for_a_lock_that_is_gone_is_logged() {
    let scenario = async |_| {
        let scene = Scene::small().await;
        let client = scene.client().await;
        let _feed = client.watch("s".."t").await.unwrap();
        sleep_ms(2500).await;
        // The store keeps the lock while the region has another subscriber.
        let _other = client.watch("u".."v").await.unwrap();
        sleep_ms(100).await;
        assert!(scene.cluster.change_data().remember_missing_lock("stock"));
        sleep_ms(50_000).await;
    };
    let log = logged_by(|| drop(run(scenario)));
    let message = "change feed waits for a lock that is gone; transfer the region's leader";
    assert_eq!(fields_of(&log, message, 2).len(), 1, "{log:?}");
    let split = "change feed has split a region for a lock that is gone";
    assert_eq!(fields_of(&log, split, 1).len(), 1, "{log:?}");
}

#[test]
fn a_split_is_logged() {
    let refuse = |scene: &Scene| {
        let service = scene.cluster.change_data();
        service.refuse_registrations(3, RegistrationError::RegionNotFound);
    };
    let log = log_of_feed(refuse, 5);
    let events = fields_of(&log, "change feed has split a region at r and s", 1);
    assert_eq!(events.len(), 1, "{log:?}");
}
