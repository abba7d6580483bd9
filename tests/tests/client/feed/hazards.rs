//! Inputs that crash a real store or lose changes. The simulation fails if a store would crash.

use tikv_core::driver::Event;
use tikv_core::error::Feature;
use tikv_core::wire::Command;
use tikv_core::{Error, ErrorKind, KeyRange, TransactionClient, TransactionOptions};
use tikv_mock::cluster::inject::InjectedError;
use tikv_mock::cluster::pd::tso::service::TsoService;
use tikv_mock::sim::Sim;
use tikv_proto::cdcpb::event::row::OpType;
use tikv_proto::cdcpb::event::{self, Entries, LogType, Row};
use tikv_proto::cdcpb::{self, ChangeDataEvent};
use tikv_proto::errorpb;
use tikv_proto::keyspacepb::KeyspaceState;

use super::{MINUTE, Observer, SECOND, next_error, until, write};
use crate::{WAY, calm, region_of};

#[track_caller]
fn assert_invalid(error: Error, words: &str) {
    assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
    assert!(error.to_string().contains(words), "{error}");
}

#[track_caller]
fn assert_unsupported(error: Error, words: &str) {
    assert!(error.to_string().contains(words), "{error}");
    assert!(matches!(error, Error::Unsupported(it) if it.feature == Feature::ChangeFeed));
}

#[test]
fn empty_and_reversed_ranges_and_those_with_prefix_r_are_refused() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for (range, words) in [
            (KeyRange::from("b".."a"), "empty"),
            (KeyRange::from("a".."a"), "empty"),
            (KeyRange::from("a"..""), "empty"),
            (KeyRange::all(), r#"within `.."r"` or within `"s"..`"#),
            (KeyRange::prefix("room/"), "begin with `r`"),
        ] {
            assert_invalid(client.watch(range).await.unwrap_err(), words);
        }
        assert_eq!(sim.cluster().change_data().stats().calls, 0);
        Ok(())
    });
}

#[test]
fn send_refuses_change_data_requests() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let send = || client.send(Command::ChangeData(Default::default()));
        for request in [send().to_store(1), send().to_key("a")] {
            assert_invalid(request.await.unwrap_err(), "use `TransactionClient::watch`");
        }
        let streamed = send().to_store(1).stream().try_next().await;
        assert_invalid(streamed.unwrap_err(), "can crash TiKV");
        Ok(())
    });
}

#[test]
fn a_split_at_its_bounds_registers_no_region_beside_the_range() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let mut feed = client.watch("c".."e").await?;
        feed.try_next().await?;
        crate::split_at(&sim, &["b", "c", "e", "f"]);
        let last = write(&client, &[("d", "1")]).await?;
        assert_eq!(until(&mut feed, last).await?, "d=1");
        assert_eq!(sim.cluster().change_data().stats().registrations, 1);
        Ok(())
    });
}

/// Writes keys that begin with `r` for ten seconds.
fn write_r_keys(sim: &Sim, client: &TransactionClient) {
    let (client, runtime) = (client.clone(), sim.runtime());
    sim.spawn(async move {
        for index in 0..100 {
            let _ = write(&client, &[("room", &index.to_string())]).await;
            runtime.sleep(SECOND / 10).await;
        }
    });
}

#[test]
fn a_feed_repeats_its_split_after_a_flashback() {
    calm(&[]).run(async |sim| {
        let (observer, client) = Observer::connect(&sim, None).await?;
        let region = sim.with_cluster(|cluster, _| {
            cluster.inject_region_error(InjectedError {
                command: Some("SplitRegion"),
                ..InjectedError::once(errorpb::Error {
                    flashback_in_progress: Some(Default::default()),
                    ..Default::default()
                })
            });
            region_of(cluster, "stock")
        });
        write_r_keys(&sim, &client);
        let mut feed = client.watch(KeyRange::prefix("stock/")).await?;
        let last = write(&client, &[("stock/7", "1")]).await?;
        sim.sleep(5 * SECOND).await;
        assert_eq!(until(&mut feed, last).await?, "stock/7=1");
        assert_eq!(observer.events(), [Event::FeedSplitRegion { region }]);
        Ok(())
    });
}

#[test]
fn r_keys_beside_the_range_make_the_feed_split_their_region() {
    calm(&[]).run(async |sim| {
        let (observer, client) = Observer::connect(&sim, None).await?;
        let region = sim.with_cluster(|cluster, _| region_of(cluster, "stock"));
        write_r_keys(&sim, &client);
        let mut feed = client.watch(KeyRange::prefix("stock/")).await?;
        let last = write(&client, &[("stock/7", "1")]).await?;
        sim.sleep(5 * SECOND).await;
        assert_eq!(until(&mut feed, last).await?, "stock/7=1");
        assert_eq!(observer.events(), [Event::FeedSplitRegion { region }]);
        let regions =
            sim.with_cluster(|cluster, _| ["q", "r", "s"].map(|it| region_of(cluster, it)));
        assert!(regions[0] != regions[1] && regions[1] != regions[2]);
        Ok(())
    });
}

#[test]
fn without_splits_keys_with_prefix_r_in_its_region_fail_the_feed() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        write_r_keys(&sim, &client);
        let mut feed = client.watch("s".."t").without_splits().await?;
        assert_invalid(next_error(&mut feed).await, "split it at `r` and `s`");
        assert_eq!(
            sim.with_cluster(|cluster, _| cluster.regions().iter().count()),
            1
        );
        Ok(())
    });
}

