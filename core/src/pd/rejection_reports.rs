//! Limits the rate at which rejected timestamps are reported. No I/O, no clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::base::Instant;

/// The least time between two reports of rejected timestamps.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The rate limiter for one client's reports of rejected timestamps.
#[derive(Default)]
pub(super) struct RejectionReports {
    /// The earliest time for the next report, in nanoseconds on the driver's clock.
    next_report: AtomicU64,
}

impl RejectionReports {
    /// Claims the report of a rejected timestamp, unless another one was reported recently.
    pub(super) fn claim(&self, now: Instant) -> bool {
        let is_due = |at| at <= now.as_nanos();
        let next = now + REPORT_INTERVAL;
        if !is_due(self.next_report.load(Ordering::Relaxed)) {
            return false;
        }
        // Of several threads that find a report due, only the first swaps out a time that has
        // passed.
        is_due(self.next_report.swap(next.as_nanos(), Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_timestamps_are_reported_once_in_an_interval() {
        let reports = RejectionReports::default();
        let claim = |seconds| reports.claim(Instant::ZERO + Duration::from_secs(seconds));
        assert_eq!([0, 9, 10, 10].map(claim), [true, false, true, false]);
    }
}
