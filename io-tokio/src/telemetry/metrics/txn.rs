//! The metrics of commits, locks and the lock resolver.

use tikv_core::CommitMode;
use tikv_core::driver::{Measure, TxnMeasure};

use super::series::{Series, ok_or_err, scope};

metrics! {
    TWO_PHASE: Counter "commit_txn_counter" ["type"] Count
        "Two-phase commits by result; err includes some other commits that failed early.";
    ASYNC: Counter "async_commit_txn_counter" ["type"] Count
        "Async commits by result.";
    ONE_PHASE: Counter "one_pc_txn_counter" ["type"] Count
        "One-phase commits by result, and those that TiKV declined (fallback).";
    STEPS: Histogram "txn_commit_step_seconds" ["type"] Seconds
        "Duration of the steps of a commit.";
    KEYS: Histogram "txn_write_kv_num" ["scope"] Count
        "Keys of a commit attempt, unless the transaction has flushed.";
    BYTES: Histogram "txn_write_size_bytes" ["scope"] Bytes
        "Size of the keys and values that `txn_write_kv_num` counts.";
    GROUP_SIZE: Histogram "txn_group_commit_calls" [] Count
        "Calls that share a successful commit, with `with_group_commit`; 1 for a call that was alone.";
    REGIONS: Histogram "txn_regions_num" ["type", "scope"] Count
        "Regions of a transaction step, batch get or coprocessor request.";
    ASSERTIONS: Counter "prewrite_assertion_count" ["type"] Count
        "Keys of commit attempts by assertion, unless the transaction has flushed.";
    BATCH_WAIT: Histogram "batch_executor_token_wait_duration" [] Nanoseconds
        "Nanoseconds until the last of a step's several batches was within the concurrency limit.";
    BACKOFF_TIME: Histogram "txn_commit_backoff_seconds" [] Seconds
        "Total backoff time of a commit.";
    BACKOFF_COUNT: Histogram "txn_commit_backoff_count" [] Count
        "Backoffs of a commit.";
    LAG_TIME: Histogram "txn_lag_commit_ts_wait_seconds" ["result"] Seconds
        "Time that a commit waited for PD to pass its minimum commit timestamp.";
    LAG_ATTEMPTS: Histogram "txn_lag_commit_ts_attempt_count" ["result"] Count
        "Timestamps fetched for one such wait, including the first.";
    CONFLICTS: Counter "txn_write_conflict_counter" [] Count
        "Commits, lock requests and flush requests with a write conflict.";
    LATCHES: Histogram "local_latch_wait_seconds" [] Seconds
        "Time that a commit waited for local latches.";
    CLEANUP_FAILURES: Counter "lock_cleanup_task_total" ["type"] Count
        "Background commits and rollbacks that have failed, and left locks.";
    HEARTBEATS: Histogram "txn_heart_beat" ["type"] Seconds
        "Duration of a heartbeat, in seconds.";
    KEPT_ALIVE: Histogram "txn_ttl_manager" [] Seconds
        "Seconds for which heartbeats were scheduled for a primary lock; may omit short commits.";
    TOO_OLD: Counter "ttl_lifetime_reach_total" [] Count
        "Heartbeats not sent because the maximum lifetime had passed.";
    FAIR_LOCKS: Counter "aggressive_locking_count" ["type"] Count
        "Keys of fair locking: requested (new) or reused (derived). Of the new ones, locked_with_conflict had a newer commit, and non_force_lock were locked in the ordinary way.";
    BATCH_GETS: Counter "async_batch_get_total" ["result"] Count
        "BatchGet requests, without cancelled ones and those that `request_retry_times` counts as retries.";
    FLUSHED_KEYS: Histogram "pipelined_flush_len" [] Count
        "Keys of a successful flush of a pipelined transaction.";
    FLUSHED_BYTES: Histogram "pipelined_flush_size" [] Bytes
        "Size of a successful flush, in bytes.";
    FLUSHES: Histogram "pipelined_flush_duration" [] Seconds
        "Duration of a successful flush, in seconds.";
    THROTTLED: Histogram "pipelined_flush_throttle_seconds" [] Seconds
        "Time for which a flush was throttled.";
    LOCKS: Counter "lock_resolver_locks_total" [] Count
        "Locks passed to the lock resolver, again at each retry.";
    LOCK_TIME: Histogram "lock_resolver_seconds" [] Seconds
        "Duration of one attempt to resolve locks.";
    ACTIONS: Counter "lock_resolver_actions_total" ["type"] Count
        "Actions of the lock resolver.";
    TASKS: Gauge "lock_resolver_async_running_tasks" ["type"] Count
        "Background tasks of the lock resolver.";
}

