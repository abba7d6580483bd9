//! The decisions of a call that is in a queue. No I/O, no clock.

use std::time::Duration;

use super::queue::{CurrentTurn, Position};
use super::tuning::{CHECK_DIVISOR, HOLD_MIN};
use crate::base::Instant;

/// The way in which a call that has a position continues in the same lane for its next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejoin {
    /// It keeps its turn, or goes on waiting.
    Stay,
    /// It waits again with its new rank, even if it has the turn.
    Requeue,
    /// It takes a new position.
    Enter,
}

/// A call's position when it joins its lane again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldPosition {
    pub(crate) position: Position,
    /// Whether it is for the keys that the next attempt needs.
    pub(crate) covers_keys: bool,
    /// Whether the call's rank has changed since it took the position.
    pub(crate) has_new_rank: bool,
}

impl HeldPosition {
    pub(crate) fn rejoin(self) -> Rejoin {
        if !self.covers_keys || self.position == Position::Released {
            Rejoin::Enter
        } else if self.has_new_rank {
            Rejoin::Requeue
        } else {
            Rejoin::Stay
        }
    }
}

/// The wait of one call for its turn.
#[derive(Clone, Copy, Debug)]
pub(super) struct TurnWait {
    pub(super) entered: Instant,
    /// The limit that the application has set for a wait for a lock.
    pub(super) lock_timeout: Option<Duration>,
}

impl TurnWait {
    /// The time at which the call looks at the queues again, or `None` if it stops waiting now.
    ///
    /// The call stops waiting if one turn blocks it for `HOLD_MIN` longer than its lock timeout.
    ///
    /// It also stops if it has waited for `HOLD_MIN` and no call has the turn of its keys. In that
    /// case, a call ahead of it in the queue is waiting for another key. No turn of this call's
    /// keys exists whose expiry would end the wait.
    pub(super) fn next_check(self, current: Option<CurrentTurn>, now: Instant) -> Option<Instant> {
        let blocked_from = match current {
            Some(turn) => self
                .lock_timeout
                .map(|timeout| turn.began.max(self.entered) + timeout),
            None => Some(self.entered),
        };
        if blocked_from.is_some_and(|blocked_from| now >= blocked_from + HOLD_MIN) {
            return None;
        }
        // The next turn may have an earlier limit.
        let mut check = now + HOLD_MIN;
        if let Some(turn) = current {
            check = check.min(turn.limit);
        }
        Some(check.max(now + now.since(self.entered) / CHECK_DIVISOR))
    }
}

#[cfg(test)]
mod tests {
    use super::Position::{InTurn, Released, Waiting};
    use super::*;

    #[test]
    fn a_call_keeps_its_position_unless_it_was_released_or_its_keys_or_rank_changed() {
        for (position, covers_keys, has_new_rank, expected) in [
            (InTurn, true, false, Rejoin::Stay),
            (Waiting, true, false, Rejoin::Stay),
            (InTurn, true, true, Rejoin::Requeue),
            (InTurn, false, false, Rejoin::Enter),
            (Released, true, true, Rejoin::Enter),
        ] {
            let held = HeldPosition {
                position,
                covers_keys,
                has_new_rank,
            };
            assert_eq!(held.rejoin(), expected, "{held:?}");
        }
    }

    #[test]
    fn a_waiting_call_checks_at_the_end_of_the_hold_and_more_rarely_after_a_long_wait() {
        let at = Instant::from_millis;
        for (current, lock_timeout, now, expected) in [
            (Some((0, 300)), None, 0, Some(300)),
            (Some((0, 9_000)), None, 100, Some(600)),
            (Some((7_900, 8_400)), None, 8_000, Some(9_000)),
            (Some((100, 9_000)), Some(200), 799, Some(1_299)),
            (Some((100, 9_000)), Some(200), 800, None),
            (None, None, 499, Some(999)),
            (None, None, 500, None),
        ] {
            let wait = TurnWait {
                entered: at(0),
                lock_timeout: lock_timeout.map(Duration::from_millis),
            };
            let turn = current.map(|(began, limit)| CurrentTurn {
                began: at(began),
                limit: at(limit),
            });
            assert_eq!(
                wait.next_check(turn, at(now)),
                expected.map(at),
                "{current:?}, {now}"
            );
        }
    }
}
