//! The rule for busy keys: decides from a call's losses whether its next attempt locks, and the
//! backoff before it. No I/O, no clock.

use std::time::Duration;

use super::schedule::Schedule;
use super::tuning::{
    BACKOFF_BASE_MAX, BACKOFF_BASE_MIN, BACKOFF_GROWTH, BACKOFF_MAX, BLIND_ATTEMPTS_MAX,
    BLIND_BACKOFF_FACTOR_MAX, BLIND_CONFLICTS_DIVISOR, BLIND_LOCKED_DIVISOR,
    BLIND_LOCKING_ATTEMPTS, BLIND_STARVING_LOSSES, BLIND_TIME_LOST_MAX, CONSTANT_BACKOFFS,
    HOLD_MAX, HOLD_MIN, SHARED_GRACE, SLOW_BASE_MAX, SLOW_CONSTANT_BACKOFFS, SLOW_DOUBLINGS_MAX,
};
use super::turns::{CallKind, Lane};
use crate::base::{Instant, Random};
use crate::plant;

/// The way in which an attempt competes for its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Approach {
    /// Like the first attempt, it does not wait, and commits only if it gets the turn at once.
    First,
    /// It begins in its turn, without locks.
    Racing(Lane),
    /// It locks its keys in its turn.
    Locking(Lane),
    /// It ignores the queues after a stall.
    Unordered,
}

impl Approach {
    pub(super) fn takes_locks(self) -> bool {
        matches!(self, Approach::Locking(_))
    }
}

/// The reason for another attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LossReason {
    /// Another call had the turn, so no commit was sent.
    Yielded,
    /// Another transaction has written one of its keys.
    Conflict,
    /// Another transaction has locked one of its keys.
    Locked,
    /// The call, or the transaction that it waited for, has held its locks for too long.
    Stalled,
    /// A read of a serializable attempt has changed.
    ReadChanged,
    /// Any other retryable error, such as a deadlock.
    Other,
}

/// The extent of the keys for which a call competes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyScope {
    /// They are in one region.
    Region,
    /// They are in several regions. A lost attempt then leaves locks on some of them, which make
    /// others lose.
    Regions,
    /// One key stands for a range that a serializable call scans and writes.
    Range,
}

/// The contention that a call has met. It only rises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ContentionLevel {
    /// The call has lost no key and no turn to another call.
    None,
    /// The call has lost a key or a turn, and waits for its turn from now on.
    Contended,
    /// The call is a blind write that keeps losing, and has given up its shared turn to lock.
    Starving,
}

/// The bounds of a random backoff. The default is no backoff.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BackoffWindow {
    /// The backoff is between a tenth of this and all of it.
    length: Duration,
    /// It ends after this time at the latest.
    limit: Duration,
}

impl BackoffWindow {
    pub(crate) fn draw(self, random: &Random) -> Duration {
        if self.length.is_zero() {
            return Duration::ZERO;
        }
        let jitter = random.below(self.length.as_micros() as u64 * 9 / 10);
        (self.length / 10 + Duration::from_micros(jitter)).min(self.limit)
    }
}

/// The growth of a backoff with the losses of its call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BackoffCurve {
    /// Grows by its base with each loss, up to a small multiple.
    Linear,
    /// Is constant for many losses, and then doubles with every second one.
    Slow,
    /// Is constant for a few losses, and then grows exponentially.
    DelayedExponential,
    /// Grows exponentially from the first loss on.
    Exponential,
}

impl BackoffCurve {
    /// The longest backoff after this number of losses.
    fn length(self, base: Duration, losses: u32) -> Duration {
        let exponential = |exponent| base.saturating_mul(BACKOFF_GROWTH.saturating_pow(exponent));
        match self {
            Self::Linear => base * losses.min(BLIND_BACKOFF_FACTOR_MAX),
            Self::Slow => {
                let doublings = losses.saturating_sub(SLOW_CONSTANT_BACKOFFS) / 2;
                base.min(SLOW_BASE_MAX) * (1 << doublings.min(SLOW_DOUBLINGS_MAX))
            }
            Self::DelayedExponential => exponential(losses.saturating_sub(CONSTANT_BACKOFFS)),
            Self::Exponential => exponential(losses),
        }
    }
}

