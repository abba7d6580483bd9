//! The metrics of calls, and of their waits.

use std::sync::RwLock;

use foldhash::fast::FixedState;
use hashbrown::HashSet;
use tikv_core::driver::{BackoffKind, CallResult, EndedCall, Measure};

use super::series::{Series, scope};
use crate::runtime::sync::{read, write};

metrics! {
    CALLS: Counter "calls_total" ["type", "result"] Count
        "Calls that may send a request, and pages of scans, by result.";
    REFUSED: Counter "calls_refused_total" ["type", "limit"] Count
        "Calls refused by a load limit or resource group.";
    TXN_CALLS: Histogram "txn_cmd_duration_seconds" ["type", "scope"] Seconds
        "Duration of calls, except raw reads and writes.";
    RAW_CALLS: Histogram "rawkv_cmd_seconds" ["type"] Seconds
        "Duration of raw reads and writes.";
    RAW_SIZES: Histogram "rawkv_kv_size_bytes" ["type"] Bytes
        "Key and value size of a single raw put.";
    TIMESTAMPS: Histogram "ts_future_wait_seconds" [] Seconds
        "Duration of an attempt to get a timestamp from PD.";
    BACKOFFS: Histogram "backoff_seconds" ["type"] Seconds
        "Duration of a backoff before the retry of a request, not of a whole transaction.";
    UNITS: Histogram "resource_group_request_units" ["type"] Count
        "Request units, recorded separately for a request and its response.";
    UNITS_WAIT: Histogram "resource_group_wait_seconds" [] Seconds
        "Time that a request waited for request units.";
}

/// The types of calls that have a series for every result: `increase()` misses the first failure
/// unless its series exists before it.
#[derive(Debug)]
pub(super) struct CallTypes(RwLock<HashSet<&'static str, FixedState>>);

impl CallTypes {
    pub(super) fn new() -> Self {
        CallTypes(RwLock::new(COMMON_CALLS.into_iter().collect()))
    }

    pub(super) fn record(&self, series: &Series, ended: &EndedCall) {
        let call = ended.call;
        let time = ended.time;
        let is_type_listed = COMMON_CALLS.contains(&call) || read(&self.0).contains(call);
        if !is_type_listed {
            write(&self.0).insert(call);
        }
        series.count(&CALLS, [call, ended.result.name()], 1);

        let Some(short) = call.strip_prefix("raw_") else {
            return series.time(&TXN_CALLS, [call, scope(ended.is_internal)], time);
        };
        let label = match short {
            "scan" | "reverse_scan" | "checksum" => call,
            "delete_range" if !matches!(ended.result, CallResult::Ok) => "delete_range_error",
            _ => short,
        };
        series.time(&RAW_CALLS, [label], time);
    }

    pub(super) fn keep_alive(&self, series: &Series) {
        // A copy, so that no call waits for the recorder.
        let calls = read(&self.0).clone();
        for call in calls {
            for result in CallResult::ALL {
                series.count(&CALLS, [call, result.name()], 0);
            }
        }
        for call in OTHER_WRITES {
            series.count(&CALLS, [call, CallResult::Undetermined.name()], 0);
        }
    }
}

pub(super) fn record(series: &Series, measure: &Measure<'_>) {
    match *measure {
        Measure::Overload { call, limit } => series.count(&REFUSED, [call, limit], 1),
        Measure::RawWrite { key, value } => {
            series.observe(&RAW_SIZES, ["key"], key as f64);
            series.observe(&RAW_SIZES, ["value"], value as f64);
        }
        Measure::Timestamp(time) => series.time(&TIMESTAMPS, [], time),
        Measure::Backoff { kind, pause } => series.time(&BACKOFFS, [backoff_label(kind)], pause),
        Measure::RequestUnitsWait(time) => series.time(&UNITS_WAIT, [], time),
        Measure::RequestUnits { read, write } => {
            for (kind, units) in [("read", read), ("write", write)] {
                if units > 0.0 {
                    series.observe(&UNITS, [kind], units);
                }
            }
        }
        _ => {}
    }
}

/// client-go's label of a backoff, which is not always its name in errors.
fn backoff_label(kind: BackoffKind) -> &'static str {
    match kind {
        BackoffKind::TiflashRpc => "tikvRPC",
        BackoffKind::TxnLockFast => "tikvLockFast",
        BackoffKind::TikvServerBusy | BackoffKind::TiflashServerBusy => "serverBusy",
        other => other.name(),
    }
}

/// The calls whose series exist before their first use.
const COMMON_CALLS: [&str; 11] = [
    "timestamp",
    "get",
    "batch_get",
    "scan",
    "lock_keys",
    "commit",
    "transact",
    "raw_get",
    "raw_put",
    "raw_delete",
    "raw_scan",
];

/// The other calls that may write. Their series of `undetermined` exist before their first use.
const OTHER_WRITES: [&str; 12] = [
    "put",
    "insert",
    "delete",
    "batch_put",
    "update",
    "delete_batch",
    "raw_batch_put",
    "raw_batch_delete",
    "raw_delete_range",
    "raw_compare_and_swap",
    "send",
    "pd_http",
];
