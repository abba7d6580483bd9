//! Decides how a call continues after an attempt that did not commit. No I/O, no clock.

use std::time::Duration;

use super::lock_plan::LockPlan;
use super::queue::{HOLD_MIN, Position};
use crate::base::Key;

/// Shorter than the time for which a write without a timeout waits for a lock.
const HOLD_MAX: Duration = Duration::from_secs(60);

/// After this many conflicts, every optimistic call locks its keys. A write that reads nothing does
/// so no sooner: it conflicts only if a later one overtakes it, so a retry nearly always succeeds.
const CONFLICTS_MAX: u32 = 3;
/// The limit of such a write if it has no timeout. `transact` has none.
const BLIND_ATTEMPTS_MAX: u32 = 100;

/// A call that loses to a lock after an attempt of this length does not try again without locks.
const SLOW_ATTEMPT: Duration = Duration::from_millis(100);

/// The longest attempt that lengthens a backoff.
const BACKOFF_BASE_MAX: Duration = Duration::from_millis(20);
/// The number of backoffs before the window grows.
const CONSTANT_BACKOFFS: u32 = 8;
/// The window doubles every second backoff, this many times.
const DOUBLINGS_MAX: u32 = 6;
/// The longest backoff window after a failed validation.
const GROWING_WINDOW_MAX: Duration = Duration::from_secs(10);

/// The way in which an attempt competes for its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Approach {
    /// It has not waited, and commits only if it gets the turn at once.
    First,
    /// It begins in its turn.
    InTurn,
    /// It begins in its turn, and first locks the keys of the last attempt.
    Locking,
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
    /// A read of a serializable attempt has changed. Neither a turn nor locks protect it.
    ReadChanged,
    /// Any other retryable error, such as a deadlock.
    Other,
}

/// The next attempt of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NextAttempt {
    pub(crate) approach: Approach,
    /// The window of a random backoff, after which the call starts at the end of the queue.
    pub(crate) backoff: Option<Duration>,
}

/// The attempts that a call has made.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    /// Whether the call writes without reading.
    pub(crate) is_blind: bool,
    /// Whether its transactions are optimistic. The others take their own locks.
    is_optimistic: bool,
    conflicts: u32,
    backoffs: u32,
    longest: Duration,
    /// The shortest time from the start of an attempt to that of its commit.
    shortest_run: Option<Duration>,
    /// Whether it is a write with a timeout, and its client's only one of the key. Such a write
    /// locks as soon as it meets a lock. If many did, they would no longer run together.
    pub(crate) is_urgent: bool,
    /// The attempts that have failed although they locked keys.
    failed_lockings: u32,
}

impl Retries {
    pub(crate) fn new(is_blind: bool, is_optimistic: bool) -> Self {
        Retries {
            is_blind,
            is_optimistic,
            ..Retries::default()
        }
    }

    /// Notes that an attempt has lasted at least this long.
    pub(crate) fn note_duration(&mut self, took: Duration) {
        self.longest = self.longest.max(took);
    }

    /// Notes that an attempt was ready to commit after this time.
    pub(crate) fn note_run(&mut self, took: Duration) {
        self.note_duration(took);
        self.shortest_run = Some(self.shortest_run.unwrap_or(took).min(took));
    }

    /// Whether an attempt can end in the time that is `left`, and before its locks expire.
    /// Otherwise they would block others in vain.
    pub(crate) fn can_use_locks(&self, left: Duration) -> bool {
        self.shortest_run < Some(left.min(HOLD_MAX))
    }

    /// The longest time for which the call's turn or its locks make others wait. An attempt that
    /// takes longer is probably waiting for something that the others do not need.
    pub(crate) fn hold(&self) -> Duration {
        (self.longest.min(HOLD_MAX) * 2 + HOLD_MIN).min(HOLD_MAX)
    }

    pub(crate) fn shares_turn(&self) -> bool {
        self.is_blind && self.conflicts < CONFLICTS_MAX
    }

