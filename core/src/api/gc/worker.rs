//! The worker that collects garbage for as long as it exists.
//!
//! Any number of processes may have one. They need no leader: a round is due when the safe point has not
//! moved for a while, and the process that moves it runs the round. PD moves it once.

use std::fmt;
use std::time::Duration;

use futures_util::future::{AbortHandle, Abortable};

use super::Gc;
use crate::api::transaction_client::before;
use crate::base::error::{Error, Result};
use crate::base::time::Timestamp;
use crate::pd::{Advanced, GcState};
use crate::telemetry::event::Event;

/// How far apart rounds are.
const INTERVAL: Duration = Duration::from_secs(600);
/// By how much less PD's clock may have moved in an interval: requests take more or less time, and clocks differ.
const TOLERANCE: Duration = Duration::from_secs(30);
/// The pause after a round that failed.
const RETRY: Duration = Duration::from_secs(60);
/// How many parts of the key space are searched for locks at the same time.
const CONCURRENCY: usize = 8;

/// Collects garbage every ten minutes until it is dropped, from [`Gc::worker`]: versions older than `keep` are
/// removed, as by [`GcRun`](super::GcRun).
///
/// Any number of processes may have one; each round is run by one of them. If that process ends before the
/// round is over, another one finishes the round after the next interval. A round that fails is reported to the
/// log, and repeated a minute after its start. The client's timeout does not apply.
///
/// Beside TiDB it is not needed; see [`GcRun`](super::GcRun).
///
/// ```
/// # use std::time::Duration;
/// # async fn example(client: tikv_core::TransactionClient, shutdown: impl Future<Output = ()>) -> tikv_core::Result<()> {
/// // Keep the worker in a variable: `let _ = ..` would stop it at once.
/// let worker = client.gc().worker(Duration::from_secs(3600));
/// shutdown.await;
/// drop(worker);
/// # Ok(())
/// # }
/// ```
#[must_use = "it stops when it is dropped"]
pub struct GcWorker {
    task: AbortHandle,
}

impl GcWorker {
    pub(super) fn start(gc: Gc, keep: Duration) -> Self {
        let (task, registration) = AbortHandle::new_pair();
        let gc = gc.without_deadline();
        let runtime = gc.client.runtime();
        let work = async move {
            let (runtime, mut unfinished) = (gc.client.runtime(), None);
            loop {
                let began = runtime.now();
                let pause = match round(&gc, keep, &mut unfinished).await {
                    Ok(()) => INTERVAL,
                    Err(Error::Closed) => return,
                    Err(cause) => {
                        gc.client.driver().report(&Event::GcFailed { cause });
                        RETRY
                    }
                };
                runtime.sleep(began + pause - runtime.now()).await;
            }
        };
        runtime.spawn(Abortable::new(work, registration));
        GcWorker { task }
    }
}

impl Drop for GcWorker {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl fmt::Debug for GcWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GcWorker").finish_non_exhaustive()
    }
}

/// Runs a round if one is due. `unfinished` is the safe point of a round that had not ended the last time.
async fn round(gc: &Gc, keep: Duration, unfinished: &mut Option<Timestamp>) -> Result<()> {
    let now = gc.client.current_timestamp().await?;
    // The logical part makes it differ from the targets of other processes.
    let target = Timestamp::new(before(now, keep)?.physical_ms(), now.logical());
    let state = gc.state().await?;
    if is_due(state.txn_safe_point, target) {
        let ranges = gc.ranges().await?;
        let advanced = match gc.advance(target).await {
            // Another process has moved it further just before.
            Err(Error::Pd { .. }) if gc.state().await?.txn_safe_point > target => return Ok(()),
            advanced => advanced?,
        };
        if is_won(&advanced, target) {
            // If it fails, the next round goes on with it.
            *unfinished = Some(advanced.new);
            gc.collect(&ranges, advanced, CONCURRENCY, Box::new(|_| ()))
                .await?;
            return Ok(());
        }
    }
    let left = unfinished_round(state);
    if left.is_some() && left == std::mem::replace(unfinished, left) {
        let advanced = Advanced {
            new: state.txn_safe_point,
            ..Advanced::default()
        };
        let ranges = gc.ranges().await?;
        gc.collect(&ranges, advanced, CONCURRENCY, Box::new(|_| ()))
            .await?;
    }
    Ok(())
}

/// Whether the safe point has not moved for an interval, or almost.
fn is_due(safe_point: Timestamp, target: Timestamp) -> bool {
    let lag_ms = target
        .physical_ms()
        .saturating_sub(safe_point.physical_ms());
    Duration::from_millis(lag_ms) >= INTERVAL - TOLERANCE
}

/// Whether this process has moved the safe point, and not another one just before. The answer to its request
/// may have been lost, and the request repeated; no other process has the same target.
fn is_won(advanced: &Advanced, target: Timestamp) -> bool {
    let has_moved = advanced.new > advanced.old && is_due(advanced.old, target);
    has_moved || advanced.old == target
}

/// The safe point of a round that is under way, or was given up.
fn unfinished_round(state: GcState) -> Option<Timestamp> {
    Some(state.txn_safe_point).filter(|safe_point| *safe_point > state.gc_safe_point)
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
            // The answer to the first request was lost.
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
