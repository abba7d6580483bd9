//! How long to wait before trying again, and when to give up.
//!
//! A [`Backoffer`] belongs to one call. For each failure, [`Backoffer::next`] returns a pause or, once
//! the budget is used up or the caller's deadline has passed, the error for the caller. It decides and
//! does not wait: `Call::back_off` does. (client-go: `retry.Backoffer`)

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;

use crate::base::error::{DeadlineExceeded, Error, Locked, Result, TransportError, Unavailable};
use crate::base::planted_bug::{Bug, planted};
use crate::base::random::Random;
use crate::base::time::Instant;
use crate::base::wait_reason::{BackoffKind, Why};

/// How long the operations may wait in all, in milliseconds, before weights.
pub(crate) mod budget {
    /// One prewrite of all regions, and the commit of the primary.
    pub(crate) const PREWRITE_MS: u32 = 40_000;
    /// See [`PREWRITE_MS`].
    pub(crate) const COMMIT_PRIMARY_MS: u32 = 40_000;
    /// The commit of the secondaries, which nobody waits for.
    pub(crate) const COMMIT_SECONDARIES_MS: u32 = 41_000;
    pub(crate) const CLEANUP_MS: u32 = 20_000;
    /// One call that locks keys. TiKV's waits for locks do not count.
    pub(crate) const PESSIMISTIC_LOCK_MS: u32 = 20_000;
    pub(crate) const HEARTBEAT_MS: u32 = 20_000;
    /// A get, a batch get, one step of a scan.
    pub(crate) const READ_MS: u32 = 20_000;
    pub(crate) const TSO_MS: u32 = 15_000;
    pub(crate) const ASYNC_RESOLVE_MS: u32 = 40_000;
    /// For one page of locks.
    pub(crate) const GC_RESOLVE_MS: u32 = 100_000;
    /// One look-up of a region by a task over a range.
    pub(crate) const LOCATE_MS: u32 = 20_000;
    pub(crate) const RAW_MS: u32 = 20_000;
}

/// The budgets and pauses of one operation. (client-go: `retry.Backoffer`)
#[derive(Debug)]
pub(crate) struct Backoffer {
    /// 0 for no limit.
    budget_ms: u32,
    excluded_ms_max: u32,
    deadline: Option<Instant>,
    /// Pauses of each kind that ran to their end.
    completed: [u8; BackoffKind::COUNT],
    /// How many limits in a row were below [`SHORT_CAP_MS`].
    short_caps: u8,
    /// How many requests were sent.
    attempts: u32,
    /// Nothing is allocated before the first failure.
    history: Option<Box<BackoffHistory>>,
}

impl Backoffer {
    /// May wait `budget_ms` times `weight` in all (`0`: for ever).
    pub(crate) fn new(budget_ms: u32, weight: NonZeroU32) -> Self {
        Backoffer {
            budget_ms: budget_ms.saturating_mul(weight.get()),
            excluded_ms_max: EXCLUDED_MS_MAX,
            deadline: None,
            completed: [0; BackoffKind::COUNT],
            short_caps: 0,
            attempts: 0,
            history: None,
        }
    }

    /// Gives up at the caller's deadline, budget or not.
    pub(crate) fn with_deadline(mut self, deadline: Option<Instant>) -> Self {
        self.deadline = deadline;
        self
    }

    /// The caller's deadline.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// When to give up one request that may take `timeout`: no later than the caller does.
    pub(crate) fn request_deadline(&self, now: Instant, timeout: Duration) -> Instant {
        let deadline = self
            .deadline
            .filter(|_| !planted(Bug::AttemptsOutliveCalls));
        (now + timeout).min(deadline.unwrap_or(Instant::FAR_FUTURE))
    }

    /// Whether there is still time to ask for something, after `last` went wrong.
    ///
    /// # Errors
    ///
    /// The deadline has passed.
    pub(crate) fn check(&self, now: Instant, last: Option<&Error>) -> Result<()> {
        match self.is_past_deadline(now) {
            false => Ok(()),
            true => Err(self.deadline_exceeded(Why::Response, last.cloned())),
        }
    }

    /// How long to wait because of `cause`, at most `cap` (which grows with each pause) and not past
    /// the deadline. The pause counts once [`slept`](Backoffer::slept) says that it is over.
    ///
    /// # Errors
    ///
    /// The budget is used up, or the deadline has passed.
    pub(crate) fn next(
        &mut self,
        kind: BackoffKind,
        cause: Error,
        cap: Option<Duration>,
        now: Instant,
        random: &Random,
    ) -> Result<Duration> {
        if planted(Bug::NeverBackOff) {
            return Ok(Duration::from_micros(50));
        }
        if matches!(cause, Error::ClusterIdMismatch { .. }) {
            return Err(cause);
        }
        if self.is_past_deadline(now) {
            return Err(self.deadline_exceeded(Why::Backoff(kind), Some(cause)));
        }
        if self.is_exhausted(kind) {
            return Err(self.exhausted(kind, cause));
        }
        self.history.get_or_insert_default().remember(cause, now);
        let mut pause = Duration::from_millis(self.draw_ms(kind, random));
        if let Some(cap) = cap {
            pause = self.capped(pause, cap);
        }
        if let Some(deadline) = self.deadline {
            pause = pause.min(deadline - now);
        }
        Ok(pause)
    }

