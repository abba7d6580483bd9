//! The trace events of each category.

use std::time::Duration;

use tikv_core::Timestamp;
use tikv_core::driver::{TraceCategories, TraceEvent};
use tikv_core::wire::Response;
use tikv_proto::{coprocessor, kvrpcpb};

use super::{ROUND, Tap, detailed, plan, respond_once};
use crate::{calm, keep_busy, leader_of, put, region_of, writing};

/// The name of each event's variant.
fn names(events: &[TraceEvent]) -> Vec<&'static str> {
    let name = |event: &TraceEvent| match event {
        TraceEvent::BatchSent { .. } => "BatchSent",
        TraceEvent::BatchEnded { .. } => "BatchEnded",
        TraceEvent::ResolveBegan { .. } => "ResolveBegan",
        TraceEvent::ResolveEnded { .. } => "ResolveEnded",
        TraceEvent::RequestSent { .. } => "RequestSent",
        TraceEvent::RequestEnded { .. } => "RequestEnded",
        other => panic!("{other:?}"),
    };
    events.iter().map(name).collect()
}

/// A driver takes the place of the two global functions.
///
/// (client-go: `TestIsCategoryEnabledFunc`, `TestTraceEventFunc`)
#[test]
fn only_enabled_categories_are_reported() {
    calm(&[]).run(async |sim| {
        let (tap, client) = Tap::connect(&sim, |_| {}).await?;
        let batches = ["BatchSent", "BatchEnded"].repeat(3);
        for (wanted, expected) in [
            (TraceCategories::default(), &[][..]),
            (TraceCategories::COMMIT, &batches),
            (
                TraceCategories::LOCK_RESOLUTION,
                &["ResolveBegan", "ResolveEnded"],
            ),
            (TraceCategories::NONE, &[]),
        ] {
            sim.cluster().leave_lock("k", ROUND);
            sim.sleep(Duration::from_secs(3)).await;
            tap.trace(wanted);
            put(&client, "v").await?;
            assert_eq!(names(&tap.events()), expected);
        }
        Ok(())
    });
}

#[test]
fn each_batch_of_a_commit_is_traced() {
    calm(&["m"]).run(async |sim| {
        let (tap, client) = Tap::connect(&sim, |_| {}).await?;
        let txn = writing(&client, &["a", "b", "z"]).await?;
        let began = txn.start_timestamp();
        keep_busy(&sim, "a", "Commit", 1);
        tap.trace(TraceCategories::COMMIT);
        let at = txn.commit().await?.commit_ts;
        sim.sleep(ROUND * 2).await;
        let (mut sent, mut ended) = (Vec::new(), Vec::new());
        for event in tap.events() {
            match event {
                TraceEvent::BatchSent {
                    start_ts,
                    commit_ts,
                    region,
                    is_primary,
                    keys,
                    ..
                } if start_ts == began => {
                    sent.push((commit_ts, region, is_primary, keys));
                }
                TraceEvent::BatchEnded {
                    commit_ts,
                    region,
                    is_success,
                    ..
                } => ended.push((commit_ts, region, is_success)),
                other => panic!("{other:?}"),
            }
        }
        let (a, z) = sim.with_cluster(|it, _| (region_of(it, "a"), region_of(it, "z")));
        let primary = (at, a, true, 2);
        assert_eq!(
            sent,
            [
                (None, a, true, 2),
                (None, z, false, 1),
                primary,
                primary,
                (at, z, false, 1)
            ]
        );
        assert_eq!(ended[2..], [(at, a, false), (at, a, true), (at, z, true)]);
        assert!(ended[..2].contains(&(None, a, true)) && ended[..2].contains(&(None, z, true)));
        Ok(())
    });
}

