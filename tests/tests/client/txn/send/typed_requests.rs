//! Requests that a builder of a database makes by itself: to keys, regions and stores, and over ranges.

use std::time::Duration;

use tikv_core::{
    Error, ErrorKind, KeyRange, ReplicaRead, Result, Timestamp, TransactionClient, wire,
};
use tikv_mock::Failure;
use tikv_mock::cluster::commands::coprocessor_plugin::{CoprocessorPlugin, PluginRequest};
use tikv_mock::sim::SeededRun;
use tikv_proto::{coprocessor, kvrpcpb, mpp};

use crate::txn::gc::safe_point::collect_garbage;
use crate::{
    Requests, calm, cut_into_buckets, fail, fail_once, report, retry_flags, split_at, until_locked,
    writing,
};

/// Answers with the keys that it finds.
struct Keys;

impl CoprocessorPlugin for Keys {
    fn coprocessor(
        &self,
        asked: &PluginRequest<'_>,
        request: &coprocessor::Request,
    ) -> Option<coprocessor::Response> {
        let ranges = request.ranges.iter();
        let rows = ranges.flat_map(|range| asked.scan(request.start_ts, &range.start, &range.end));
        Some(coprocessor::Response {
            data: rows.flat_map(|(key, _)| key).collect(),
            ..Default::default()
        })
    }
}

const KEYS: [&str; 6] = ["a", "b", "d", "e", "g", "h"];

