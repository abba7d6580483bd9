//! The backoff state of one call: the time waited, the failures so far, and the final error.

use std::cmp::Reverse;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;

use super::budget::UNLIMITED;
use super::delays::{base_ms, draw_ms, is_excluded, is_lock};
use super::timeout_cause::keeps_earlier_cause;
use crate::base::{
    BackoffKind, DeadlineExceeded, Error, Instant, LastCause, Locked, Random, Result, Unavailable,
    Why,
};
use crate::plant;

/// The backoff budget and delays of one operation. (client-go: `retry.Backoffer`)
#[derive(Debug)]
pub(crate) struct Backoffer {
    /// [`UNLIMITED`] for no limit.
    budget_ms: u32,
    /// Whether the budget applies to the next backoff, as `call::limits` decides.
    pub(crate) has_budget: bool,
    pub(super) excluded_ms_max: u32,
    pub(super) deadline: Option<Instant>,
    /// The number of completed backoffs of each kind.
    completed: [u8; BackoffKind::COUNT],
    /// The number of consecutive caps below [`SHORT_CAP_MS`].
    short_caps: u8,
    /// The first delay of [`BackoffKind::TxnLockFast`].
    lock_base_ms: u16,
    /// The number of requests sent.
    attempts: u32,
    /// Nothing is allocated before the first failure.
    pub(super) history: Option<Box<BackoffHistory>>,
}

impl Backoffer {
    /// Allows `budget_ms` times `weight` of backoff in total, or any amount for [`UNLIMITED`].
    pub(crate) fn new(budget_ms: u32, weight: NonZeroU32) -> Self {
        Backoffer {
            budget_ms: budget_ms.saturating_mul(weight.get()),
            has_budget: true,
            excluded_ms_max: EXCLUDED_MS_MAX,
            deadline: None,
            completed: [0; BackoffKind::COUNT],
            short_caps: 0,
            lock_base_ms: base_ms(BackoffKind::TxnLockFast) as u16,
            attempts: 0,
            history: None,
        }
    }

    /// Sets the first delay of [`BackoffKind::TxnLockFast`].
    pub(crate) fn with_lock_base(mut self, base: Duration) -> Self {
        self.lock_base_ms = u16::try_from(base.as_millis()).unwrap_or(u16::MAX);
        self
    }

