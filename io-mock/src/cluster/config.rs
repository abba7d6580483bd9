//! The configuration of a cluster.

use tikv_proto::kvrpcpb::ApiVersion;

use super::commands::coprocessor_plugin::PluginHandle;
use super::mvcc::max_ts::InvalidMaxTsAction;
use super::version::MASTER_REPORTS;

/// The configuration of a cluster.
#[derive(Clone, Debug)]
pub struct Config {
    /// The cluster id. Every request to PD must have it.
    pub cluster_id: u64,
    /// Number of stores. Their ids start at 1.
    pub stores: u64,
    /// Number of PD's members. The first one is the leader.
    pub pd_members: u64,
    /// The storage API version.
    pub api_version: ApiVersion,
    /// The action for a timestamp that is ahead of PD. Stores before 8.5.7 always accept it.
    pub invalid_max_ts: InvalidMaxTsAction,
    /// The maximum lead of a read timestamp over PD's clock.
    pub max_ts_drift_ms: u64,
    /// Leaders keep pessimistic locks in memory, as TiKV does by default.
    pub in_memory_pessimistic_locks: bool,
    /// A new leader syncs `max_ts` with PD at once. Otherwise call `sync_max_ts`.
    pub immediate_max_ts_sync: bool,
    /// Leaders report changes of regions to PD at once. Otherwise call `send_region_heartbeat`.
    pub immediate_region_heartbeat: bool,
    /// The time for which PD reports an operator as running.
    pub operator_duration_ms: u64,
    /// Record all applied write records, for checkers.
    pub record_applied_writes: bool,
    /// The version text that the stores report. It does not change their behaviour. If it keeps its
    /// default, they report the [`ServerVersion`](crate::ServerVersion) that they run.
    pub store_version: String,
    /// Fail reads below the version up to which GC has run. A real TiKV returns incomplete data.
    pub fail_reads_below_gc: bool,
    /// Record the requests that would make a real TiKV panic.
    pub record_protocol_violations: bool,
    /// The handler of requests that stores do not implement.
    pub coprocessor_plugin: Option<PluginHandle>,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            cluster_id: 1,
            stores: 3,
            pd_members: 1,
            api_version: ApiVersion::V1,
            invalid_max_ts: InvalidMaxTsAction::Refuse,
            max_ts_drift_ms: 60_000,
            in_memory_pessimistic_locks: true,
            immediate_max_ts_sync: true,
            immediate_region_heartbeat: true,
            operator_duration_ms: 0,
            record_applied_writes: false,
            store_version: MASTER_REPORTS.to_owned(),
            fail_reads_below_gc: false,
            record_protocol_violations: false,
            coprocessor_plugin: None,
        }
    }
}