fn with_keys(regions: &[&'static str]) -> SeededRun {
    calm(regions).coprocessor_plugin(Keys)
}

async fn plan(client: &TransactionClient) -> Result<coprocessor::Request> {
    Ok(coprocessor::Request {
        start_ts: client.current_timestamp().await?.into(),
        ..Default::default()
    })
}

/// Writes the keys and reads them by coprocessor, one region after the other.
async fn read(client: &TransactionClient, ranges: &[KeyRange]) -> Result<Vec<String>> {
    let mut replies = client
        .send(plan(client).await?)
        .over(ranges.iter().cloned())
        .concurrency(1)
        .stream();
    let mut parts = Vec::new();
    while let Some(reply) = replies.try_next().await? {
        assert!(reply.region.is_some() && reply.store > 0 && !reply.address.is_empty());
        parts.push(String::from_utf8(reply.message.data.to_vec()).unwrap());
    }
    Ok(parts)
}

#[test]
fn a_request_over_ranges_is_sent_to_each_region() {
    with_keys(&["c", "f"]).run(async |sim| {
        let client = sim.client().await?;
        writing(&client, &KEYS).await?.commit().await?;
        let parts = read(&client, &[KeyRange::all()]).await?;
        assert_eq!(parts, ["ab", "de", "gh"]);
        let ranges: [KeyRange; 3] = [("g"..).into(), ("b".."e").into(), ("x".."x").into()];
        assert_eq!(read(&client, &ranges).await?, ["b", "d", "gh"]);
        assert_eq!(read(&client, &[]).await?, [""; 0]);
        Ok(())
    });
}

#[test]
fn each_key_is_read_once_although_regions_split() {
    with_keys(&["f"]).run(async |sim| {
        let client = sim.client().await?;
        writing(&client, &KEYS).await?.commit().await?;
        report(&sim, &split_at(&sim, &["b", "c", "e"]));
        assert_eq!(read(&client, &[KeyRange::all()]).await?.concat(), "abdegh");
        // While the first region is read, the last one splits.
        let mut replies = client
            .send(plan(&client).await?)
            .over([..])
            .concurrency(1)
            .stream();
        let mut found = replies
            .try_next()
            .await?
            .expect("some")
            .message
            .data
            .to_vec();
        report(&sim, &split_at(&sim, &["h"]));
        while let Some(reply) = replies.try_next().await? {
            found.extend(reply.message.data);
        }
        assert_eq!(found, b"abdegh");
        Ok(())
    });
}

#[test]
fn a_coprocessor_request_gets_past_locks() {
    with_keys(&["c"]).run(async |sim| {
        let (driver, reader) = (sim.driver(), sim.client().await?);
        writing(&reader, &KEYS).await?.commit().await?;
        // One transaction is about to commit, another one never will.
        let client = sim.client_on(&driver).await?;
        let commit = sim.spawn(writing(&client, &["a", "x"]).await?.commit());
        until_locked(&sim, "x").await;
        driver.crash();
        drop(commit);
        let began = sim.now();
        assert_eq!(read(&reader, &[KeyRange::all()]).await?, ["ab", "degh"]);
        assert!(sim.now() - began < Duration::from_secs(25));
        Ok(())
    });
}

#[test]
fn a_request_is_routed_by_key_by_region_or_by_store() {
    with_keys(&["c"]).run(async |sim| {
        let client = sim.client().await?;
        writing(&client, &["a"]).await?.commit().await?;
        let get = kvrpcpb::GetRequest {
            key: "a".into(),
            version: client.current_timestamp().await?.into(),
            ..Default::default()
        };
        let reply = client.send(get.clone()).to_key("a").await?;
        assert_eq!(reply.message.value, "1");
        let region = client.regions().locate("a").await?;
        assert_eq!(reply.region, Some(region.id));
        assert_eq!(Some(reply.store), region.leader.map(|leader| leader.store));
        assert_eq!(reply.attempts, 1);
        let same = client.send(get.clone()).to_region(&region).await?;
        assert_eq!(same, reply);
        // A command whose type is only known at run time.
        let command = wire::Command::from(get.clone());
        let any = client.send(command).to_key("a").await?;
        assert_eq!(any.message, wire::Response::Get(reply.message));

        let health = kvrpcpb::GetHealthFeedbackRequest::default();
        let reply = client.send(health.clone()).to_store(2).await?;
        assert_eq!((reply.store, reply.region), (2, None));
        assert_eq!(reply.message.health_feedback.map(|it| it.store_id), Some(2));
        let nowhere = client.send(health).to_store(77).await;
        assert!(matches!(nowhere, Err(Error::Pd { .. })), "{nowhere:?}");

        report(&sim, &split_at(&sim, &["b"]));
        let changed = client.send(get.clone()).to_region(&region).await;
        assert!(matches!(changed, Err(Error::Region(_))), "{changed:?}");
        let changed = client.send(get.clone()).to_region(&region).await;
        assert!(matches!(changed, Err(Error::Region(_))), "{changed:?}");
        assert_eq!(client.send(get).to_key("a").await?.message.value, "1");
        Ok(())
    });
}

#[test]
fn a_request_with_an_invalid_destination_or_option_is_refused() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let get = kvrpcpb::GetRequest::default;
        for refused in [
            client.send(get()).await.map(|_| ()),
            client.send(get()).over([..]).await.map(|_| ()),
            client
                .send(get())
                .over([..])
                .stream()
                .try_next()
                .await
                .map(|_| ()),
            client
                .send(get())
                .to_key("a")
                .concurrency(0)
                .await
                .map(|_| ()),
            client
                .send(mpp::CancelTaskRequest::default())
                .to_key("a")
                .await
                .map(|_| ()),
        ] {
            assert!(
                matches!(refused, Err(Error::InvalidArgument { .. })),
                "{refused:?}"
            );
        }
        assert_eq!(seen.count("Get"), 0);
        let overlapping = [KeyRange::from("a".."c"), ("b".."d").into()];
        let mut replies = client.send(plan(&client).await?).over(overlapping).stream();
        assert!(replies.try_next().await.is_err());
        // There is nothing after an error.
        assert!(replies.try_next().await?.is_none());
        Ok(())
    });
}

