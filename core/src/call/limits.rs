//! The time limits of a call. A call with a timeout retries until its deadline, and no longer.
//!
//! Default limits, such as backoff budgets and numbers of attempts, exist so that a call without a
//! timeout ends. [`Limits::uses_defaults`] decides whether they apply. Shared work has a budget of
//! its own, so a caller with more time [starts it again](Call::wait_for_shared).

use super::Call;
use crate::backoff::{LONG_WAIT, budget, is_requested_wait};
use crate::base::config::DEFAULT_BACKOFF_WEIGHT;
use crate::base::{BackoffKind, Error, Instant, Result, Why, earliest};
use crate::task::until;

/// The limits that a call has been given.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// The call has a deadline, or a caller with a deadline waits for it.
    has_timeout: bool,
    has_retry_timeout: bool,
    /// The program has set `backoff_weight`, or the call can succeed without this step.
    keeps_budget: bool,
}

impl Limits {
    /// Whether default limits end the retries after a failure of this kind.
    fn uses_defaults(self, kind: BackoffKind) -> bool {
        let has_retry_timeout = self.has_retry_timeout && !is_requested_wait(kind);
        self.keeps_budget || !(self.has_timeout || has_retry_timeout)
    }
}

impl Call<'_> {
    /// Whether the backoff budget and other default limits end the retries of this kind.
    pub(crate) fn uses_default_limits(&self, kind: BackoffKind) -> bool {
        let options = self.call_options;
        let task = self.io.task_progress();
        let limits = Limits {
            has_timeout: self.deadline().is_some()
                || task.is_some_and(|task| task.is_awaited(self.now())),
            has_retry_timeout: options.retry_timeout.is_some() && !self.is_background,
            keeps_budget: self.keeps_budget
                || options.has_own_weight
                || options.config.backoff_weight != DEFAULT_BACKOFF_WEIGHT,
        };
        limits.uses_defaults(kind)
    }

    /// Whether work that would otherwise fail at once, or after a few attempts, is repeated.
    pub(crate) fn tries_until_deadline(&self) -> bool {
        self.deadline().is_some() && self.may_back_off()
    }

    /// Applies the backoff budget even if the call has a timeout. For a step that must not use up
    /// the timeout, because the call continues if the step fails.
    pub(crate) fn keeping_budget(mut self) -> Self {
        self.keeps_budget = true;
        self
    }

    /// Removes the deadline of a step in a task. The task counts as awaited until that deadline, so
    /// the step does not give up any earlier.
    pub(crate) fn outliving_deadline(self) -> Self {
        if let Some(task) = self.io.task_progress() {
            task.await_until(self.deadline());
        }
        self.with_deadline(None)
    }

    /// Waits for a future, such as shared work, until the call's deadline or for its retry timeout.
    /// Fails if either has passed, or the driver was closed.
    pub(crate) async fn wait<F: Future>(&self, waiting_for: Why, future: F) -> Result<F::Output> {
        let ended = until(self.io, self.end_of_wait(waiting_for), waiting_for, future).await;
        ended.map_err(|error| match error {
            Error::DeadlineExceeded(_) => self.deadline_exceeded(waiting_for, None),
            error => error,
        })
    }

    fn end_of_wait(&self, waiting_for: Why) -> Option<Instant> {
        // The retry timeout does not apply in a queue, since no request has failed.
        let is_queued = matches!(waiting_for, Why::Turn | Why::QueuedReads);
        if self.is_background || is_queued {
            return self.deadline();
        }
        let limit = self.call_options.retry_timeout;
        earliest(self.deadline(), limit.map(|limit| self.now() + limit))
    }

    /// As [`wait`](Self::wait), for shared work that retries. `join` starts the work unless it is
    /// in flight. It returns the future of the work, and a function that gives the cause for a
    /// timeout.
    ///
    /// The work may have begun long before the call. If the work gives up, the wait counts as
    /// backoff, and the call joins the work again for the time or the budget that is left.
    pub(crate) async fn wait_for_shared<T, F: Future<Output = Result<T>>, C: FnOnce() -> Error>(
        &mut self,
        waiting_for: Why,
        mut join: impl FnMut() -> (F, C),
    ) -> Result<T> {
        let began = self.now();
        let deadline = self.end_of_wait(waiting_for);
        // Moves before the deadline if the backoff budget ends first.
        let mut wait_end = deadline;
        let mut last_failure = None;
        loop {
            let joined_at = self.now();
            let (work, timeout_cause) = join();
            let failure = match until(self.io, wait_end, waiting_for, work).await {
                // Work that gave up without a backoff is not joined again, since nothing would
                // delay the next attempt.
                Ok(Err(Error::Unavailable(failure))) if !failure.waited.is_zero() => failure,
                Err(Error::DeadlineExceeded(_)) => {
                    let is_long_wait = self.now().since(began) >= LONG_WAIT;
                    let reports_wait = is_long_wait || self.backoff.last_cause().is_none();
                    let cause = reports_wait.then(timeout_cause);
                    let is_budget_used_up = wait_end != deadline;
                    if is_budget_used_up && let Some(failure) = last_failure {
                        return Err(failure);
                    }
                    return Err(self.deadline_exceeded(waiting_for, cause));
                }
                ended => return ended?,
            };

            let now = self.now();
            let kind = failure.reason;
            // The wait came before the failure, so it must not count as the backoff after it.
            self.backoff.slept(kind, now.since(joined_at));
            self.backoff.remember(failure.last.clone(), now);
            self.backoff.has_budget = self.uses_default_limits(kind);
            if !self.may_back_off() || self.backoff.is_exhausted(kind) {
                return Err(Error::Unavailable(failure));
            }
            let budget_end = self.backoff.budget_left().map(|budget| now + budget);
            wait_end = earliest(deadline, budget_end);
            last_failure = Some(Error::Unavailable(failure));
        }
    }

    /// As [`wait_for_shared`](Self::wait_for_shared), with the budget of one lookup in PD.
    pub(crate) async fn wait_for_lookup<T, F: Future<Output = Result<T>>, C: FnOnce() -> Error>(
        &self,
        waiting_for: Why,
        join: impl FnMut() -> (F, C),
    ) -> Result<T> {
        let mut step = Box::new(self.step(budget::LOCATE_MS));
        step.wait_for_shared(waiting_for, join).await
    }

    /// The error of a request that is sent only once: a timeout if the deadline has ended it.
    pub(crate) fn or_timeout(&self, error: Error) -> Error {
        self.check(&error).err().unwrap_or(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_limits_apply_unless_the_program_has_limited_the_time() {
        use BackoffKind::{LockTaken, PdRpc};
        for (has_timeout, has_retry_timeout, keeps_budget, kind, expected) in [
            (false, false, false, PdRpc, true),
            (true, false, false, PdRpc, false),
            (true, false, false, LockTaken, false),
            (false, true, false, PdRpc, false),
            // A retry timeout would never end this wait.
            (false, true, false, LockTaken, true),
            (true, true, true, PdRpc, true),
        ] {
            let limits = Limits {
                has_timeout,
                has_retry_timeout,
                keeps_budget,
            };
            assert_eq!(limits.uses_defaults(kind), expected, "{limits:?} {kind}");
        }
    }
}
