//! Decides the backoff of `transact` after a conflict with another client. No I/O.
//!
//! The backoff is random, within a window that scales with the duration of the attempt. A constant
//! window makes the requests of many clients on one key quadratic. A growing one starves the call
//! that has failed most often. So it grows only after more conflicts than a few clients cause.
//!
//! On one key, an optimistic call needs about 4 attempts among 10 clients, and 12 among 100. A
//! pessimistic one waits in TiKV instead, and needs about five requests.

use std::time::Duration;

/// The maximum duration of an attempt that counts.
const ATTEMPT_MAX: Duration = Duration::from_millis(20);
/// The number of backoffs before the window grows.
const CONSTANT_BACKOFFS: u32 = 8;
/// The window doubles every second backoff, this many times.
const DOUBLINGS_MAX: u32 = 6;

/// Blind writes wait for so many lost attempts of the head. The writes that it has let pass may
/// spoil the first of them, but only another client can spoil all.
const LOSSES_PER_PASS: u32 = 3;

/// The backoff of the call at the head of a queue.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HeadBackoff {
    /// Whether the blind writes that wait behind it go ahead.
    pub(super) lets_blind_writes_pass: bool,
    /// A window that is too long to make others wait for. It is spent first, outside the queue.
    pub(super) outside: Option<Duration>,
    /// The window at the head, in which the commits that this client has begun can end.
    pub(super) at_head: Duration,
}

/// The backoff after an attempt that lasted `took`, if the call has backed off `earlier` times.
/// `holds_blind_writes`: some wait behind it.
pub(super) fn plan(took: Duration, earlier: u32, holds_blind_writes: bool) -> HeadBackoff {
    let window = window(took, earlier);
    let is_long = window > ATTEMPT_MAX;
    let lets_blind_writes_pass = earlier % LOSSES_PER_PASS == LOSSES_PER_PASS - 1;
    // Leaving the queue would let them pass, too.
    let may_leave = lets_blind_writes_pass || !holds_blind_writes;
    HeadBackoff {
        lets_blind_writes_pass,
        outside: (is_long && may_leave).then_some(window),
        at_head: match is_long {
            true => took.min(ATTEMPT_MAX),
            false => window,
        },
    }
}

/// The window after an attempt that lasted `took`, if the call has backed off `earlier` times.
fn window(took: Duration, earlier: u32) -> Duration {
    let doublings = earlier
        .checked_sub(CONSTANT_BACKOFFS)
        .map_or(0, |later| later / 2 + 1);
    took.min(ATTEMPT_MAX) * (1 << doublings.min(DOUBLINGS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_short_backoffs_hold_up_other_calls() {
        let ms = Duration::from_millis;
        for (took, earlier, holds, lets_blind_writes_pass, outside, at_head) in [
            (3, 0, true, false, None, 3),
            (3, 2, true, true, None, 3),
            (3, 10, false, false, None, 12),
            (3, 12, false, false, Some(24), 3),
            (3, 12, true, false, None, 3),
            (3, 14, true, true, Some(48), 3),
            (900, 7, false, false, None, 20),
            (900, u32::MAX, false, false, Some(1_280), 20),
        ] {
            let expected = HeadBackoff {
                lets_blind_writes_pass,
                outside: outside.map(ms),
                at_head: ms(at_head),
            };
            let planned = plan(ms(took), earlier, holds);
            assert_eq!(planned, expected, "{took} ms, {earlier}");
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
}
