//! The fault of a caller that keeps a future and does not poll it, as `buffered` does while the
//! body of its loop runs. Only the built-in workloads have it.
//!
//! A future is *paused* if it is polled again later, and *kept* if it never is.

use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use tikv_core::driver::Instant;

use super::context::Sim;
use super::pauses::Pauses;
use super::rng::SimRng;

/// A future is polled at most so often before it is paused or kept.
const POLLS_MAX: u64 = 12;

/// A time in which a future is not polled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pause {
    /// It begins if the future is still pending after `polls` + 1 polls.
    pub(crate) polls: u64,
    pub(crate) time: Duration,
}

impl Sim {
    pub(super) fn pauses(&self) -> MutexGuard<'_, Pauses> {
        self.pauses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the callers of this run have the fault.
    pub(crate) fn has_unpolled_futures(&self) -> bool {
        let state = self.shared.lock();
        state.faults.has_unpolled_futures && state.network.real_drivers.is_none()
    }

    /// Decides whether the fault happens now. If so, returns a random stream for its details.
    pub(crate) fn draw_unpolled(&self) -> Option<SimRng> {
        if !self.has_unpolled_futures() || !self.faults_active() {
            return None;
        }
        let pauses = &mut *self.pauses();
        let happens = pauses.rng.below(100) < pauses.percent;
        happens.then(|| SimRng::stream(pauses.rng.next_u64(), "unpolled future"))
    }

    /// Decides whether a call is paused. The pause ends with the other faults at the latest, unless
    /// the workload ends those early.
    pub(crate) fn draw_pause(&self) -> Option<Pause> {
        let rng = &mut self.draw_unpolled()?;
        let state = self.shared.lock();
        let longest = state.config.fault_duration / 2;
        let left = state.faults.phase_end.since(state.now);
        Some(Pause {
            polls: draw_polls(rng),
            time: left.min(longest / rng.log_uniform(1..=1_024) as u32),
        })
    }

    /// Polls a call until its pause, and waits for the end of that. Returns the result if the call
    /// has ended before.
    pub(crate) async fn pause<T>(
        &self,
        pause: Pause,
        call: impl Future<Output = T> + Unpin,
    ) -> Option<T> {
        let ended = self.cancel_after(pause.polls, call).await;
        if ended.is_none() {
            self.stay_away(pause.time).await;
        }
        ended
    }

    /// Sleeps while futures of the caller are not polled. The caller must poll them right after.
    pub(crate) async fn stay_away(&self, time: Duration) {
        self.log(|| format!("a future is not polled for {time:?}"));
        let end = Some(self.now() + time);
        {
            let mut pauses = self.pauses();
            pauses.last_end = pauses.last_end.max(end);
        }
        self.sleep(time).await;
        self.pauses().resumed_at = Some(self.now());
    }

    /// The time since `began`, or since the end of the last pause if that is later.
    pub(crate) fn time_since_pause(&self, began: Instant) -> Duration {
        let resumed_at = self.pauses().resumed_at;
        self.now().since(began.max(resumed_at.unwrap_or(began)))
    }

    /// Awaits a call, or [keeps](Self::keep) it at one of its awaits if the fault happens. Returns
    /// `None` if it was kept.
    pub(crate) async fn maybe_keep<T>(
        &self,
        call: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let mut call = Box::pin(call);
        let Some(mut rng) = self.draw_unpolled() else {
            return Some(call.await);
        };
        let ended = self.cancel_after(draw_polls(&mut rng), &mut call).await;
        if ended.is_none() {
            self.keep(Box::new(call));
        }
        ended
    }

    /// Keeps a future until the run ends.
    pub(crate) fn keep(&self, future: Box<dyn Send>) {
        self.log(|| "a future is never polled again".to_owned());
        self.spawn(async move {
            let _kept = future;
            std::future::pending::<()>().await;
        });
    }
}

/// Draws the number of polls after the first. Most calls have few awaits.
pub(crate) fn draw_polls(rng: &mut SimRng) -> u64 {
    let bound = rng.range(1..=POLLS_MAX);
    rng.below(bound)
}
