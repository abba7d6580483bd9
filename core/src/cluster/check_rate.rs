//! Bounds the requests that the checks of a client send to PD. No I/O and no clock.
//!
//! PD has to serve the checks of all clients. So their rate must not grow with the number of
//! stores, and a search that finds nothing becomes rarer.

use std::time::Duration;

use crate::base::Instant;

/// The interval of a client's repeated checks: of a store's leaders, of its health after timeouts,
/// and of all its checks at PD together.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The search for new leaders. Calls wait for it, so its interval stays short.
pub(super) const LEADER_SEARCH: SearchRate = SearchRate {
    divisor: 16,
    interval_min: Duration::ZERO,
    interval_max: Duration::from_secs(2),
};
/// The search for a preferred replica, which may never exist. Its interval doubles.
pub(super) const REPLICA_SEARCH: SearchRate = SearchRate {
    divisor: 1,
    interval_min: Duration::from_secs(20),
    interval_max: Duration::from_secs(320),
};

/// The turns in which all checks of a client send their requests to PD.
#[derive(Default)]
pub(super) struct PdTurns {
    next: Instant,
}

impl PdTurns {
    /// Reserves a turn, and returns the time until it begins. Each kind of check has one task,
    /// which bounds that time.
    pub(super) fn reserve(&mut self, now: Instant) -> Duration {
        let turn = now.max(self.next);
        self.next = turn + CHECK_INTERVAL;
        turn.since(now)
    }
}

/// The interval of a search is the time that it has spent without a result, divided by `divisor`.
pub(super) struct SearchRate {
    divisor: u32,
    interval_min: Duration,
    pub(super) interval_max: Duration,
}

impl SearchRate {
    fn interval_after(&self, fruitless: Duration) -> Duration {
        (fruitless / self.divisor).clamp(self.interval_min, self.interval_max)
    }
}

/// The history of a search.
#[derive(Default)]
pub(super) struct SearchBackoff {
    /// The sum of the intervals since the last result. The times in which no call has needed the
    /// search, such as those between two faults, do not count.
    fruitless: Duration,
    requested_at: Instant,
}

impl SearchBackoff {
    /// The interval before the next request. If no request was needed for a long time, the cause of
    /// the last search has ended, and a new one begins.
    pub(super) fn interval(&mut self, rate: &SearchRate, now: Instant) -> Duration {
        if now.since(self.requested_at) > 2 * rate.interval_max {
            self.fruitless = Duration::ZERO;
        }
        rate.interval_after(self.fruitless)
    }

    /// Whether the interval has passed since the last request.
    pub(super) fn is_due(&mut self, rate: &SearchRate, now: Instant) -> bool {
        now.since(self.requested_at) >= self.interval(rate, now)
    }

    pub(super) fn on_request(&mut self, rate: &SearchRate, now: Instant) {
        self.fruitless += rate.interval_after(self.fruitless).max(CHECK_INTERVAL);
        self.requested_at = now;
    }

    pub(super) fn on_found(&mut self) {
        self.fruitless = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_are_one_interval_apart_and_are_not_saved_up() {
        let mut turns = PdTurns::default();
        for (now_ms, wait_ms) in [(0, 0), (0, 500), (100, 900), (9_000, 0), (9_000, 500)] {
            let wait = turns.reserve(Instant::from_millis(now_ms));
            assert_eq!(wait.as_millis(), wait_ms, "{now_ms}");
        }
    }

    #[test]
    fn a_search_becomes_rarer_until_it_finds_something_or_ends() {
        // The requests without a result, the seconds between them, whether the search then has a
        // result, the seconds without a request after that, and the next interval.
        for (rate, requests, apart, has_found, gap, interval_ms) in [
            (LEADER_SEARCH, 0, 1, false, 0, 0),
            (LEADER_SEARCH, 16, 1, false, 0, 500),
            (LEADER_SEARCH, 99, 2, false, 4, 2_000),
            (LEADER_SEARCH, 99, 2, false, 5, 0),
            (LEADER_SEARCH, 99, 2, true, 0, 0),
            (REPLICA_SEARCH, 0, 20, false, 0, 20_000),
            (REPLICA_SEARCH, 2, 20, false, 0, 40_000),
            (REPLICA_SEARCH, 2, 600, false, 0, 40_000),
            (REPLICA_SEARCH, 3, 40, false, 0, 80_000),
            (REPLICA_SEARCH, 9, 320, false, 640, 320_000),
            (REPLICA_SEARCH, 9, 320, false, 641, 20_000),
            (REPLICA_SEARCH, 9, 320, true, 0, 20_000),
        ] {
            let at = |second: u64| Instant::from_millis(second * 1_000);
            let mut search = SearchBackoff::default();
            for request in 1..=requests {
                assert!(search.is_due(&rate, at(request * apart)));
                search.on_request(&rate, at(request * apart));
            }
            if has_found {
                search.on_found();
            }
            let interval = search.interval(&rate, at(requests * apart + gap));
            assert_eq!(
                interval.as_millis(),
                interval_ms,
                "{requests} {apart} {gap}"
            );
        }
    }
}
