//! Decides whether a call that has waited for a key still has the time to commit. No I/O, no clock.
//!
//! A commit that is in flight at the deadline is undetermined. One that is not sent has failed
//! definitely, and leaves the key to the next call.

use std::time::Duration;

use crate::base::{Instant, Mutex};

/// The start and the duration of a client's latest commits of contended keys, newest first.
#[derive(Default)]
pub(crate) struct CommitTimes(Mutex<[(Instant, Duration); 8]>);

impl CommitTimes {
    pub(crate) fn record(&self, began: Instant, took: Duration) {
        let mut times = self.0.lock();
        times.rotate_right(1);
        times[0] = (began, took);
    }

    /// Whether a commit is likely to end in the time that is `left`. It is not if at least two
    /// commits that began since `call_began` would have needed over four fifths of it.
    pub(crate) fn fits(&self, call_began: Instant, left: Duration) -> bool {
        let is_slow =
            |(began, took): &(Instant, Duration)| *began >= call_began && *took > left / 5 * 4;
        let times = *self.0.lock();
        times.into_iter().filter(is_slow).count() < 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_and_recent_slow_commits_count() {
        let (at, ms) = (Instant::from_millis, Duration::from_millis);
        for (commits, expected) in [
            (&[][..], true),
            (&[(100, 900)], true),
            (&[(100, 8), (110, 8)], true),
            (&[(100, 9), (110, 1), (120, 9)], false),
            (&[(99, 9), (110, 9)], true),
        ] {
            let times = CommitTimes::default();
            for (began, took) in commits {
                times.record(at(*began), ms(*took));
            }
            assert_eq!(times.fits(at(100), ms(10)), expected, "{commits:?}");
        }
    }
}
