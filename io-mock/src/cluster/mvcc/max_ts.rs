//! `max_ts`: the highest timestamp of all reads a store has served. Calculated commit versions must
//! be above it.
//!
//! It never falls while the store runs. It ignores `u64::MAX`, and rejects timestamps that PD
//! cannot have allocated yet.

use super::error::MvccError;

/// The action for a timestamp that is ahead of PD. TiKV's `storage.action-on-invalid-max-ts`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InvalidMaxTsAction {
    /// Fail the request with a region error that has only a message. A real TiKV panics by default.
    #[default]
    Refuse,
    /// Accept the timestamp.
    Allow,
}

/// The `max_ts` of a store.
#[derive(Clone, Debug, Default)]
pub struct MaxTs {
    value: u64,
    /// The highest timestamp that is accepted. Set before each command.
    pub limit: u64,
    /// The highest timestamp that PD has allocated.
    pub tso: u64,
    /// The action for a higher timestamp.
    pub action: InvalidMaxTsAction,
}

impl MaxTs {
    /// The present value.
    pub fn get(&self) -> u64 {
        self.value
    }

    /// Raises it for a read. Reads may be ahead of PD by a configured drift.
    pub fn raise(&mut self, ts: u64) -> Result<(), MvccError> {
        self.raise_within(ts, self.limit)
    }

    /// Raises it for a request that must not be ahead of PD at all.
    pub fn raise_exact(&mut self, ts: u64) -> Result<(), MvccError> {
        self.raise_within(ts, self.tso)
    }

    fn raise_within(&mut self, ts: u64, limit: u64) -> Result<(), MvccError> {
        if ts == u64::MAX {
            return Ok(());
        }
        if ts > limit && self.action == InvalidMaxTsAction::Refuse {
            return Err(MvccError::InvalidMaxTs(format!(
                "invalid max_ts update: {ts} exceeds the limit {limit}"
            )));
        }
        self.value = self.value.max(ts);
        Ok(())
    }
}