    /// Gives up at the caller's deadline, even if budget is left.
    pub(crate) fn with_deadline(mut self, deadline: Option<Instant>) -> Self {
        self.deadline = deadline;
        self
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// The deadline of a request that may take `timeout`, no later than the caller's.
    pub(crate) fn request_deadline(&self, now: Instant, timeout: Duration) -> Instant {
        plant!(AttemptsOutliveCalls => (now + timeout).min(Instant::FAR_FUTURE));
        (now + timeout).min(self.deadline.unwrap_or(Instant::FAR_FUTURE))
    }

    /// Checks that there is time for another request. `last` is the most recent error.
    ///
    /// # Errors
    ///
    /// The deadline has passed.
    pub(crate) fn check(&self, now: Instant, last: Option<&Error>) -> Result<()> {
        if self.is_past_deadline(now) {
            Err(self.deadline_exceeded(Why::Response, last.cloned()))
        } else {
            Ok(())
        }
    }

    /// Returns the delay after the failure `cause`: at most `cap` (see [`capped`](Self::capped)),
    /// and not past the deadline. It is charged once [`slept`](Self::slept) is called.
    ///
    /// # Errors
    ///
    /// The budget is used up, the deadline has passed, or `cause` is an
    /// [`Error::ClusterIdMismatch`], which is never retried.
    pub(crate) fn next(
        &mut self,
        kind: BackoffKind,
        cause: Error,
        cap: Option<Duration>,
        now: Instant,
        random: &Random,
    ) -> Result<Duration> {
        plant!(NeverBackOff => Ok(Duration::from_micros(50)));
        if matches!(cause, Error::ClusterIdMismatch { .. }) {
            return Err(cause);
        }
        if self.is_past_deadline(now) {
            return Err(self.deadline_exceeded(Why::Backoff(kind), Some(cause)));
        }
        if self.is_exhausted(kind) {
            return Err(self.exhausted_error(kind, cause));
        }

        self.remember(cause, now);
        let completed = self.completed[kind as usize];
        let mut delay = Duration::from_millis(draw_ms(kind, completed, self.lock_base_ms, random));
        if let Some(cap) = cap {
            delay = self.capped(delay, cap);
        }
        // After an early retry, only the rest of that backoff is left: see `on_ended_early`.
        if let Some(early_end) = self.history.as_ref().and_then(|h| h.first_early_end)
            && early_end.kind == kind
            && now < early_end.planned_end
        {
            delay = delay.min(early_end.planned_end - now);
        }
        if let Some(deadline) = self.deadline {
            delay = delay.min(deadline - now);
        }
        Ok(delay)
    }

    /// The error of a call that does not retry after the failure `cause`.
    pub(crate) fn give_up(&mut self, kind: BackoffKind, cause: Error, now: Instant) -> Error {
        if matches!(cause, Error::ClusterIdMismatch { .. }) {
            return cause;
        }
        self.remember(cause.clone(), now);
        self.exhausted_error(kind, cause)
    }

    /// Limits a delay to `cap`, the remaining TTL of a lock by PD's clock. After a jump, PD's clock
    /// can stand still, and the remaining TTL with it. So after several short caps in a row, the
    /// delay grows.
    fn capped(&mut self, delay: Duration, cap: Duration) -> Duration {
        if cap >= Duration::from_millis(SHORT_CAP_MS) {
            self.short_caps = 0;
            return delay.min(cap);
        }
        let min_cap_ms = (1_u64 << self.short_caps.min(SHORT_CAP_DOUBLINGS_MAX)) / 2;
        self.short_caps = self.short_caps.saturating_add(1);
        delay.min(cap.max(Duration::from_millis(min_cap_ms)))
    }

    /// Also records each later failure in `shared`.
    pub(crate) fn share_causes(&mut self, shared: LastCause) {
        self.history.get_or_insert_default().shared = Some(shared);
    }

    /// Records a failure. If a backoff follows the failure, [`next`](Self::next) records it.
    pub(crate) fn remember(&mut self, error: Error, at: Instant) {
        self.record_cause(error, at);
        let history = self.history.get_or_insert_default();
        history.failures = history.failures.saturating_add(1);
    }

    /// Records a cause for a later error. It does not count as a failure, since a backoff after it
    /// would count it again.
    pub(crate) fn record_cause(&mut self, error: Error, at: Instant) {
        let history = self.history.get_or_insert_default();
        if let Error::Locked(lock) = &error {
            history.lock = Some(lock.clone());
        }
        if let Some(shared) = &history.shared {
            shared.set(error.clone());
        }
        if history.causes.len() == CAUSES_KEPT {
            history.causes.remove(0);
        }
        let backoff = Duration::ZERO;
        history.causes.push(Cause { at, error, backoff });
    }

    /// Charges a completed delay that [`next`](Backoffer::next) returned.
    pub(crate) fn slept(&mut self, kind: BackoffKind, delay: Duration) {
        let completed = &mut self.completed[kind as usize];
        *completed = completed.saturating_add(1);
        let history = self.history.get_or_insert_default();
        if let Some(cause) = history.causes.last_mut() {
            cause.backoff = delay;
        }
        history.total += delay;
        if is_excluded(kind) {
            history.excluded += delay;
        }
        history.kinds[kind as usize] += delay;
    }

    /// Records that a recovery has ended the last backoff before `planned_end`.
    ///
    /// The first backoff that ends early does not count as completed. If the retry after it fails,
    /// the call waits only for the rest of that backoff. Otherwise the early retry would lengthen
    /// the call's wait.
    pub(crate) fn on_ended_early(&mut self, kind: BackoffKind, planned_end: Instant) {
        let history = self.history.get_or_insert_default();
        if history.first_early_end.is_none() {
            history.first_early_end = Some(EarlyEnd { kind, planned_end });
            let completed = &mut self.completed[kind as usize];
            *completed = completed.saturating_sub(1);
        }
    }

    /// Schedules a backoff from `now` that a recovery may end. Returns its earliest end.
    ///
    /// A service may serve other requests and keep failing this call's request. The call must not
    /// retry after each of those successes, so it stays at most two retries ahead of its schedule
    /// without recoveries. The second early retry is for a service that fails again just after it
    /// has recovered.
    pub(crate) fn schedule(&mut self, now: Instant, delay: Duration) -> Instant {
        let ends = &mut self.history.get_or_insert_default().scheduled_ends;
        let [before_last, last] = *ends;
        *ends = [last, last.max(now) + delay];
        before_last.max(now)
    }

    /// The time at which the last [scheduled](Self::schedule) backoff would have ended without
    /// recoveries; zero before the first.
    pub(crate) fn scheduled_end(&self) -> Instant {
        let history = self.history.as_ref();
        history.map_or(Instant::ZERO, |h| h.scheduled_ends[1])
    }

    /// Forks a backoffer for a part of the same work. It inherits the time waited so far, and its
    /// delays keep growing. (client-go: `Backoffer.Fork`, whose delays start at their base again)
    pub(crate) fn split(&self) -> Backoffer {
        Backoffer {
            history: self.history.clone(),
            ..*self
        }
    }

    /// Copies the history of a descendant made by `split`. With several branches, merge the
    /// last to end, so that a budget bounds the slowest branch and not their sum.
    /// (client-go: `Backoffer.UpdateUsingForked`)
    pub(crate) fn merge(&mut self, part: &Backoffer) {
        self.history.clone_from(&part.history);
    }

    /// The total backoff time, of all kinds.
    pub(crate) fn waited(&self) -> Duration {
        self.history.as_ref().map_or(Duration::ZERO, |h| h.total)
    }

    /// The total backoff time of one kind.
    pub(crate) fn waited_for(&self, kind: BackoffKind) -> Duration {
        let history = self.history.as_ref();
        history.map_or(Duration::ZERO, |h| h.kinds[kind as usize])
    }

    /// Counts a request that is about to be sent.
    pub(crate) fn count_attempt(&mut self) {
        self.attempts = self.attempts.saturating_add(1);
    }

    pub(crate) fn attempts(&self) -> u32 {
        self.attempts.max(self.failures())
    }

    pub(crate) fn failures(&self) -> u32 {
        self.history.as_ref().map_or(0, |h| h.failures)
    }

    /// Returns the end of the retry timeout. Locks have one timeout, and all other failures share
    /// another. If the timeout has not begun yet, this call sets its end to `end`.
    pub(crate) fn retries_until(&mut self, is_lock_wait: bool, end: Instant) -> Instant {
        let history = self.history.get_or_insert_default();
        if is_lock_wait {
            *history.lock_retries_until.get_or_insert(end)
        } else {
            *history.retries_until.get_or_insert(end)
        }
    }

    /// Lets the next failure other than a lock begin a new retry timeout and a new schedule.
    pub(crate) fn on_served(&mut self) {
        if let Some(history) = &mut self.history {
            history.retries_until = None;
            history.scheduled_ends = [Instant::ZERO; 2];
        }
    }

    pub(crate) fn extend_retry_timeout(&mut self, by: Duration) {
        if let Some(history) = &mut self.history {
            for end in [&mut history.retries_until, &mut history.lock_retries_until] {
                *end = end.map(|end| end + by);
            }
        }
    }

    pub(crate) fn is_past_deadline(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| now >= deadline)
    }

