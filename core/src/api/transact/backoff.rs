//! Decides the backoff of `transact` after a conflict with another client. No I/O.
//!
//! The backoff is random, within a window that scales with the duration of the attempt. A constant
//! window makes the requests of many clients on one key quadratic. A growing one starves the call
//! that has failed most often. So it grows only after more conflicts than a few clients cause.

use std::time::Duration;

/// The maximum duration of an attempt that counts.
const ATTEMPT_MAX: Duration = Duration::from_millis(20);
/// The number of backoffs before the window grows.
const CONSTANT_BACKOFFS: u32 = 8;
/// The window doubles every second backoff, this many times.
const DOUBLINGS_MAX: u32 = 6;

/// The window after an attempt that lasted `took`, if the call has backed off `earlier` times.
pub(super) fn window(took: Duration, earlier: u32) -> Duration {
    let doublings = earlier
        .checked_sub(CONSTANT_BACKOFFS)
        .map_or(0, |later| later / 2 + 1);
    took.min(ATTEMPT_MAX) * (1 << doublings.min(DOUBLINGS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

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
