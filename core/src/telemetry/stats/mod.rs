//! Statistics of calls: requests, backoffs, traffic, and the execution details reported by TiKV.
//! They are collected only for calls that have a [`Stats`].

#[cfg(test)]
mod merge_tests;
mod read_pool;
mod replicas;
mod request_units;
mod stages;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tikv_proto::kvrpcpb;

pub use self::read_pool::{ReadPoolStats, Spread};
pub use self::replicas::{FailedAttempt, ReplicaFailures};
pub use self::request_units::{RequestUnits, UnitWeights};
pub use self::stages::{LockStats, StageStats};
use crate::base::{BackoffKind, Mutex, Timestamp};

/// Collects the statistics of every client, snapshot, transaction and request that has it as its
/// `stats` option. Clones share the totals. (client-go: `SnapshotRuntimeStats`, `util.ExecDetails`)
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// use tikv_core::stats::Stats;
///
/// let stats = Stats::new();
/// let snapshot = client.snapshot().await?.with_stats(&stats);
/// snapshot.get("k").await?;
/// // Get:{num_rpc:1, total_time:412µs}, reads:{leader:1}, time_detail:{tikv_wall_time:97µs}, ..
/// println!("{}", stats.report());
/// # Ok(())
/// # }
/// ```
///
/// Work that several calls share, such as a region lookup, is not included.
#[derive(Clone, Debug, Default)]
pub struct Stats(pub(super) Arc<Mutex<StatsReport>>);

impl Stats {
    /// Creates empty statistics.
    pub fn new() -> Self {
        Stats::default()
    }

    /// Returns the totals so far.
    pub fn report(&self) -> StatsReport {
        self.0.lock().clone()
    }

    /// Returns the totals, and resets them.
    pub fn take(&self) -> StatsReport {
        std::mem::take(&mut self.0.lock())
    }

    /// Adds request units that TiFlash has consumed. TiFlash reports them inside the results of its
    /// plans, which this client does not decode (client-go: `RUDetails.UpdateTiFlash`).
    pub fn add_tiflash_units(&self, read: f64, write: f64) {
        let units = &mut self.0.lock().request_units;
        units.read += read;
        units.write += write;
        units.tiflash += read + write;
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut StatsReport)) {
        change(&mut self.0.lock());
    }
}

/// The statistics of calls. `Display` prints the main values on one line, by client-go's names, and
/// leaves out those that are zero.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct StatsReport {
    /// The count and summed duration of requests to TiKV and PD by name, retries included.
    /// Timestamp requests are named `Tso`.
    pub commands: BTreeMap<&'static str, Tally>,
    /// Failed requests, by region error (`not_leader`) or transport error (`deadline`).
    pub errors: BTreeMap<&'static str, u64>,
    /// Backoffs, by kind.
    pub backoffs: BTreeMap<BackoffKind, Tally>,
    /// Reads, by kind of replica.
    pub reads: ReadStats,
    /// Locks of other transactions, and the time spent resolving them.
    pub resolved_locks: Tally,
    /// Commits.
    pub commit: CommitStats,
    /// The execution details reported by TiKV.
    pub server: ServerStats,
    /// Bytes of requests and responses, without gRPC's overhead.
    pub traffic: Traffic,
    /// The request units consumed.
    pub request_units: RequestUnits,
    /// The slowest request to TiKV.
    pub slowest: Option<SlowestRequest>,
    /// The keys that snapshots and transactions found in their cache of values (client-go:
    /// `SnapCacheHitCount`).
    pub cache_hits: u64,
    /// The lock calls of pessimistic transactions.
    pub locking: LockStats,
    /// The prewrites of commits.
    pub prewrite: StageStats,
    /// The commits of primary keys.
    pub commit_primary: StageStats,
    /// The replicas at which attempts have failed. `Display` of the report leaves them out.
    pub replicas: ReplicaFailures,
}

