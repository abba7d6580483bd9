//! Decides whether a call that has waited for a key still has the time to commit. No I/O, no clock.
//!
//! A commit that is in flight at the deadline is undetermined. One that is not sent has failed
//! definitely, and leaves the key to the next call.

use std::collections::VecDeque;
use std::time::Duration;

use crate::base::{Instant, Key, Mutex};
use crate::txn::unattended::copy_key;

/// The number of commits that are remembered, and for how long.
const COMMITS_MAX: usize = 64;
const AGE_MAX: Duration = Duration::from_secs(10);

/// A client's latest commits of contended keys, newest first, with their end and a duration.
/// One list has the duration of each commit, and another the time for which its key was locked.
#[derive(Default)]
pub(crate) struct CommitTimes(Mutex<VecDeque<(Key, Instant, Duration)>>);

impl CommitTimes {
    pub(crate) fn record(&self, key: &Key, now: Instant, took: Duration) {
        let mut times = self.0.lock();
        times.truncate(COMMITS_MAX - 1);
        times.push_front((copy_key(key), now, took));
    }

    /// The number of the key's commits that have ended within `period` before `now`.
    pub(crate) fn count(&self, key: &Key, now: Instant, period: Duration) -> usize {
        let times = self.0.lock();
        let recent = times
            .iter()
            .take_while(|(_, end, _)| now.since(*end) < period);
        recent.filter(|(other, ..)| other == key).count()
    }

    /// The median duration of the key's last three commits; zero without a recent one.
    pub(crate) fn typical(&self, key: &Key, now: Instant) -> Duration {
        let times = self.0.lock();
        let recent = times
            .iter()
            .take_while(|(_, end, _)| now.since(*end) < AGE_MAX);
        let mut of_key = recent
            .filter(|(other, ..)| other == key)
            .map(|(.., took)| *took);
        match [of_key.next(), of_key.next(), of_key.next()] {
            [Some(a), Some(b), Some(c)] => c.clamp(a.min(b), a.max(b)),
            [last, ..] => last.unwrap_or_default(),
        }
    }

    /// Whether a call sends its commit: in the first half of its time, or if a typical commit needs
    /// at most two thirds of the rest.
    pub(crate) fn fits(&self, key: &Key, began: Instant, now: Instant, deadline: Instant) -> bool {
        let left = deadline.since(now);
        left >= now.since(began) || self.typical(key, now) <= left / 3 * 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_and_typical_commits_of_the_same_key_count() {
        let (at, ms) = (Instant::from_millis, Duration::from_millis);
        for (key, commits, now, expected) in [
            ("k", &[][..], 100, true),
            ("k", &[20], 100, true),
            ("k", &[21], 100, false),
            ("l", &[21], 100, true),
            ("k", &[21], 30, true),
            ("k", &[21], 10_000, true),
            ("k", &[1, 1, 900], 100, true),
            ("k", &[21, 21, 1], 100, false),
        ] {
            let times = CommitTimes::default();
            for took in commits {
                times.record(&key.into(), at(0), ms(*took));
            }
            let fits = times.fits(&"k".into(), at(0), at(now), at(now + 30));
            assert_eq!(fits, expected, "{key}, {commits:?}, {now}");
        }
    }
}