    /// Whether the budget is used up. Checked before a backoff, so the last one may exceed it.
    pub(crate) fn is_exhausted(&self, kind: BackoffKind) -> bool {
        let history = match &self.history {
            Some(history) if self.has_budget && self.budget_ms != UNLIMITED => history,
            _ => return false,
        };
        let budget = Duration::from_millis(self.budget_ms.into());
        let excluded_max = Duration::from_millis(self.excluded_ms_max.into()).max(budget);
        let is_budget_used_up = history.total - history.excluded >= budget;
        let is_at_excluded_max = is_excluded(kind) && history.excluded >= excluded_max;
        is_budget_used_up || is_at_excluded_max
    }

    /// The rest of the budget; `None` if there is no limit.
    pub(crate) fn budget_left(&self) -> Option<Duration> {
        let used = self.history.as_ref().map(|h| h.total - h.excluded);
        let budget = Duration::from_millis(self.budget_ms.into());
        (self.has_budget && self.budget_ms != UNLIMITED)
            .then(|| budget.saturating_sub(used.unwrap_or_default()))
    }

    /// The charged kind with the most backoff time, and the first of several equal ones. `None`
    /// unless the budget is used up, so that an excluded kind is reported at its own limit.
    fn dominant_kind(&self) -> Option<BackoffKind> {
        let history = self.history.as_deref()?;
        let budget = Duration::from_millis(self.budget_ms.into());
        if history.total - history.excluded < budget {
            return None;
        }
        BackoffKind::ALL
            .into_iter()
            .filter(|kind| !is_excluded(*kind) && !self.waited_for(*kind).is_zero())
            .min_by_key(|kind| Reverse(self.waited_for(*kind)))
    }