#[test]
fn requests_and_the_locks_that_they_meet_are_traced() {
    calm(&[]).run(async |sim| {
        let (tap, client) = Tap::connect(&sim, |_| {}).await?;
        let (leader, context) = sim.with_cluster(|it, _| leader_of(it, "k"));
        let (snapshot, epoch) = (client.snapshot().await?, context.region_epoch.unwrap());
        tap.trace(TraceCategories::REQUEST);
        keep_busy(&sim, "k", "Get", 1);
        snapshot.get("k").await?;
        // The followers get test reads during the backoff, and in the round after it.
        sim.sleep(Duration::from_secs(1)).await;
        let mut events = tap.events();
        events.retain(|event| !matches!(event, TraceEvent::RequestSent { store, .. } | TraceEvent::RequestEnded { store, .. } if *store != leader));
        assert_eq!(names(&events), ["RequestSent", "RequestEnded"].repeat(2));
        let TraceEvent::RequestSent {
            command: "Get",
            region,
            version,
            conf_version,
            store,
            timeout,
            ..
        } = events[0]
        else {
            panic!("{events:?}");
        };
        assert_eq!(
            (region, version, conf_version),
            (context.region_id, epoch.version, epoch.conf_ver)
        );
        assert_eq!((store, timeout), (leader, Duration::from_secs(30)));
        assert!(matches!(
            events[1],
            TraceEvent::RequestEnded {
                failure: Some("server_is_busy"),
                ..
            }
        ));
        assert!(matches!(
            events[3],
            TraceEvent::RequestEnded {
                failure: None,
                elapsed: ROUND,
                ..
            }
        ));

        let failed = coprocessor::Response {
            other_error: "bad plan".into(),
            ..Default::default()
        };
        respond_once(&sim, Response::Coprocessor(failed));
        client.send(plan(&client).await?).to_key("a").await?;
        let last = tap.events().pop();
        assert!(
            matches!(last, Some(TraceEvent::CoprocessorFailed { error, .. }) if error == "bad plan")
        );

        sim.cluster().leave_lock("k", ROUND);
        sim.sleep(Duration::from_secs(3)).await;
        tap.trace(TraceCategories::LOCK_RESOLUTION);
        let snapshot = client.snapshot().await?;
        snapshot.get("k").await?;
        let events = tap.events();
        let [
            TraceEvent::ResolveBegan {
                caller_ts,
                locks: 1,
                for_read: true,
                is_lite: true,
                ..
            },
            TraceEvent::ResolveEnded {
                wait: None,
                ignored: 1,
                accessible: 0,
                error: None,
                ..
            },
        ] = events[..]
        else {
            panic!("{events:?}");
        };
        assert_eq!(caller_ts, snapshot.timestamp());
        Ok(())
    });
}

#[test]
fn region_lookups_are_traced() {
    calm(&["c", "m"]).run(async |sim| {
        let (tap, client) = Tap::connect(&sim, |_| {}).await?;
        tap.trace(TraceCategories::REGION_CACHE);
        for _ in 0..2 {
            client.snapshot_at(Timestamp::MAX).get("a").await?;
        }
        let mut plan = plan(&client).await?;
        plan.ranges.clear();
        client
            .send(plan)
            .over(["a".."z"])
            .stream()
            .try_next()
            .await?;
        let events = tap.events();
        let [
            TraceEvent::RegionLoaded {
                reason: "Missing",
                region,
                ..
            },
            TraceEvent::RangesSearched {
                ranges: 1,
                cached: 1,
                missing: 1,
                ..
            },
            TraceEvent::RegionsScanned {
                ranges: 1,
                regions: 2,
                ..
            },
            TraceEvent::RangesLocated { regions: 3, .. },
        ] = events[..]
        else {
            panic!("{events:?}");
        };
        assert_eq!(region, Some(sim.with_cluster(|it, _| region_of(it, "a"))));
        Ok(())
    });
}

