//! Sums and copies of reports. (client-go: `util/execdetails_test.go`)

use prost::Message;

use super::*;
use crate::base::BackoffKind::{RegionMiss, TikvRpc, TxnLock};
use crate::telemetry::metrics::Measure;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn tally(count: u64, time_ms: u64) -> Tally {
    Tally {
        count,
        time: ms(time_ms),
    }
}

fn merged(mut report: StatsReport, other: &StatsReport) -> StatsReport {
    report.merge(other);
    report
}

/// A stage with one backoff and one resolved lock. The id of its slowest request's store is that of
/// the region.
fn stage(
    regions: u64,
    resolve_ms: u64,
    (kind, backoff_ms): (BackoffKind, u64),
    (slowest_ms, region): (u64, u64),
) -> StageStats {
    let mut slowest_server = ServerStats::default();
    slowest_server.time.total = ms(slowest_ms);
    StageStats {
        requests: Tally::default(),
        regions,
        backoffs: [(kind, tally(1, backoff_ms))].into(),
        resolved_locks: tally(1, resolve_ms),
        slowest: Some(SlowestRequest {
            command: "any",
            region,
            store: region,
            time: ms(slowest_ms),
        }),
        slowest_server,
    }
}

/// The time in milliseconds, the region and the store of the slowest request.
fn slowest(stage: &StageStats) -> (u128, u64, u64) {
    let slowest = stage.slowest.unwrap();
    assert_eq!(stage.slowest_server.time.total, slowest.time);
    (slowest.time.as_millis(), slowest.region, slowest.store)
}

fn kinds(stage: &StageStats, expected: [BackoffKind; 2]) -> bool {
    stage.backoffs.len() == 2 && expected.iter().all(|kind| stage.backoffs[kind].count == 1)
}

fn lock_reports() -> [StatsReport; 2] {
    let report = |time_ms,
                  [keys, fair_new, fair_derived, with_conflict, retries]: [u64; 5],
                  requests,
                  stage| StatsReport {
        locking: LockStats {
            calls: tally(1, time_ms),
            keys,
            fair_new,
            fair_derived,
            with_conflict,
            retries,
            stage: StageStats { requests, ..stage },
        },
        ..Default::default()
    };
    [
        report(
            10,
            [5, 1, 2, 3, 1],
            tally(4, 300),
            stage(2, 100, (TxnLock, 200), (5, 10)),
        ),
        report(
            20,
            [7, 4, 5, 6, 2],
            tally(5, 350),
            stage(3, 150, (RegionMiss, 250), (8, 20)),
        ),
    ]
}

/// The original counts merges as retries. Here `calls` counts the calls, and retries are summed.
///
/// (client-go: `TestLockKeysDetailsMerge`)
#[test]
fn lock_keys_details_merge() {
    let [a, b] = lock_reports();
    let sum = merged(a, &b).locking;
    assert_eq!((sum.calls, sum.keys, sum.retries), (tally(2, 30), 12, 3));
    assert_eq!(
        (sum.fair_new, sum.fair_derived, sum.with_conflict),
        (5, 7, 9)
    );
    let stage = &sum.stage;
    assert_eq!((stage.regions, stage.requests), (5, tally(9, 650)));
    assert_eq!(
        (stage.resolved_locks.time, stage.backoff().time),
        (ms(250), ms(450))
    );
    assert!(kinds(stage, [TxnLock, RegionMiss]));
    assert_eq!(slowest(stage), (8, 20, 20));
}

/// (client-go: `TestLockKeysDetailsMergeSlowestNotReplaced`)
#[test]
fn lock_keys_details_merge_slowest_not_replaced() {
    let [faster, slower] = lock_reports();
    assert_eq!(slowest(&merged(slower, &faster).locking.stage), (8, 20, 20));
}

