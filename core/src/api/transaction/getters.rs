//! The getters of the options that can change while a transaction runs.

use std::num::NonZeroU32;
use std::time::Duration;

use prost::Message;
use tikv_proto::kvrpcpb::{Context, DiskFullOpt};

use super::{DiskFullPolicy, Transaction};
use crate::base::Timestamp;

/// The current options, whether they come from the client, `begin_with` or a setter.
impl Transaction {
    /// Returns whether [causal consistency](Self::set_causal_consistency) is enough
    /// (client-go: `IsCasualConsistency`).
    pub fn causal_consistency(&self) -> bool {
        self.inner.options.lock().causal_consistency
    }

    /// Returns the [policy](Self::set_disk_full) for writes while TiKV's disks are almost full
    /// (client-go: `GetDiskFullOpt`).
    pub fn disk_full(&self) -> DiskFullPolicy {
        // Only the context has the client's policy too.
        let context = Context::decode(self.options().context().clone()).unwrap_or_default();
        match context.disk_full_opt() {
            DiskFullOpt::NotAllowedOnFull => DiskFullPolicy::NotAllowedOnFull,
            _ => DiskFullPolicy::AllowedOnAlmostFull,
        }
    }

    /// Returns the timestamp and the maximum lag of [`set_commit_after`](Self::set_commit_after),
    /// if there is such a bound (client-go: `GetCommitWaitUntilTSO`).
    pub fn commit_after(&self) -> Option<(Timestamp, Duration)> {
        let bound = *self.inner.commit_after.lock();
        (!bound.commit_ts.is_zero()).then_some((bound.commit_ts, bound.max_lag))
    }

    /// Returns the [multiplier](Self::set_backoff_weight) of the backoff budget
    /// (client-go: `GetVars`).
    pub fn backoff_weight(&self) -> NonZeroU32 {
        self.options().config.backoff_weight
    }

    /// Returns whether a [memory hook](Self::set_memory_hook) is set (client-go: `MemHookSet`).
    pub fn has_memory_hook(&self) -> bool {
        self.inner.options.lock().hooks.memory.is_some()
    }
}
