//! The metrics of the region cache, and of the choice of replicas.

use std::time::Duration;

use tikv_core::driver::{EndedRequest, RoutingMeasure};

use super::series::{Series, decimal, ok_or_err};

metrics! {
    LOADS: Counter "load_region_total" ["type", "reason"] Count
        "Cache misses and reloads of single regions; several may share a request.";
    LOAD_TIME: Histogram "load_region_cache_seconds" ["type"] Seconds
        "Duration of PD lookups for cache misses, ranges and single stores.";
    OPERATIONS: Counter "region_cache_operations_total" ["type", "result"] Count
        "Lookups of `load_region_cache_seconds`, invalidations, and sends that needed a health check.";
    STALE_REGIONS: Counter "stale_region_from_pd" [] Count
        "Regions from PD that were older than the cached ones, or had a gap.";
    STALE_BUCKETS: Counter "stale_bucket_from_pd" [] Count
        "Buckets from PD that were older than the cached ones.";
    CLAMPED: Counter "bucket_clamped" [] Count
        "Located regions whose buckets were clamped to their bounds.";
    NO_REPLICA: Counter "replica_selector_failure_counter" ["type"] Count
        "Attempts for which no replica could be selected.";
    RETRIES: Histogram "request_retry_times" [] Count
        "Retries of a request until it ended or was routed again, if any.";
    STALE_READS: Counter "stale_read_counter" ["result"] Count
        "Stale read requests that ended with one attempt, even a failed one (hit), and others (miss).";
    STORE_LIMIT: Counter "get_store_limit_token_error" ["address", "store"] Count
        "Requests refused because too many were in flight to the store.";
    CHECK_TIME: Histogram "kv_status_api_duration" ["store"] Seconds
        "Duration of a health check in seconds, by the address of the store.";
    CHECKS: Counter "kv_status_api_count" ["result"] Count
        "Health checks of stores.";
}

pub(super) fn record(series: &Series, measure: RoutingMeasure<'_>) {
    match measure {
        RoutingMeasure::Load { by, reason } => series.count(&LOADS, [by, reason], 1),
        RoutingMeasure::Lookup {
            operation,
            time,
            is_ok,
        } => record_lookup(series, operation, time, is_ok),
        RoutingMeasure::Invalidation(operation) => series.count(&OPERATIONS, [operation, "ok"], 1),
        RoutingMeasure::StaleRegion => series.count(&STALE_REGIONS, [], 1),
        RoutingMeasure::StaleBuckets => series.count(&STALE_BUCKETS, [], 1),
        RoutingMeasure::BucketsClamped => series.count(&CLAMPED, [], 1),
        RoutingMeasure::NoReplica(reason) => series.count(&NO_REPLICA, [reason], 1),
        RoutingMeasure::Attempts {
            retries,
            is_stale_read,
        } => {
            if retries > 0 {
                series.observe(&RETRIES, [], retries.into());
            }
            if is_stale_read {
                series.count(&STALE_READS, [if retries == 0 { "hit" } else { "miss" }], 1);
            }
        }
        RoutingMeasure::StoreLimit { store, address } => {
            series.count(&STORE_LIMIT, [address, &decimal(store)], 1)
        }
        RoutingMeasure::HealthCheck {
            address,
            time,
            is_ok,
        } => {
            series.time(&CHECK_TIME, [address], time);
            series.count(&CHECKS, [ok_or_err(is_ok)], 1);
        }
        _ => {}
    }
}

/// Records the lookup of a store, which is one request to PD.
pub(super) fn on_request(series: &Series, ended: &EndedRequest<'_>) {
    if ended.request.command == "GetStore" {
        record_lookup(series, "get_store", ended.time, ended.response.is_some());
    }
}

fn record_lookup(series: &Series, operation: &str, time: Duration, is_ok: bool) {
    series.time(&LOAD_TIME, [operation], time);
    series.count(&OPERATIONS, [operation, ok_or_err(is_ok)], 1);
}
