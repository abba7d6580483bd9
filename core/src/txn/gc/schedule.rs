//! Decides whether this process runs a periodic GC round.
//!
//! Any number of processes may have a worker. They need no leader: a round is due when the safe
//! point has not moved for a while, and the process that moves it runs the round, unless another
//! one has the [claim](super::claim).

use std::time::Duration;

use super::Collector;
use super::claim::{ROUND_KEY, RoundClaim, TAKEOVER_KEY, is_due};
use crate::base::{Error, KeyRange, Result, Timestamp};
use crate::pd::{Advanced, GcState};
use crate::telemetry::event::Event;
use crate::txn::timestamps::before;

/// The number of parts of the key space that are scanned for locks concurrently.
const CONCURRENCY: usize = 8;

/// The state that a worker keeps from one interval to the next.
pub(crate) struct WorkerState {
    /// The safe point of the last finished round, when this worker last saw an unfinished one.
    collected: Timestamp,
    /// The number of times that it has seen an unfinished round after that one.
    unfinished_count: u32,
    /// Whether its own last round has failed.
    has_failed: bool,
    round: RoundClaim,
    takeover: RoundClaim,
}

impl Default for WorkerState {
    fn default() -> Self {
        WorkerState {
            collected: Timestamp::default(),
            unfinished_count: 0,
            has_failed: false,
            round: RoundClaim::new(ROUND_KEY),
            takeover: RoundClaim::new(TAKEOVER_KEY),
        }
    }
}

impl WorkerState {
    /// Notes an unfinished round, and returns how often one was seen since a round last ended.
    fn on_unfinished(&mut self, state: GcState) -> u32 {
        if self.collected != state.gc_safe_point {
            self.collected = state.gc_safe_point;
            self.unfinished_count = 0;
        }
        self.unfinished_count = self.unfinished_count.saturating_add(1);
        self.unfinished_count
    }
}

/// Runs a round if one is due.
pub(crate) async fn run_if_due(
    gc: &Collector,
    keep: Duration,
    worker: &mut WorkerState,
) -> Result<()> {
    let now = gc.current_timestamp().await?;
    // The logical part makes the target differ from those of other processes; see `is_won`.
    let target = Timestamp::new(before(now, keep)?.physical_ms(), now.logical());
    let state = gc.state().await?;
    gc.handle.driver.report(&Event::GcSafePoint {
        safe_point: state.txn_safe_point,
        collected: state.gc_safe_point,
        age: age(state.gc_safe_point, now),
    });

    let is_behind = is_due(state.txn_safe_point, target);
    if is_behind {
        let ranges = gc.ranges().await?;
        let advanced = match gc.advance(target).await {
            // Another process has just moved the safe point beyond the target.
            Err(Error::Pd { .. }) if gc.state().await?.txn_safe_point > target => return Ok(()),
            advanced => advanced?,
        };
        if is_won(&advanced, target) && worker.round.take(gc, now, worker.has_failed).await {
            // If `collect` fails, the next call of this function continues the round.
            worker.on_unfinished(state);
            return collect(gc, worker, &ranges, advanced).await;
        }
        if !advanced.blocker.is_empty() {
            gc.handle.driver.report(&Event::GcBlocked {
                safe_point: advanced.new,
                blocker: advanced.blocker,
            });
        }
    }

    let Some(safe_point) = unfinished_round(state) else {
        return Ok(());
    };
    let claim = match worker.on_unfinished(state) {
        // The round may be running. But behind a barrier, no later round may follow, and this
        // worker may be restarted before it looks again.
        1 if !is_behind => return Ok(()),
        1 | 2 => &mut worker.round,
        // Whoever takes that claim does not finish.
        _ => &mut worker.takeover,
    };
    if claim.take(gc, now, worker.has_failed).await {
        let advanced = Advanced {
            new: safe_point,
            ..Advanced::default()
        };
        let ranges = gc.ranges().await?;
        collect(gc, worker, &ranges, advanced).await?;
    }
    Ok(())
}

/// Runs a round that a claim has permitted.
async fn collect(
    gc: &Collector,
    worker: &mut WorkerState,
    ranges: &[KeyRange],
    advanced: Advanced,
) -> Result<()> {
    let round = gc
        .collect(ranges, advanced, CONCURRENCY, Box::new(|_| ()))
        .await;
    worker.has_failed = round.is_err();
    round.map(drop)
}

/// The age of a safe point; `None` if it was never set.
fn age(safe_point: Timestamp, now: Timestamp) -> Option<Duration> {
    let age_ms = now.physical_ms().saturating_sub(safe_point.physical_ms());
    (!safe_point.is_zero()).then(|| Duration::from_millis(age_ms))
}

/// Whether this process has moved the safe point, and not another one just before. The response to
/// its request may have been lost, and the request repeated; no other process has the same target.
fn is_won(advanced: &Advanced, target: Timestamp) -> bool {
    let has_moved = advanced.new > advanced.old && is_due(advanced.old, target);
    has_moved || advanced.old == target
}

/// The safe point of a round that is running, or was abandoned.
fn unfinished_round(state: GcState) -> Option<Timestamp> {
    (state.txn_safe_point > state.gc_safe_point).then_some(state.txn_safe_point)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes(minutes: u64) -> Timestamp {
        Timestamp::new(minutes * 60_000, 0)
    }

    #[test]
    fn one_process_wins_a_round() {
        for (old, new, target, expected) in [
            (10, 20, 20, true),
            // Another process was faster, by a minute.
            (19, 20, 20, false),
            // The response to the first request was lost.
            (20, 20, 20, true),
            // A barrier holds the safe point back, wholly or in part.
            (10, 10, 20, false),
            (10, 15, 20, true),
        ] {
            let advanced = Advanced {
                old: minutes(old),
                new: minutes(new),
                blocker: String::new(),
            };
            assert_eq!(is_won(&advanced, minutes(target)), expected, "{advanced:?}");
        }
    }

    #[test]
    fn a_round_is_unfinished_until_tikv_may_collect() {
        for (txn, gc, expected) in [(20, 10, Some(20)), (20, 20, None), (0, 0, None)] {
            let state = GcState {
                txn_safe_point: minutes(txn),
                gc_safe_point: minutes(gc),
            };
            assert_eq!(unfinished_round(state), expected.map(minutes));
        }
    }
}
