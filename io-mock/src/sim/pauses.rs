//! The record of the times in which the callers of a run have not polled their futures.

use std::time::Duration;

use tikv_core::driver::Instant;

use super::rng::SimRng;

/// The time for which `transact` waits after its deadline for a pending call of its closure.
const PENDING_CALL_GRACE: Duration = Duration::from_millis(20);

/// The pauses of a run.
#[derive(Debug)]
pub(crate) struct Pauses {
    pub(super) rng: SimRng,
    /// The percentage of calls that have the fault, in a run with it.
    pub(super) percent: u64,
    /// The latest end of a pause, which may be in the future.
    pub(super) last_end: Option<Instant>,
    /// The last time at which a future was polled again.
    pub(super) resumed_at: Option<Instant>,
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