impl StatsReport {
    /// Adds another report, such as that of a statement to that of its transaction (client-go: the
    /// `Merge` of each kind of details).
    pub fn merge(&mut self, other: &StatsReport) {
        merge_tallies(&mut self.commands, &other.commands);
        for (error, count) in &other.errors {
            *self.errors.entry(error).or_default() += count;
        }
        merge_tallies(&mut self.backoffs, &other.backoffs);
        self.reads.leader += other.reads.leader;
        self.reads.replica += other.reads.replica;
        self.reads.stale += other.reads.stale;
        self.resolved_locks.merge(other.resolved_locks);
        self.commit.add(&other.commit);
        self.server.add(&other.server);
        self.traffic.sent += other.traffic.sent;
        self.traffic.received += other.traffic.received;
        self.traffic.kv.add(&other.traffic.kv);
        self.traffic.mpp.add(&other.traffic.mpp);
        self.request_units.add(&other.request_units);
        if other.slowest.map(|it| it.time) > self.slowest.map(|it| it.time) {
            self.slowest = other.slowest;
        }
        self.cache_hits += other.cache_hits;
        self.locking.add(&other.locking);
        self.prewrite.add(&other.prewrite);
        self.commit_primary.add(&other.commit_primary);
        self.replicas.merge(&other.replicas);
    }
}

fn merge_tallies<K: Copy + Ord>(sums: &mut BTreeMap<K, Tally>, more: &BTreeMap<K, Tally>) {
    for (key, tally) in more {
        sums.entry(*key).or_default().merge(*tally);
    }
}

/// The slowest request to TiKV (client-go: `util.ReqDetailInfo`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SlowestRequest {
    /// The name of the request.
    pub command: &'static str,
    /// The region; 0 if the request has none.
    pub region: u64,
    /// The store that it was sent to.
    pub store: u64,
    /// The duration.
    pub time: Duration,
}

/// A count and a total duration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "CountAndDuration")]
pub struct Tally {
    /// The count.
    pub count: u64,
    /// The total duration.
    pub time: Duration,
}

impl Tally {
    pub(crate) fn add(&mut self, count: u64, time: Duration) {
        self.count += count;
        self.time += time;
    }

    fn merge(&mut self, other: Tally) {
        self.add(other.count, other.time);
    }

    fn entries(&self) -> impl Iterator<Item = (&'static str, ReportValue)> {
        [("num", self.count.into()), ("total_time", self.time.into())].into_iter()
    }
}

/// The number of reads by kind of replica, retries included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadStats {
    /// Leader reads.
    pub leader: u64,
    /// Replica reads: the replica gets the read index from its leader first.
    pub replica: u64,
    /// Stale reads: any replica whose data is complete up to the read timestamp serves them.
    pub stale: u64,
}

impl ReadStats {
    fn entries(&self) -> impl Iterator<Item = (&'static str, ReportValue)> {
        [
            ("leader", self.leader.into()),
            ("replica", self.replica.into()),
            ("stale", self.stale.into()),
        ]
        .into_iter()
    }
}

/// The statistics of commits (client-go: `util.CommitDetails`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CommitStats {
    /// The time spent in prewrites.
    pub prewrite: Duration,
    /// The time spent fetching commit timestamps.
    pub get_commit_ts: Duration,
    /// The part of `get_commit_ts` that was spent waiting for PD's clock to pass a timestamp.
    pub commit_ts_lag: Duration,
    /// The time spent committing primary keys. Secondary keys are committed in the background.
    pub commit: Duration,
    /// The time spent waiting for [`local_latches`](crate::config::TxnConfig::local_latches).
    pub local_latch: Duration,
    /// The number of keys written or checked.
    pub keys: u64,
    /// The size of these keys and their values, in bytes.
    pub bytes: u64,
    /// The part of `get_commit_ts` that was spent before the prewrites of async and one-phase
    /// commits.
    pub get_latest_ts: Duration,
    /// The number of backoffs in `commit_ts_lag`.
    pub commit_ts_lag_backoffs: u64,
    /// The first timestamp from PD that was too low, in the last commit that had to wait.
    pub first_lag_ts: Option<Timestamp>,
    /// The timestamp that PD's clock had to pass in that commit.
    pub wait_until_ts: Option<Timestamp>,
    /// The number of conflicts after which [`transact`](crate::TransactionClient::transact) went on
    /// to another attempt.
    pub retries: u64,
}

impl CommitStats {
    /// Counts a backoff because PD's timestamp `ts` is not above `wanted`.
    pub(crate) fn note_lag(&mut self, ts: Timestamp, wanted: Timestamp) {
        self.commit_ts_lag_backoffs += 1;
        if self.wait_until_ts != Some(wanted) {
            self.first_lag_ts = Some(ts);
            self.wait_until_ts = Some(wanted);
        }
    }