    /// The error of a call that gives up instead of a backoff of this kind.
    fn exhausted_error(&self, kind: BackoffKind, last: Error) -> Error {
        let history = self.history.as_deref();
        let dominant = self.dominant_kind().unwrap_or(kind);
        let lock = history.and_then(|history| history.lock.clone());
        if is_lock(dominant)
            && let Some(mut lock) = lock
        {
            lock.waited = self.waited();
            return Error::Locked(lock);
        }
        Error::Unavailable(Box::new(Unavailable::new(
            dominant,
            self.attempts(),
            self.waited(),
            last,
            history.map(BackoffHistory::recent).unwrap_or_default(),
        )))
    }

    /// The error for a deadline that passed during `waiting_for`. `last` is the most recent error.
    pub(crate) fn deadline_exceeded(&self, waiting_for: Why, last: Option<Error>) -> Error {
        let causes = self.history.as_ref().map_or(&[][..], |it| &it.causes);
        let earlier = causes.last();
        let attempt_time = match causes {
            [.., before, earlier] => earlier.at.since(before.at + before.backoff),
            _ => Duration::ZERO,
        };
        let deadline = self.deadline.unwrap_or(Instant::FAR_FUTURE);
        let is_cut_short = |last: &Error| {
            earlier.is_some_and(|earlier| {
                let retried_for = deadline.since(earlier.at + earlier.backoff);
                keeps_earlier_cause(&earlier.error, last, retried_for, attempt_time)
            })
        };
        let last = last.filter(|last| !is_cut_short(last));
        let cause = last.or_else(|| self.last_cause().cloned());
        let exceeded = DeadlineExceeded::new(waiting_for, self.attempts(), cause);
        Error::DeadlineExceeded(Box::new(exceeded))
    }

    pub(crate) fn last_cause(&self) -> Option<&Error> {
        let last = self.history.as_ref()?.causes.last()?;
        Some(&last.error)
    }
}

/// The failures and backoffs of an operation. A forked backoffer has a copy.
#[derive(Clone, Debug, Default)]
pub(super) struct BackoffHistory {
    /// The latest failure, for the callers that wait for this work.
    shared: Option<LastCause>,
    /// The time of all backoffs.
    pub(super) total: Duration,
    /// The part of `total` that is not charged to the budget.
    pub(super) excluded: Duration,
    failures: u32,
    /// The end of the retry timeout, which begins with the first failure.
    retries_until: Option<Instant>,
    /// The end of the separate retry timeout for locks.
    lock_retries_until: Option<Instant>,
    /// The times at which the last two backoffs would have ended without recoveries.
    scheduled_ends: [Instant; 2],
    /// The first backoff that a recovery has ended.
    first_early_end: Option<EarlyEnd>,
    /// The most recent failures, oldest first.
    causes: SmallVec<[Cause; CAUSES_KEPT]>,
    /// The last lock that was waited for.
    lock: Option<Box<Locked>>,
    /// The backoff time of each kind.
    pub(super) kinds: [Duration; BackoffKind::COUNT],
}

/// A backoff that a recovery has ended.
#[derive(Clone, Copy, Debug)]
struct EarlyEnd {
    kind: BackoffKind,
    planned_end: Instant,
}

#[derive(Clone, Debug)]
struct Cause {
    at: Instant,
    error: Error,
    /// The backoff that has followed the failure.
    backoff: Duration,
}

impl BackoffHistory {
    fn recent(&self) -> Vec<Arc<str>> {
        self.causes
            .iter()
            .map(|cause| format!("at {} ms: {}", cause.at.as_millis(), cause.error).into())
            .collect()
    }
}

/// A cap below this counts as short: see [`Backoffer::capped`].
const SHORT_CAP_MS: u64 = 500;
/// After this many short caps in a row, the raised cap has passed [`SHORT_CAP_MS`].
const SHORT_CAP_DOUBLINGS_MAX: u8 = 10;
/// The limit of the backoffs that are not charged to the budget, unless the budget is larger.
pub(super) const EXCLUDED_MS_MAX: u32 = 600_000;
/// The number of recent failures that an error lists.
const CAUSES_KEPT: usize = 3;
