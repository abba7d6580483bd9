//! Decides when the requests that wait for a connection to a store ask for a better address. No
//! I/O and no clock: `dispatch::reroute` asks.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::base::{Instant, Mutex, claim_interval};

/// The recent searches of all requests to one address.
#[derive(Debug, Default)]
pub(crate) struct SearchHistory {
    times: Mutex<SearchTimes>,
    /// The time of the last round that has asked for the store's address, in nanoseconds.
    asked_at: AtomicU64,
}

#[derive(Debug, Default)]
struct SearchTimes {
    /// The start of the first wait for a connection, and that of the last one.
    waits: Option<(Instant, Instant)>,
    /// The last time at which a request has found a better address.
    left_at: Option<Instant>,
    /// The regions for which a round has found nothing, and the time of the next round.
    unchanged: BTreeSet<u64>,
    unchanged_until: Instant,
}

/// The history as a request finds it that begins to wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SearchState {
    /// The time since which requests have had to wait.
    waiting_since: Instant,
    /// Whether the last round was so long ago that its result is outdated.
    is_round_due: bool,
    /// Whether another request has lately found a better address.
    pub(crate) was_left: bool,
    /// Whether the current round has already found nothing for the request's region.
    is_unchanged: bool,
}

impl SearchState {
    /// Whether requests have had to wait for so long that an attempt to connect has failed by now.
    pub(crate) fn has_lasted(self, now: Instant) -> bool {
        now >= self.waiting_since + USUAL_CONNECT_TIMEOUT
    }
}

impl SearchHistory {
    /// Records that a request for `region` begins to wait for a connection.
    pub(crate) fn on_wait(&self, region: u64, now: Instant) -> SearchState {
        let was_left = self.was_left(now);
        let mut times = self.times.lock();
        let earlier = times.waits.filter(|(_, last)| now < *last + REMEMBERED_FOR);
        let waiting_since = earlier.map_or(now, |(first, _)| first);
        times.waits = Some((waiting_since, now));
        let asked_at = Instant::from_nanos(self.asked_at.load(Ordering::Relaxed));
        SearchState {
            waiting_since,
            is_round_due: now > asked_at + ROUND_INTERVAL,
            was_left,
            is_unchanged: now < times.unchanged_until && times.unchanged.contains(&region),
        }
    }

    /// Records that a round has found no better address for `region`.
    pub(crate) fn on_unchanged(&self, region: u64, now: Instant) {
        let mut times = self.times.lock();
        if now >= times.unchanged_until {
            times.unchanged.clear();
            times.unchanged_until = next_round_after(now);
        }
        times.unchanged.insert(region);
    }

    /// Records that a request has found a better address.
    pub(crate) fn on_left(&self, now: Instant) {
        self.times.lock().left_at = Some(now);
    }

    /// Whether a request has lately found a better address.
    pub(crate) fn was_left(&self, now: Instant) -> bool {
        let left_at = self.times.lock().left_at;
        left_at.is_some_and(|at| now < at + REMEMBERED_FOR)
    }

    /// Claims the questions of a round that only one request needs to ask.
    pub(crate) fn claim_round(&self, now: Instant) -> bool {
        // Less than the interval, since the timer of the last round may have been late.
        claim_interval(&self.asked_at, now, FIRST_WAIT)
    }
}

/// The time of the first round of a request that begins to wait `now`.
pub(crate) fn first_round(state: SearchState, now: Instant) -> Instant {
    // It counts from the first request, or calls with short timeouts would never ask.
    let first = multiple_after(state.waiting_since + FIRST_WAIT, ROUND_INTERVAL / 2);
    if state.is_unchanged {
        next_round_after(now)
    } else if state.was_left || (first <= now && state.is_round_due) {
        now
    } else if first > now {
        first
    } else {
        next_round_after(now)
    }
}

/// The time of the next round. The rounds of all requests coincide, so that they share their
/// requests to PD.
pub(crate) fn next_round_after(now: Instant) -> Instant {
    multiple_after(now, ROUND_INTERVAL)
}

fn multiple_after(now: Instant, interval: Duration) -> Instant {
    let interval_ms = interval.as_millis() as u64;
    Instant::from_millis((now.as_millis() / interval_ms + 1) * interval_ms)
}

/// The interval between the rounds of a search. The other replicas get as long to respond.
pub(crate) const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Most connections open within this time, so that no search sends anything.
const FIRST_WAIT: Duration = Duration::from_millis(200);
/// The time for which the wait of one request says something about the next.
const REMEMBERED_FOR: Duration = Duration::from_secs(5);
const USUAL_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_asks_at_once_only_if_an_earlier_one_has_waited_or_left() {
        // The earlier wait, round and departure; then the first round of a wait from 10,010 ms.
        for (waited_ms, asked_ms, left_ms, expected_ms) in [
            (None, None, None, 10_250),
            (Some(5_000), None, None, 10_250),
            (Some(9_900), None, None, 10_250),
            (Some(9_700), None, None, 10_010),
            (Some(9_700), Some(10_000), None, 10_500),
            (Some(9_700), Some(10_000), Some(10_005), 10_010),
            (None, None, Some(5_000), 10_250),
        ] {
            let history = SearchHistory::default();
            let at = Instant::from_millis;
            if let Some(ms) = waited_ms {
                history.on_wait(1, at(ms));
            }
            if let Some(ms) = asked_ms {
                assert!(history.claim_round(at(ms)) && !history.claim_round(at(ms + 5)));
            }
            if let Some(ms) = left_ms {
                history.on_left(at(ms));
            }
            let first = first_round(history.on_wait(1, at(10_010)), at(10_010));
            assert_eq!(first, at(expected_ms), "{waited_ms:?} {asked_ms:?}");
        }
    }

    #[test]
    fn a_region_is_asked_about_once_in_each_round() {
        let history = SearchHistory::default();
        let at = Instant::from_millis;
        history.on_left(at(10_000));
        history.on_unchanged(1, at(10_005));
        for (region, now_ms, expected_ms) in [
            (1, 10_010, 10_500),
            (2, 10_010, 10_010),
            (1, 10_510, 10_510),
        ] {
            let first = first_round(history.on_wait(region, at(now_ms)), at(now_ms));
            assert_eq!(first, at(expected_ms), "{region} at {now_ms}");
        }
    }
}
