//! Decides how a call continues after an attempt that did not commit. No I/O, no clock.

use std::time::Duration;

use super::queue::HOLD_MIN;
use super::schedule::Schedule;
use super::turns::{CallKind, Lane};
use crate::base::{Instant, Random};
use crate::plant;

/// Shorter than the time for which a write without a timeout waits for a lock.
const HOLD_MAX: Duration = Duration::from_secs(60);
/// The additional hold of a shared turn. If it is slow, the key's queue in TiKV is probably long,
/// and further writes must not be released into it.
const SHARED_GRACE: Duration = Duration::from_secs(5);

/// The losses in a row from which a blind write may be [starving](Retries::is_starving).
const BLIND_LOSSES_MAX: u32 = 4;
/// The time after its first loss from which a blind write is starving.
const BLIND_TIME_LOST_MAX: Duration = Duration::from_secs(2);
/// The limit of a blind write without a timeout. `transact` has none.
const BLIND_ATTEMPTS_MAX: u32 = 100;

/// The bounds of the time by which a backoff is scaled. A slower commit has probably waited for
/// something that the next one will not meet, such as a crashed client's lock.
const BASE_MIN: Duration = Duration::from_millis(1);
const BASE_MAX: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The losses of a racing call before its backoff grows. Short backoffs keep a key in use among few
/// clients, and long ones save the store's CPU time among many.
const CONSTANT_BACKOFFS: u32 = 3;

/// The way in which an attempt competes for its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Approach {
    /// It does not wait, and commits only if it gets the turn at once.
    First,
    /// It begins in its turn, without locks.
    Racing(Lane),
    /// It locks its keys in its turn.
    Locking(Lane),
    /// It ignores the queues, since a turn has exceeded its limit.
    Unordered,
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
    /// It has held its locks for too long, or so has the transaction that it waited for.
    Stalled,
    /// A read of a serializable attempt has changed.
    ReadChanged,
    /// Any other retryable error, such as a deadlock.
    Other,
}

/// The attempts that a call has made.
#[derive(Debug)]
pub(crate) struct Retries {
    pub(crate) kind: CallKind,
    pub(crate) schedule: Schedule,
    /// Whether its keys are in several regions. A lost attempt then leaves locks on some of them,
    /// which make others lose.
    pub(crate) spans_regions: bool,
    /// Whether it locks however young it is: after the change of a range, or so that its own limit
    /// applies to the wait for a lock.
    pub(crate) must_lock: bool,
    /// Whether it has lost a key or a turn to another call.
    is_contended: bool,
    /// Whether a blind write has given up its shared turn.
    has_stopped_sharing: bool,
    losses: u32,
    /// The number of the latest losses that were to a lock.
    locks_met: u32,
    /// The number of its losses in attempts that lock.
    locking_losses: u32,
    /// The time of its first loss in TiKV.
    first_loss: Option<Instant>,
    longest: Duration,
    has_run: bool,
}

impl Retries {
    pub(crate) fn new(kind: CallKind, since: Instant, deadline: Option<Instant>) -> Self {
        Retries {
            kind,
            schedule: Schedule::new(since, deadline),
            spans_regions: false,
            must_lock: false,
            is_contended: false,
            has_stopped_sharing: false,
            losses: 0,
            locks_met: 0,
            locking_losses: 0,
            first_loss: None,
            longest: Duration::ZERO,
            has_run: false,
        }
    }

    /// The approach of an attempt that would begin `now`. This is the rule for busy keys.
    pub(crate) fn approach(&self, now: Instant) -> Approach {
        // Locks that would expire, or outlast the deadline, block others in vain.
        let can_lock = self.kind != CallKind::SelfLocking
            && self.schedule.run < HOLD_MAX
            && !self.schedule.is_late(now);
        match self.lane() {
            _ if !self.is_contended && !self.must_lock => Approach::First,
            lane if !can_lock => Approach::Racing(lane),
            _ if self.must_lock || self.has_stopped_sharing => {
                Approach::Locking(Lane::LockRequest(self.kind))
            }
            Lane::Shared => Approach::Racing(Lane::Shared),
            _ if now >= self.schedule.old_from() => Approach::Locking(Lane::LockRequest(self.kind)),
            lane if self.spans_regions => Approach::Locking(lane),
            lane => Approach::Racing(lane),
        }
    }

