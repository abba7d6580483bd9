//! The metrics of one client's calls during one event. No I/O and no clock.

use std::time::{Duration, Instant};

/// A call that takes longer is delayed.
pub const THRESHOLD: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
pub struct Call {
    pub start: Instant,
    pub latency: Duration,
    pub has_failed: bool,
}

impl Call {
    fn end(&self) -> Instant {
        self.start + self.latency
    }

    /// The time for which both calls are in flight.
    fn overlap(&self, other: &Call) -> Duration {
        let start = self.start.max(other.start);
        let end = self.end().min(other.end());
        end.saturating_duration_since(start)
    }
}

#[derive(Debug, PartialEq)]
pub struct Statistics {
    pub failed: usize,
    /// The highest latency, also of a failed call.
    pub slowest: Duration,
    /// The sum of the parts of all latencies above the threshold, also of failed calls.
    pub waiting: Duration,
    /// The time from the first to the last end of a delayed call that has succeeded. Only calls
    /// that overlap the slowest of them by more than the threshold count, which leaves out delays
    /// before and after the outage.
    pub spread: Duration,
}

impl Statistics {
    pub fn of(calls: &[Call]) -> Self {
        let latencies = calls.iter().map(|call| call.latency);
        let is_delayed = |call: &&Call| call.latency > THRESHOLD && !call.has_failed;
        let delayed = calls.iter().filter(is_delayed);
        let slowest = delayed.clone().max_by_key(|call| call.latency);
        let overlaps = |call: &&Call| slowest.is_some_and(|it| it.overlap(call) > THRESHOLD);
        let ends = delayed.filter(overlaps).map(Call::end);
        let ends = ends.clone().min().zip(ends.max());
        Statistics {
            failed: calls.iter().filter(|call| call.has_failed).count(),
            slowest: latencies.clone().max().unwrap_or_default(),
            waiting: latencies.map(|it| it.saturating_sub(THRESHOLD)).sum(),
            spread: ends.map_or(Duration::ZERO, |(first, last)| last - first),
        }
    }
}

/// The number of failed calls that began 2 s or more after the leaders have moved.
pub fn late_failures(calls: &[Call], moved_at: Instant) -> usize {
    let is_late = |call: &&Call| call.start >= moved_at + Duration::from_secs(2);
    calls
        .iter()
        .filter(is_late)
        .filter(|call| call.has_failed)
        .count()
}
