//! Statistics of calls and of the driver.

pub use tikv_core::stats::*;

// Named only for their aliases; see `lib.rs`.
#[doc(alias = "CommitDetails")]
pub use tikv_core::stats::CommitStats;
#[doc(alias = "LockKeysDetails")]
pub use tikv_core::stats::LockStats;
#[doc(alias("MergeFromPB", "PoolTaskDetails"))]
pub use tikv_core::stats::ReadPoolStats;
#[doc(alias("NewRUDetailsWith", "RUDetails"))]
pub use tikv_core::stats::RequestUnits;
#[doc(alias("MergeFromScanDetailV2", "ScanDetail"))]
pub use tikv_core::stats::ScanStats;
#[doc(alias("NewTiKVExecDetails", "TiKVExecDetails"))]
pub use tikv_core::stats::ServerStats;
#[doc(alias("MergeFromTimeDetail", "TimeDetail"))]
pub use tikv_core::stats::ServerTime;
#[doc(alias = "ReqDetailInfo")]
pub use tikv_core::stats::SlowestRequest;
#[doc(alias = "Mu")]
pub use tikv_core::stats::StageStats;
#[doc(alias = "SnapshotRuntimeStats")]
pub use tikv_core::stats::Stats;
#[doc(alias("ExecDetails", "RegionRequestRuntimeStats"))]
pub use tikv_core::stats::StatsReport;
#[doc(alias = "RPCRuntimeStats")]
pub use tikv_core::stats::Tally;
#[doc(alias = "TrafficDetails")]
pub use tikv_core::stats::Traffic;
#[doc(alias("DefaultRUV2TiKVConfig", "RUV2", "RUV2TiKVConfig"))]
pub use tikv_core::stats::UnitWeights;
#[doc(alias("MergeFromWriteDetailPb", "WriteDetail"))]
pub use tikv_core::stats::WriteStats;

/// The current queue sizes and task counts of a [`TokioDriver`](crate::driver::TokioDriver), and
/// its totals.
///
/// Requests and responses are those of BatchCommands streams. Unary calls (to PD and TiFlash, and
/// compare-and-swap) count only as `tasks`. Closing the driver sets all counts to 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct IoStats {
    /// Stores to which streams are open or being opened. Each route through a forwarding store
    /// counts as one more.
    pub stores: usize,
    /// Requests that wait to be sent to a store.
    pub queued: usize,
    /// Requests sent to a store that have no response yet, including cancelled ones.
    pub in_flight: usize,
    /// Queued timestamp requests, and batches of them in flight.
    pub timestamps_pending: usize,
    /// Operations that run in the background.
    pub background: usize,
    /// Tasks that own connections, streams and unary calls.
    pub tasks: usize,
    /// Frames sent to stores.
    pub frames: u64,
    /// Requests in those frames.
    pub requests: u64,
    /// Responses that were delivered to a caller.
    pub answers: u64,
}