    /// The next time at which the call's approach or rank may change, or else its deadline.
    pub(crate) fn next_change(&self, now: Instant) -> Option<Instant> {
        let times = [Some(self.schedule.old_from()), self.schedule.late_from()];
        times
            .into_iter()
            .flatten()
            .filter(|at| now < *at)
            .min()
            .or(self.schedule.deadline)
    }

    /// The lane of its attempts without locks.
    pub(crate) fn lane(&self) -> Lane {
        match self.kind == CallKind::Blind && !self.spans_regions {
            true => Lane::Shared,
            false => Lane::Exclusive,
        }
    }

    /// Notes that an attempt was ready to commit after this time. The shortest one counts, since
    /// the others may have waited for locks.
    pub(crate) fn note_run(&mut self, took: Duration) {
        if !std::mem::replace(&mut self.has_run, true) || took < self.schedule.run {
            self.schedule.run = took;
        }
        self.longest = self.longest.max(took);
    }

    /// Counts an attempt that has lasted `took`, and did not commit.
    pub(crate) fn note_loss(
        &mut self,
        last: Approach,
        loss: LossReason,
        took: Duration,
        now: Instant,
    ) {
        self.longest = self.longest.max(took);
        if matches!(last, Approach::Locking(_)) {
            self.locking_losses = self.locking_losses.saturating_add(1);
        }
        if loss != LossReason::Yielded {
            self.first_loss.get_or_insert(now);
        }
        self.is_contended |= !matches!(loss, LossReason::ReadChanged | LossReason::Other);
        self.losses = self
            .losses
            .saturating_add((loss != LossReason::Yielded).into());
        self.locks_met = match loss {
            LossReason::Locked => self.locks_met.saturating_add(1),
            _ => 0,
        };
        self.has_stopped_sharing |= self.lane() == Lane::Shared && self.is_starving(now);
    }

    /// Whether a blind write needs a lock. Age alone does not show that: these writes pass through
    /// TiKV fastest without locks, and after a conflict a retry soon succeeds. But they never get a
    /// key for which others wait in TiKV.
    fn is_starving(&self, now: Instant) -> bool {
        let has_used = |share| now >= self.schedule.since + self.schedule.timeout() / share;
        self.locks_met >= BLIND_LOSSES_MAX
            || self.locks_met > 0 && has_used(10)
            || self.losses >= BLIND_LOSSES_MAX && has_used(2)
            || self
                .first_loss
                .is_some_and(|at| now >= at + BLIND_TIME_LOST_MAX)
            || self.losses >= BLIND_ATTEMPTS_MAX / 10 * 9
    }

    /// The longest time for which the call's turn or its locks make others wait. An attempt that
    /// takes longer is probably waiting for something that the others do not need.
    pub(crate) fn hold(&self, lane: Lane) -> Duration {
        let hold = (self.longest.min(HOLD_MAX) * 2 + HOLD_MIN).min(HOLD_MAX);
        match lane {
            Lane::Exclusive => hold,
            Lane::Shared => hold + SHARED_GRACE,
            Lane::LockRequest(_) => HOLD_MIN,
        }
    }