    fn add(&mut self, other: &CommitStats) {
        self.prewrite += other.prewrite;
        self.get_commit_ts += other.get_commit_ts;
        self.commit_ts_lag += other.commit_ts_lag;
        self.commit += other.commit;
        self.local_latch += other.local_latch;
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.get_latest_ts += other.get_latest_ts;
        self.commit_ts_lag_backoffs += other.commit_ts_lag_backoffs;
        self.first_lag_ts = other.first_lag_ts.or(self.first_lag_ts);
        self.wait_until_ts = other.wait_until_ts.or(self.wait_until_ts);
        self.retries += other.retries;
    }

    fn entries(&self) -> impl Iterator<Item = (&'static str, ReportValue)> {
        [
            ("prewrite", self.prewrite.into()),
            ("get_commit_ts", self.get_commit_ts.into()),
            ("commit_ts_lag", self.commit_ts_lag.into()),
            ("commit", self.commit.into()),
            ("local_latch", self.local_latch.into()),
            ("write_keys", self.keys.into()),
            ("write_byte", self.bytes.into()),
            ("txn_retry", self.retries.into()),
        ]
        .into_iter()
    }
}

/// Network traffic (client-go: `util.TrafficDetails`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Traffic {
    /// Bytes of requests.
    pub sent: u64,
    /// Bytes of responses.
    pub received: u64,
    /// The part that was exchanged with TiKV.
    pub kv: ZoneTraffic,
    /// The part that was exchanged with TiFlash. The rest was exchanged with PD.
    pub mpp: ZoneTraffic,
}

impl Traffic {
    fn entries(&self) -> impl Iterator<Item = (&'static str, ReportValue)> {
        let sent_cross_zone = self.kv.sent_cross_zone + self.mpp.sent_cross_zone;
        let received_cross_zone = self.kv.received_cross_zone + self.mpp.received_cross_zone;
        [
            ("sent", self.sent.into()),
            ("received", self.received.into()),
            ("sent_cross_zone", sent_cross_zone.into()),
            ("received_cross_zone", received_cross_zone.into()),
        ]
        .into_iter()
    }
}

/// The traffic with one kind of stores. It is cross-zone if the `zone` label of a store differs
/// from the client's [`zone`](crate::ProtocolConfig::zone), and neither is missing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ZoneTraffic {
    /// Bytes of requests.
    pub sent: u64,
    /// Bytes of responses.
    pub received: u64,
    /// The part of `sent` that went to other zones.
    pub sent_cross_zone: u64,
    /// The part of `received` that came from other zones.
    pub received_cross_zone: u64,
}

impl ZoneTraffic {
    pub(crate) fn new(sent: u64, received: u64, is_cross_zone: bool) -> Self {
        ZoneTraffic {
            sent,
            received,
            sent_cross_zone: if is_cross_zone { sent } else { 0 },
            received_cross_zone: if is_cross_zone { received } else { 0 },
        }
    }

    pub(crate) fn add(&mut self, other: &ZoneTraffic) {
        self.sent += other.sent;
        self.received += other.received;
        self.sent_cross_zone += other.sent_cross_zone;
        self.received_cross_zone += other.received_cross_zone;
    }
}

/// The execution details reported by TiKV (client-go: `util.TiKVExecDetails`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerStats {
    /// Processing and waiting times.
    pub time: ServerTime,
    /// Keys and blocks read.
    pub scan: ScanStats,
    /// The duration of each step of writes.
    pub write: WriteStats,
    /// The statistics of TiKV's read pool.
    pub read_pool: ReadPoolStats,
    /// The counters for request units of version 2.
    pub units: UnitCounters,
}

impl ServerStats {
    pub(crate) fn add(&mut self, other: &ServerStats) {
        self.time.add(&other.time);
        self.scan.add(&other.scan);
        self.write.add(&other.write);
        self.read_pool.add(&other.read_pool);
        self.units.add(&other.units);
    }
}

