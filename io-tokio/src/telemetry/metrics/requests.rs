//! The metrics of single requests to stores and PD.

use tikv_core::driver::{EndedRequest, ReadFrom};
use tikv_core::interceptor::ResponseInfo;

use super::series::{Series, decimal};

metrics! {
    REQUESTS: Histogram "request_seconds" ["type", "store", "stale_read", "scope"] Seconds
        "Duration of a request attempt to a store or PD, except for timestamps.";
    BY_SOURCE: Histogram "source_request_seconds" ["type", "store", "stale_read", "scope", "source"] Seconds
        "Duration of a request attempt to a store, by source.";
    NETWORK: Histogram "rpc_net_latency_seconds" ["store", "scope"] Seconds
        "Duration of a request minus its time in TiKV, if reported.";
    REGION_ERRORS: Counter "region_err_total" ["type", "store"] Count
        "Responses with a region error.";
    RPC_ERRORS: Counter "rpc_err_total" ["type", "store"] Count
        "Requests with a transport error.";
    SENDS: Counter "async_send_req_total" ["result"] Count
        "Attempts of requests to regions.";
    CONNECT_FAILURES: Counter "connection_transient_failure_count" ["address", "store"] Count
        "Requests that failed because no connection could be opened.";
    FORWARDED: Counter "forward_request_counter" ["from_store", "to_store", "type", "result"] Count
        "Requests that were forwarded through another store.";
    STALE_REQUESTS: Counter "stale_read_req_counter" ["type"] Count
        "Requests of stale reads: cross-zone if known to be, else local.";
    STALE_BYTES: Counter "stale_read_bytes" ["result", "direction"] Bytes
        "Size of the requests and responses of stale reads.";
    READ_BYTES: Histogram "read_request_bytes" ["type", "result"] Bytes
        "Size of a read request plus its response, if the zones are known.";
    SMALL_READS: Histogram "sli_tikv_small_read_duration" [] Seconds
        "TiKV's read time for a Get or BatchGet that found 1 to 20 keys, under 1 MiB.";
    THROUGHPUT: Histogram "sli_tikv_read_throughput" [] Count
        "Bytes per second that TiKV read for a Get or BatchGet that found more.";
}

pub(super) fn record(series: &Series, ended: &EndedRequest<'_>) {
    let request = ended.request;
    let time = ended.time;
    let store = &*decimal(request.store);
    let command = command_label(request.command);
    let bool_label = |value: bool| if value { "true" } else { "false" };
    let stale = bool_label(ended.read_from == Some(ReadFrom::Stale));
    let scope = bool_label(ended.is_internal);
    series.time(&REQUESTS, [command, store, stale, scope], time);
    if let Some(error) = ended.error {
        series.count(&RPC_ERRORS, [error, store], 1);
    }
    if request.store == PD {
        return;
    }

    let source = if ended.source.is_empty() {
        "unknown"
    } else {
        ended.source
    };
    series.time(&BY_SOURCE, [command, store, stale, scope, source], time);
    if request.region.is_some() {
        series.count(&SENDS, [send_result(ended)], 1);
    }
    if ended.error == Some("connect") {
        series.count(&CONNECT_FAILURES, [&request.address, store], 1);
    }
    if let Some(via) = ended.via {
        let result = if ended.response.is_some() {
            "ok"
        } else {
            "fail"
        };
        series.count(&FORWARDED, [&decimal(via), store, command, result], 1);
    }
    record_traffic(series, ended);

    let Some(response) = ended.response else {
        return;
    };
    let in_tikv = response.server.time.total;
    if !in_tikv.is_zero() {
        series.time(&NETWORK, [store, scope], time.saturating_sub(in_tikv));
    }
    if let Some(error) = response.region_error {
        series.count(&REGION_ERRORS, [error, store], 1);
    }
    if matches!(command, "Get" | "BatchGet") {
        record_read_indicators(series, response);
    }
}

/// Keeps the counters of a store that alerts use: `increase()` misses the first error unless its
/// series exists before it.
pub(super) fn keep_alive(series: &Series, store: u64) {
    let store = &*decimal(store);
    for error in ["broken", "connect"] {
        series.count(&RPC_ERRORS, [error, store], 0);
    }
    for error in ["disk_full", "server_is_busy"] {
        series.count(&REGION_ERRORS, [error, store], 0);
    }
}

fn record_traffic(series: &Series, ended: &EndedRequest<'_>) {
    let zone = if ended.is_cross_zone {
        "cross-zone"
    } else {
        "local"
    };
    let sent = ended.request.bytes;
    let received = ended.response.map(|it| it.bytes);
    if ended.is_of_stale_read {
        series.count(&STALE_REQUESTS, [zone], 1);
        series.count(&STALE_BYTES, [zone, "out"], sent);
        series.count(&STALE_BYTES, [zone, "in"], received.unwrap_or(0));
    }
    if ended.is_zone_known
        && let Some(from) = ended.read_from
        && let Some(received) = received
    {
        // As in client-go, `follower` stands for replica reads only.
        let role = if from == ReadFrom::Replica {
            "follower"
        } else {
            "leader"
        };
        series.observe(&READ_BYTES, [role, zone], (sent + received) as f64);
    }
}

/// Records TiKV's service level indicators. (client-go: `ObserveReadSLI`)
fn record_read_indicators(series: &Series, response: &ResponseInfo) {
    let scan = &response.server.scan;
    let time = response.server.time.kv_read;
    if scan.processed_keys == 0 || time.is_zero() {
        return;
    }
    if scan.processed_keys <= SMALL_READ_KEYS && scan.processed_bytes < SMALL_READ_BYTES {
        series.time(&SMALL_READS, [], time);
    } else {
        series.observe(
            &THROUGHPUT,
            [],
            scan.processed_bytes as f64 / time.as_secs_f64(),
        );
    }
}

fn send_result(ended: &EndedRequest<'_>) -> &'static str {
    match ended.error {
        None if ended.failure().is_some() => "region_error",
        None => "ok",
        Some("address" | "connect" | "refused" | "closed") => "send_error",
        Some("decode") => "other_error",
        Some(_) => "rpc_error",
    }
}

/// client-go's name of a request (`CmdType.String`).
fn command_label(command: &'static str) -> &'static str {
    match command {
        "Coprocessor" => "Cop",
        "CoprocessorStream" => "CopStream",
        "BatchCoprocessor" => "BatchCop",
        "RawGetKeyTtl" => "RawGetKeyTTL",
        "MvccGetByStartTs" => "MvccGetByStartTS",
        "GetStoreSafeTs" => "StoreSafeTS",
        "GetLockWaitInfo" => "LockWaitInfo",
        "GetRegionProperties" => "DebugGetRegionProperties",
        "DispatchMppTask" => "DispatchMPPTask",
        "EstablishMppConnection" => "EstablishMPPConnection",
        "CancelMppTask" => "CancelMPPTask",
        "MppIsAlive" => "MPPAlive",
        other => other,
    }
}

/// The store id of PD.
const PD: u64 = 0;
const SMALL_READ_KEYS: u64 = 20;
const SMALL_READ_BYTES: u64 = 1 << 20;