fn commit_reports() -> [StatsReport; 2] {
    let commit = |times: [u64; 5], keys, bytes, retries| {
        let [get_commit_ts, get_latest_ts, prewrite, commit, local_latch] = times.map(ms);
        CommitStats {
            get_commit_ts,
            get_latest_ts,
            prewrite,
            commit,
            local_latch,
            keys,
            bytes,
            retries,
            ..Default::default()
        }
    };
    let report = |commit, prewrite, commit_primary| StatsReport {
        commit,
        prewrite,
        commit_primary,
        ..Default::default()
    };
    [
        report(
            commit([10, 5, 20, 15, 2], 100, 2000, 1),
            stage(4, 50, (TxnLock, 60), (5, 1)),
            stage(0, 0, (RegionMiss, 40), (3, 2)),
        ),
        report(
            commit([12, 6, 25, 18, 3], 150, 3000, 2),
            stage(5, 60, (TikvRpc, 120), (8, 10)),
            stage(0, 0, (TxnLock, 80), (6, 20)),
        ),
    ]
}

/// Without the time of the binlog, which this client does not have.
///
/// (client-go: `TestCommitDetailsMerge`)
#[test]
fn commit_details_merge() {
    let [a, b] = commit_reports();
    let sum = merged(a, &b);
    let commit = sum.commit;
    let prewrite = &sum.prewrite;
    let primary = &sum.commit_primary;
    let times = [
        commit.get_commit_ts,
        commit.get_latest_ts,
        commit.prewrite,
        commit.commit,
        commit.local_latch,
    ];
    assert_eq!(times, [22, 11, 45, 33, 5].map(ms));
    assert_eq!((commit.keys, commit.bytes, commit.retries), (250, 5000, 3));
    assert_eq!(
        (prewrite.regions, prewrite.resolved_locks.time),
        (9, ms(110))
    );
    assert_eq!(prewrite.backoff().time + primary.backoff().time, ms(300));
    assert!(kinds(prewrite, [TxnLock, TikvRpc]) && kinds(primary, [RegionMiss, TxnLock]));
    assert_eq!(
        [slowest(prewrite), slowest(primary)],
        [(8, 10, 10), (6, 20, 20)]
    );
}

/// (client-go: `TestCommitDetailsMergeSlowestNotReplaced`)
#[test]
fn commit_details_merge_slowest_not_replaced() {
    let [faster, slower] = commit_reports();
    let sum = merged(slower, &faster);
    assert_eq!(
        [slowest(&sum.prewrite), slowest(&sum.commit_primary)],
        [(8, 10, 10), (6, 20, 20)]
    );
}

/// (client-go: `TestLockKeysDetailsClone`, `TestCommitDetailsClone`)
#[test]
fn a_report_is_a_copy_of_the_totals() {
    for [original, more] in [lock_reports(), commit_reports()] {
        let stats = Stats::new();
        stats.update(|report| report.merge(&original));
        let mut copy = stats.report();
        assert_eq!(copy, original);
        copy.merge(&more);
        assert_ne!(copy, original);
        assert_eq!(stats.report(), original);
    }
}

fn of_server(details: kvrpcpb::ExecDetailsV2) -> StatsReport {
    StatsReport {
        server: ServerStats::from(&details),
        ..Default::default()
    }
}

/// A message whose fields have their numbers times `factor` as values.
fn numbered<M: Message + Default>(fields: u32, factor: u64) -> Option<M> {
    let mut encoded = Vec::new();
    for field in 1..=fields {
        prost::encoding::uint64::encode(field, &(u64::from(field) * factor), &mut encoded);
    }
    Some(M::decode(&*encoded).unwrap())
}

/// (client-go: `TestScanDetailMergeFromScanDetailV2IncludesIAFields`)
#[test]
fn scan_detail_merge_from_scan_detail_v2_includes_ia_fields() {
    let scan = kvrpcpb::ScanDetailV2 {
        processed_versions: 10,
        processed_versions_size: 20,
        total_versions: 30,
        rocksdb_delete_skipped_count: 4,
        rocksdb_key_skipped_count: 5,
        rocksdb_block_cache_hit_count: 6,
        rocksdb_block_read_count: 7,
        rocksdb_block_read_byte: 8,
        rocksdb_block_read_nanos: 9_000,
        get_snapshot_nanos: 7_000,
        ia_cache_hit_count: 2,
        ia_remote_read_segment_count: 3,
        ia_remote_read_segment_bytes: 128,
        ia_remote_read_segment_nanos: 5_000,
        ..Default::default()
    };
    let report = of_server(kvrpcpb::ExecDetailsV2 {
        scan_detail_v2: Some(scan),
        ..Default::default()
    });
    let expected = ScanStats {
        processed_keys: 10,
        processed_bytes: 20,
        total_keys: 30,
        get_snapshot: Duration::from_micros(7),
        deletes_skipped: 4,
        keys_skipped: 5,
        blocks_cached: 6,
        blocks_read: 7,
        block_bytes_read: 8,
        block_read: Duration::from_micros(9),
        remote_cached: 2,
        remote_read: 3,
        remote_bytes_read: 128,
        remote_read_time: Duration::from_micros(5),
    };
    assert_eq!(report.server.scan, expected);
    let text = "scan_detail:{total_process_keys:10, total_process_keys_size:20, total_keys:30, \
        get_snapshot_time:7µs, delete_skipped_count:4, key_skipped_count:5, \
        block_cache_hit_count:6, block_read_count:7, block_read_byte:8, block_read_time:9µs, \
        ia_cache_hit_count:2, ia_remote_read_count:3, ia_remote_read_byte:128, \
        ia_remote_read_time:5µs}";
    assert_eq!(report.to_string(), text);
}

