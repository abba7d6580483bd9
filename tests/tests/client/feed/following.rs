//! The start of a feed, its course across changes of the cluster, and its end.

use std::time::Duration;

use tikv_core::error::Feature;
use tikv_core::{Error, ErrorKind, KeyRange, Timestamp, TransactionOptions};
use tikv_mock::RegistrationError;

use super::{MINUTE, Observer, SECOND, changes_until, next_error, split_at_all, until, write};
use crate::{WAY, add_rule, calm, two_phase};

#[test]
fn every_kind_of_commit_arrives_with_its_values() {
    for run in [calm(&["c"]), calm(&[]).keyspace("shop").keyspace("bank")] {
        run.run(async |sim| {
            let client = sim.client().await?;
            write(&client, &[("b", "before")]).await?;
            let mut feed = client.watch("b".."e").old_values().await?;
            let mut old = Some("before".to_owned());
            let modes = [
                TransactionOptions::optimistic(),
                two_phase(),
                TransactionOptions::pessimistic(),
                TransactionOptions::pipelined(),
            ];
            for (index, options) in modes.into_iter().enumerate() {
                let (txn, long) = (
                    client.begin_with(options).await?,
                    index.to_string().repeat(999),
                );
                txn.batch_put([("a", "outside"), ("b", &long), ("e", "outside")])
                    .await?;
                txn.delete("d").await?;
                let start_ts = txn.start_timestamp();
                let commit_ts = txn.commit().await?.commit_ts.unwrap();
                let changes = changes_until(&mut feed, commit_ts).await?;
                assert!(
                    changes
                        .iter()
                        .all(|it| (it.start_ts, it.commit_ts) == (start_ts, commit_ts))
                );
                let found = changes
                    .into_iter()
                    .map(|it| (it.key, it.value, it.old_value));
                let expected = [
                    (
                        "b".into(),
                        Some((&long).into()),
                        old.replace(long).map(Into::into),
                    ),
                    ("d".into(), None, None),
                ];
                assert_eq!(Vec::from_iter(found), expected);
            }
            Ok(())
        });
    }
}

#[test]
fn a_feed_has_only_the_keys_of_its_keyspace() {
    calm(&[])
        .keyspace("shop")
        .keyspace("bank")
        .run(async |sim| {
            let (shop, bank) = (
                sim.client().await?,
                sim.cluster().in_keyspace("bank").client().await?,
            );
            let mut feed = shop.watch(..).await?;
            write(&bank, &[("a", "bank")]).await?;
            let last = write(&shop, &[("", "1"), ("r", "2")]).await?;
            assert_eq!(until(&mut feed, last).await?, "=1 r=2");
            Ok(())
        });
}

#[test]
fn a_feed_resumes_at_any_checkpoint() {
    calm(&["c"]).run(async |sim| {
        let client = sim.client().await?;
        let first = write(&client, &[("a", "1"), ("d", "1")]).await?;
        let last = write(&client, &[("a", "2")]).await?;
        for (after, expected) in [
            (Timestamp::ZERO, "a=1 d=1 a=2"),
            (first.previous(), "a=1 d=1 a=2"),
            (first, "a=2"),
        ] {
            let mut feed = client.watch("a".."e").after(after).await?;
            assert_eq!(feed.checkpoint(), after);
            assert_eq!(until(&mut feed, last).await?, expected);
        }
        Ok(())
    });
}

#[test]
fn wrong_options_are_refused() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for (watch, words) in [
            (client.watch("a".."b").after(Timestamp::MAX), "future"),
            (client.watch("a".."b").max_bytes(0), "max_bytes"),
            (client.watch("a".."b").spill_to("", 1), "a folder"),
            (client.watch("a".."b").spill_to("backlogs", 0), "a limit"),
            (client.watch("a".."b").barrier("", MINUTE), "a name"),
            (
                client.watch("a".."b").barrier("index", Duration::ZERO),
                "time to live",
            ),
        ] {
            let error = watch.await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
            assert!(error.to_string().contains(words), "{error}");
        }
        assert_eq!(sim.cluster().change_data().stats().calls, 0);
        Ok(())
    });
}

