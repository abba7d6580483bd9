//! The retry options of a transaction, and the result of a lock clean-up. There are no request
//! plans: use `send` of a native client.

use std::num::NonZeroU32;
use std::time::Duration;

use crate::backoff::{Backoff, DEFAULT_REGION_BACKOFF, OPTIMISTIC_BACKOFF, PESSIMISTIC_BACKOFF};

/// The schedules that limit for how long the calls of a transaction retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryOptions {
    /// For failures of regions and stores.
    pub region_backoff: Backoff,
    /// For the locks of other transactions.
    pub lock_backoff: Backoff,
}

impl RetryOptions {
    /// Combines two schedules.
    pub const fn new(region_backoff: Backoff, lock_backoff: Backoff) -> Self {
        Self {
            region_backoff,
            lock_backoff,
        }
    }

    /// Returns the default of optimistic transactions.
    pub const fn default_optimistic() -> Self {
        Self::new(DEFAULT_REGION_BACKOFF, OPTIMISTIC_BACKOFF)
    }

    /// Returns the default of pessimistic transactions.
    pub const fn default_pessimistic() -> Self {
        Self::new(DEFAULT_REGION_BACKOFF, PESSIMISTIC_BACKOFF)
    }

    /// Allows no retries.
    pub const fn none() -> Self {
        Self::new(Backoff::no_backoff(), Backoff::no_backoff())
    }
}

/// The native retry timeout for a schedule. It also limits each wait for shared work, which may
/// take a few requests even if the schedule allows no retry.
pub(crate) fn retry_timeout(schedule: &Backoff, request_timeout: Duration) -> Duration {
    match schedule.retries_left() {
        0 => request_timeout.saturating_mul(3),
        _ => schedule.duration(request_timeout),
    }
}

/// The weight with which no native backoff budget ends before `timeout`. The smallest one is 15 s,
/// and the native default of the weight is 2.
pub(crate) fn backoff_weight(timeout: Duration) -> NonZeroU32 {
    NonZeroU32::MIN.saturating_add((timeout.as_secs() / 15).clamp(1, u32::MAX.into()) as u32)
}

/// The one type of `tikv-client`'s request plans that its clients return.
pub mod plan {
    /// The result of [`cleanup_locks`](crate::TransactionClient::cleanup_locks).
    #[derive(Debug, Default)]
    pub struct CleanupLocksResult {
        /// Always `None`: the call returns errors itself.
        pub region_error: Option<crate::proto::ProtoRegionError>,
        /// Always `None`.
        pub key_error: Option<Vec<crate::error::Error>>,
        /// The number of locks that were removed.
        pub resolved_locks: usize,
    }

    impl CleanupLocksResult {
        pub(crate) fn of(resolved_locks: usize) -> Self {
            Self {
                resolved_locks,
                ..Self::default()
            }
        }
    }

    impl Clone for CleanupLocksResult {
        fn clone(&self) -> Self {
            Self::of(self.resolved_locks)
        }
    }
}