    /// Whether a call without a timeout fails with its last conflict.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_blind && self.conflicts >= BLIND_ATTEMPTS_MAX
    }

    /// The approach of a call whose wait for a turn has ended at `position`.
    ///
    /// It locks its keys at once if the call before it has found other writers. Writes that read
    /// nothing do not: without locks, those of many clients run together.
    pub(crate) fn after_wait(
        &self,
        planned: Approach,
        position: Position,
        has_other_writers: bool,
    ) -> Approach {
        match position {
            Position::Following => Approach::Locking,
            Position::Released if self.has_lost_often() => Approach::Locking,
            Position::Released => Approach::Unordered,
            _ if has_other_writers && self.is_optimistic && !self.is_blind => Approach::Locking,
            _ => planned,
        }
    }

    fn has_lost_often(&self) -> bool {
        self.is_optimistic && self.conflicts >= CONFLICTS_MAX
    }

    /// Whether the commit of so many keys fails at the lock of a busy key, instead of polling it.
    ///
    /// A polling commit never gets a key for which other transactions wait in TiKV. It also keeps
    /// its other keys locked, and TiKV does not detect a deadlock with it.
    pub(crate) fn yields_to_locks(&self, approach: Approach, keys: u64) -> bool {
        let is_first_put = self.is_blind && !self.is_urgent && self.conflicts == 0 && keys == 1;
        self.is_optimistic && approach != Approach::Unordered && !is_first_put
    }

    /// The way in which the call locks these sorted keys.
    pub(crate) fn lock_plan(&self, keys: &[Key], busy: Option<&Key>) -> LockPlan {
        LockPlan::new(keys, busy, self.failed_lockings)
    }

    /// Counts an attempt that did not commit. `left` is the time until the call's deadline.
    pub(crate) fn after(
        &mut self,
        approach: Approach,
        loss: LossReason,
        left: Duration,
    ) -> NextAttempt {
        self.failed_lockings = self
            .failed_lockings
            .saturating_add((approach == Approach::Locking).into());
        self.conflicts = self
            .conflicts
            .saturating_add((loss != LossReason::Yielded).into());
        if (self.is_urgent || self.longest >= SLOW_ATTEMPT) && loss == LossReason::Locked {
            self.conflicts = self.conflicts.max(CONFLICTS_MAX);
        }
        let is_last_chance = self.shortest_run.is_some_and(|run| run > left / 3);
        let (approach, backs_off) = match (loss, approach) {
            (LossReason::Yielded, _) => (Approach::InTurn, false),
            (LossReason::Stalled, _) => (Approach::Unordered, false),
            (LossReason::Locked, Approach::Locking) => (Approach::Locking, false),
            (_, Approach::Locking) => (Approach::Locking, true),
            (LossReason::ReadChanged | LossReason::Other, _) => (Approach::InTurn, true),
            _ if !self.is_optimistic => (Approach::InTurn, true),
            _ if self.has_lost_often() => (Approach::Locking, false),
            _ if self.is_blind => (Approach::InTurn, false),
            _ if is_last_chance => (Approach::Locking, false),
            (_, Approach::InTurn) | (LossReason::Locked, Approach::First) => {
                (Approach::Locking, false)
            }
            (LossReason::Conflict | LossReason::Locked, _) => (Approach::InTurn, false),
        };
        let backoff = backs_off.then(|| match loss {
            LossReason::ReadChanged => growing_window(self.longest, self.backoffs, left),
            _ => window(self.longest, self.backoffs),
        });
        self.backoffs = self.backoffs.saturating_add(backs_off.into());
        NextAttempt { approach, backoff }
    }
}

/// The backoff window after attempts that lasted `took`, and `earlier` backoffs.
///
/// A constant window makes the requests of many clients on one key quadratic. A growing one starves
/// the call that has failed most often. So it grows only after more conflicts than a few clients
/// cause.
fn window(took: Duration, earlier: u32) -> Duration {
    let doublings = earlier
        .checked_sub(CONSTANT_BACKOFFS)
        .map_or(0, |later| later / 2 + 1);
    took.min(BACKOFF_BASE_MAX) * (1 << doublings.min(DOUBLINGS_MAX))
}

/// The backoff window after a failed validation. No queue limits the number of such attempts, and
/// their locks block each other, so it grows from the first failure. It leaves half of the time.
fn growing_window(took: Duration, earlier: u32, left: Duration) -> Duration {
    let window = took.saturating_mul(3_u32.saturating_pow(earlier.saturating_add(1)));
    window.min(GROWING_WINDOW_MAX).min((left / 2).max(took))
}

#[cfg(test)]
mod tests {
    use super::Approach::{First, InTurn, Locking, Unordered};
    use super::*;

    #[test]
    fn a_call_locks_after_it_has_lost_in_its_turn() {
        for (is_optimistic, approach, loss, expected) in [
            (true, First, LossReason::Yielded, (InTurn, false)),
            (true, First, LossReason::Conflict, (InTurn, false)),
            (true, First, LossReason::Locked, (Locking, false)),
            (true, Unordered, LossReason::Locked, (InTurn, false)),
            (true, Unordered, LossReason::Conflict, (InTurn, false)),
            (true, InTurn, LossReason::Conflict, (Locking, false)),
            (true, InTurn, LossReason::Other, (InTurn, true)),
            (true, Locking, LossReason::Conflict, (Locking, true)),
            (true, Locking, LossReason::Locked, (Locking, false)),
            (true, Locking, LossReason::Other, (Locking, true)),
            (true, Locking, LossReason::Stalled, (Unordered, false)),
            (false, InTurn, LossReason::Conflict, (InTurn, true)),
        ] {
            let next = Retries::new(false, is_optimistic).after(approach, loss, Duration::MAX);
            let found = (next.approach, next.backoff.is_some());
            assert_eq!(found, expected, "{approach:?}, {loss:?}");
        }
    }