/// The attempts that a call has made.
#[derive(Debug)]
pub(crate) struct Retries {
    kind: CallKind,
    schedule: Schedule,
    scope: KeyScope,
    /// Whether the call takes locks even before it is old.
    must_lock: bool,
    contention: ContentionLevel,
    /// The number of its losses in TiKV.
    losses: u32,
    /// The number of consecutive losses to a lock. Any other loss resets it.
    locks_met: u32,
    /// The number of its losses in attempts that lock.
    locking_losses: u32,
    /// The time of its first loss in TiKV.
    first_loss: Option<Instant>,
    longest_attempt: Duration,
}

impl Retries {
    pub(super) fn new(kind: CallKind, schedule: Schedule) -> Self {
        Retries {
            kind,
            schedule,
            scope: KeyScope::Region,
            must_lock: false,
            contention: ContentionLevel::None,
            losses: 0,
            locks_met: 0,
            locking_losses: 0,
            first_loss: None,
            longest_attempt: Duration::ZERO,
        }
    }

    pub(crate) fn kind(&self) -> CallKind {
        self.kind
    }

    pub(crate) fn schedule(&self) -> &Schedule {
        &self.schedule
    }

    pub(super) fn scope(&self) -> KeyScope {
        self.scope
    }

    pub(super) fn follow_group(&mut self, kind: CallKind, schedule: Schedule) {
        self.kind = kind;
        self.schedule = schedule.with_run_of(&self.schedule);
    }

    pub(super) fn set_scope(&mut self, scope: KeyScope, must_lock: bool) {
        self.scope = scope;
        self.must_lock = must_lock;
    }

    /// The approach of an attempt that would begin `now`. This is the rule for busy keys.
    pub(super) fn approach(&self, now: Instant) -> Approach {
        let lane = self.lane();
        let lock_request = Approach::Locking(Lane::LockRequest(self.kind));
        // Locks that would expire, or outlast the deadline, block others in vain.
        let can_lock = self.kind != CallKind::SelfLocking
            && self.schedule.run() < HOLD_MAX
            && !self.schedule.is_late(now);
        if self.contention == ContentionLevel::None && !self.must_lock {
            Approach::First
        } else if !can_lock {
            Approach::Racing(lane)
        } else if self.must_lock || self.contention == ContentionLevel::Starving {
            lock_request
        } else if lane == Lane::Shared {
            Approach::Racing(lane)
        } else if now >= self.schedule.old_from() {
            lock_request
        } else if self.scope == KeyScope::Regions {
            Approach::Locking(lane)
        } else {
            Approach::Racing(lane)
        }
    }

    /// The lane of its attempts without locks.
    fn lane(&self) -> Lane {
        self.kind.lane(self.scope == KeyScope::Regions)
    }

    /// Notes that an attempt was ready to commit after this time.
    pub(super) fn note_run(&mut self, took: Duration) {
        self.schedule.note_run(took);
        self.longest_attempt = self.longest_attempt.max(took);
    }

    /// Counts an attempt that has lasted `took`, and did not commit.
    pub(super) fn note_loss(
        &mut self,
        last: Approach,
        loss: LossReason,
        took: Duration,
        now: Instant,
    ) {
        self.longest_attempt = self.longest_attempt.max(took);
        if last.takes_locks() {
            self.locking_losses = self.locking_losses.saturating_add(1);
        }
        if loss != LossReason::Yielded {
            self.first_loss.get_or_insert(now);
            self.losses = self.losses.saturating_add(1);
        }
        self.locks_met = match loss {
            LossReason::Locked => self.locks_met.saturating_add(1),
            _ => 0,
        };
        if !matches!(loss, LossReason::ReadChanged | LossReason::Other) {
            self.contention = self.contention.max(ContentionLevel::Contended);
        }
        if self.contention == ContentionLevel::Contended && self.is_starving(now) {
            self.contention = ContentionLevel::Starving;
        }
    }

