//! The metrics of garbage collection, safe timestamps and range tasks.

use std::sync::Mutex;
use std::time::{SystemTime, UNIX_EPOCH};

use tikv_core::Timestamp;
use tikv_core::driver::{AdminMeasure, Event};

use super::series::{Series, decimal};
use crate::runtime::sync::lock;

metrics! {
    SAFE_POINT: Gauge "gc_safe_point_timestamp_seconds" [] Seconds
        "Unix time of the safe point of the last complete round of any process, as a running worker last saw it.";
    LAST_ROUND: Gauge "gc_last_round_timestamp_seconds" [] Seconds
        "Unix time at which this process last finished a GC round.";
    ROUNDS: Counter "gc_rounds_total" ["result"] Count
        "Finished GC rounds of this process (ok), and its workers' blocked or failed (error) attempts.";
    DESTROY_FAILURES: Counter "gc_unsafe_destroy_range_failures" ["type"] Count
        "Failed steps of destroying a range.";
    SAFE_POINT_LOADS: Counter "load_safepoint_total" ["type"] Count
        "Attempts to refresh the cached safe point for transactions.";
    SAFE_TS_UPDATES: Counter "safets_update_counter" ["result", "store"] Count
        "Attempts to update the safe timestamp of a store or the cluster.";
    SAFE_TS_GAP: Gauge "min_safets_gap_seconds" ["store"] Seconds
        "Age of the safe timestamp of a store when it was last requested.";
    READ_TS_CHECKS: Counter "validate_read_ts_from_pd_count" [] Count
        "Checks of an application's timestamp against a new one from PD.";
    RANGE_TASKS: Gauge "range_task_stats" ["type", "result"] Count
        "Completed regions of the range task that last reported (0 once it ends), and failed regions of all.";
    RANGE_WAIT: Histogram "range_task_push_duration" ["type"] Seconds
        "Seconds that a range task waited before it could start another part.";
}

pub(super) fn record(series: &Series, measure: AdminMeasure) {
    match measure {
        AdminMeasure::SafePointLoad {
            is_ok,
            is_compatible,
        } => {
            let result = safe_point_load_label(is_ok, is_compatible);
            series.count(&SAFE_POINT_LOADS, [result], 1);
        }
        AdminMeasure::SafeTimestamp {
            store,
            known: cached,
            reported,
        } => {
            let id = decimal(store);
            let store = if store == 0 { "cluster" } else { &id };
            let result = match reported {
                None => "fail",
                Some(_) if cached > reported => "skip",
                Some(_) => "success",
            };
            series.count(&SAFE_TS_UPDATES, [result, store], 1);
            if let Some(safe_ts) = cached.max(reported).filter(|it| !it.is_zero()) {
                series.set(&SAFE_TS_GAP, [store], unix_now() - unix_seconds(safe_ts));
            }
        }
        AdminMeasure::ReadTimestampCheck => series.count(&READ_TS_CHECKS, [], 1),
        AdminMeasure::DestroyRangeFailed(step) => series.count(&DESTROY_FAILURES, [step], 1),
        AdminMeasure::RangeTask {
            task,
            completed,
            failed,
        } => {
            series.keep(&RANGE_TASKS, [task, "completed-regions"], completed as f64);
            series.update(&RANGE_TASKS, [task, "failed-regions"], |sum| {
                sum + failed as f64
            });
        }
        AdminMeasure::RangeTaskWait { task, time } => series.time(&RANGE_WAIT, [task], time),
        _ => {}
    }
}

fn safe_point_load_label(is_ok: bool, is_compatible: bool) -> &'static str {
    match (is_ok, is_compatible) {
        (true, false) => "ok",
        (true, true) => "ok_compatible",
        (false, false) => "fail",
        (false, true) => "fail_compatible",
    }
}

/// The number of running GC workers. Only they keep the safe point current: without one, the alert
/// on its age would fire although other processes collect.
#[derive(Debug, Default)]
pub(super) struct GcWorkers(Mutex<usize>);

impl GcWorkers {
    /// Records that a worker has started, or stopped.
    pub(super) fn on_worker_changed(&self, series: &Series, is_running: bool) {
        let mut workers = lock(&self.0);
        *workers = workers.saturating_add_signed(if is_running { 1 } else { -1 });
        if *workers == 0 {
            series.release(&SAFE_POINT, []);
        }
    }

    pub(super) fn clear(&self, series: &Series) {
        *lock(&self.0) = 0;
        series.release(&SAFE_POINT, []);
    }

    fn advance(&self, series: &Series, to: Timestamp) {
        // The lock is held during the update. Otherwise the last worker could stop in between, and
        // the update would keep the gauge again after its release.
        let workers = lock(&self.0);
        if *workers > 0 {
            series.update(&SAFE_POINT, [], |current| current.max(unix_seconds(to)));
        }
    }
}

pub(super) fn on_event(series: &Series, workers: &GcWorkers, event: &Event) {
    let result = match *event {
        Event::GcSafePoint { collected, .. } => {
            // Before the first round, `collected` is zero. With that value, an alert on the age of
            // the safe point would fire at once.
            if !collected.is_zero() {
                workers.advance(series, collected);
            }
            return;
        }
        Event::GcFinished { safe_point, .. } => {
            workers.advance(series, safe_point);
            series.keep(&LAST_ROUND, [], unix_now());
            "ok"
        }
        Event::GcBlocked { .. } => "blocked",
        Event::GcFailed { .. } => "error",
        _ => return,
    };
    series.count(&ROUNDS, [result], 1);
}

/// Keeps the recorder from removing the counters of rounds as idle. The interval between rounds is
/// longer than a usual idle timeout.
pub(super) fn keep_alive(series: &Series) {
    for result in ["ok", "blocked", "error"] {
        series.count(&ROUNDS, [result], 0);
    }
}

fn unix_seconds(at: Timestamp) -> f64 {
    at.physical_ms() as f64 / 1000.0
}

fn unix_now() -> f64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.unwrap_or_default().as_secs_f64()
}
