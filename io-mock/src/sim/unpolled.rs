//! The fault of a caller that keeps a future and does not poll it, as `buffered` does while the
//! body of its loop runs. Only the built-in workloads have it.
//!
//! A future is *paused* if it is polled again later, and *kept* if it never is.

use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use tikv_core::driver::Instant;

use super::context::Sim;
use super::rng::SimRng;

/// A future is polled at most so often before it is paused or kept.
const POLLS_MAX: u64 = 12;
/// The time for which `transact` waits after its deadline for a pending call of its closure.
const PENDING_CALL_GRACE: Duration = Duration::from_millis(20);

/// The pauses of a run.
#[derive(Debug)]
pub(crate) struct Pauses {
    rng: SimRng,
    /// The percentage of calls that have the fault, in a run with it.
    percent: u64,
    /// The latest end of a pause, which may be in the future.
    last_end: Option<Instant>,
    /// The last time at which a future was polled again.
    resumed_at: Option<Instant>,
}

impl Pauses {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = SimRng::stream(seed, "unpolled futures");
        Pauses {
            percent: rng.log_uniform(2..=30),
            rng,
            last_end: None,
            resumed_at: None,
        }
    }

    /// Whether a pause explains that a call ends only `now`. A call whose deadline has passed in
    /// its pause must end as soon as it is polled again, or after the grace of `transact`.
    pub(super) fn explain(&self, method: &str, deadline: Instant, now: Instant) -> bool {
        let grace = if method.starts_with("transact") {
            PENDING_CALL_GRACE
        } else {
            Duration::ZERO
        };
        let was_paused = self.resumed_at.is_some_and(|at| now <= at + grace);
        let has_paused_closure = self.last_end >= Some(deadline) && now <= deadline + grace;
        was_paused || has_paused_closure
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_call_is_explained_only_at_the_end_of_a_pause_or_by_a_paused_closure() {
        let at = Instant::from_millis;
        let pauses = Pauses {
            last_end: Some(at(900)),
            resumed_at: Some(at(500)),
            ..Pauses::new(0)
        };
        for (method, deadline, now, expected) in [
            ("get", 100, 500, true),
            ("get", 100, 501, false),
            ("get", 600, 620, false),
            ("transact", 100, 520, true),
            ("transact", 100, 521, false),
            ("transact", 600, 620, true),
            ("transact", 600, 621, false),
            ("transact", 901, 902, false),
        ] {
            let is_explained = pauses.explain(method, at(deadline), at(now));
            assert_eq!(is_explained, expected, "{method} at {now}");
        }
    }
}