#[test]
fn a_feed_follows_splits_merges_leaders_and_restarts() {
    calm(&[]).run(async |sim| {
        let (observer, client) = Observer::connect(&sim, None).await?;
        let (mut feed, tikv) = (client.watch("a".."e").await?, sim.cluster());
        let changes: [(&dyn Fn(), &[&str]); 6] = [
            (&|| (), &["start"]),
            (&|| tikv.split_at("c"), &["epoch_not_match"; 2]),
            (&|| assert!(tikv.move_leader_of("a")), &["not_leader"]),
            (&|| assert!(tikv.merge_at("c")), &["epoch_not_match"]),
            (&|| tikv.restart_leader_of("a"), &["call_ended"]),
            (&|| _ = tikv.change_data().silence_calls(), &["silence"]),
        ];
        let mut known = 0;
        for (change, causes) in changes {
            change();
            let last = write(&client, &[("a", "1"), ("d", "2")]).await?;
            assert_eq!(until(&mut feed, last).await?, "a=1 d=2");
            let all = observer.causes();
            assert_eq!(all.len() - known, causes.len(), "{all:?}");
            assert!(all.ends_with(causes), "{all:?}");
            known = all.len();
        }
        Ok(())
    });
}

#[test]
fn a_feed_finds_a_new_leader_while_pd_is_down() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let mut feed = client.watch("a".."e").await?;
        feed.try_next().await?;
        let _outage = sim.cluster().stop_pd();
        assert!(sim.cluster().move_leader_of("a"));
        sim.sleep(2 * SECOND).await;
        let registrations = sim.cluster().change_data().registrations();
        assert!(matches!(&registrations[..], [one] if one.is_initialized));
        Ok(())
    });
}

#[test]
fn a_feed_continues_after_a_temporary_error() {
    calm(&[]).run(async |sim| {
        let (client, service) = (sim.client().await?, sim.cluster().change_data());
        let mut feed = client.with_timeout(SECOND).watch("a".."e").await?;
        for fail in [
            &(|| service.refuse_registrations(9_999, RegistrationError::NotLeader)) as &dyn Fn(),
            &|| service.withhold_resolved_ts(true),
        ] {
            feed.try_next().await?;
            fail();
            service.end_registrations(RegistrationError::Unknown);
            let began = sim.now();
            let error = next_error(&mut feed).await;
            assert!(matches!(error, Error::Unavailable(_)), "{error}");
            assert!((MINUTE / 2..MINUTE).contains(&sim.now().since(began)));
            service.clear_faults();
            let last = write(&client, &[("a", "1")]).await?;
            assert_eq!(until(&mut feed, last).await?, "a=1");
        }
        Ok(())
    });
}

#[test]
fn a_dropped_future_loses_no_change() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let mut feed = client.watch("a".."e").await?;
        let (last, mut count) = (write(&client, &[("a", "1")]).await?, 0);
        while feed.checkpoint() < last {
            let batch = sim.within(WAY / 10, feed.try_next()).await.transpose()?;
            count += batch.flatten().map_or(0, |batch| batch.changes.len());
        }
        assert_eq!(count, 1);
        Ok(())
    });
}

#[test]
fn dropping_the_feed_or_closing_the_client_ends_its_streams() {
    calm(&["c"]).run(async |sim| {
        let (client, service) = (sim.client().await?, sim.cluster().change_data());
        let mut feed = client.watch("a".."e").await?;
        feed.try_next().await?;
        assert_eq!(service.stats().registrations, 2);
        drop(feed);
        sim.sleep(2 * WAY).await;
        assert_eq!(service.stats().open_calls, 0);

        let mut feed = client.watch("a".."e").await?;
        feed.try_next().await?;
        let (next, closed) = futures_util::join!(feed.try_next(), client.close(SECOND));
        assert_eq!(
            (next?, closed.left, feed.try_next().await?),
            (None, 0, None)
        );
        sim.sleep(2 * WAY).await;
        assert_eq!(service.stats().open_calls, 0);
        Ok(())
    });
}