    /// Whether a blind write needs a lock. Its age alone does not decide this: blind writes are
    /// fastest without locks, and after a conflict a retry soon succeeds. But a write without a
    /// lock never gets a key for which other transactions wait in TiKV.
    fn is_starving(&self, now: Instant) -> bool {
        if self.lane() != Lane::Shared {
            return false;
        }
        let has_used = |divisor| now >= self.schedule.since + self.schedule.timeout() / divisor;
        let has_lost_for_long = |first_loss| now >= first_loss + BLIND_TIME_LOST_MAX;
        let loses_to_locks = self.locks_met >= BLIND_STARVING_LOSSES
            || (self.locks_met > 0 && has_used(BLIND_LOCKED_DIVISOR));
        let keeps_losing = (self.losses >= BLIND_STARVING_LOSSES
            && has_used(BLIND_CONFLICTS_DIVISOR))
            || self.first_loss.is_some_and(has_lost_for_long);
        let has_few_attempts_left = self.losses >= BLIND_ATTEMPTS_MAX - BLIND_LOCKING_ATTEMPTS;
        loses_to_locks || keeps_losing || has_few_attempts_left
    }

    /// The longest time for which the call's turn or its locks make others wait. An attempt that
    /// takes longer is probably waiting for something that the others do not need.
    pub(crate) fn hold(&self, lane: Lane) -> Duration {
        let hold = (self.longest_attempt.min(HOLD_MAX) * 2 + HOLD_MIN).min(HOLD_MAX);
        match lane {
            Lane::Exclusive => hold,
            Lane::Shared => hold + SHARED_GRACE,
            Lane::LockRequest(_) => HOLD_MIN,
        }
    }

    /// Whether a call without a timeout fails with its last conflict.
    pub(super) fn is_exhausted(&self) -> bool {
        self.kind == CallKind::Blind
            && self.schedule.deadline.is_none()
            && self.losses >= BLIND_ATTEMPTS_MAX
    }

    /// The backoff after the `last` attempt. It is scaled by the time that its commit `took`, or
    /// the whole attempt if it had none.
    pub(super) fn backoff(
        &self,
        last: Approach,
        loss: LossReason,
        took: Duration,
        now: Instant,
    ) -> BackoffWindow {
        let Some(length) = self.backoff_length(last, loss, took, now) else {
            return BackoffWindow::default();
        };
        // A racing call does not sleep past the time from which it would lock.
        let old_from = self.schedule.old_from();
        let limit = match self.approach(now) {
            Approach::Racing(_) if now < old_from => old_from.since(now),
            _ => length,
        };
        BackoffWindow { length, limit }
    }

    /// The longest backoff; `None` if the next attempt waits in a queue instead.
    fn backoff_length(
        &self,
        last: Approach,
        loss: LossReason,
        took: Duration,
        now: Instant,
    ) -> Option<Duration> {
        let next = self.approach(now);
        let curve = if last.takes_locks() {
            self.curve_after_locks(loss, next)?
        } else {
            self.curve_before(next, loss)?
        };
        let base = took.clamp(BACKOFF_BASE_MIN, BACKOFF_BASE_MAX);
        let length = curve.length(base, self.losses).min(BACKOFF_MAX);

        // The backoff takes at most half of the time that the next run does not need. A run that
        // does not fit has probably waited for a lock, and the next one will be shorter.
        let time_left = self.schedule.time_left(now);
        let spare = time_left
            .checked_sub(self.schedule.run())
            .unwrap_or(time_left);
        Some(length.min(spare / 2).max(BACKOFF_BASE_MIN))
    }

    /// The curve after the loss of an attempt that locks; `None` for no backoff.
    fn curve_after_locks(&self, loss: LossReason, next: Approach) -> Option<BackoffCurve> {
        let has_lost_twice = plant!(LockAgainAtOnce => false, else self.locking_losses > 1);
        match loss {
            // After repeated losses, a wait in TiKV no longer replaces the backoff, since there may
            // be no such wait: the call's lock timeout may be zero, and TiKV does not wait for the
            // last millisecond of a timeout.
            LossReason::Locked | LossReason::Stalled if has_lost_twice => Some(BackoffCurve::Slow),
            // Locks have not ended the losses, so a steep curve would starve the call.
            LossReason::Conflict => Some(BackoffCurve::Slow),
            // The locks do not protect this read, so the call still races with its writers.
            LossReason::ReadChanged => Some(BackoffCurve::DelayedExponential),
            // For any other loss, the locks make no difference.
            _ => self.curve_before(next, loss),
        }
    }