/// A request for one bucket fails once TiKV has others; the error brings them.
#[test]
fn a_request_with_an_outdated_bucket_version_updates_the_cached_buckets() {
    with_keys(&[]).run(async |sim| {
        let client = sim.client().await?;
        cut_into_buckets(&sim, &["c"]);
        let whole = client.regions().locate("a").await?;
        // A store's answers say which version it has. PD has heard of none yet.
        let mut request = plan(&client).await?;
        client.send(request.clone()).to_key("a").await?;
        sim.with_cluster(|cluster, _| cluster.send_region_heartbeat(whole.id));
        client.send(request.clone()).to_key("a").await?;
        sim.sleep(Duration::from_secs(1)).await;
        let region = client.regions().locate("a").await?;
        assert_eq!(region.buckets, [KeyRange::from(.."c"), ("c"..).into()]);

        cut_into_buckets(&sim, &["c", "f"]);
        request.context = Some(Box::new(kvrpcpb::Context {
            buckets_version: region.buckets_version,
            ..Default::default()
        }));
        let refused = client.send(request.clone()).to_region(&region).await;
        assert!(matches!(refused, Err(Error::Region(_))), "{refused:?}");
        assert_eq!(client.regions().locate("a").await?.buckets.len(), 3);
        // A request for the whole region is not affected.
        client.send(request).to_key("a").await?;
        Ok(())
    });
}

#[test]
fn a_coprocessor_request_reads_no_version_that_is_incomplete() {
    with_keys(&["c"]).run(async |sim| {
        let client = sim.client().await?;
        writing(&client, &KEYS).await?.commit().await?;
        let ask = async |version: Timestamp| {
            let request = coprocessor::Request {
                start_ts: version.into(),
                ..Default::default()
            };
            client.send(request).to_key("a").await
        };
        let old = client.current_timestamp().await?;
        ask(old).await?;
        sim.sleep(Duration::from_secs(5)).await;
        collect_garbage(&sim, client.current_timestamp().await?);
        let refused = ask(old).await.unwrap_err();
        assert!(matches!(refused, Error::SnapshotTooOld { .. }), "{refused}");
        let future = Timestamp::new(old.physical_ms() + 3_600_000, 0);
        let refused = ask(future).await.unwrap_err();
        assert!(
            matches!(refused, Error::InvalidArgument { .. }),
            "{refused}"
        );
        Ok(())
    });
}

#[test]
fn a_coprocessor_request_is_sent_to_the_chosen_replica() {
    with_keys(&[]).run(async |sim| {
        for store in 1..=3 {
            sim.with_cluster(|cluster, _| cluster.label_store(store, "zone", &store.to_string()));
        }
        let client = sim.client().await?;
        let (plan, region) = (plan(&client).await?, client.regions().locate("a").await?);
        for peer in &region.peers {
            let any = client
                .send(plan.clone())
                .to_key("a")
                .replica_read(ReplicaRead::Mixed);
            assert_eq!(
                any.labels([("zone", peer.store.to_string())]).await?.store,
                peer.store
            );

            let reply = client.send(plan.clone()).to_peer(&region, peer).await?;
            assert_eq!(reply.store, peer.store);
            let not_leader = reply
                .message
                .region_error
                .map(|error| error.not_leader.is_some());
            assert_eq!(not_leader, (region.leader != Some(*peer)).then_some(true));

            let context = kvrpcpb::Context {
                replica_read: true,
                ..Default::default()
            };
            let mut plan = plan.clone();
            plan.context = Some(context.into());
            let reply = client.send(plan).to_peer(&region, peer).await?;
            assert_eq!(reply.message.region_error, None);
        }
        let write = client.send(kvrpcpb::CommitRequest::default()).to_key("a");
        let refused = write.replica_read(ReplicaRead::Follower).await;
        assert!(
            matches!(refused, Err(Error::InvalidArgument { .. })),
            "{refused:?}"
        );
        Ok(())
    });
}

/// The rest of each region would be missing.
#[test]
fn a_request_that_may_end_early_is_not_sent_over_ranges() {
    with_keys(&[]).run(async |sim| {
        let client = sim.client().await?;
        for (paging_size_bytes, max_keys_read) in [(1, 0), (0, 1)] {
            let request = coprocessor::Request {
                paging_size_bytes,
                max_keys_read,
                ..plan(&client).await?
            };
            let refused = client.send(request).over([..]).stream().try_next().await;
            assert!(
                matches!(refused, Err(Error::InvalidArgument { .. })),
                "{refused:?}"
            );
        }
        Ok(())
    });
}

