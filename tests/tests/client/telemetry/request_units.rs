//! Request units of version 2, exempt requests, predicted reads, and the traffic that PD is told
//! of.

use std::time::Duration;

use tikv_core::stats::{Stats, UnitCounters, UnitWeights};
use tikv_core::wire::{Command, Response};
use tikv_core::{Error, RequestSource, ResourceGroup, Timestamp};
use tikv_proto::{coprocessor, kvrpcpb};

use super::{Tap, detailed, plan, respond_once};
use crate::txn::send::coprocessor_stream::Parts;
use crate::{Requests, calm, leader_of};

fn counted(ru_v2: kvrpcpb::Ruv2) -> kvrpcpb::ExecDetailsV2 {
    kvrpcpb::ExecDetailsV2 {
        ru_v2: Some(ru_v2),
        ..Default::default()
    }
}

/// (client-go: `TestUpdateTiKVRUV2FromExecDetailsV2`)
#[test]
fn update_tikv_ruv2_from_exec_details_v2() {
    calm(&[]).run(async |sim| {
        let stats = Stats::new();
        let client = sim.client().await?.with_stats(&stats);
        let rows = kvrpcpb::ExecutorInputs {
            tikv_coprocessor_executor_work_total_batch_selection: 53,
            tikv_coprocessor_executor_work_total_batch_top_n: 59,
            ..Default::default()
        };
        let ru_v2 = kvrpcpb::Ruv2 {
            kv_engine_cache_miss: 43,
            executor_inputs: Some(rows),
            coprocessor_executor_iterations: 61,
            coprocessor_response_bytes: 67,
            raftstore_store_write_trigger_wb_bytes: 71,
            storage_processed_keys_batch_get: 73,
            storage_processed_keys_get: 79,
            write_rpc_count: 31,
            ..Default::default()
        };
        respond_once(&sim, detailed(counted(ru_v2)));
        client.snapshot_at(Timestamp::MAX).get("k").await?;
        let (units, mut weights) = (stats.take().request_units, UnitWeights::default());
        assert!(
            (units.v2(&weights) - 57.967_220_01).abs() < 1e-9,
            "{units:?}"
        );
        let UnitCounters {
            cache_misses,
            executor_rows,
            write_requests,
            ..
        } = units.counters;
        assert_eq!(
            (cache_misses, executor_rows, write_requests),
            (43, 53 + 59, 31)
        );
        weights.scale *= 2.0;
        assert!((units.v2(&weights) - 115.934_440_02).abs() < 1e-9);
        assert_eq!(stats.take().request_units.counters, UnitCounters::default());
        Ok(())
    });
}

/// (client-go: `TestBypassRUV2FollowsRequestInfoBypass`,
/// `TestUpdateTiKVRUV2FromExecDetailsV2PatchesReadRPCCountInRawRUV2`)
#[test]
fn bypass_ruv2_follows_request_info_bypass() {
    calm(&[]).run(async |sim| {
        let stats = Stats::new();
        let client = sim.client().await?.with_stats(&stats);
        client
            .pd()
            .put_resource_group(ResourceGroup::new("rg", 100))
            .await?;
        let member = client.with_resource_group("rg");
        let others = RequestSource::internal("others");
        for (client, is_exempt, pays) in [
            (client.with_request_source(others.clone()), true, false),
            (member.with_request_source(others), true, false),
            (client.clone(), false, false),
            (member.with_request_source("background-task"), false, true),
        ] {
            let ru_v2 = kvrpcpb::Ruv2 {
                storage_processed_keys_get: 7,
                ..Default::default()
            };
            respond_once(&sim, detailed(counted(ru_v2)));
            client.snapshot_at(Timestamp::MAX).get("k").await?;
            let report = stats.take();
            let (reported, units) = (report.server.units, report.request_units);
            assert_eq!((reported.read_requests, reported.get_keys), (1, 7));
            let expected = if is_exempt {
                UnitCounters::default()
            } else {
                reported
            };
            assert_eq!((units.counters, units.read > 0.0), (expected, pays));
        }
        Ok(())
    });
}

/// (client-go: `TestCopStreamResponseRecvBypass`)
#[test]
fn cop_stream_response_recv_bypass() {
    calm(&[]).run(async |sim| {
        let (client, stats) = (sim.client().await?, Stats::new());
        let ru_v2 = kvrpcpb::Ruv2 {
            kv_engine_cache_miss: 1,
            storage_processed_keys_get: 2,
            storage_processed_keys_batch_get: 3,
            ..Default::default()
        };
        let response = coprocessor::Response {
            exec_details_v2: Some(Box::new(counted(ru_v2))),
            ..Default::default()
        };
        let exempt = (RequestSource::internal("others"), (0, 0, 0));
        let parts = Parts(vec![response.clone(); 2]);
        sim.with_cluster(|cluster, _| cluster.set_coprocessor_plugin(Some(parts.into())));
        // Two responses to one request.
        for (source, expected) in [("select".into(), (1, 4, 6)), exempt] {
            let request = client.send(Command::CoprocessorStream(plan(&client).await?));
            let mut replies = request
                .to_key("a")
                .request_source(source)
                .stats(&stats)
                .stream();
            for _ in 0..2 {
                let part = replies.try_next().await?.unwrap().message;
                assert_eq!(part, Response::CoprocessorStream(response.clone()));
            }
            let units = stats.take().request_units;
            let UnitCounters {
                read_requests,
                get_keys,
                batch_get_keys,
                ..
            } = units.counters;
            assert_eq!((read_requests, get_keys, batch_get_keys), expected);
            assert_eq!(units.v2(&UnitWeights::default()) > 0.0, read_requests > 0);
            assert_eq!(stats.take().request_units.counters, UnitCounters::default());
        }
        Ok(())
    });
}