/// (client-go: `TestScanDetailMerge`, `TestScanDetailMergeIncludesIAFields`)
#[test]
fn scan_detail_merge() {
    let report = |factor| {
        of_server(kvrpcpb::ExecDetailsV2 {
            scan_detail_v2: numbered(18, factor),
            ..Default::default()
        })
    };
    let sum = merged(report(1), &report(100));
    assert_eq!(sum, report(101));
    assert_eq!(nonzero(sum.server.scan.entries()), 14);
}

fn nonzero(entries: impl Iterator<Item = (&'static str, ReportValue)>) -> usize {
    let zeros = [ReportValue::Count(0), ReportValue::Time(Duration::ZERO)];
    entries.filter(|(_, value)| !zeros.contains(value)).count()
}

/// (client-go: `TestWriteDetailMerge`)
#[test]
fn write_detail_merge() {
    let report = of_server(kvrpcpb::ExecDetailsV2 {
        write_detail: numbered(17, 1_000_000),
        ..Default::default()
    });
    let expected = WriteStats {
        store_batch_wait: ms(2),
        propose_send_wait: ms(4),
        persist_log: ms(6),
        persist_wait: ms(8),
        persist_sync: ms(10),
        persist_memtable: ms(12),
        commit_log: ms(14),
        apply_batch_wait: ms(16),
        apply: ms(18),
        apply_mutex: ms(20),
        apply_wait: ms(22),
        apply_wal: ms(24),
        apply_memtable: ms(26),
        latch_wait: ms(28),
        process: ms(30),
        throttle: ms(32),
        lock_wait: ms(34),
    };
    assert_eq!(merged(report.clone(), &report).server.write, expected);
}

/// (client-go: `TestTimeDetailMerge`, `TestTimeDetailMergeNil`)
#[test]
fn time_detail_merge() {
    let report = |times: [u64; 7]| {
        let [
            process,
            suspend,
            wait,
            kv_read,
            grpc_process,
            grpc_wait,
            total,
        ] = times.map(ms);
        let mut report = StatsReport::default();
        report.server.time = ServerTime {
            process,
            suspend,
            wait,
            kv_read,
            grpc_process,
            grpc_wait,
            total,
        };
        report
    };
    let sum = merged(
        report([10, 2, 5, 3, 1, 4, 20]),
        &report([15, 3, 7, 4, 2, 5, 30]),
    );
    assert_eq!(sum, report([25, 5, 12, 7, 3, 9, 50]));
    assert_eq!(merged(sum.clone(), &of_server(Default::default())), sum);
    let sent = of_server(kvrpcpb::ExecDetailsV2 {
        time_detail_v2: numbered(7, 1),
        ..Default::default()
    });
    assert_eq!(nonzero(sent.server.time.entries()), 7);
}

/// (client-go: `TestPoolTaskDetailsEmptyAndClone`)
#[test]
fn pool_task_details_empty_and_clone() {
    let empty = of_server(Default::default());
    assert_eq!(
        (empty.server.read_pool.polls.count, &*empty.to_string()),
        (0, "")
    );
    let task = kvrpcpb::PoolTaskDetails {
        poll_count: 1,
        dispatch_count: 1,
        ..Default::default()
    };
    let one = of_server(kvrpcpb::ExecDetailsV2 {
        read_pool_task_details: Some(task),
        ..Default::default()
    });
    assert_eq!(
        one.to_string(),
        "read_pool:{tasks:1, poll_count:1, dispatch_count:1}"
    );
    assert_eq!(merged(one.clone(), &one).server.read_pool.polls.total, 2);
    assert_eq!(merged(one.clone(), &empty), one);
}

/// (client-go: `TestRUDetailsCloneAndMergeRawRUV2`)
#[test]
fn ru_details_clone_and_merge_raw_ruv2() {
    let report = |read_requests, write_requests, executor_rows| {
        let mut report = StatsReport::default();
        report.request_units.counters = UnitCounters {
            read_requests,
            write_requests,
            executor_rows,
            ..Default::default()
        };
        report
    };
    let stats = Stats::new();
    stats.update(|own| own.merge(&report(1, 0, 2)));
    let copy = merged(stats.report(), &report(0, 3, 0));
    assert_eq!((stats.take(), copy), (report(1, 0, 2), report(1, 3, 2)));
    assert_eq!(merged(report(5, 0, 0), &report(0, 7, 0)), report(5, 7, 0));
}

/// (client-go: `TestRUDetailsUpdateTiFlash`)
#[test]
fn ru_details_update_tiflash() {
    let stats = Stats::new();
    stats.add(&Measure::RequestUnits {
        read: 1.5,
        write: 2.5,
    });
    stats.add(&Measure::RequestUnitsWait(ms(3)));
    stats.add_tiflash_units(3.0, 4.0);
    let units = stats.report().request_units;
    assert_eq!(
        (units.read, units.write, units.tiflash, units.waited),
        (4.5, 6.5, 7.0, ms(3))
    );
    assert_eq!(
        merged(StatsReport::default(), &stats.take()).request_units,
        units
    );
}

/// Errors have a fixed set of names here, so there is no `other_error` for the overflow.
///
/// (client-go: `TestRegionRequestStats`)
#[test]
fn region_request_stats() {
    let mut report = StatsReport::default();
    for (command, time_ms) in [
        ("Get", 1000),
        ("Get", 1),
        ("Coprocessor", 2000),
        ("Coprocessor", 200),
    ] {
        report.merge(&StatsReport {
            commands: [(command, tally(1, time_ms))].into(),
            ..Default::default()
        });
    }
    for error in ["closed", "closed", "region_not_found"] {
        report.merge(&StatsReport {
            errors: [(error, 1)].into(),
            ..Default::default()
        });
    }
    report.merge(&StatsReport::default());
    let text = "Coprocessor:{num_rpc:2, total_time:2.2s}, Get:{num_rpc:2, total_time:1s}, \
        rpc_errors:{closed:2, region_not_found:1}";
    assert_eq!(report.to_string(), text);
    assert_eq!(merged(StatsReport::default(), &report).to_string(), text);

    let attempt = |is_stale_read, is_replica_read, peer, store, error| FailedAttempt {
        peer,
        store,
        is_replica_read,
        is_stale_read,
        error,
    };
    let replicas = &mut report.replicas;
    replicas.add(attempt(true, false, 1, 2, "data_is_not_ready"));
    replicas.add(attempt(false, false, 3, 4, "not_leader"));
    replicas.add(attempt(false, true, 5, 6, "server_is_busy"));
    let three = "{stale_read, peer:1, store:2, err:data_is_not_ready}, \
        {peer:3, store:4, err:not_leader}, {replica_read, peer:5, store:6, err:server_is_busy}";
    assert_eq!(replicas.to_string(), three);
    for number in 0..20 {
        replicas.add(attempt(false, false, 5 + number % 2, 6, "server_is_busy"));
    }
    let more = "{peer:5, store:6, err:server_is_busy}, {peer:6, store:6, err:server_is_busy}, \
        {peer:5, server_is_busy:9}, {peer:6, server_is_busy:9}";
    assert_eq!(replicas.to_string(), format!("{three}, {more}"));
    (100..1000).for_each(|peer| replicas.add(attempt(false, false, peer, 6, "not_leader")));
    assert_eq!(replicas.later.len(), 64);
    assert_eq!(merged(StatsReport::default(), &report), report);
}