    #[test]
    fn the_end_of_the_wait_can_change_the_approach() {
        for (is_blind, conflicts, position, has_other_writers, expected) in [
            (false, 0, Position::InTurn, false, InTurn),
            (false, 0, Position::InTurn, true, Locking),
            (true, 0, Position::InTurn, true, InTurn),
            (false, 0, Position::Following, false, Locking),
            (false, 2, Position::Released, true, Unordered),
            (true, 3, Position::Released, false, Locking),
        ] {
            let retries = Retries {
                conflicts,
                ..Retries::new(is_blind, true)
            };
            let found = retries.after_wait(InTurn, position, has_other_writers);
            assert_eq!(found, expected, "{conflicts}, {position:?}");
        }
    }

    #[test]
    fn a_blind_write_shares_its_first_turns_and_has_a_limit() {
        let mut retries = Retries::new(true, true);
        retries.after(First, LossReason::Yielded, Duration::MAX);
        assert!(!retries.yields_to_locks(InTurn, 1) && retries.yields_to_locks(InTurn, 2));
        for expected in [(InTurn, true), (InTurn, true), (Locking, false)] {
            let next = retries.after(InTurn, LossReason::Conflict, Duration::MAX);
            assert_eq!((next.approach, retries.shares_turn()), expected);
        }
        assert!(retries.yields_to_locks(InTurn, 1) && !retries.yields_to_locks(Unordered, 2));
        for conflicts in 4..=100 {
            retries.after(Locking, LossReason::Conflict, Duration::MAX);
            assert_eq!(retries.is_exhausted(), conflicts == 100);
        }
    }

    #[test]
    fn a_long_closure_locks_for_its_last_chance_but_not_in_vain() {
        for (run, left, approach, locks) in [
            (2, 6, InTurn, true),
            (2, 5, Locking, true),
            (2, 2, Locking, false),
            (60, 600, InTurn, false),
        ] {
            let (mut retries, left) = (Retries::new(false, true), Duration::from_secs(left));
            retries.note_run(Duration::from_secs(run));
            let next = retries.after(First, LossReason::Conflict, left);
            assert_eq!(
                (next.approach, retries.can_use_locks(left)),
                (approach, locks)
            );
        }
    }

    #[test]
    fn an_urgent_or_slow_write_locks_once_it_has_met_a_lock() {
        for (is_urgent, took_ms, loss, expected) in [
            (false, 99, LossReason::Locked, InTurn),
            (false, 100, LossReason::Locked, Locking),
            (true, 1, LossReason::Locked, Locking),
            (true, 100, LossReason::Conflict, InTurn),
        ] {
            let mut retries = Retries {
                is_urgent,
                ..Retries::new(true, true)
            };
            retries.note_duration(Duration::from_millis(took_ms));
            assert_eq!(retries.after(First, loss, Duration::MAX).approach, expected);
        }
    }

    #[test]
    fn the_hold_follows_the_longest_attempt() {
        let mut retries = Retries::default();
        for (took_ms, hold_ms) in [(0, 500), (1_500, 3_500), (10, 3_500), (u64::MAX, 60_000)] {
            retries.note_duration(Duration::from_millis(took_ms));
            assert_eq!(retries.hold().as_millis(), hold_ms);
        }
    }

    #[test]
    fn the_window_grows_late_and_is_bounded() {
        for (took_ms, earlier, window_ms) in [
            (3, 0, 3),
            (3, 7, 3),
            (3, 8, 6),
            (3, 9, 6),
            (3, 10, 12),
            (3, 18, 192),
            (900, 0, 20),
            (900, u32::MAX, 1_280),
        ] {
            let window = window(Duration::from_millis(took_ms), earlier);
            assert_eq!(window.as_millis(), window_ms, "{took_ms} ms, {earlier}");
        }
    }

    #[test]
    fn the_window_after_failed_validations_grows_within_the_time_left() {
        let ms = Duration::from_millis;
        for (earlier, left, expected) in [
            (0, 60_000, 30),
            (2, 60_000, 270),
            (u32::MAX, 60_000, 10_000),
            (9, 1_000, 500),
            (9, 1, 10),
        ] {
            assert_eq!(growing_window(ms(10), earlier, ms(left)), ms(expected));
        }
    }
}