#[test]
fn requests_for_tiflash_and_debugging_reach_a_store() {
    with_keys(&[]).run(async |sim| {
        let client = sim.client().await?;
        let errors = [
            (
                "Tikv/IsAlive",
                client
                    .send(tikv_proto::mpp::IsAliveRequest {})
                    .to_store(1)
                    .await
                    .err(),
            ),
            (
                "Tikv/Compact",
                client
                    .send(kvrpcpb::CompactRequest::default())
                    .to_store(1)
                    .await
                    .err(),
            ),
            (
                "Tikv/GetTiFlashSystemTable",
                client
                    .send(kvrpcpb::TiFlashSystemTableRequest::default())
                    .to_store(1)
                    .await
                    .err(),
            ),
            (
                "Debug/GetRegionProperties",
                client
                    .send(tikv_proto::debugpb::GetRegionPropertiesRequest::default())
                    .to_store(1)
                    .await
                    .err(),
            ),
        ];
        // Simulated stores refuse them by name.
        for (path, error) in errors {
            assert!(format!("{error:?}").contains(path), "{error:?}");
        }
        Ok(())
    });
}

#[test]
fn a_request_to_a_peer_reports_unknown_outcomes_and_collected_versions() {
    with_keys(&[]).run(async |sim| {
        let client = sim.client().await?;
        let region = client.regions().locate("a").await?;
        let leader = region.leader.as_ref().expect("a leader");
        sim.cluster().fail_next("a", tikv_mock::Failure::LoseReply);
        let swap = kvrpcpb::RawCasRequest {
            key: "a".into(),
            ..Default::default()
        };
        let error = client
            .send(swap)
            .to_peer(&region, leader)
            .await
            .unwrap_err();
        assert!(error.is_undetermined(), "{error}");

        let get = kvrpcpb::GetRequest {
            key: "a".into(),
            version: client.current_timestamp().await?.into(),
            ..Default::default()
        };
        sim.sleep(std::time::Duration::from_secs(60)).await;
        client.gc().run(std::time::Duration::from_secs(1)).await?;
        let error = client.send(get).to_peer(&region, leader).await.unwrap_err();
        assert!(matches!(error, Error::SnapshotTooOld { .. }), "{error}");
        Ok(())
    });
}

#[test]
fn a_commit_without_a_response_is_undetermined() {
    calm(&[]).run(async |sim| {
        fail(&sim, "Commit", Failure::LoseReply);
        let commit = kvrpcpb::CommitRequest {
            keys: vec!["k".into()],
            start_version: 1,
            commit_version: 2,
            ..Default::default()
        };
        let error = sim
            .client()
            .await?
            .send(commit)
            .to_key("k")
            .await
            .unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        Ok(())
    });
}

#[test]
fn a_write_that_is_repeated_in_another_region_is_marked_as_a_retry() {
    calm(&[]).run(async |sim| {
        let requests = Requests::record(&sim);
        fail_once(&sim, "RawPut", Failure::LoseReply);
        fail_once(&sim, "RawPut", Failure::RegionNotFound);
        sim.raw_client().await?.put("k", "1").await?;
        assert_eq!(retry_flags(&requests), [false, true, true]);
        Ok(())
    });
}

#[test]
fn no_stream_is_opened_at_a_future_timestamp() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?.as_u64() * 2;
        let batch = coprocessor::BatchRequest {
            start_ts,
            ..Default::default()
        };
        let mut connect = mpp::EstablishMppConnectionRequest::default();
        connect.sender_meta.get_or_insert_default().start_ts = start_ts;
        let mut dispatch = mpp::DispatchTaskRequest::default();
        dispatch.meta.get_or_insert_default().start_ts = start_ts;
        for error in [
            client.send(dispatch).to_store(1).await.unwrap_err(),
            client
                .send(batch)
                .to_store(1)
                .stream()
                .try_next()
                .await
                .unwrap_err(),
            client
                .send(connect)
                .to_store(1)
                .stream()
                .try_next()
                .await
                .unwrap_err(),
        ] {
            assert!(error.to_string().contains("in the future"), "{error}");
        }
        Ok(())
    });
}

