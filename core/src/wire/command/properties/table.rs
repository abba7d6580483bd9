//! The properties of every request. The macro [`properties`] explains the columns.

use bytes::Bytes;
use tikv_proto::coprocessor;
use tikv_proto::kvrpcpb::{self, KvPair, Mutation, Op};

use super::Keys::{List, Mutations, One, Pairs, PlanRanges, Range, Ranges, Unnamed};
use super::MaxTs::{Exact, Raises, Reads, Unchanged};
use super::RequestKind::{Get, Scan, Write, WriteOnce};
use super::columns::{RowsField, properties};
use super::error_field::ErrorField;
use super::{Hazard, Keys, LockEffect, MaxTs, RequestKind, ServedBy, WhenOverdue, newest_of};
use crate::base::Feature;
use crate::wire::command::{Command, Response};

properties! {
    store {
        // Reads of transactions.
        Get(it) {
            kind: Get, locks: Untouched, overdue: FollowsLeader, streamed: false,
            keys: One(&it.key), rows: [],
            start_ts: Some(it.version), max_ts: Reads(it.version), commits: None,
            needs: [ReadCommitTimestamps if it.need_commit_ts], hazards: [], written: 0,
            error: [Key error], snapshot_timeout: true, details: [exec_details_v2],
        }
        BatchGet(it) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: List(&it.keys), rows: [keys, size_limit: true],
            start_ts: Some(it.version), max_ts: Reads(it.version), commits: None,
            needs: [ReadCommitTimestamps if it.need_commit_ts], hazards: [], written: 0,
            error: [Key error], snapshot_timeout: true, details: [exec_details_v2],
        }
        Scan(it) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: Range(if it.reverse { &it.end_key } else { &it.start_key }), rows: [limit, size_limit: true],
            start_ts: Some(it.version), max_ts: Reads(it.version), commits: None, needs: [],
            hazards: [], written: 0,
            error: [Key error], snapshot_timeout: true, details: [],
        }
        BufferBatchGet(it) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: List(&it.keys), rows: [keys, size_limit: false],
            start_ts: Some(it.version), max_ts: Raises(it.version), commits: None, needs: [],
            hazards: [], written: 0,
            error: [Key error], snapshot_timeout: true, details: [exec_details_v2],
        }
        ScanLock(it) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: Range(&it.start_key), rows: [limit, size_limit: false],
            start_ts: None, max_ts: Exact(newest_of([it.max_version])), commits: None, needs: [],
            hazards: [], written: 0,
            error: [Key error], snapshot_timeout: true, details: [exec_details_v2],
        }
        Coprocessor(it) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: PlanRanges(&it.ranges), rows: [],
            start_ts: Some(it.start_ts), max_ts: Reads(it.start_ts), commits: None,
            needs: [CoprocessorLimits if has_limits(it)], hazards: [], written: 0,
            error: [Text other_error], snapshot_timeout: true, details: [exec_details_v2],
        }
        CoprocessorStream(it) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: true,
            keys: PlanRanges(&it.ranges), rows: [],
            start_ts: Some(it.start_ts), max_ts: Reads(it.start_ts), commits: None,
            needs: [CoprocessorLimits if has_limits(it)], hazards: [NoPlan if it.tp != DAG],
            written: 0,
            error: [Text other_error], snapshot_timeout: true, details: [exec_details_v2],
        }

        // Writes of transactions.
        PessimisticLock(it) {
            kind: Write, locks: WaitsFor, overdue: FollowsLeaderAfterWait, streamed: false,
            keys: Mutations(&it.mutations), rows: [],
            start_ts: Some(it.start_version), max_ts: Raises(it.for_update_ts), commits: None,
            needs: [SharedLocks if has_shared_lock(&it.mutations)],
            hazards: [NoLock if !it.mutations.iter().all(is_lock)], written: 0,
            error: [Keys errors], snapshot_timeout: true, details: [exec_details_v2],
        }
        Prewrite(it) {
            kind: Write, locks: Takes, overdue: FollowsLeader, streamed: false,
            keys: Mutations(&it.mutations), rows: [],
            start_ts: Some(it.start_version), max_ts: Raises(it.start_version),
            commits: (it.try_one_pc || it.use_async_commit).then_some(0),
            needs: [SharedLocks if has_shared_lock(&it.mutations)],
            hazards: [NoWrite if it.mutations.iter().any(is_no_write)],
            written: mutations_len(&it.mutations) + it.primary_lock.len() + keys_len(&it.secondaries),
            error: [Keys errors], snapshot_timeout: true, details: [exec_details_v2],
        }
        Flush(it) {
            kind: Write, locks: Takes, overdue: FollowsLeader, streamed: false,
            keys: Mutations(&it.mutations), rows: [],
            start_ts: Some(it.start_ts), max_ts: Raises(it.start_ts), commits: None,
            needs: [PipelinedTransactions, SharedLocks if has_shared_lock(&it.mutations)],
            hazards: [NoWrite if it.mutations.iter().any(is_no_write)],
            written: mutations_len(&it.mutations) + it.primary_key.len(),
            error: [Keys errors], snapshot_timeout: true, details: [exec_details_v2],
        }
        Commit(it) {
            kind: Write, locks: Maintains, overdue: FollowsLeader, streamed: false,
            keys: List(&it.keys), rows: [],
            start_ts: Some(it.start_version), max_ts: Unchanged, commits: Some(it.commit_version),
            needs: [], hazards: [], written: keys_len(&it.keys),
            error: [Key error], snapshot_timeout: true, details: [exec_details_v2],
        }
        BatchRollback(it) {
            kind: Write, locks: Maintains, overdue: FollowsLeader, streamed: false,
            keys: List(&it.keys), rows: [],
            start_ts: Some(it.start_version), max_ts: Unchanged, commits: None, needs: [],
            hazards: [], written: 0,
            error: [Key error], snapshot_timeout: true, details: [exec_details_v2],
        }
        PessimisticRollback(it) {
            kind: Write, locks: Maintains, overdue: FollowsLeader, streamed: false,
            keys: List(&it.keys), rows: [],
            start_ts: Some(it.start_version), max_ts: Unchanged, commits: None, needs: [],
            hazards: [], written: 0,
            error: [Keys errors], snapshot_timeout: true, details: [exec_details_v2],
        }
        TxnHeartBeat(it) {
            kind: Write, locks: Maintains, overdue: FollowsLeader, streamed: false,
            keys: One(&it.primary_lock), rows: [],
            start_ts: Some(it.start_version), max_ts: Unchanged, commits: None, needs: [],
            hazards: [], written: 0,
            error: [Key error], snapshot_timeout: true, details: [exec_details_v2],
        }
        CheckTxnStatus(it) {
            kind: Write, locks: Maintains, overdue: FollowsLeader, streamed: false,
            keys: One(&it.primary_key), rows: [],
            start_ts: Some(it.lock_ts),
            max_ts: Exact(newest_of([it.lock_ts, it.caller_start_ts, it.current_ts])),
            commits: None, needs: [], hazards: [], written: 0,
            error: [Key error], snapshot_timeout: true, details: [exec_details_v2],
        }
        CheckSecondaryLocks(it) {
            kind: Write, locks: Maintains, overdue: FollowsLeader, streamed: false,
            keys: List(&it.keys), rows: [],
            start_ts: Some(it.start_version), max_ts: Exact(newest_of([it.start_version])),
            commits: None, needs: [], hazards: [], written: 0,
            error: [Key error], snapshot_timeout: true, details: [exec_details_v2],
        }
        ResolveLock(it) {
            kind: Write, locks: Maintains, overdue: FollowsLeader, streamed: false,
            keys: List(&it.keys), rows: [],
            start_ts: Some(it.start_version), max_ts: Unchanged, commits: None, needs: [],
            hazards: [NoTransaction if !it.keys.is_empty() && it.start_version == 0], written: 0,
            error: [Key error], snapshot_timeout: true, details: [exec_details_v2],
        }
        Cleanup(it) {
            kind: Write, locks: Maintains, overdue: FollowsLeader, streamed: false, keys: One(&it.key),
            rows: [],
            start_ts: Some(it.start_version), max_ts: Exact(newest_of([it.start_version])), commits: None, needs: [],
            hazards: [], written: 0,
            error: [Key error], snapshot_timeout: true, details: [],
        }
        BroadcastTxnStatus(_) {
            kind: Write, locks: Untouched, overdue: Stays, streamed: false, keys: Unnamed, rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [PipelinedTransactions],
            hazards: [], written: 0,
            error: [], snapshot_timeout: false, details: [],
        }

        // Raw reads.
        RawGet(it) {
            kind: Get, locks: Untouched, overdue: FollowsLeader, streamed: false,
            keys: One(&it.key), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [Text error], snapshot_timeout: true, details: [],
        }
        RawGetKeyTtl(it) {
            kind: Get, locks: Untouched, overdue: FollowsLeader, streamed: false,
            keys: One(&it.key), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [NeedsTtl],
            written: 0,
            error: [Text error], snapshot_timeout: true, details: [],
        }
        RawBatchGet(it) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: List(&it.keys), rows: [keys, size_limit: true],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [FirstRow pairs], snapshot_timeout: true, details: [],
        }
        RawScan(it) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: Range(if it.reverse { &it.end_key } else { &it.start_key }), rows: [limit, size_limit: true],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [FirstRow kvs], snapshot_timeout: true, details: [],
        }
        RawBatchScan(it) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: Ranges(&it.ranges, it.reverse), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [FirstRow kvs], snapshot_timeout: true, details: [],
        }
        RawChecksum(it) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: Ranges(&it.ranges, false), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [Text error], snapshot_timeout: true, details: [],
        }

        // Raw writes.
        RawPut(it) {
            kind: raw_write(it.for_cas), locks: Untouched, overdue: Stays, streamed: false,
            keys: One(&it.key), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [],
            written: it.key.len() + it.value.len(),
            error: [Text error], snapshot_timeout: true, details: [],
        }
        RawBatchPut(it) {
            kind: raw_write(it.for_cas), locks: Untouched, overdue: Stays, streamed: false,
            keys: Pairs(&it.pairs), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [],
            written: pairs_len(&it.pairs),
            error: [Text error], snapshot_timeout: true, details: [],
        }
        RawDelete(it) {
            kind: raw_write(it.for_cas), locks: Untouched, overdue: Stays, streamed: false,
            keys: One(&it.key), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [Text error], snapshot_timeout: true, details: [],
        }
        RawBatchDelete(it) {
            kind: raw_write(it.for_cas), locks: Untouched, overdue: Stays, streamed: false,
            keys: List(&it.keys), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [Text error], snapshot_timeout: true, details: [],
        }
        RawCompareAndSwap(it) {
            kind: WriteOnce, locks: Untouched, overdue: Stays, streamed: false, keys: One(&it.key),
            rows: [],
            start_ts: None, max_ts: Unchanged, commits: None,
            needs: [CompareAndDelete if it.delete], hazards: [],
            written: it.key.len() + it.value.len(),
            error: [Text error], snapshot_timeout: true, details: [],
        }
        RawDeleteRange(it) {
            kind: Write, locks: Untouched, overdue: Stays, streamed: false,
            keys: Range(&it.start_key), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [Text error], snapshot_timeout: false, details: [],
        }
        // A plugin may do anything, also before it has timed out.
        RawCoprocessor(it) {
            kind: WriteOnce, locks: Untouched, overdue: Stays, streamed: false,
            keys: Ranges(&it.ranges, false), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [Text error], snapshot_timeout: false, details: [],
        }

        // Administration.
        DeleteRange(it) {
            kind: Write, locks: Untouched, overdue: Stays, streamed: false,
            keys: Range(&it.start_key), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [Text error], snapshot_timeout: false, details: [],
        }
        UnsafeDestroyRange(it) {
            kind: Write, locks: Untouched, overdue: Stays, streamed: false,
            keys: Range(&it.start_key), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [],
            hazards: [NeedsApiVersion, EmptyBound if it.start_key.is_empty() || it.end_key.is_empty()],
            written: 0,
            error: [Text error], snapshot_timeout: false, details: [],
        }
        PrepareFlashbackToVersion(it) {
            kind: Write, locks: Untouched, overdue: Stays, streamed: false,
            keys: Range(&it.start_key), rows: [],
            start_ts: Some(it.start_ts), max_ts: Unchanged, commits: None, needs: [], hazards: [NeedsApiVersion],
            written: 0,
            error: [Text error], snapshot_timeout: true, details: [],
        }
        FlashbackToVersion(it) {
            kind: Write, locks: Untouched, overdue: Stays, streamed: false,
            keys: Range(&it.start_key), rows: [],
            start_ts: Some(it.start_ts), max_ts: Unchanged, commits: None, needs: [], hazards: [NeedsApiVersion],
            written: 0,
            error: [Text error], snapshot_timeout: true, details: [],
        }
        SplitRegion(it) {
            kind: Write, locks: Untouched, overdue: Stays, streamed: false,
            keys: List(&it.split_keys), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [Keys errors], snapshot_timeout: false, details: [],
        }
        MvccGetByKey(it) {
            kind: Get, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: One(&it.key), rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [Text error], snapshot_timeout: true, details: [],
        }
        MvccGetByStartTs(it) {
            kind: Get, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: Unnamed, rows: [],
            start_ts: Some(it.start_ts), max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [Text error], snapshot_timeout: true, details: [],
        }
        GetLockWaitInfo(_) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: Unnamed, rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [], snapshot_timeout: false, details: [],
        }
        GetHealthFeedback(_) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: Unnamed, rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [], snapshot_timeout: false, details: [],
        }
        GetStoreSafeTs(_) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: Unnamed, rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [], snapshot_timeout: false, details: [],
        }
        GetRegionProperties(_) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: Unnamed, rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [], snapshot_timeout: false, details: [],
        }
        HealthCheck(_) {
            kind: Write, locks: Untouched, overdue: Stays, streamed: false, keys: Unnamed, rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [], snapshot_timeout: false, details: [],
        }
        ChangeData(_) {
            kind: Write, locks: Untouched, overdue: Stays, streamed: true, keys: Unnamed, rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [], snapshot_timeout: false, details: [],
        }

        // Requests to TiFlash.
        BatchCoprocessor(it) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: true,
            keys: Unnamed, rows: [],
            start_ts: Some(it.start_ts), max_ts: Reads(it.start_ts), commits: None, needs: [],
            hazards: [NeedsTiflash], written: 0,
            error: [Text other_error], snapshot_timeout: false, details: [],
        }
        DispatchMppTask(it) {
            kind: Write, locks: Untouched, overdue: Stays, streamed: false, keys: Unnamed, rows: [],
            start_ts: None, max_ts: Raises(it.meta.as_ref().map_or(0, |task| task.start_ts)),
            commits: None, needs: [], hazards: [NeedsTiflash], written: 0,
            error: [], snapshot_timeout: false, details: [],
        }
        EstablishMppConnection(it) {
            kind: Write, locks: Untouched, overdue: Stays, streamed: true, keys: Unnamed, rows: [],
            start_ts: None, max_ts: Reads(it.sender_meta.as_ref().map_or(0, |task| task.start_ts)),
            commits: None, needs: [], hazards: [NeedsTiflash], written: 0,
            error: [], snapshot_timeout: false, details: [],
        }
        CancelMppTask(_) {
            kind: Write, locks: Untouched, overdue: Stays, streamed: false, keys: Unnamed, rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [NeedsTiflash],
            written: 0,
            error: [], snapshot_timeout: false, details: [],
        }
        MppIsAlive(_) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: Unnamed, rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [], snapshot_timeout: false, details: [],
        }
        GetTiFlashSystemTable(_) {
            kind: Scan, locks: Untouched, overdue: LeavesUnresponsive, streamed: false,
            keys: Unnamed, rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [], snapshot_timeout: false, details: [],
        }
        Compact(_) {
            kind: Write, locks: Untouched, overdue: Stays, streamed: false, keys: Unnamed, rows: [],
            start_ts: None, max_ts: Unchanged, commits: None, needs: [], hazards: [], written: 0,
            error: [], snapshot_timeout: false, details: [],
        }
    }
    pd {
        GetMembers { by: AnyMember, any_cluster: false, reads_etcd: false, streamed: false }
        GetClusterInfo { by: AnyMember, any_cluster: false, reads_etcd: false, streamed: false }
        QueryRegion { by: Leader, any_cluster: false, reads_etcd: false, streamed: false }
        BatchScanRegions { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        GetStore { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        GetAllStores { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        ScatterRegion { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        SplitRegions { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        GetOperator { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        GetMinTs { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        GetExternalTimestamp { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        SetExternalTimestamp { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        GetGcState { by: Forwarding, any_cluster: false, reads_etcd: true, streamed: false }
        AdvanceTxnSafePoint { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        AdvanceGcSafePoint { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        SetGcBarrier { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        DeleteGcBarrier { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        GetRegionById { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        SplitAndScatterRegions { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        AllocId { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        GetAllKeyspacesGcStates { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        SetGlobalGcBarrier { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        DeleteGlobalGcBarrier { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        GetRegion { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        GetPrevRegion { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        GetGcSafePoint { by: Forwarding, any_cluster: false, reads_etcd: true, streamed: false }
        UpdateGcSafePoint { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        UpdateServiceGcSafePoint { by: Forwarding, any_cluster: false, reads_etcd: false, streamed: false }
        LoadGlobalConfig { by: AnyMember, any_cluster: true, reads_etcd: false, streamed: false }
        StoreGlobalConfig { by: AnyMember, any_cluster: true, reads_etcd: false, streamed: false }
        LoadKeyspace { by: Leader, any_cluster: false, reads_etcd: false, streamed: false }
        GetAllKeyspaces { by: Leader, any_cluster: false, reads_etcd: false, streamed: false }
        UpdateKeyspaceState { by: Leader, any_cluster: false, reads_etcd: false, streamed: false }
        GetMetadata { by: Leader, any_cluster: true, reads_etcd: true, streamed: false }
        PutMetadata { by: Leader, any_cluster: true, reads_etcd: false, streamed: false }
        DeleteMetadata { by: Leader, any_cluster: true, reads_etcd: false, streamed: false }
        ListResourceGroups { by: Leader, any_cluster: true, reads_etcd: false, streamed: false }
        DeleteResourceGroup { by: Leader, any_cluster: true, reads_etcd: false, streamed: false }
        AcquireTokenBuckets { by: Leader, any_cluster: false, reads_etcd: false, streamed: false }
        GetResourceGroup { by: Leader, any_cluster: true, reads_etcd: false, streamed: false }
        WatchMetadata { by: Leader, any_cluster: true, reads_etcd: false, streamed: true }
        WatchKeyspaces { by: Leader, any_cluster: false, reads_etcd: false, streamed: true }
        WatchGcSafePointV2 { by: Leader, any_cluster: false, reads_etcd: false, streamed: true }
        FindGroupByKeyspaceId { by: Leader, any_cluster: false, reads_etcd: false, streamed: false }
        AddResourceGroup { by: Leader, any_cluster: true, reads_etcd: false, streamed: false }
        ModifyResourceGroup { by: Leader, any_cluster: true, reads_etcd: false, streamed: false }
        EtcdRange { by: AnyMember, any_cluster: false, reads_etcd: true, streamed: false }
        EtcdWatch { by: Leader, any_cluster: true, reads_etcd: false, streamed: true }
    }
}

/// The type of a coprocessor request that has a query plan.
const DAG: i64 = 103;

/// Repeated after a lost response, an atomic write could overwrite what a compare-and-swap has
/// written since.
fn raw_write(is_atomic: bool) -> RequestKind {
    if is_atomic { WriteOnce } else { Write }
}

fn has_limits(request: &coprocessor::Request) -> bool {
    request.max_keys_read != 0 || request.paging_size_bytes != 0
}

/// Whether any of the mutations needs [`Feature::SharedLocks`].
pub(crate) fn has_shared_lock(mutations: &[Mutation]) -> bool {
    let is_shared = |it: &Mutation| matches!(it.op(), Op::SharedLock | Op::SharedPessimisticLock);
    mutations.iter().any(is_shared)
}

fn is_lock(mutation: &Mutation) -> bool {
    matches!(
        mutation.op(),
        Op::PessimisticLock | Op::SharedPessimisticLock
    )
}

fn is_no_write(mutation: &Mutation) -> bool {
    is_lock(mutation) || mutation.op() == Op::Rollback
}

fn keys_len(keys: &[Bytes]) -> usize {
    keys.iter().map(Bytes::len).sum()
}

fn mutations_len(mutations: &[Mutation]) -> usize {
    mutations
        .iter()
        .map(|it| it.key.len() + it.value.len())
        .sum()
}

fn pairs_len(pairs: &[KvPair]) -> usize {
    pairs.iter().map(|it| it.key.len() + it.value.len()).sum()
}
