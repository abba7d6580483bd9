//! Writes the core's trace events to `tracing`, with a target for each category and client-go's
//! names.

use tikv_core::driver::{TraceCategories, TraceEvent};
use tikv_core::error::Escaped;
use tracing::field::{debug, display};
use tracing::level_filters::LevelFilter;
use tracing::{Level, event_enabled, trace};

use crate::runtime::thread_end::{catch, is_ending};

const COMMIT: &str = "tikv::commit";
const LOCK_RESOLUTION: &str = "tikv::lock_resolution";
const REQUEST: &str = "tikv::request";
const REGION_CACHE: &str = "tikv::region_cache";
const EXECUTION: &str = "tikv::execution";

/// The categories that the subscriber wants. One atomic load if it wants nothing at level trace.
pub(crate) fn wanted() -> TraceCategories {
    if LevelFilter::current() < LevelFilter::TRACE || is_ending() {
        return TraceCategories::NONE;
    }
    catch(enabled).unwrap_or_default()
}

fn enabled() -> TraceCategories {
    macro_rules! if_enabled {
        ($name:ident) => {
            if event_enabled!(target: $name, Level::TRACE) {
                TraceCategories::$name
            } else {
                TraceCategories::NONE
            }
        };
    }
    if_enabled!(COMMIT)
        | if_enabled!(LOCK_RESOLUTION)
        | if_enabled!(REQUEST)
        | if_enabled!(REGION_CACHE)
        | if_enabled!(EXECUTION)
}

/// Passes an event to the application's subscriber.
pub(super) fn write(event: &TraceEvent) {
    let phase_name = |is_commit| if is_commit { "commit" } else { "prewrite" };
    match event {
        TraceEvent::BatchSent {
            start_ts,
            commit_ts,
            region,
            is_primary,
            keys,
            ..
        } => {
            let kind = phase_name(commit_ts.is_some());
            let commit_ts = commit_ts.map(display);
            trace!(target: COMMIT, %start_ts, commit_ts, region, is_primary, keys, "{kind}.batch.start");
        }
        TraceEvent::BatchEnded {
            start_ts,
            commit_ts,
            region,
            is_success,
            ..
        } => {
            let kind = phase_name(commit_ts.is_some());
            trace!(target: COMMIT, %start_ts, region, success = is_success, "{kind}.batch.result");
        }
        TraceEvent::ResolveBegan {
            caller_ts,
            locks,
            for_read,
            is_lite,
            ..
        } => {
            trace!(target: LOCK_RESOLUTION, %caller_ts, locks, for_read, lite = is_lite, "resolve_locks.start");
        }
        TraceEvent::ResolveEnded {
            caller_ts,
            wait,
            ignored,
            accessible,
            error,
            ..
        } => {
            let wait = wait.map(debug);
            let error = error.as_ref().map(display);
            trace!(target: LOCK_RESOLUTION, %caller_ts, wait, ignored, accessible, error, "resolve_locks.finish");
        }
        TraceEvent::RequestSent {
            command,
            region,
            version,
            conf_version,
            store,
            address,
            timeout,
            ..
        } => {
            let address = Escaped::new(address);
            trace!(target: REQUEST, command, region, version, conf_version, store, %address, ?timeout, "kv.request.send");
        }
        TraceEvent::RequestEnded {
            command,
            region,
            store,
            elapsed,
            failure,
            ..
        } => {
            trace!(target: REQUEST, command, region, store, ?elapsed, failure, "kv.request.result");
        }
        TraceEvent::CoprocessorFailed {
            region,
            store,
            error,
            ..
        } => {
            trace!(target: REQUEST, region, store, error = %Escaped::new(error), "cop.other_error")
        }
        TraceEvent::RegionLoaded { reason, region, .. } => {
            trace!(target: REGION_CACHE, reason, region, "region_cache.locate");
        }
        TraceEvent::RangesSearched {
            ranges,
            cached,
            missing,
            ..
        } => {
            trace!(target: REGION_CACHE, ranges, cached, missing, "region_cache.batch_locate.start");
        }
        TraceEvent::RegionsScanned {
            ranges,
            limit,
            regions,
            ..
        } => {
            trace!(target: REGION_CACHE, ranges, limit, regions, "region_cache.batch_locate.pd_response");
        }
        TraceEvent::RangesLocated { regions, .. } => {
            trace!(target: REGION_CACHE, regions, "region_cache.batch_locate.merged");
        }
        TraceEvent::ServerStep {
            command,
            store,
            name,
            parent,
            start,
            time,
            is_async,
            ..
        } => {
            trace!(target: EXECUTION, command, store, part_of = parent, ?start, ?time, is_async, "{name}");
        }
        other => trace!(target: "tikv", event = ?other),
    }
}
