//! Backlogs on a disk, also one that is slow, full or hangs.

use std::time::Duration;

use futures_util::future::try_join_all;
use tikv_core::{Error, Key, KeyRange, Result, Timestamp, TransactionClient, WatchRange};
use tikv_mock::sim::Sim;

use super::{MINUTE, Observer, SECOND, changes_until, time_to_present};
use crate::calm;

/// About 32 changes.
const LIMIT: usize = 16 << 10;

/// Changes whose keys are not in commit order.
struct Backlog {
    keys: Vec<Key>,
    start: Timestamp,
    end: Timestamp,
}

impl Backlog {
    async fn write(sim: &Sim, client: &TransactionClient, count: u64) -> Result<Self> {
        sim.cluster().change_data().set_scan_pace(8, SECOND / 100);
        let start = client.current_timestamp().await?;
        let keys =
            Vec::from_iter((0..count).map(|it| Key::from(format!("k/{:04}", it * 7_919 % 10_000))));
        keys.iter()
            .for_each(|key| sim.cluster().put(key.clone(), vec![b'v'; 100]));
        let end = client.current_timestamp().await?;
        Ok(Backlog { keys, start, end })
    }

    fn watch(&self, client: &TransactionClient, disk_bytes: u64) -> WatchRange {
        let watch = client.watch(KeyRange::prefix("k/")).after(self.start);
        watch.max_bytes(LIMIT).spill_to("backlogs", disk_bytes)
    }

    /// Checks the changes of a new feed. Returns how many times the stores have sent them.
    async fn read(&self, sim: &Sim, watch: WatchRange) -> Result<f64> {
        let rows = || sim.cluster().change_data().stats().rows;
        let before = rows();
        let changes = changes_until(&mut watch.await?, self.end).await?;
        assert_eq!(
            Vec::from_iter(changes.into_iter().map(|it| it.key)),
            self.keys
        );
        Ok((rows() - before) as f64 / self.keys.len() as f64)
    }
}

#[test]
fn a_backlog_that_spills_to_disk_is_received_once() {
    for (count, delay) in [
        (320, Duration::ZERO),
        (3_200, Duration::ZERO),
        (640, SECOND),
    ] {
        calm(&["k/3", "k/7"]).run(async |sim| {
            let (observer, client) = Observer::connect(&sim, None).await?;
            sim.cluster().change_data().set_disk(u64::MAX, delay);
            let backlog = Backlog::write(&sim, &client, count).await?;
            let times = backlog.read(&sim, backlog.watch(&client, u64::MAX)).await?;
            assert!(times < 1.05, "{count} changes, {delay:?}: {times}");
            assert!(observer.most_held_bytes() <= LIMIT);
            Ok(())
        });
    }
}

#[test]
fn a_disk_that_fails_loses_nothing_and_is_reported() {
    // The backlog takes 40 KB. Without a disk, it is sent ten times.
    for (limit, capacity, delay, times_max) in [
        (20_000, u64::MAX, Duration::ZERO, 2.0),
        (u64::MAX, 20_000, Duration::ZERO, 2.0),
        (1, u64::MAX, Duration::ZERO, 11.0),
        (u64::MAX, 0, Duration::ZERO, 11.0),
        (u64::MAX, u64::MAX, 60 * MINUTE, 11.0),
    ] {
        calm(&["k/3", "k/7"]).run(async |sim| {
            let (observer, client) = Observer::connect(&sim, None).await?;
            sim.cluster().change_data().set_disk(capacity, delay);
            let backlog = Backlog::write(&sim, &client, 320).await?;
            let times = backlog.read(&sim, backlog.watch(&client, limit)).await?;
            assert!(
                (1.1..times_max).contains(&times),
                "{limit}, {capacity}: {times}"
            );
            assert_eq!(observer.reported_causes()[0], "disk");
            Ok(())
        });
    }
}

#[test]
fn unreadable_spilled_changes_are_fetched_again_before_a_later_error() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let backlog = Backlog::write(&sim, &client, 200).await?;
        sim.cluster().put("k/large", vec![0; LIMIT]);
        let mut feed = backlog.watch(&client, u64::MAX).await?;
        sim.sleep(5 * SECOND).await;
        sim.cluster().change_data().set_disk(u64::MAX, 60 * MINUTE);
        assert_eq!(changes_until(&mut feed, backlog.end).await?.len(), 200);
        assert!(matches!(
            super::next_error(&mut feed).await,
            Error::ChangesTooLarge { .. }
        ));
        Ok(())
    });
}

#[test]
fn a_feed_that_ends_delivers_the_changes_on_its_disk_first() {
    calm(&[]).run(async |sim| {
        let (client, service) = (sim.client().await?, sim.cluster().change_data());
        let backlog = Backlog::write(&sim, &client, 200).await?;
        let mut feed = backlog.watch(&client, u64::MAX).await?;
        sim.sleep(5 * SECOND).await;
        service.serve_unimplemented(true);
        service.break_calls();
        sim.sleep(5 * SECOND).await;
        assert_eq!(changes_until(&mut feed, backlog.end).await?.len(), 200);
        assert!(matches!(
            super::next_error(&mut feed).await,
            Error::Unsupported(_)
        ));
        Ok(())
    });
}

#[test]
fn a_feed_that_waits_for_its_disk_does_not_delay_another() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        // So many that the last ones share a call.
        let idle = |_| {
            client
                .watch("a".."b")
                .spill_to("backlogs", 1 << 20)
                .into_future()
        };
        let _first = try_join_all((0..16).map(idle)).await?;
        let mut other = idle(16).await?;
        let backlog = Backlog::write(&sim, &client, 4_000).await?;
        sim.cluster().change_data().set_disk(u64::MAX, SECOND);
        let read = backlog.read(&sim, backlog.watch(&client, u64::MAX));
        let beside = async {
            sim.sleep(20 * SECOND).await;
            time_to_present(&sim, &client, &mut other).await
        };
        let (times, delay) = futures_util::try_join!(read, beside)?;
        assert!(times < 1.1 && delay < 2 * SECOND, "{times}, {delay:?}");
        Ok(())
    });
}

#[test]
fn a_feed_that_waits_for_its_disk_leaves_scans_to_other_clients() {
    calm(&[]).run(async |sim| {
        (1..24).for_each(|index| sim.cluster().split_at(format!("k/{:04}", index * 400)));
        let (client, service) = (sim.client().await?, sim.cluster().change_data());
        service.hold_scans(true);
        let _feed = Backlog::write(&sim, &client, 0)
            .await?
            .watch(&client, u64::MAX)
            .await?;
        sim.sleep(SECOND).await;
        let scans = (1..=3).map(|store| service.on_store(store).stats().pending_scans);
        assert_eq!(scans.max(), Some(3));
        Ok(())
    });
}
