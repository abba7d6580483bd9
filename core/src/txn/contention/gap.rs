//! Decides whether a call that wants to lock a busy key does so now. No I/O, no clock.
//!
//! Clients that queue for a key in TiKV keep it locked all the time. That would starve writers
//! that do not lock: transactions from `begin`, and those of other libraries. So such clients leave
//! a gap at the start of each second of PD's time, in which their queue drains.

use std::time::Duration;

use crate::base::Timestamp;

/// The interval of the gaps, and their length.
pub(crate) const GAP_PERIOD: Duration = Duration::from_secs(1);
const GAP: Duration = Duration::from_millis(150);
/// The end of a gap, in which these clients do not write the key at all. It is one tick of PD.
const IDLE: Duration = Duration::from_millis(50);
/// A client leaves gaps if it has waited for the key's lock this often within a period.
const WAITS_MIN: usize = 4;

/// The next step of a call that wants to lock its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum GapStep {
    #[default]
    Lock,
    /// Makes an attempt without locks, so that the key is not idle.
    TryUnlocked,
    /// Waits for the end of the gap.
    Wait(Duration),
}

impl GapStep {
    /// The step after this one. `waits` counts the client's waits for the lock in the last period,
    /// and `left` is the time until the call's deadline.
    pub(crate) fn next(self, now: Timestamp, waits: usize, left: Duration) -> GapStep {
        let phase = now.physical_ms() % GAP_PERIOD.as_millis() as u64;
        let rest = GAP.saturating_sub(Duration::from_millis(phase));
        match self {
            _ if rest.is_zero() || waits < WAITS_MIN || left < rest.max(IDLE) * 2 => GapStep::Lock,
            GapStep::Lock if rest > IDLE => GapStep::TryUnlocked,
            GapStep::Lock | GapStep::TryUnlocked => GapStep::Wait(rest.max(IDLE)),
            GapStep::Wait(_) => GapStep::Lock,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::GapStep::{Lock, TryUnlocked, Wait};
    use super::*;

    #[test]
    fn a_frequent_waiter_with_enough_time_leaves_the_gap() {
        let ms = Duration::from_millis;
        for (last, now_ms, waits, left_ms, expected) in [
            (Lock, 7_050, 4, 200, TryUnlocked),
            (TryUnlocked, 7_050, 4, 200, Wait(ms(100))),
            (Wait(ms(100)), 7_100, 4, 200, Lock),
            (Lock, 7_140, 4, 200, Wait(ms(50))),
            (Lock, 7_150, 4, 200, Lock),
            (Lock, 7_050, 3, 200, Lock),
            (TryUnlocked, 7_050, 4, 199, Lock),
        ] {
            let next = last.next(Timestamp::new(now_ms, 0), waits, ms(left_ms));
            assert_eq!(next, expected, "{last:?}, {now_ms}, {waits}, {left_ms}");
        }
    }
}