impl From<&kvrpcpb::ExecDetailsV2> for ServerStats {
    fn from(details: &kvrpcpb::ExecDetailsV2) -> Self {
        fn convert<W, T: for<'a> From<&'a W> + Default>(part: Option<&W>) -> T {
            part.map(T::from).unwrap_or_default()
        }
        ServerStats {
            time: convert(details.time_detail_v2.as_ref()),
            scan: convert(details.scan_detail_v2.as_ref()),
            write: convert(details.write_detail.as_ref()),
            read_pool: convert(details.read_pool_task_details.as_ref()),
            units: convert(details.ru_v2.as_ref()),
        }
    }
}

/// Defines structs that sum TiKV's execution details.
///
/// `Name of Message { .. }` defines the struct `Name`, and its conversion from `kvrpcpb::Message`.
/// A row is `field: Type = wire_field, "label";`: the struct's field and its type, the message's
/// field that it sums, and its label in the text of a report.
macro_rules! server_stats {
    ($(
        $(#[$about:meta])*
        $Name:ident of $Message:ident {
            $( $(#[$doc:meta])* $field:ident: $Type:ident = $wire:ident, $label:literal; )*
        }
    )*) => {$(
        $(#[$about])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct $Name {
            $( $(#[$doc])* pub $field: $Type, )*
        }

        impl $Name {
            pub(crate) fn add(&mut self, other: &$Name) {
                $( self.$field = self.$field.saturating_add(other.$field); )*
            }

            fn entries(&self) -> impl Iterator<Item = (&'static str, ReportValue)> {
                [$( ($label, ReportValue::from(self.$field)) ),*].into_iter()
            }
        }

        impl From<&kvrpcpb::$Message> for $Name {
            fn from(message: &kvrpcpb::$Message) -> Self {
                $Name { $( $field: $Type::from_wire(message.$wire), )* }
            }
        }
    )*};
}

server_stats! {
    /// The time that requests spent in TiKV (client-go: `util.TimeDetail`).
    ServerTime of TimeDetailV2 {
        /// Processing time.
        process: Duration = process_wall_time_ns, "total_process_time";
        /// Time suspended in favor of other requests.
        suspend: Duration = process_suspend_wall_time_ns, "total_suspend_time";
        /// Time queued, and waiting for a snapshot of the region.
        wait: Duration = wait_wall_time_ns, "total_wait_time";
        /// Time spent reading keys.
        kv_read: Duration = kv_read_wall_time_ns, "total_kv_read_wall_time";
        /// Processing time in the gRPC layer.
        grpc_process: Duration = kv_grpc_process_time_ns, "tikv_grpc_process_time";
        /// Waiting time in the gRPC layer.
        grpc_wait: Duration = kv_grpc_wait_time_ns, "tikv_grpc_wait_time";
        /// From a request's arrival to its response.
        total: Duration = total_rpc_wall_time_ns, "tikv_wall_time";
    }

    /// The keys and blocks that TiKV read (client-go: `util.ScanDetail`).
    ScanStats of ScanDetailV2 {
        /// Versions that belong to the result.
        processed_keys: u64 = processed_versions, "total_process_keys";
        /// The size of the versions in `processed_keys`, in bytes.
        processed_bytes: u64 = processed_versions_size, "total_process_keys_size";
        /// Versions scanned. Far more than `processed_keys` means that old versions slow reads.
        total_keys: u64 = total_versions, "total_keys";
        /// Waiting for a snapshot of the region.
        get_snapshot: Duration = get_snapshot_nanos, "get_snapshot_time";
        /// Deleted entries that were skipped.
        deletes_skipped: u64 = rocksdb_delete_skipped_count, "delete_skipped_count";
        /// Entries that were skipped.
        keys_skipped: u64 = rocksdb_key_skipped_count, "key_skipped_count";
        /// Blocks found in the cache.
        blocks_cached: u64 = rocksdb_block_cache_hit_count, "block_cache_hit_count";
        /// Blocks read from the disk.
        blocks_read: u64 = rocksdb_block_read_count, "block_read_count";
        /// The size of the blocks read from the disk, in bytes.
        block_bytes_read: u64 = rocksdb_block_read_byte, "block_read_byte";
        /// The time spent reading blocks from the disk.
        block_read: Duration = rocksdb_block_read_nanos, "block_read_time";
        /// Parts of files in object storage that were found in the store's cache.
        remote_cached: u64 = ia_cache_hit_count, "ia_cache_hit_count";
        /// Parts of files that had to be fetched from object storage.
        remote_read: u64 = ia_remote_read_segment_count, "ia_remote_read_count";
        /// The size of the parts fetched from object storage, in bytes.
        remote_bytes_read: u64 = ia_remote_read_segment_bytes, "ia_remote_read_byte";
        /// The time spent reading from object storage.
        remote_read_time: Duration = ia_remote_read_segment_nanos, "ia_remote_read_time";
    }

    /// The duration of each step of writes, in order (client-go: `util.WriteDetail`).
    WriteStats of WriteDetail {
        /// Waiting for other writes of the same keys.
        latch_wait: Duration = latch_wait_nanos, "latch_wait";
        /// Waiting for locks of other transactions.
        lock_wait: Duration = pessimistic_lock_wait_nanos, "lock_wait";
        /// Checking locks and versions.
        process: Duration = process_nanos, "process";
        /// Throttled by the store's flow control.
        throttle: Duration = throttle_nanos, "throttle";
        /// Waiting for the thread that proposes writes to the region's replicas.
        store_batch_wait: Duration = store_batch_wait_nanos, "store_batch_wait";
        /// Until the proposal was sent to the other replicas.
        propose_send_wait: Duration = propose_send_wait_nanos, "propose_send_wait";
        /// Writing the leader's Raft log.
        persist_log: Duration = persist_log_nanos, "persist_log";
        /// Part of `persist_log`: waiting for a group write.
        persist_wait: Duration = raft_db_write_leader_wait_nanos, "persist_log_write_leader_wait";
        /// Part of `persist_log`: syncing to disk.
        persist_sync: Duration = raft_db_sync_log_nanos, "persist_log_sync_log";
        /// Part of `persist_log`: writing the memtable.
        persist_memtable: Duration = raft_db_write_memtable_nanos, "persist_log_write_memtable";
        /// Until a majority of the replicas had the log entry.
        commit_log: Duration = commit_log_nanos, "commit_log";
        /// Waiting for the thread that applies writes.
        apply_batch_wait: Duration = apply_batch_wait_nanos, "apply_batch_wait";
        /// Applying the log entry.
        apply: Duration = apply_log_nanos, "apply";
        /// Part of `apply`: waiting for the storage engine's mutex.
        apply_mutex: Duration = apply_mutex_lock_nanos, "apply_mutex_lock";
        /// Part of `apply`: waiting for a group write.
        apply_wait: Duration = apply_write_leader_wait_nanos, "apply_write_leader_wait";
        /// Part of `apply`: writing the engine's write-ahead log.
        apply_wal: Duration = apply_write_wal_nanos, "apply_write_wal";
        /// Part of `apply`: writing the memtable.
        apply_memtable: Duration = apply_write_memtable_nanos, "apply_write_memtable";
    }

    /// TiKV's counters for request units of version 2 (client-go: `kvrpcpb.RUV2`).
    UnitCounters of Ruv2 {
        /// Blocks that were not in the cache.
        cache_misses: u64 = kv_engine_cache_miss, "kv_engine_cache_miss";
        /// Rows processed by coprocessor executors.
        executor_rows: u64 = executor_inputs, "executor_inputs";
        /// Iterations of coprocessor executors.
        executor_iterations: u64 = coprocessor_executor_iterations, "coprocessor_executor_iterations";
        /// Bytes of results of the coprocessor.
        coprocessor_bytes: u64 = coprocessor_response_bytes, "coprocessor_response_bytes";
        /// Bytes that writes have added to the log of their regions.
        written_bytes: u64 = raftstore_store_write_trigger_wb_bytes, "raftstore_store_write_trigger_wb_bytes";
        /// Keys found by batch gets.
        batch_get_keys: u64 = storage_processed_keys_batch_get, "storage_processed_keys_batch_get";
        /// Keys found by gets.
        get_keys: u64 = storage_processed_keys_get, "storage_processed_keys_get";
        /// Read requests.
        read_requests: u64 = read_rpc_count, "read_rpc_count";
        /// Write requests.
        write_requests: u64 = write_rpc_count, "write_rpc_count";
    }
}

/// Converts a field of TiKV's execution details to the type of its sum.
trait FromWire<T = u64> {
    fn from_wire(value: T) -> Self;
}

impl FromWire for u64 {
    fn from_wire(value: u64) -> Self {
        value
    }
}

/// Times are in nanoseconds.
impl FromWire for Duration {
    fn from_wire(value: u64) -> Self {
        Duration::from_nanos(value)
    }
}

/// A number in the text of a report.
#[derive(Clone, Copy, PartialEq)]
enum ReportValue {
    Count(u64),
    Time(Duration),
    Units(f64),
}

impl From<u64> for ReportValue {
    fn from(count: u64) -> Self {
        ReportValue::Count(count)
    }
}

impl From<f64> for ReportValue {
    fn from(units: f64) -> Self {
        ReportValue::Units(units)
    }
}

impl From<Duration> for ReportValue {
    fn from(time: Duration) -> Self {
        ReportValue::Time(time)
    }
}

impl fmt::Display for ReportValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReportValue::Count(count) => write!(f, "{count}"),
            ReportValue::Time(time) => write!(f, "{:?}", rounded(*time)),
            ReportValue::Units(units) => write!(f, "{units:.2}"),
        }
    }
}

/// Rounds to about three digits. (client-go: `FormatDuration`)
fn rounded(time: Duration) -> Duration {
    let nanos = time.as_nanos();
    let unit = match nanos {
        1_000_000_000.. => 1_000_000_000,
        1_000_000.. => 1_000_000,
        1_000.. => 1_000,
        _ => return time,
    };
    let step = if nanos < 10 * unit {
        unit / 100
    } else {
        unit / 10
    };
    let nanos = (nanos + step / 2) / step * step;
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

impl fmt::Display for StatsReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut line = Line { f, is_empty: true };
        for (command, requests) in &self.commands {
            let entries = [
                ("num_rpc", requests.count.into()),
                ("total_time", requests.time.into()),
            ];
            line.group(command, entries)?;
        }
        let errors = self.errors.iter();
        line.group(
            "rpc_errors",
            errors.map(|(label, count)| (*label, (*count).into())),
        )?;
        for (kind, backoff) in &self.backoffs {
            line.group(format_args!("{kind}_backoff"), backoff.entries())?;
        }
        line.group("reads", self.reads.entries())?;
        line.group("resolve_lock", self.resolved_locks.entries())?;
        line.group("commit", self.commit.entries())?;
        line.group("prewrite", self.prewrite.entries())?;
        line.group("commit_primary", self.commit_primary.entries())?;
        line.group("lock_keys", self.locking.entries())?;
        line.group("snapshot_cache", [("hits", self.cache_hits.into())])?;
        line.group("time_detail", self.server.time.entries())?;
        line.group("scan_detail", self.server.scan.entries())?;
        line.group("write_detail", self.server.write.entries())?;
        line.group("read_pool", self.server.read_pool.entries())?;
        line.group("ru_v2", self.server.units.entries())?;
        line.group("traffic", self.traffic.entries())?;
        line.group("request_units", self.request_units.entries())?;
        let Some(slowest) = &self.slowest else {
            return Ok(());
        };
        let entries = [
            ("region", slowest.region.into()),
            ("store", slowest.store.into()),
            ("total_time", slowest.time.into()),
        ];
        line.group(format_args!("slowest_{}", slowest.command), entries)
    }
}

/// Writes groups of the form `name:{label:value, ..}`, without the values that are zero.
struct Line<'a, 'f> {
    f: &'a mut fmt::Formatter<'f>,
    is_empty: bool,
}

impl Line<'_, '_> {
    fn group(
        &mut self,
        name: impl fmt::Display,
        entries: impl IntoIterator<Item = (&'static str, ReportValue)>,
    ) -> fmt::Result {
        use ReportValue::{Count, Time, Units};
        let zeros = [Count(0), Time(Duration::ZERO), Units(0.0)];
        let is_shown = |(_, value): &(&str, ReportValue)| !zeros.contains(value);
        let mut shown = entries.into_iter().filter(is_shown);
        let Some((label, value)) = shown.next() else {
            return Ok(());
        };
        let comma = if self.is_empty { "" } else { ", " };
        self.is_empty = false;
        write!(self.f, "{comma}{name}:{{{label}:{value}")?;
        for (label, value) in shown {
            write!(self.f, ", {label}:{value}")?;
        }
        self.f.write_str("}")
    }
}