/// Resource control knows the store of each request: it reports to a store the cost at the others.
///
/// (client-go: `TestMakeRequestInfo`)
#[test]
fn make_request_info_store_id() {
    calm(&["m"]).run(async |sim| {
        let store = |key| sim.with_cluster(|cluster, _| leader_of(cluster, key).0);
        if store("a") == store("z") {
            assert!(sim.cluster().move_leader_of("z"));
        }
        let (tap, client) = Tap::connect(&sim, |_| {}).await?;
        let group = ResourceGroup::new("g", 1000);
        client.pd().put_resource_group(group).await?;
        let client = client.with_resource_group("g");
        for key in ["a", "a", "z", "z", "a", "z"] {
            client.snapshot_at(Timestamp::MAX).get(key).await?;
        }
        let elsewhere = tap.sent().into_iter().map(|sent| {
            let control = sent.context.resource_control_context.unwrap();
            control.penalty.unwrap().kv_read_rpc_count
        });
        assert_eq!(Vec::from_iter(elsewhere), [0.0, 0.0, 0.0, 0.0, 2.0, 1.0]);
        Ok(())
    });
}

/// The prediction reaches resource control, which applies it to coprocessor requests.
///
/// (client-go: `TestMakeRequestInfoPredictedReadBytes`)
#[test]
fn make_request_info_predicted_read_bytes() {
    /// As many bytes as cost one request unit.
    const UNIT: u64 = 64 * 1024;
    calm(&[]).run(async |sim| {
        let (client, stats) = (sim.client().await?, Stats::new());
        client
            .pd()
            .put_resource_group(ResourceGroup::new("g", 10))
            .await?;
        let client = client.with_resource_group("g").with_stats(&stats);
        let client = client.with_timeout(Duration::from_secs(5));
        let plan = plan(&client).await?;
        let send = |bytes| {
            client
                .send(plan.clone())
                .to_key("a")
                .predicted_read_bytes(bytes)
        };

        // Units that were not needed come back at once, so these do not wait for the rate of the
        // group.
        for bytes in [0, 4 * UNIT, 4 * UNIT, 4 * UNIT] {
            send(bytes).await?;
            let units = stats.take().request_units;
            assert_eq!((units.read, units.waited), (0.475, Duration::ZERO));
        }
        let error = send(1_000_000 * UNIT).await.unwrap_err();
        assert!(matches!(error, Error::Throttled { .. }), "{error}");
        assert!(!stats.take().commands.contains_key("Coprocessor"));

        let batch_get = kvrpcpb::BatchGetRequest {
            keys: vec!["a".into()],
            version: plan.start_ts,
            ..Default::default()
        };
        let client = sim.client().await?.with_resource_group("g");
        client
            .send(batch_get)
            .to_key("a")
            .predicted_read_bytes(1_000_000 * UNIT)
            .await?;
        Ok(())
    });
}

/// (client-go: `TestSendRequestAsyncUpdateTiKVRUV2`)
#[test]
fn send_request_async_update_tikv_ruv2() {
    calm(&[]).run(async |sim| {
        let (client, stats) = (sim.client().await?, Stats::new());
        let ru_v2 = kvrpcpb::Ruv2 {
            kv_engine_cache_miss: 1,
            ..Default::default()
        };
        let response = kvrpcpb::PrewriteResponse {
            exec_details_v2: Some(Box::new(counted(ru_v2))),
            ..Default::default()
        };
        let weights = UnitWeights::default();
        let price = (weights.write_request + weights.cache_miss) * weights.scale;
        let exempt = (RequestSource::internal("others"), 0, 0.0);
        for (source, count, expected) in [("insert".into(), 1, price), exempt] {
            respond_once(&sim, Response::Prewrite(response.clone()));
            let request = client.send(kvrpcpb::PrewriteRequest::default()).to_key("k");
            let reply = request.request_source(source).stats(&stats).await?;
            assert_eq!(reply.message, response);
            let units = stats.take().request_units;
            assert!((units.v2(&weights) - expected).abs() < 1e-9, "{units:?}");
            let counters = units.counters;
            assert_eq!(
                (counters.write_requests, counters.cache_misses),
                (count, count)
            );
            assert_eq!(stats.take().request_units.counters, UnitCounters::default());
        }
        Ok(())
    });
}

#[test]
fn traffic_between_zones_is_reported_to_pd() {
    calm(&[]).run(async |sim| {
        super::statistics::label_stores(&sim, "zone", "far");
        let requests = Requests::record(&sim);
        let (client, stats) = (
            crate::client_with(&sim, |it| it.zone = Some("near".into())).await?,
            Stats::new(),
        );
        client
            .pd()
            .put_resource_group(ResourceGroup::new("g", 100))
            .await?;
        let client = client.with_resource_group("g").with_stats(&stats);
        let crossed = || {
            let traffic = stats.take().traffic.kv;
            traffic.sent_cross_zone + traffic.received_cross_zone
        };
        client.snapshot_at(Timestamp::MAX).get("k").await?;
        let read = crossed();
        crate::put(&client, "1").await?;
        sim.sleep(Duration::from_secs(11)).await;
        let mut reported = (0, 0);
        for request in requests.take() {
            let Command::AcquireTokenBuckets(request) = request.message else {
                continue;
            };
            for used in request
                .requests
                .iter()
                .filter_map(|it| it.consumption_since_last_request)
            {
                reported.0 += used.read_cross_az_traffic_bytes;
                reported.1 += used.write_cross_az_traffic_bytes;
            }
        }
        // Two followers get the prewrite's key, value and primary key, and the commit's key.
        assert_eq!(reported, (read, crossed() + 2 * 4));
        assert!(read > 0);
        Ok(())
    });
}
