//! The times that TiKV reports for a request, in the text of a client's statistics.

use tikv_core::Timestamp;
use tikv_core::stats::Stats;
use tikv_core::wire::Response;
use tikv_mock::Failure;
use tikv_proto::kvrpcpb::{ExecDetailsV2, GetResponse, TimeDetailV2};

use crate::{calm, fail_once};

/// (client-go: `TestTimeDetail`)
#[test]
fn time_detail() {
    const MS: u64 = 1_000_000;
    let two = TimeDetailV2 {
        kv_read_wall_time_ns: 2 * MS,
        total_rpc_wall_time_ns: 3 * MS,
        ..Default::default()
    };
    let all = TimeDetailV2 {
        process_wall_time_ns: 2 * MS,
        process_suspend_wall_time_ns: 3 * MS,
        wait_wall_time_ns: 4 * MS,
        kv_read_wall_time_ns: 5 * MS,
        kv_grpc_process_time_ns: 6 * MS,
        kv_grpc_wait_time_ns: 7 * MS,
        total_rpc_wall_time_ns: 8 * MS,
    };
    for (times, expected) in [
        (
            two,
            "time_detail:{total_kv_read_wall_time:2ms, tikv_wall_time:3ms}",
        ),
        (
            all,
            "time_detail:{total_process_time:2ms, total_suspend_time:3ms, total_wait_time:4ms, \
             total_kv_read_wall_time:5ms, tikv_grpc_process_time:6ms, tikv_grpc_wait_time:7ms, \
             tikv_wall_time:8ms}",
        ),
    ] {
        calm(&[]).run(async move |sim| {
            let stats = Stats::new();
            let client = sim.client().await?.with_stats(&stats);
            let response = Response::Get(GetResponse {
                exec_details_v2: Some(Box::new(ExecDetailsV2 {
                    time_detail_v2: Some(times),
                    ..Default::default()
                })),
                ..Default::default()
            });
            fail_once(&sim, "Get", Failure::Reply(Box::new(response)));
            client.snapshot_at(Timestamp::MAX).get("k").await?;
            let text = stats.report().to_string();
            assert!(text.contains(expected), "{text}");
            Ok(())
        });
    }
}
