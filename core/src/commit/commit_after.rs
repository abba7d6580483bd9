//! The lower bound that an application sets for a commit timestamp.

use std::time::Duration;

use crate::base::error::{Error, Result};
use crate::base::time::Timestamp;

/// Another transaction, perhaps of another cluster, after which this one must be committed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CommitAfter {
    pub(crate) commit_ts: Timestamp,
    /// By how much PD's time may be before it.
    pub(crate) max_lag: Duration,
}

impl CommitAfter {
    /// Checks that it is worth waiting for PD's time, which is at `now`.
    pub(super) fn check_lag(self, now: Timestamp) -> Result<()> {
        let lag_ms = self
            .commit_ts
            .physical_ms()
            .saturating_sub(now.physical_ms());
        let lag = Duration::from_millis(lag_ms);
        if now > self.commit_ts || (lag <= self.max_lag && !self.max_lag.is_zero()) {
            return Ok(());
        }
        Err(Error::CommitTsLag {
            commit_ts: now,
            wanted: self.commit_ts,
        })
    }
}