    /// Limits a pause to `cap`, the remaining TTL of a lock by PD's clock. After a jump, PD's clock can stand
    /// still, and the remaining TTL with it. So after several short limits in a row, the pause grows.
    fn capped(&mut self, pause: Duration, cap: Duration) -> Duration {
        let is_short = cap < Duration::from_millis(SHORT_CAP_MS);
        let least_ms = (1_u64 << self.short_caps.min(10)) / 2;
        self.short_caps = match is_short {
            true => self.short_caps.saturating_add(1),
            false => 0,
        };
        match is_short {
            true => pause.min(cap.max(Duration::from_millis(least_ms))),
            false => pause.min(cap),
        }
    }

    /// Records a failure that no pause of this backoffer follows.
    pub(crate) fn remember(&mut self, cause: Error, now: Instant) {
        self.history.get_or_insert_default().remember(cause, now);
    }

    /// A pause that [`next`](Backoffer::next) granted ran to its end.
    pub(crate) fn slept(&mut self, kind: BackoffKind, pause: Duration) {
        let completed = &mut self.completed[kind as usize];
        *completed = completed.saturating_add(1);
        let history = self.history.get_or_insert_default();
        history.total += pause;
        if is_excluded(kind) {
            history.excluded += pause;
        }
        history.kinds[kind as usize] += pause;
    }

    /// A backoffer for a part of the same work. It inherits the time waited so far, and its pauses
    /// go on growing. (client-go: `Backoffer.Fork`, whose pauses begin at their base again)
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

    /// How long was waited, for whatever reason.
    pub(crate) fn waited(&self) -> Duration {
        self.history.as_ref().map_or(Duration::ZERO, |h| h.total)
    }

    /// Counts a request that is about to be sent.
    pub(crate) fn count_attempt(&mut self) {
        self.attempts = self.attempts.saturating_add(1);
    }

    /// How often something was tried.
    pub(crate) fn attempts(&self) -> u32 {
        self.attempts.max(self.failures())
    }

    /// How often something went wrong.
    pub(crate) fn failures(&self) -> u32 {
        self.history.as_ref().map_or(0, |h| h.failures)
    }

    pub(crate) fn is_past_deadline(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| now >= deadline)
    }

    /// Tested before a pause, so the last one may overshoot the budget.
    pub(crate) fn is_exhausted(&self, kind: BackoffKind) -> bool {
        let Some(history) = self.history.as_ref().filter(|_| self.budget_ms > 0) else {
            return false;
        };
        let budget = Duration::from_millis(self.budget_ms.into());
        let excluded_max = Duration::from_millis(self.excluded_ms_max.into()).max(budget);
        history.total - history.excluded >= budget
            || is_excluded(kind) && history.excluded >= excluded_max
    }

    fn draw_ms(&self, kind: BackoffKind, random: &Random) -> u64 {
        let Spec {
            base_ms,
            cap_ms,
            jitter,
        } = spec(kind);

        let doublings = u32::from(self.completed[kind as usize]).min(31);
        let ms = (u64::from(base_ms) << doublings).min(u64::from(cap_ms));
        match jitter {
            Jitter::None => ms,

            Jitter::Equal => ms / 2 + random.below(ms / 2),
        }
    }

    fn exhausted(&self, kind: BackoffKind, last: Error) -> Error {
        let history = self.history.as_deref();
        // The excluded kind is reported only if its own limit was reached.
        let budget = Duration::from_millis(self.budget_ms.into());
        let is_budget_used = history.is_some_and(|h| h.total - h.excluded >= budget);
        let dominant = BackoffKind::ALL
            .into_iter()
            .filter(|kind| is_budget_used && !is_excluded(*kind))
            .map(|kind| {
                (
                    history.map_or(Duration::ZERO, |h| h.kinds[kind as usize]),
                    kind,
                )
            })
            .filter(|(waited, _)| !waited.is_zero())
            .reduce(|most, other| if other.0 > most.0 { other } else { most })
            .map_or(kind, |(_, kind)| kind);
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

    /// The deadline passed while waiting for `waiting_for`, after `last` went wrong.
    pub(crate) fn deadline_exceeded(&self, waiting_for: Why, last: Option<Error>) -> Error {
        let earlier = self.last_cause();
        let last = last.filter(|last| !earlier.is_some_and(|it| was_cut_short(last, it)));
        let last = last.or_else(|| earlier.cloned());
        let exceeded = DeadlineExceeded::new(waiting_for, self.attempts(), last);
        Error::DeadlineExceeded(Box::new(exceeded))
    }

    pub(crate) fn last_cause(&self) -> Option<&Error> {
        let last = self.history.as_ref()?.causes.last()?;
        Some(&last.error)
    }
}

