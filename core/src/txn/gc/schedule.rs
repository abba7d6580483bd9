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
/// The time for which a worker whose rounds fail writes no claim. Without a limit, a fault of the
/// cluster would leave all workers failing, and each would repeat the round every minute.
const TIME_WITHOUT_CLAIMS: Duration = Duration::from_secs(3600);

/// The state that a worker keeps from one interval to the next.
pub(crate) struct WorkerState {
    /// The safe point of the last finished round, when this worker last saw an unfinished one.
    collected: Timestamp,
    /// The number of times that it has seen an unfinished round after that one.
    unfinished_count: u32,
    /// The start of the failed round that has begun its last time without claims. A successful round
    /// ends that time.
    no_claims_since: Option<Timestamp>,
    round: RoundClaim,
    takeover: RoundClaim,
}

impl Default for WorkerState {
    fn default() -> Self {
        WorkerState {
            collected: Timestamp::default(),
            unfinished_count: 0,
            no_claims_since: None,
            round: RoundClaim::new(ROUND_KEY),
            takeover: RoundClaim::new(TAKEOVER_KEY),
        }
    }
}

impl WorkerState {
    /// Whether it leaves the claims to other workers, because a round of its own has failed.
    fn writes_no_claim(&self, now: Timestamp) -> bool {
        let elapsed = self.no_claims_since.and_then(|since| age(since, now));
        elapsed.is_some_and(|time| time < TIME_WITHOUT_CLAIMS)
    }

    /// Notes the end of a round that has begun at `began`.
    fn on_round_ended(&mut self, began: Timestamp, is_ok: bool) {
        if is_ok {
            self.no_claims_since = None;
        } else if !self.writes_no_claim(began) {
            self.no_claims_since = Some(began);
        }
    }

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

    let writes_no_claim = worker.writes_no_claim(now);
    let is_behind = is_due(state.txn_safe_point, target);
    if is_behind {
        let ranges = gc.ranges().await?;
        let advanced = match gc.advance(target).await {
            // Another process has just moved the safe point beyond the target.
            Err(Error::Pd { .. }) if gc.state().await?.txn_safe_point > target => return Ok(()),
            advanced => advanced?,
        };
        if is_won(&advanced, target) && worker.round.take(gc, now, writes_no_claim).await {
            // If `collect` fails, the next call of this function continues the round.
            worker.on_unfinished(state);
            return collect(gc, worker, now, &ranges, advanced).await;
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
    if claim.take(gc, now, writes_no_claim).await {
        let advanced = Advanced {
            new: safe_point,
            ..Advanced::default()
        };
        let ranges = gc.ranges().await?;
        collect(gc, worker, now, &ranges, advanced).await?;
    }
    Ok(())
}

/// Runs a round that a claim has permitted.
async fn collect(
    gc: &Collector,
    worker: &mut WorkerState,
    now: Timestamp,
    ranges: &[KeyRange],
    advanced: Advanced,
) -> Result<()> {
    let round = gc
        .collect(ranges, advanced, CONCURRENCY, Box::new(|_| ()))
        .await;
    worker.on_round_ended(now, round.is_ok());
    round.map(drop)
}

/// The age of a timestamp; `None` for zero, as for a safe point that was never set.
fn age(ts: Timestamp, now: Timestamp) -> Option<Duration> {
    let age_ms = now.physical_ms().saturating_sub(ts.physical_ms());
    (!ts.is_zero()).then(|| Duration::from_millis(age_ms))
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
    fn a_worker_writes_no_claim_for_an_hour_from_its_first_failure() {
        let mut worker = WorkerState::default();
        for (minute, writes_no_claim, is_ok) in [
            (10, false, false),
            (69, true, false),
            (70, false, false),
            (71, true, true),
            (72, false, true),
        ] {
            assert_eq!(
                worker.writes_no_claim(minutes(minute)),
                writes_no_claim,
                "{minute}"
            );
            worker.on_round_ended(minutes(minute), is_ok);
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
