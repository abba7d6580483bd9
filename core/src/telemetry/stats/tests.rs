use super::*;
use crate::telemetry::metrics::{EndedRequest, Measure, RequestInfo, ResponseInfo};

/// Adds a request that has taken `ms` milliseconds. PD is store 0.
fn add_get(stats: &Stats, store: u64, ms: u64, server: ServerStats) {
    let request = RequestInfo {
        command: "Get",
        start_ts: None,
        region: Some(2),
        store,
        address: "tikv".into(),
        attempt: 1,
        bytes: 0,
        is_write: false,
        is_background: false,
        resource_tag: Default::default(),
    };
    let response = ResponseInfo {
        server,
        ..ResponseInfo::default()
    };
    stats.add(&Measure::Request(&EndedRequest {
        request: &request,
        read_from: None,
        is_internal: false,
        source: "",
        is_of_stale_read: false,
        via: None,
        is_zone_known: false,
        is_cross_zone: false,
        time: Duration::from_millis(ms),
        response: Some(&response),
        error: None,
    }));
}

#[test]
fn snapshot_runtime_stats() {
    let stats = Stats::new();
    assert_eq!(stats.report().to_string(), "");
    let details = kvrpcpb::ExecDetailsV2 {
        time_detail_v2: Some(kvrpcpb::TimeDetailV2 {
            wait_wall_time_ns: 100_000_000,
            process_wall_time_ns: 100_000_000,
            ..Default::default()
        }),
        scan_detail_v2: Some(kvrpcpb::ScanDetailV2 {
            processed_versions: 10,
            processed_versions_size: 10,
            total_versions: 15,
            get_snapshot_nanos: 500,
            rocksdb_block_read_count: 20,
            rocksdb_block_read_byte: 15,
            rocksdb_delete_skipped_count: 5,
            rocksdb_key_skipped_count: 1,
            rocksdb_block_cache_hit_count: 10,
            ..Default::default()
        }),
        write_detail: Some(kvrpcpb::WriteDetail {
            persist_log_nanos: 1_000_000,
            ..Default::default()
        }),
        ..Default::default()
    };
    let server = ServerStats::from(&details);
    for _ in 0..2 {
        add_get(&stats, 0, 1000, server);
        add_get(&stats, 0, 1, ServerStats::default());
        stats.add(&Measure::Backoff {
            kind: BackoffKind::TxnLockFast,
            pause: Duration::from_millis(5),
        });
        stats.add(&Measure::ResolvedLocks {
            count: 1,
            time: Duration::from_millis(500),
        });
    }
    let expected = "Get:{num_rpc:4, total_time:2s}, \
        txnLockFast_backoff:{num:2, total_time:10ms}, \
        resolve_lock:{num:2, total_time:1s}, \
        time_detail:{total_process_time:200ms, total_wait_time:200ms}, \
        scan_detail:{total_process_keys:20, total_process_keys_size:20, total_keys:30, \
        get_snapshot_time:1µs, delete_skipped_count:10, key_skipped_count:2, \
        block_cache_hit_count:20, block_read_count:40, block_read_byte:30}, \
        write_detail:{persist_log:2ms}";
    assert_eq!(stats.report().to_string(), expected);

    let details = kvrpcpb::ExecDetailsV2 {
        read_pool_task_details: Some(kvrpcpb::PoolTaskDetails {
            poll_count: 2,
            dispatch_count: 1,
            ..Default::default()
        }),
        ..Default::default()
    };
    add_get(&stats, 0, 0, ServerStats::from(&details));
    let pool = stats.report().server.read_pool;
    assert_eq!((pool.polls.max, pool.polls.min), (2, 2));
    assert_eq!((pool.dispatches.max, pool.dispatches.min), (1, 1));
    assert_eq!(pool.turns_waited, Spread::default());
    let expected = expected.replace("num_rpc:4", "num_rpc:5")
        + ", read_pool:{tasks:1, poll_count:2, dispatch_count:1}";
    assert_eq!(stats.take().to_string(), expected);
    assert_eq!(stats.report(), StatsReport::default());
}

#[test]
fn in_a_tie_the_first_request_stays_the_slowest() {
    let stats = Stats::new();
    let add = |store, ms| {
        add_get(&stats, store, ms, ServerStats::default());
        stats.report().slowest.map(|slowest| slowest.store)
    };
    assert_eq!(add(1, 100), Some(1));
    assert_eq!(add(2, 100), Some(1));
    assert_eq!(add(3, 90), Some(1));
    assert_eq!(add(4, 101), Some(4));
    let text = "slowest_Get:{region:2, store:4, total_time:101ms}";
    assert!(stats.report().to_string().ends_with(text));
}

#[test]
fn times_are_rounded_to_three_digits() {
    for (nanos, expected) in [
        (0, "0ns"),
        (999, "999ns"),
        (1_000, "1µs"),
        (9_412_345, "9.41ms"),
        (10_412_345, "10.4ms"),
        (5_999_000_000, "6s"),
        (100_000_000_000, "100s"),
    ] {
        let shown = ReportValue::Time(Duration::from_nanos(nanos)).to_string();
        assert_eq!(shown, expected);
    }
}