#[test]
fn a_region_with_raw_data_is_refused() {
    calm(&["c", "m"]).run(async |sim| {
        let (client, raw) = (sim.client().await?, sim.raw_client().await?);
        let service = sim.cluster().change_data();
        service.set_raw_scans_see_transactions(true);
        write(
            &client,
            &[("a", &"long".repeat(99)), ("d", &"long".repeat(99))],
        )
        .await?;
        // Outside the range, but in one of its regions.
        raw.put("k", "1").await?;
        assert_invalid(
            client.watch("a".."e").await.unwrap_err(),
            "raw data, such as the key k",
        );
        assert_eq!(service.stats().calls, 0);

        let mut feed = client.watch("a".."c").await?;
        feed.try_next().await?;
        assert!(sim.cluster().merge_at("c"));
        assert_invalid(next_error(&mut feed).await, "raw data");
        Ok(())
    });
}

#[test]
fn raw_data_is_also_found_in_a_region_that_it_has_split() {
    calm(&[]).run(async |sim| {
        let raw = sim.raw_client().await?;
        raw.put("user:0000051", "1").await?;
        let regions = sim.with_cluster(|cluster, now_ms| {
            let region = region_of(cluster, "v");
            cluster.split(now_ms, region, &["user:0000050".into()])
        });
        crate::report(&sim, &regions);
        let watch = sim.client().await?.watch("v".."w");
        assert_invalid(watch.await.unwrap_err(), "the key user:0000051");
        Ok(())
    });
}

#[test]
fn api_v2_needs_a_keyspace_except_for_the_keys_of_tidb() {
    calm(&[]).keyspace("shop").run(async |sim| {
        let client = crate::client_with(&sim, |_| ()).await?;
        let error = client.watch("a".."b").await.unwrap_err();
        assert!(error.to_string().contains("Config::keyspace"), "{error}");
        let mut feed = client.watch(KeyRange::prefix("t")).await?;
        let last = write(&client, &[("t1", "1")]).await?;
        assert_eq!(until(&mut feed, last).await?, "t1=1");
        Ok(())
    });
}

#[test]
fn a_store_before_8_5_4_is_refused() {
    calm(&[]).server_version("8.5.3").run(async |sim| {
        let client = sim.client().await?;
        assert_unsupported(client.watch("a".."b").await.unwrap_err(), "8.5.4");
        sim.cluster().upgrade("8.5.4");
        let mut feed = client.watch("a".."b").await?;
        feed.try_next().await?;
        // Also before a later registration.
        sim.cluster().report_store_version(1, "8.5.3");
        sim.sleep(MINUTE).await;
        sim.cluster().change_data().break_calls();
        assert_unsupported(next_error(&mut feed).await, "8.5.3");
        Ok(())
    });
}

#[test]
fn another_keyspace_group_is_refused_also_later() {
    calm(&[]).keyspace("shop").run(async |sim| {
        let service = Some(TsoService { primary: Some(0) });
        sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_tso_service(now_ms, service));
        let client = sim.client().await?;
        let mut feed = client.watch(..).await?;
        feed.try_next().await?;
        sim.with_cluster(|cluster, _| cluster.pd_mut().set_keyspace_group(1, 7, SECOND));
        let began = sim.now();
        assert_unsupported(next_error(&mut feed).await, "keyspace group 7");
        assert!(sim.now().since(began) < MINUTE / 2);
        assert_unsupported(client.watch(..).await.unwrap_err(), "default group");
        Ok(())
    });
}

#[test]
fn a_feed_ends_when_its_keyspace_is_disabled() {
    calm(&[]).keyspace("shop").run(async |sim| {
        let mut feed = sim.client().await?.watch(..).await?;
        sim.with_cluster(|cluster, now_ms| {
            let pd = cluster.pd_mut();
            pd.set_keyspace_state(now_ms, 1, KeyspaceState::Disabled)
                .unwrap();
        });
        let error = next_error(&mut feed).await;
        assert!(error.to_string().contains("DISABLED"), "{error}");
        Ok(())
    });
}

#[test]
fn a_commit_below_a_checkpoint_ends_the_feed() {
    calm(&[]).run(async |sim| {
        let (client, service) = (sim.client().await?, sim.cluster().change_data());
        let mut feed = client.watch("a".."e").await?;
        let checkpoint = feed.try_next().await?.unwrap().checkpoint;
        let row = Row {
            r#type: LogType::Committed.into(),
            op_type: OpType::Put.into(),
            key: "a".into(),
            commit_ts: checkpoint.into(),
            ..Default::default()
        };
        let events = vec![cdcpb::Event {
            region_id: service.registrations()[0].request.region_id,
            request_id: 1,
            event: Some(event::Event::Entries(Entries { entries: vec![row] })),
            ..Default::default()
        }];
        service.send(&ChangeDataEvent {
            events,
            resolved_ts: None,
        });
        let error = next_error(&mut feed).await;
        assert!(matches!(error, Error::Protocol { .. }), "{error}");
        sim.sleep(2 * WAY).await;
        assert_eq!(service.stats().open_calls, 0);
        Ok(())
    });
}

/// As documented.
#[test]
fn range_deletions_and_txn_sources_above_255_are_not_reported() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let mut feed = client.watch("a".."e").await?;
        for source in [255, 256] {
            let txn = client
                .begin_with(TransactionOptions::optimistic().txn_source(source))
                .await?;
            txn.put("a", source.to_string()).await?;
            txn.commit().await?;
        }
        client.gc().delete_range("a".."b").await?;
        client.gc().unsafe_destroy_range("a".."b").await?;
        let now = client.current_timestamp().await?;
        assert_eq!(until(&mut feed, now).await?, "a=255");
        Ok(())
    });
}
