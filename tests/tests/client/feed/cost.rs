//! The cost of many feeds, of many regions, and of stores that are in trouble.

use futures_util::future::{join_all, try_join_all};
use tikv_core::wire::Command;
use tikv_core::{KeyRange, Timestamp, TransactionOptions};
use tikv_mock::RegistrationError;

use super::{MINUTE, Observer, SECOND, changes_until, split_at_all, time_to_present, until, write};
use crate::{WAY, calm};

fn key(index: usize) -> String {
    format!("k/{index:04}")
}

#[test]
fn feeds_share_a_stream_that_closes_with_the_last_feed() {
    calm(&[]).run(async |sim| {
        let (client, service) = (sim.client().await?, sim.cluster().change_data());
        let watch = |index| client.watch(key(index)..=key(index)).into_future();
        let mut feeds = try_join_all((0..40).map(watch)).await?;
        while let Some(mut feed) = feeds.pop() {
            let key = key(feeds.len());
            let last = write(&client, &[(&key, "1")]).await?;
            assert_eq!(until(&mut feed, last).await?, format!("{key}=1"));
            assert_eq!(service.stats().registrations, feeds.len() + 1);
        }
        sim.sleep(2 * WAY).await;
        assert_eq!((service.stats().calls, service.stats().open_calls), (1, 0));
        Ok(())
    });
}

#[test]
fn idle_feeds_with_barriers_send_two_requests_a_minute_at_most() {
    for version in ["8.5.7", "master"] {
        calm(&[])
            .keyspace("shop")
            .server_version(version)
            .run(async |sim| {
                sim.cluster().change_data().set_scan_pace(1, WAY);
                sim.cluster()
                    .change_data()
                    .set_resolved_ts_interval(4 * SECOND);
                let (observer, client) = Observer::connect(&sim, None).await?;
                let watch = |it| {
                    client
                        .watch(key(it)..=key(it))
                        .barrier(&key(it), 60 * MINUTE)
                };
                let mut feeds = try_join_all((0..300).map(|it| watch(it).into_future())).await?;
                let (began, before) = (client.current_timestamp().await?, observer.requests());
                let reads = feeds
                    .iter_mut()
                    .map(|feed| changes_until(feed, Timestamp::MAX));
                sim.within(2 * MINUTE, join_all(reads)).await;
                let requests = observer.requests() - before;
                assert!(requests <= 2 * 600, "{version}: {requests}");
                let barriers = client.gc().status().await?.barriers;
                assert_eq!(barriers.iter().filter(|it| it.at > began).count(), 300);
                Ok(())
            });
    }
}

#[test]
fn a_transaction_that_flushes_late_is_checked_once_for_all_regions_and_feeds() {
    calm(&[]).run(async |sim| {
        split_at_all(&sim, (0..60).map(key));
        let client = sim.client().await?;
        let ranges = (0..30)
            .map(|it| KeyRange::prefix(key(it)))
            .chain([KeyRange::prefix("k/")]);
        let mut feeds = try_join_all(ranges.map(|it| client.watch(it).into_future())).await?;
        let open = client.begin_with(TransactionOptions::pipelined()).await?;
        sim.sleep(8 * SECOND).await;
        open.batch_put((0..40).map(|index| (key(index), "1")))
            .await?;
        open.flush().await?;
        sim.sleep(MINUTE / 2).await;
        let before = sim.cluster().requests();
        sim.sleep(MINUTE).await;
        let requests = sim.cluster().requests() - before;
        assert!(requests < 80, "{requests}");
        open.rollback().await?;
        assert!(time_to_present(&sim, &client, &mut feeds[30]).await? < 3 * SECOND);
        Ok(())
    });
}

#[test]
fn a_feed_starts_although_its_timeout_is_too_short_for_all_regions() {
    calm(&[]).run(async |sim| {
        split_at_all(&sim, (1..200).map(key));
        let limited = crate::client_with(&sim, |it| it.stores.max_in_flight = 16.try_into().ok());
        let client = limited.await?;
        let mut feed = client
            .with_timeout(SECOND / 2)
            .watch(KeyRange::prefix("k/"))
            .await?;
        let last = write(&client, &[("k/0199", "1")]).await?;
        assert_eq!(until(&mut feed, last).await?, "k/0199=1");
        Ok(())
    });
}

#[test]
fn registrations_back_off_while_the_feed_makes_no_progress() {
    for error in [
        None,
        Some(RegistrationError::Congested),
        Some(RegistrationError::NotLeader),
    ] {
        calm(&[]).run(async |sim| {
            let (client, service) = (sim.client().await?, sim.cluster().change_data());
            service.set_scan_pace(1, WAY);
            service.withhold_resolved_ts(true);
            let mut feed = client.watch("a".."e").await?;
            for _ in 0..600 {
                sim.sleep(SECOND).await;
                error.map(|error| service.end_registrations(error));
            }
            assert!(
                service.stats().scans <= 20,
                "{error:?}: {}",
                service.stats().scans
            );
            service.clear_faults();
            sim.sleep(MINUTE).await;
            assert!(time_to_present(&sim, &client, &mut feed).await? < 3 * SECOND);
            Ok(())
        });
    }
}

#[test]
fn feeds_wait_for_the_scans_of_each_other() {
    calm(&[]).run(async |sim| {
        let (client, service) = (sim.client().await?, sim.cluster().change_data());
        service.set_scan_pace(1, 20 * SECOND);
        let watch = |index| client.watch(key(index)..=key(index)).into_future();
        let _feeds = try_join_all((0..36).map(watch)).await?;
        sim.sleep(3 * MINUTE).await;
        assert_eq!(
            (service.stats().requests, service.stats().pending_scans),
            (36, 0)
        );
        Ok(())
    });
}

#[test]
fn repeated_writes_with_prefix_r_cause_a_split_only_if_frequent_and_allowed() {
    for (may_split, seconds, regions) in [(true, 3, 3), (false, 3, 1), (true, 60, 1)] {
        calm(&[]).run(async move |sim| {
            let client = sim.client().await?;
            let watch = client.watch(KeyRange::prefix("stock/"));
            let mut feed = match may_split {
                true => watch.await?,
                false => watch.without_splits().await?,
            };
            for _ in 0..20 {
                client.put("review", "okay").await?;
                sim.sleep(seconds * SECOND).await;
            }
            // A feed that may not split goes on, since it advances between the writes.
            time_to_present(&sim, &client, &mut feed).await?;
            let scans = sim.cluster().change_data().stats().scans;
            assert_eq!(scans < 10, regions > 1, "{scans}");
            assert_eq!(
                sim.with_cluster(|it, _| it.regions().iter().count()),
                regions
            );
            Ok(())
        });
    }
}

#[test]
fn the_regions_of_a_lost_store_are_looked_up_together() {
    calm(&[]).run(async |sim| {
        split_at_all(&sim, (0..150).map(key));
        let (observer, client) = Observer::connect(&sim, None).await?;
        let mut feed = client.watch(KeyRange::prefix("k/")).await?;
        // The cached regions expire.
        sim.sleep(12 * MINUTE).await;
        let requests = &observer.record.requests;
        requests.take();
        let _outage = sim.cluster().stop_leader_of(key(0));
        time_to_present(&sim, &client, &mut feed).await?;
        let lookups = requests.count_if(|it| matches!(it.command, Command::BatchScanRegions(_)));
        assert!(lookups < 10, "{lookups}");
        Ok(())
    });
}
