//! Trace events: the steps of commits, lock resolutions, requests and region lookups. They are
//! built only for the categories that the driver wants. (client-go: the package `trace`)

use std::ops::BitOr;
use std::sync::Arc;
use std::time::Duration;

use crate::base::{Error, Timestamp};

/// A set of categories of [`TraceEvent`] (client-go: `trace.Category`).
///
/// The crate `tikv` passes the events to `tracing` at level trace, with a target for each category.
/// A filter such as `tikv::commit=trace` enables one. The filter is checked when a call begins, and
/// events that are off are not built.
///
/// - `tikv::commit`: `prewrite.batch.start`, `prewrite.batch.result`, `commit.batch.start` and
///   `commit.batch.result`, for each attempt.
/// - `tikv::lock_resolution`: `resolve_locks.start` and `resolve_locks.finish`.
/// - `tikv::request`: `kv.request.send`, `kv.request.result` and `cop.other_error`.
/// - `tikv::region_cache`: `region_cache.locate` for a cache miss, and
///   `region_cache.batch_locate.start`, `.pd_response` and `.merged`.
/// - `tikv::execution`: the steps of a request inside TiKV, such as `tikv.Wait` and
///   `tikv.CommitLog`, with the fields `start` and `time`.
///
/// ```
/// use tikv_core::driver::TraceCategories;
///
/// let wanted = TraceCategories::COMMIT | TraceCategories::REQUEST;
/// assert!(wanted.intersects(TraceCategories::COMMIT));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TraceCategories(u8);

impl TraceCategories {
    /// No category.
    pub const NONE: Self = Self(0);
    /// Prewrite and commit batches (client-go: `CategoryTxn2PC`).
    pub const COMMIT: Self = Self(1);
    /// The resolution of other transactions' locks (client-go: `CategoryTxnLockResolve`).
    pub const LOCK_RESOLUTION: Self = Self(1 << 1);
    /// Requests to stores (client-go: `CategoryKVRequest`).
    pub const REQUEST: Self = Self(1 << 2);
    /// Region lookups (client-go: `CategoryRegionCache`).
    pub const REGION_CACHE: Self = Self(1 << 3);
    /// The steps of requests inside TiKV (client-go: `ContextWithTraceExecDetails`).
    pub const EXECUTION: Self = Self(1 << 4);

    /// Whether the two sets have a category in common.
    pub const fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

impl BitOr for TraceCategories {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// A step of a call (client-go: `trace.TraceEvent`).
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum TraceEvent {
    /// A batch of a commit is sent, or sent again. Category: `COMMIT`.
    #[non_exhaustive]
    BatchSent {
        /// The start timestamp of the transaction.
        start_ts: Timestamp,
        /// The commit timestamp; `None` for a prewrite.
        commit_ts: Option<Timestamp>,
        /// The region.
        region: u64,
        /// Whether the batch has the primary key.
        is_primary: bool,
        /// The number of keys.
        keys: usize,
    },
    /// The request of a batch has ended. Category: `COMMIT`.
    #[non_exhaustive]
    BatchEnded {
        /// The start timestamp of the transaction.
        start_ts: Timestamp,
        /// The commit timestamp; `None` for a prewrite.
        commit_ts: Option<Timestamp>,
        /// The region.
        region: u64,
        /// Whether the store has responded without an error.
        is_success: bool,
    },
    /// A call begins to resolve locks. Category: `LOCK_RESOLUTION`.
    #[non_exhaustive]
    ResolveBegan {
        /// The timestamp of the reader or writer; zero for a scan of locks.
        caller_ts: Timestamp,
        /// The number of locks.
        locks: u64,
        /// Whether a read has met the locks.
        for_read: bool,
        /// Whether only the locks that were met are removed. Otherwise all locks that their
        /// transactions have in the region are removed.
        is_lite: bool,
    },
    /// The resolution has ended. Category: `LOCK_RESOLUTION`.
    #[non_exhaustive]
    ResolveEnded {
        /// The timestamp of the reader or writer; zero for a scan of locks.
        caller_ts: Timestamp,
        /// The longest backoff before a retry, if a lock holder is alive.
        wait: Option<Duration>,
        /// The number of locks that a read may ignore.
        ignored: usize,
        /// The number of locks whose committed values a read may use.
        accessible: usize,
        /// The error, if the resolution has failed.
        error: Option<Error>,
    },
    /// A request is sent to a store. Category: `REQUEST`.
    #[non_exhaustive]
    RequestSent {
        /// The name of the request, such as `Prewrite`.
        command: &'static str,
        /// The region; 0 if the request has none.
        region: u64,
        /// The version in the epoch of the region.
        version: u64,
        /// The configuration version in that epoch.
        conf_version: u64,
        /// The store.
        store: u64,
        /// The address of the store.
        address: Arc<str>,
        /// The time until the deadline of the request.
        timeout: Duration,
    },
    /// A request to a store has ended. Category: `REQUEST`.
    #[non_exhaustive]
    RequestEnded {
        /// The name of the request, such as `Prewrite`.
        command: &'static str,
        /// The region; 0 if the request has none.
        region: u64,
        /// The store.
        store: u64,
        /// The time until its response or failure.
        elapsed: Duration,
        /// The name of its region error or transport error.
        failure: Option<&'static str>,
    },
    /// The response to a coprocessor request has an `other_error`. Category: `REQUEST`.
    #[non_exhaustive]
    CoprocessorFailed {
        /// The region; 0 if the request has none.
        region: u64,
        /// The store.
        store: u64,
        /// The text of the error.
        error: String,
    },
    /// The region of a key was not cached, and its lookup has ended. Category: `REGION_CACHE`.
    #[non_exhaustive]
    RegionLoaded {
        /// The reason for the cache miss, such as `Missing`.
        reason: &'static str,
        /// The region; `None` if the lookup has failed.
        region: Option<u64>,
    },
    /// The cache was searched for the regions of ranges. Category: `REGION_CACHE`.
    #[non_exhaustive]
    RangesSearched {
        /// The number of ranges.
        ranges: usize,
        /// The number of cached regions.
        cached: usize,
        /// The number of ranges that are left for PD.
        missing: usize,
    },
    /// PD has responded to a scan of regions. Category: `REGION_CACHE`.
    #[non_exhaustive]
    RegionsScanned {
        /// The number of ranges in the request.
        ranges: usize,
        /// The maximum number of regions.
        limit: usize,
        /// The number of regions in the response.
        regions: usize,
    },
    /// The cached and the loaded regions of ranges were merged. Category: `REGION_CACHE`.
    #[non_exhaustive]
    RangesLocated {
        /// The number of regions.
        regions: usize,
    },
    /// A step of a request inside TiKV, reported after its parts. TiKV reports only durations, so
    /// the steps are laid end to end. Category: `EXECUTION`.
    #[non_exhaustive]
    ServerStep {
        /// The name of the request, such as `Prewrite`.
        command: &'static str,
        /// The store.
        store: u64,
        /// The name of the step, such as `tikv.Wait`.
        name: &'static str,
        /// The step that this is a part of; `None` for `tikv.RPC`.
        parent: Option<&'static str>,
        /// The time from the arrival of the request.
        start: Duration,
        /// The duration.
        time: Duration,
        /// Whether the next step begins without waiting for this one.
        is_async: bool,
    },
}