/// The details of each case of the original, with its steps as `parent/name start-end` in
/// milliseconds.
fn executions() -> [(kvrpcpb::ExecDetailsV2, &'static str); 6] {
    const MS: u64 = 1_000_000;
    let total = kvrpcpb::TimeDetailV2 {
        total_rpc_wall_time_ns: 1000 * MS,
        ..Default::default()
    };
    let time = kvrpcpb::TimeDetailV2 {
        wait_wall_time_ns: 100 * MS,
        process_wall_time_ns: 500 * MS,
        process_suspend_wall_time_ns: 50 * MS,
        ..total
    };
    let snapshot = kvrpcpb::ScanDetailV2 {
        get_snapshot_nanos: 80 * MS,
        ..Default::default()
    };
    let scan = kvrpcpb::ScanDetailV2 {
        rocksdb_block_read_nanos: 200 * MS,
        ..snapshot
    };
    let write = kvrpcpb::WriteDetail {
        store_batch_wait_nanos: 10 * MS,
        propose_send_wait_nanos: 10 * MS,
        persist_log_nanos: 100 * MS,
        raft_db_write_leader_wait_nanos: 20 * MS,
        raft_db_sync_log_nanos: 30 * MS,
        raft_db_write_memtable_nanos: 30 * MS,
        commit_log_nanos: 200 * MS,
        apply_batch_wait_nanos: 20 * MS,
        apply_log_nanos: 300 * MS,
        apply_mutex_lock_nanos: 10 * MS,
        apply_write_leader_wait_nanos: 10 * MS,
        apply_write_wal_nanos: 80 * MS,
        apply_write_memtable_nanos: 50 * MS,
        ..Default::default()
    };
    let details = |time_detail_v2, scan_detail_v2, write_detail| kvrpcpb::ExecDetailsV2 {
        time_detail_v2,
        scan_detail_v2,
        write_detail,
        ..Default::default()
    };
    [
        (details(None, None, None), ""),
        (details(Some(total), None, None), "/RPC 0-1000"),
        (
            details(Some(time), None, None),
            "RPC/Wait 0-100, RPC/Process 100-600, RPC/Suspend 600-650, /RPC 0-1000",
        ),
        (
            details(Some(time), Some(scan), None),
            "Wait/GetSnapshot 0-80, RPC/Wait 0-100, Process/RocksDBBlockRead 100-300, \
             RPC/Process 100-600, RPC/Suspend 600-650, /RPC 0-1000",
        ),
        (
            details(Some(time), Some(scan), Some(Default::default())),
            "Wait/GetSnapshot 0-80, RPC/Wait 0-100, RPC/Process 100-600, RPC/Suspend 600-650, \
             /RPC 0-1000",
        ),
        (
            details(Some(total), Some(snapshot), Some(write)),
            "Wait/GetSnapshot 0-80, RPC/Wait 0-80, AsyncWrite/StoreBatchWait 80-90, \
             AsyncWrite/ProposeSendWait 90-100, PersistLog/RaftDBWriteWait 100-120, \
             PersistLog/RaftDBWriteWAL 120-150, PersistLog/RaftDBWriteMemtable 150-180, \
             AsyncWrite/PersistLog' 100-200, AsyncWrite/CommitLog 100-300, \
             AsyncWrite/ApplyBatchWait 300-320, ApplyLog/ApplyMutexLock 320-330, \
             ApplyLog/ApplyWriteLeaderWait 330-340, ApplyLog/ApplyWriteWAL 340-420, \
             ApplyLog/ApplyWriteMemtable 420-470, AsyncWrite/ApplyLog 320-620, \
             RPC/AsyncWrite 80-620, /RPC 0-1000",
        ),
    ]
}

/// The steps are events: a span of `tracing` can't begin in the past.
///
/// (client-go: `TestTraceExecDetails`)
#[test]
fn trace_exec_details() {
    calm(&[]).run(async |sim| {
        let (tap, client) = Tap::connect(&sim, |_| {}).await?;
        tap.trace(TraceCategories::EXECUTION);
        let without = (Response::Get(Default::default()), "");
        let cases = executions().map(|(details, steps)| (detailed(details), steps));
        for (response, expected) in cases.into_iter().chain([without]) {
            respond_once(&sim, response);
            client.snapshot_at(Timestamp::MAX).get("k").await?;
            let steps = tap.events().into_iter().map(|event| match event {
                TraceEvent::ServerStep {
                    name,
                    parent,
                    start,
                    time,
                    is_async,
                    ..
                } => {
                    let (parent, mark) =
                        (parent.unwrap_or_default(), if is_async { "'" } else { "" });
                    let (start, end) = (start.as_millis(), (start + time).as_millis());
                    format!("{parent}/{name}{mark} {start}-{end}").replace("tikv.", "")
                }
                other => panic!("{other:?}"),
            });
            assert_eq!(steps.collect::<Vec<_>>().join(", "), expected);
        }
        Ok(())
    });
}