#[test]
fn an_idle_feed_over_many_regions_sends_the_stores_nothing() {
    calm(&[]).run(async |sim| {
        let (tikv, range) = (sim.cluster(), KeyRange::prefix("k/"));
        split_at_all(&sim, (1..1_000).map(|index| format!("k/{index:03}")));
        let (observer, client) = Observer::connect(&sim, None).await?;
        let mut feed = client.watch(range).await?;
        feed.try_next().await?;
        sim.sleep(2 * SECOND).await;
        assert_eq!(tikv.change_data().stats().registrations, 1_000);
        add_rule(tikv, |request| {
            assert_eq!(request.store, None, "{request:?}");
            None
        });
        let counts = || {
            (
                tikv.change_data().stats().requests,
                observer.record.driver.spawned_tasks(),
            )
        };
        let before = counts();
        sim.sleep(MINUTE / 2).await;
        assert_eq!(counts().0, before.0);
        assert!(counts().1 - before.1 < 10, "only those of the client");
        // The empty batches that have waited are one.
        let now = client.current_timestamp().await?;
        let checkpoint = feed.try_next().await?.unwrap().checkpoint;
        assert!(now.physical_ms() - checkpoint.physical_ms() < 2_000);
        Ok(())
    });
}

#[test]
fn a_feed_is_unsupported_if_the_driver_or_the_store_lacks_its_stream() {
    calm(&[]).run(async |sim| {
        let (_, old_driver) = Observer::connect(&sim, Some(Box::new(|_| None))).await?;
        sim.cluster().change_data().serve_unimplemented(true);
        for (client, words) in [
            (old_driver, "Action::Duplex"),
            (sim.client().await?, "store"),
        ] {
            let mut feed = client.watch("a".."e").await?;
            let error = next_error(&mut feed).await;
            assert!(matches!(&error, Error::Unsupported(it) if it.feature == Feature::ChangeFeed));
            assert!(error.to_string().contains(words), "{error}");
            assert_eq!(feed.try_next().await?, None);
        }
        Ok(())
    });
}

#[test]
fn a_high_max_in_flight_does_not_slow_the_start() {
    calm(&[]).run(async |sim| {
        split_at_all(&sim, (1..160).map(|index| format!("k/{index:03}")));
        let limited = crate::client_with(&sim, |it| it.stores.max_in_flight = 64.try_into().ok());
        let client = limited.await?.with_timeout(2 * SECOND);
        drop(client.watch(KeyRange::prefix("k/")).await?);
        Ok(())
    });
}

#[test]
fn the_wait_for_scans_doubles_regardless_of_the_number_of_regions() {
    calm(&[]).run(async |sim| {
        split_at_all(&sim, (1..100).map(|index| format!("k/{index:02}")));
        let service = sim.cluster().change_data();
        service.hold_scans(true);
        let _feed = sim.client().await?.watch(KeyRange::prefix("k/")).await?;
        sim.sleep(MINUTE / 2).await;
        let stores = service.stats().calls;
        // After 1, 3 and 7 minutes.
        sim.sleep(10 * MINUTE).await;
        assert_eq!(service.stats().calls, 4 * stores);
        Ok(())
    });
}

#[test]
fn all_feeds_together_leave_most_slots_to_other_calls() {
    calm(&[]).run(async |sim| {
        split_at_all(&sim, (1..90).map(|index| format!("k/{index:02}")));
        let limited = crate::client_with(&sim, |it| it.stores.max_in_flight = 8.try_into().ok());
        let client = limited.await?;
        let watch = |_| client.watch(KeyRange::prefix("k/")).into_future();
        let feeds = futures_util::future::try_join_all((0..12).map(watch));
        let reads = async {
            for _ in 0..100 {
                client.get("k/00").await?;
            }
            Ok(())
        };
        drop(futures_util::try_join!(feeds, reads)?);
        Ok(())
    });
}