    /// Whether a call without a timeout fails with its last conflict.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.kind == CallKind::Blind
            && self.schedule.deadline.is_none()
            && self.losses >= BLIND_ATTEMPTS_MAX
    }

    /// The backoff after the `last` attempt. It is scaled by the time that its commit `took`, or
    /// the whole attempt if it had none.
    pub(crate) fn backoff(
        &self,
        last: Approach,
        loss: LossReason,
        took: Duration,
        now: Instant,
        random: &Random,
    ) -> Duration {
        let Some(window) = self.window(last, loss, took, now) else {
            return Duration::ZERO;
        };
        let jitter = random.below(window.as_micros() as u64 * 9 / 10);
        let backoff = window / 10 + Duration::from_micros(jitter);
        match self.schedule.old_from() {
            old if now < old && matches!(self.approach(now), Approach::Racing(_)) => {
                backoff.min(old.since(now))
            }
            _ => backoff,
        }
    }

    /// Whether the call has lost more than once although it locks. The wait in TiKV then replaces no
    /// backoff, since there may be none: the call's own limit may be zero, and TiKV does not wait
    /// for the last millisecond of a limit.
    fn has_locked_in_vain(&self) -> bool {
        plant!(LockAgainAtOnce => false);
        self.locking_losses > 1
    }

    /// The longest backoff; `None` if the next attempt waits in a queue instead.
    fn window(
        &self,
        last: Approach,
        loss: LossReason,
        took: Duration,
        now: Instant,
    ) -> Option<Duration> {
        use Approach::{Locking, Racing};
        let base = took.clamp(BASE_MIN, BASE_MAX);
        let growing = |constant| {
            base.saturating_mul(3_u32.saturating_pow(self.losses.saturating_sub(constant)))
        };
        // A growing window starves the call that has failed most often, unless locks end its
        // losses. So this one grows only after more losses than a few clients cause.
        let slowly_growing =
            base.min(BASE_MAX / 5) * (1 << (self.losses.saturating_sub(7) / 2).min(6));
        let window = match (loss, last, self.approach(now)) {
            (LossReason::Locked | LossReason::Stalled, Locking(_), _)
                if self.has_locked_in_vain() =>
            {
                slowly_growing
            }
            (LossReason::Yielded | LossReason::Stalled, ..) => return None,
            (LossReason::Other, ..) | (LossReason::Conflict, Locking(_), _) => slowly_growing,
            (LossReason::ReadChanged, Locking(_), _) => growing(CONSTANT_BACKOFFS),
            (_, _, Locking(_)) => return None,
            // No queue limits the number of these attempts, and their locks block each other.
            (LossReason::ReadChanged, ..) => growing(0),
            _ if self.kind == CallKind::SelfLocking => slowly_growing,
            (_, _, Racing(Lane::Shared)) if !self.has_stopped_sharing => {
                base * self.losses.min(BLIND_LOSSES_MAX)
            }
            _ => growing(CONSTANT_BACKOFFS),
        };
        let left = self
            .schedule
            .deadline
            .map_or(Duration::MAX, |at| at.since(now));
        // A run that does not fit has probably waited for a lock, and the next one will be shorter.
        let spare = left.checked_sub(self.schedule.run).unwrap_or(left);
        Some(window.min(BACKOFF_MAX).min(spare / 2).max(BASE_MIN))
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
        let mut retries = Retries::new(kind, Instant::ZERO, deadline);
        (retries.spans_regions, retries.must_lock) =
            (call.contains("wide"), call.contains("range"));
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
        let [locks, put_locks] =
            [CallKind::Optimistic, CallKind::Blind].map(|it| Locking(LockRequest(it)));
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
            let (now, ms) = (Instant::ZERO, Duration::from_millis);
            let window = after(call, &vec![loss; count], now).window(First, loss, ms(took_ms), now);
            assert_eq!(
                window,
                expected_ms.map(ms),
                "{call}, {count} times {loss:?}"
            );
        }
    }

    #[test]
    fn only_the_first_loss_of_an_attempt_that_locks_has_no_backoff() {
        let (now, took, last) = (Instant::ZERO, Duration::ZERO, Locking(Exclusive));
        for loss in [Locked, Stalled] {
            let mut retries = after("wide transact", &[Locked; 3], now);
            for expected in [None, Some(BASE_MIN), Some(BASE_MIN)] {
                retries.note_loss(last, loss, took, now);
                assert_eq!(retries.window(last, loss, took, now), expected, "{loss:?}");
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