/// Whether the deadline passed while connecting to an address at which that has just failed. The `earlier` error says
/// why.
fn was_cut_short(last: &Error, earlier: &Error) -> bool {
    let (Error::Transport(last), Error::Transport(earlier)) = (last, earlier) else {
        return false;
    };
    matches!(
        (&last.error, &earlier.error),
        (
            TransportError::Deadline { address, sent: false },
            TransportError::Connect { address: failed, .. },
        ) if address == failed
    )
}

/// What has happened to an operation so far. A part has a copy.
#[derive(Clone, Debug, Default)]
struct BackoffHistory {
    total: Duration,
    excluded: Duration,
    failures: u32,
    /// The last ones, oldest first.
    causes: SmallVec<[Cause; CAUSES_KEPT]>,
    /// The last lock that was waited for.
    lock: Option<Box<Locked>>,
    kinds: [Duration; BackoffKind::COUNT],
}

#[derive(Clone, Debug)]
struct Cause {
    at: Instant,
    error: Error,
}

impl BackoffHistory {
    fn remember(&mut self, error: Error, at: Instant) {
        if let Error::Locked(lock) = &error {
            self.lock = Some(lock.clone());
        }
        if self.causes.len() == CAUSES_KEPT {
            self.causes.remove(0);
        }
        self.causes.push(Cause { at, error });
        self.failures = self.failures.saturating_add(1);
    }

    fn recent(&self) -> Vec<Arc<str>> {
        self.causes
            .iter()
            .map(|cause| format!("at {} ms: {}", cause.at.as_millis(), cause.error).into())
            .collect()
    }
}

/// The table's first pause of a kind, in milliseconds. Of several pauses that are due, the one
/// with the largest is taken.
pub(crate) const fn base_ms(kind: BackoffKind) -> u32 {
    spec(kind).base_ms
}

/// Whether pauses of this kind are not charged to the budget.
const fn is_excluded(kind: BackoffKind) -> bool {
    matches!(kind, BackoffKind::TikvServerBusy)
}

/// Whether the lock of another transaction is waited for.
const fn is_lock(kind: BackoffKind) -> bool {
    matches!(
        kind,
        BackoffKind::TxnLock | BackoffKind::TxnLockFast | BackoffKind::LockTaken
    )
}

struct Spec {
    base_ms: u32,
    cap_ms: u32,
    jitter: Jitter,
}

/// client-go knows "full" and "decorrelated" too, which no kind uses.
enum Jitter {
    None,
    /// Half is certain, the other half is drawn.
    Equal,
}

/// Pause n (from 0) of a kind is its base doubled n times, at most its cap, and jittered.
const fn spec(kind: BackoffKind) -> Spec {
    use Jitter::{Equal, None};
    let (base_ms, cap_ms, jitter) = match kind {
        BackoffKind::TikvRpc => (100, 2_000, Equal),
        BackoffKind::TiflashRpc => (100, 2_000, Equal),
        BackoffKind::TxnLock => (100, 3_000, Equal),
        BackoffKind::TxnLockFast => (10, 3_000, Equal),
        // It does not grow, or the call that has waited for longest would wait longer than all others.
        BackoffKind::LockTaken => (20, 20, Equal),
        BackoffKind::PdRpc => (500, 3_000, Equal),
        BackoffKind::RegionMiss => (2, 500, None),
        BackoffKind::RegionScheduling => (2, 500, None),
        BackoffKind::TikvServerBusy => (2_000, 10_000, Equal),
        BackoffKind::TiflashServerBusy => (2_000, 10_000, Equal),
        BackoffKind::TikvDiskFull => (500, 5_000, None),
        BackoffKind::RegionRecoveryInProgress => (100, 10_000, Equal),
        BackoffKind::StaleCommand => (2, 1_000, None),
        BackoffKind::MaxTsNotSynced => (2, 500, None),
        BackoffKind::CommitTsLag => (2, 500, None),
        BackoffKind::RegionNotInitialized => (2, 1_000, None),
        BackoffKind::IsWitness => (1_000, 10_000, Equal),
    };
    Spec {
        base_ms,
        cap_ms,
        jitter,
    }
}

const SHORT_CAP_MS: u64 = 500;
const EXCLUDED_MS_MAX: u32 = 600_000;
const CAUSES_KEPT: usize = 3;

#[cfg(test)]
mod tests;
