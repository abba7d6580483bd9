//! The lower bound that an application sets for a commit timestamp.

use std::time::Duration;

use crate::base::{Error, Result, Timestamp};

/// A timestamp, perhaps of another cluster, above which the transaction must commit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CommitAfter {
    pub(crate) commit_ts: Timestamp,
    /// The maximum time by which PD's clock may lag behind it.
    pub(crate) max_lag: Duration,
}

impl CommitAfter {
    /// Checks that PD's timestamp `now` is past the bound, or close enough to wait for it.
    pub(super) fn check_lag(self, now: Timestamp) -> Result<()> {
        let wanted_ms = self.commit_ts.physical_ms();
        let lag = Duration::from_millis(wanted_ms.saturating_sub(now.physical_ms()));
        if now > self.commit_ts || (lag <= self.max_lag && !self.max_lag.is_zero()) {
            return Ok(());
        }
        Err(Error::CommitTsLag {
            commit_ts: now,
            wanted: self.commit_ts,
        })
    }
}