/// Records the events that the statistics of calls also get.
pub(super) fn record_step(series: &Series, measure: &Measure<'_>) {
    match *measure {
        Measure::ResolvedLocks { count, time } => {
            series.count(&LOCKS, [], count);
            series.time(&LOCK_TIME, [], time);
        }
        Measure::LocalLatch(time) => series.time(&LATCHES, [], time),
        Measure::Prewrite { time, .. } => series.time(&STEPS, ["prewrite"], time),
        Measure::CommitTimestamp(time) => series.time(&STEPS, ["get_commit_ts"], time),
        Measure::CommitTimestampLag(time) => series.time(&STEPS, ["commit_ts_lag"], time),
        Measure::CommitPrimary(time) => series.time(&STEPS, ["commit"], time),
        Measure::Commit { mode: Some(mode) } => count_commit(series, mode, "ok"),
        Measure::Flush { keys, bytes, time } => {
            series.observe(&FLUSHED_KEYS, [], keys as f64);
            series.observe(&FLUSHED_BYTES, [], bytes as f64);
            series.time(&FLUSHES, [], time);
        }
        Measure::WriteThrottle(time) => series.time(&THROTTLED, [], time),
        _ => {}
    }
}

pub(super) fn record(series: &Series, measure: TxnMeasure) {
    match measure {
        TxnMeasure::Writes {
            keys,
            bytes,
            is_internal,
        } => {
            series.observe(&KEYS, [scope(is_internal)], keys as f64);
            series.observe(&BYTES, [scope(is_internal)], bytes as f64);
        }
        TxnMeasure::GroupCommit(calls) => series.observe(&GROUP_SIZE, [], calls as f64),
        TxnMeasure::Assertions { kind, keys } => series.count(&ASSERTIONS, [kind], keys),
        TxnMeasure::Regions {
            command,
            regions,
            is_internal,
        } => {
            if let Some(step) = step_label(command) {
                series.observe(&REGIONS, [step, scope(is_internal)], regions as f64);
            }
        }
        TxnMeasure::BatchesWaited(time) => series.observe(&BATCH_WAIT, [], time.as_nanos() as f64),
        TxnMeasure::CommitFailed(mode) => count_commit(series, mode, "err"),
        TxnMeasure::OnePhaseFallback => count_commit(series, CommitMode::OnePhase, "fallback"),
        TxnMeasure::CommitBackoff { count, time } => {
            series.time(&BACKOFF_TIME, [], time);
            series.observe(&BACKOFF_COUNT, [], count as f64);
        }
        TxnMeasure::CommitTsLag {
            attempts,
            time,
            is_ok,
        } => {
            series.time(&LAG_TIME, [ok_or_err(is_ok)], time);
            series.observe(&LAG_ATTEMPTS, [ok_or_err(is_ok)], attempts.into());
        }
        TxnMeasure::WriteConflict => series.count(&CONFLICTS, [], 1),
        TxnMeasure::CleanupFailed { is_committed } => {
            let step = if is_committed { "commit" } else { "rollback" };
            series.count(&CLEANUP_FAILURES, [step], 1);
        }
        TxnMeasure::Heartbeat { time, is_ok } => series.time(&HEARTBEATS, [ok_or_err(is_ok)], time),
        TxnMeasure::HeartbeatsEnded(time) => series.time(&KEPT_ALIVE, [], time),
        TxnMeasure::LifetimeReached => series.count(&TOO_OLD, [], 1),
        TxnMeasure::FairLocks { kind, keys } => series.count(&FAIR_LOCKS, [kind], keys as u64),
        TxnMeasure::BatchGet(result) => series.count(&BATCH_GETS, [result], 1),
        TxnMeasure::Resolver(action) => series.count(&ACTIONS, [action], 1),
        TxnMeasure::ResolverTask { task, is_running } => {
            series.update(&TASKS, [task], |tasks| {
                tasks + if is_running { 1.0 } else { -1.0 }
            });
        }
        _ => {}
    }
}

fn count_commit(series: &Series, mode: CommitMode, result: &str) {
    let metric = match mode {
        CommitMode::Async => &ASYNC,
        CommitMode::OnePhase => &ONE_PHASE,
        _ => &TWO_PHASE,
    };
    series.count(metric, [result], 1);
}

/// client-go's name of the step that sends these requests.
fn step_label(command: &str) -> Option<&'static str> {
    Some(match command {
        "BatchGet" => "snapshot",
        "Prewrite" | "Flush" => "2pc_prewrite",
        "Commit" => "2pc_commit",
        "BatchRollback" => "2pc_cleanup",
        "PessimisticLock" => "2pc_pessimistic_lock",
        "PessimisticRollback" => "2pc_pessimistic_rollback",
        "Coprocessor" => "coprocessor",
        "BatchCoprocessor" => "batch_coprocessor",
        _ => return None,
    })
}