    /// The usual curve before the `next` attempt; `None` for no backoff.
    fn curve_before(&self, next: Approach, loss: LossReason) -> Option<BackoffCurve> {
        use LossReason::{Conflict, Locked, Other, ReadChanged, Stalled, Yielded};
        match loss {
            // No commit was sent, and the next attempt waits for its turn.
            Yielded => None,
            // The stall has already delayed the call.
            Stalled => None,
            // Locks do not end such losses, so a steep curve would starve the call.
            Other => Some(BackoffCurve::Slow),
            // The wait for the locks in TiKV replaces the backoff.
            Conflict | Locked | ReadChanged if next.takes_locks() => None,
            // No queue limits the number of these attempts, and their prewrites block each other.
            ReadChanged => Some(BackoffCurve::Exponential),
            // The call competes for the same key again.
            Conflict | Locked => Some(self.racing_curve(next)),
        }
    }

    /// The curve of a call that has lost a key, and does not lock it before the `next` attempt.
    fn racing_curve(&self, next: Approach) -> BackoffCurve {
        let shares_turn = next == Approach::Racing(Lane::Shared);
        if self.kind == CallKind::SelfLocking {
            // The call has no further locks to resort to, so a steep curve would starve it.
            BackoffCurve::Slow
        } else if shares_turn && self.contention != ContentionLevel::Starving {
            // A blind write soon succeeds, and holds a share of the turn during its backoff.
            BackoffCurve::Linear
        } else {
            // Short backoffs keep the key in use among few clients, and long ones save the store's
            // CPU time among many.
            BackoffCurve::DelayedExponential
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Approach::{First, Locking, Racing};
    use super::Lane::{Exclusive, LockRequest, Shared};
    use super::LossReason::{Conflict, Locked, Other, ReadChanged, Stalled, Yielded};
    use super::*;

    /// A call that began at time zero. If it is `limited`, its timeout is 400 ms.
    fn after(call: &str, losses: &[LossReason], now: Instant) -> Retries {
        let kind = match call {
            _ if call.contains("put") => CallKind::Blind,
            _ if call.contains("pessimistic") => CallKind::SelfLocking,
            _ => CallKind::Optimistic,
        };
        let deadline = call.contains("limited").then(|| Instant::from_millis(400));
        let mut retries = Retries::new(kind, Schedule::new(Instant::ZERO, deadline));
        if call.contains("wide") {
            retries.set_scope(KeyScope::Regions, false);
        } else if call.contains("range") {
            retries.set_scope(KeyScope::Range, true);
        }
        retries.note_run(HOLD_MAX * u32::from(call.contains("endless")));
        if call.contains("slow") {
            retries.note_loss(First, Conflict, Duration::ZERO, Instant::ZERO);
        }
        for loss in losses {
            retries.note_loss(First, *loss, Duration::ZERO, now);
        }
        retries
    }

    #[test]
    fn a_call_locks_only_as_a_last_resort() {
        let locks = Locking(LockRequest(CallKind::Optimistic));
        let put_locks = Locking(LockRequest(CallKind::Blind));
        for (call, losses, now_ms, expected) in [
            ("transact", &[][..], 5_000, First),
            ("transact", &[ReadChanged, Other], 5_000, First),
            ("transact", &[Locked; 20], 999, Racing(Exclusive)),
            ("transact", &[Yielded], 1_000, locks),
            ("limited transact", &[Conflict], 99, Racing(Exclusive)),
            ("limited transact", &[Conflict], 100, locks),
            ("limited transact", &[Conflict], 300, Racing(Exclusive)),
            ("wide transact", &[Conflict], 1, Locking(Exclusive)),
            ("wide transact", &[Conflict], 1_000, locks),
            ("transact on a range", &[ReadChanged], 1, locks),
            ("endless transact", &[Conflict], 60_000, Racing(Exclusive)),
            ("pessimistic", &[Conflict], 5_000, Racing(Exclusive)),
            ("put", &[Conflict; 89], 5_000, Racing(Shared)),
            ("put", &[Conflict; 90], 1, put_locks),
            (
                "put",
                &[Locked, Locked, Locked, Conflict, Locked],
                1,
                Racing(Shared),
            ),
            ("put", &[Locked; 4], 1, put_locks),
            ("slow put", &[Conflict], 1_999, Racing(Shared)),
            ("slow put", &[Conflict], 2_000, put_locks),
            ("limited put", &[Locked], 39, Racing(Shared)),
            ("limited put", &[Locked], 40, put_locks),
            ("limited put", &[Conflict; 4], 199, Racing(Shared)),
            ("limited put", &[Conflict; 4], 200, put_locks),
            ("wide put", &[Conflict], 1, Locking(Exclusive)),
        ] {
            let now = Instant::from_millis(now_ms);
            assert_eq!(
                after(call, losses, now).approach(now),
                expected,
                "{call}, {losses:?}, {now_ms} ms"
            );
        }
    }

    #[test]
    fn the_backoff_grows_within_the_time_left() {
        for (call, loss, count, took_ms, expected_ms) in [
            ("transact", Yielded, 1, 4, None),
            ("transact", Conflict, 3, 4, Some(4)),
            ("transact", Conflict, 5, 4, Some(36)),
            ("transact", Locked, 1, 0, Some(1)),
            ("wide transact", Conflict, 1, 4, None),
            ("put", Conflict, 1, 4, Some(4)),
            ("put", Conflict, 50, 4, Some(16)),
            ("transact", ReadChanged, 1, 3_000, Some(300)),
            ("transact", ReadChanged, 99, 4, Some(10_000)),
            ("limited transact", ReadChanged, 99, 3_000, Some(200)),
            ("pessimistic", Other, 8, 3, Some(3)),
            ("pessimistic", Other, 9, 3, Some(6)),
            ("pessimistic", Other, 99, 900, Some(1_280)),
        ] {
            let now = Instant::ZERO;
            let ms = Duration::from_millis;
            let window =
                after(call, &vec![loss; count], now).backoff_length(First, loss, ms(took_ms), now);
            assert_eq!(
                window,
                expected_ms.map(ms),
                "{call}, {count} times {loss:?}"
            );
        }
    }

    #[test]
    fn a_racing_call_backs_off_at_random_but_not_past_the_time_at_which_it_is_old() {
        let random = Random::new(7);
        let ms = Duration::from_millis;
        for (now_ms, expected) in [(0, ms(10)..ms(100)), (995, ms(5)..ms(6))] {
            let now = Instant::from_millis(now_ms);
            let window = after("transact", &[Conflict], now).backoff(First, Conflict, ms(100), now);
            assert!(
                (0..100).all(|_| expected.contains(&window.draw(&random))),
                "{now_ms} ms"
            );
        }
    }

    #[test]
    fn only_the_first_loss_of_an_attempt_that_locks_has_no_backoff() {
        let now = Instant::ZERO;
        let took = Duration::ZERO;
        let last = Locking(Exclusive);
        for loss in [Locked, Stalled] {
            let mut retries = after("wide transact", &[Locked; 3], now);
            for expected in [None, Some(BACKOFF_BASE_MIN), Some(BACKOFF_BASE_MIN)] {
                retries.note_loss(last, loss, took, now);
                assert_eq!(
                    retries.backoff_length(last, loss, took, now),
                    expected,
                    "{loss:?}"
                );
            }
        }
    }

    #[test]
    fn only_a_blind_write_without_a_timeout_has_a_limit() {
        for (call, count, expected) in [
            ("put", 99, false),
            ("put", 100, true),
            ("limited put", 100, false),
            ("transact", 100, false),
        ] {
            assert_eq!(
                after(call, &vec![Conflict; count], Instant::ZERO).is_exhausted(),
                expected
            );
        }
    }

    #[test]
    fn the_hold_follows_the_longest_attempt() {
        let mut retries = after("transact", &[], Instant::ZERO);
        for (took_ms, hold_ms) in [(0, 500), (1_500, 3_500), (10, 3_500), (u64::MAX, 60_000)] {
            retries.note_run(Duration::from_millis(took_ms));
            assert_eq!(retries.hold(Exclusive).as_millis(), hold_ms);
        }
    }
}