#[test]
fn a_batch_coprocessor_request_does_not_reach_tikv() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let batch = coprocessor::BatchRequest::default();
        let sent = client.send(batch).to_store(1).stream().try_next().await;
        let error = sent.unwrap_err();
        assert!(error.to_string().contains("would crash TiKV"), "{error}");
        Ok(())
    });
}

#[test]
fn a_range_wider_than_the_bounds_of_the_message_is_refused() {
    calm(&[]).run(async |sim| {
        let raw = sim.raw_client().await?;
        raw.batch_put([("log/1", "old"), ("user/7", "ann")]).await?;
        let request = kvrpcpb::RawDeleteRangeRequest {
            start_key: "log/".into(),
            end_key: "log0".into(),
            ..Default::default()
        };
        let mut wider = raw.send(request.clone()).over([..]).stream();
        let refused = wider.try_next().await;
        assert!(
            matches!(refused, Err(Error::InvalidArgument { .. })),
            "{refused:?}"
        );
        let mut same = raw.send(request).over([KeyRange::prefix("log/")]).stream();
        while same.try_next().await?.is_some() {}
        let left = raw.batch_get(["log/1", "user/7"]).await?;
        assert_eq!(left, [None, Some("ann".into())]);
        Ok(())
    });
}

#[test]
fn a_request_that_would_crash_tikv_is_not_sent() {
    calm(&[]).run(async |sim| {
        let requests = Requests::record(&sim);
        let client = sim.client().await?;
        for (start, end) in [("a", ""), ("", "z"), ("", "")] {
            let request = kvrpcpb::UnsafeDestroyRangeRequest {
                start_key: start.into(),
                end_key: end.into(),
                ..Default::default()
            };
            let refused = client.send(request).to_store(1).await;
            assert!(
                matches!(refused, Err(Error::InvalidArgument { .. })),
                "{refused:?}"
            );
        }
        let ttl = || client.send(kvrpcpb::RawGetKeyTtlRequest::default());
        for refused in [ttl().to_key("").await, ttl().to_store(1).await] {
            let error = refused.unwrap_err();
            assert!(error.to_string().contains("storage.enable-ttl"), "{error}");
        }
        assert_eq!(requests.count("UnsafeDestroyRange"), 0);
        assert_eq!(requests.count("RawGetKeyTtl"), 0);
        Ok(())
    });
}

/// TiKV's handlers of these requests panic.
#[test]
fn requests_for_tiflash_are_not_sent_to_tikv() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let dispatch = client.send(mpp::DispatchTaskRequest::default());
        let cancel = client.send(mpp::CancelTaskRequest::default());
        let connect = client.send(mpp::EstablishMppConnectionRequest::default());
        let region = client.regions().locate("a").await?;
        let to_peer = client
            .send(mpp::CancelTaskRequest::default())
            .to_peer(&region, &region.peers[0]);
        for result in [
            dispatch.to_store(1).await.map(drop),
            cancel.to_store(1).await.map(drop),
            to_peer.await.map(drop),
            connect.to_store(1).stream().try_next().await.map(drop),
        ] {
            let error = result.unwrap_err();
            assert!(matches!(error, Error::Transport(_)), "{error}");
            assert!(error.to_string().contains("would crash TiKV"), "{error}");
        }
        Ok(())
    });
}

#[test]
fn a_replica_read_prefers_stores_by_id() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let get = kvrpcpb::GetRequest {
            key: "a".into(),
            version: client.current_timestamp().await?.into(),
            ..Default::default()
        };
        let to = |store| client.send(get.clone()).to_key("a").stores([store]);
        for store in [1, 2, 3, 3, 2, 1] {
            assert_eq!(
                to(store).replica_read(ReplicaRead::Mixed).await?.store,
                store
            );
        }
        // Another store serves the read if the preferred one has no replica.
        assert!(to(99).replica_read(ReplicaRead::Mixed).await?.store <= 3);
        assert_eq!(to(1).await.unwrap_err().kind(), ErrorKind::InvalidArgument);
        Ok(())
    });
}
