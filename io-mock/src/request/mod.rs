//! Executes one request on one node.
//!
//! The simulator, the cluster in process and the gRPC servers call this module.
//! Deliberately absent: delivery, and any state.

pub(crate) mod coprocessor_stream;
pub(crate) mod feed;
pub(crate) mod pd_http;
mod planted;
pub(crate) mod spill_file;
pub(crate) mod watch;

use std::sync::Arc;

use tikv_core::Timestamp;
use tikv_core::driver::{TransportError, TsoRequest};
use tikv_core::wire::{
    Command, FromRegionError, HealthCheckResponse, Response, ServingStatus, encode_request,
};
use tikv_proto::{errorpb, kvrpcpb, pdpb, tsopb};

use crate::address_book::Node;
use crate::cluster::ClusterState;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::lock_wait::{CommandReply, WaiterId};
use crate::cluster::region::StoreId;
use crate::cluster::region::errors::{deadline_exceeded, stale_command};
use crate::cluster::region::lagging_peers::PendingReplicaRead;
use crate::cluster::request_hook::Failure;
use crate::cluster::store::{CrashKind, CrashPoint};

/// Executes a request with its context on a store. Cannot wait for a lock.
///
/// # Errors
///
/// A gRPC error: the store is down or crashes, belongs to another cluster, or does not know the
/// request.
pub fn handle_store_request(
    cluster: &mut ClusterState,
    now_ms: u64,
    store: StoreId,
    command: Command,
) -> Result<Response, GrpcError> {
    match execute_or_inject(cluster, now_ms, store, command, WaitPolicy::Never)? {
        CommandReply::Ready(response) => Ok(response),
        CommandReply::Waiting(_) => Err(GrpcError::new(
            GrpcCode::Unknown,
            "this call cannot wait for a lock; use `start_store_request`",
        )),
    }
}

/// TiKV's text for a write that did not get its snapshot in time.
const SNAPSHOT_TIMEOUT: &str = "Error(Txn(Error(Engine(Error(Timeout(20s))))))";

/// Whether a request may wait for a lock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitPolicy {
    Never,
    Allowed,
}

type StoreReply = Result<CommandReply<Response>, GrpcError>;

/// Executes a request, unless there is an injected error for it.
fn execute_or_inject(
    cluster: &mut ClusterState,
    now_ms: u64,
    store: StoreId,
    mut command: Command,
    wait_policy: WaitPolicy,
) -> StoreReply {
    let region = region_of_injections(&command);
    let failure = cluster.take_failure(Some(store), region, &command);
    cluster.adapt_request(now_ms, store, &mut command);
    if let Some(failure) = failure
        && cluster.is_up(store)
    {
        return fail(cluster, now_ms, store, command, wait_policy, failure);
    }
    if let Some(injected) = injected(cluster, store, &command) {
        return Ok(CommandReply::Ready(injected));
    }
    let label = command.label();
    let reply = execute_with_crash_point(cluster, now_ms, store, command, wait_policy)?;
    if let CommandReply::Ready(response) = &reply
        && cluster.config().record_protocol_violations
    {
        cluster.record_protocol_violation(now_ms, store, label, &response.encode());
    }
    Ok(reply)
}

/// The region whose injected failures apply to a request. They are counted, and meant for the
/// requests of the application, so a client's test reads get none.
fn region_of_injections(command: &Command) -> Option<u64> {
    let context = context(command).filter(|it| it.request_source != "route_check")?;
    Some(context.region_id)
}

/// Makes a request fail.
fn fail(
    cluster: &mut ClusterState,
    now_ms: u64,
    store: StoreId,
    command: Command,
    wait_policy: WaitPolicy,
    failure: Failure,
) -> StoreReply {
    let region = context(&command).map_or(0, |context| context.region_id);
    let region_error = failure.region_error(region);
    if let Some(reply) = region_error.and_then(|error| region_error_reply(&command, error)) {
        return Ok(CommandReply::Ready(reply));
    }
    match failure {
        Failure::Reply(reply) => return Ok(CommandReply::Ready(*reply)),
        Failure::Delay(time) if wait_policy == WaitPolicy::Allowed => {
            let due_ms = now_ms.saturating_add(time.as_millis() as u64);
            let id = cluster.delay_request(due_ms, store, command);
            return Ok(CommandReply::Waiting(id));
        }
        Failure::SnapshotTimeout => {
            if let Some(reply) = abort_reply(&command, SNAPSHOT_TIMEOUT) {
                return Ok(CommandReply::Ready(reply));
            }
        }
        Failure::LoseReply => {
            execute(cluster, now_ms, store, command, WaitPolicy::Never)?;
        }
        Failure::Crash => {
            execute(cluster, now_ms, store, command, WaitPolicy::Never)?;
            cluster.restart_store(now_ms, store);
        }
        // The request has no region, or its caller can't wait.
        _ => {}
    }
    Err(GrpcError::new(GrpcCode::Unavailable, "connection reset"))
}

/// The response to a transactional write that only has a `KeyError.abort`.
fn abort_reply(command: &Command, text: &str) -> Option<Response> {
    let error = kvrpcpb::KeyError {
        abort: text.to_owned(),
        ..Default::default()
    };
    macro_rules! with {
        ($call:ident, $response:ident, $field:ident: $value:expr) => {
            Response::$call(kvrpcpb::$response {
                $field: $value,
                ..Default::default()
            })
        };
        ($call:ident, $response:ident, errors) => {
            with!($call, $response, errors: vec![error])
        };
        ($call:ident, $response:ident, error) => {
            with!($call, $response, error: Some(error.into()))
        };
    }
    Some(match command {
        Command::Prewrite(_) => with!(Prewrite, PrewriteResponse, errors),
        Command::Flush(_) => with!(Flush, FlushResponse, errors),
        Command::PessimisticLock(_) => with!(PessimisticLock, PessimisticLockResponse, errors),
        Command::PessimisticRollback(_) => {
            with!(PessimisticRollback, PessimisticRollbackResponse, errors)
        }
        Command::Commit(_) => with!(Commit, CommitResponse, error),
        Command::Cleanup(_) => with!(Cleanup, CleanupResponse, error),
        Command::BatchRollback(_) => with!(BatchRollback, BatchRollbackResponse, error),
        Command::ResolveLock(_) => with!(ResolveLock, ResolveLockResponse, error),
        Command::TxnHeartBeat(_) => with!(TxnHeartBeat, TxnHeartBeatResponse, error),
        Command::CheckTxnStatus(_) => with!(CheckTxnStatus, CheckTxnStatusResponse, error),
        Command::CheckSecondaryLocks(_) => {
            with!(CheckSecondaryLocks, CheckSecondaryLocksResponse, error)
        }
        _ => return None,
    })
}

/// Executes a request, which may be interrupted by a crash.
fn execute_with_crash_point(
    cluster: &mut ClusterState,
    now_ms: u64,
    store: StoreId,
    command: Command,
    wait_policy: WaitPolicy,
) -> StoreReply {
    let end = is_write(&command).then(|| cluster.take_crash_point(store));
    match end.flatten() {
        None => execute(cluster, now_ms, store, command, wait_policy),
        Some((CrashKind::StoreCrash, point)) => {
            crash(cluster, now_ms, store, command, wait_policy, point)
        }
        Some((CrashKind::LeaderStepDown, point)) => {
            step_down(cluster, now_ms, store, command, wait_policy, point)
        }
    }
}

fn execute(
    cluster: &mut ClusterState,
    now_ms: u64,
    store: StoreId,
    command: Command,
    wait_policy: WaitPolicy,
) -> StoreReply {
    match command {
        Command::PessimisticLock(request) if wait_policy == WaitPolicy::Allowed => {
            cluster.fire_timers(now_ms);
            cluster.check_reachable(store, request.context.as_deref())?;
            Ok(
                match cluster.begin_pessimistic_lock(now_ms, store, request) {
                    CommandReply::Ready(response) => {
                        CommandReply::Ready(Response::PessimisticLock(response))
                    }
                    CommandReply::Waiting(waiter_id) => CommandReply::Waiting(waiter_id),
                },
            )
        }
        other => {
            // A read may reach a blocked replica. Keep a copy to repeat it when the replica has
            // caught up.
            let region = (wait_policy == WaitPolicy::Allowed && cluster.has_blocked_replicas())
                .then(|| context(&other).map(|context| context.region_id))
                .flatten();
            let again = region.map(|region| (region, other.clone()));
            // Direct calls of the cluster may have set the flag.
            cluster.take_blocked();
            let reply = call_handler(cluster, now_ms, store, other)?;
            let stalled = cluster.take_blocked();
            Ok(match again.filter(|_| stalled) {
                Some((region, command)) => {
                    CommandReply::Waiting(cluster.add_pending_read(now_ms, store, region, command))
                }
                None => CommandReply::Ready(reply),
            })
        }
    }
}

/// Repeats a read whose replica is no longer blocked. Its deadline may have passed.
fn resume(
    cluster: &mut ClusterState,
    now_ms: u64,
    read: PendingReplicaRead,
) -> Result<Response, GrpcError> {
    let limit = context(&read.command).map_or(0, |context| context.max_execution_duration_ms);
    let late = limit != 0 && now_ms.saturating_sub(read.since_ms) > limit;
    let refused = late
        .then(|| region_error_reply(&read.command, deadline_exceeded()))
        .flatten();
    match refused {
        Some(refused) if cluster.is_up(read.store) => Ok(refused),
        _ => call_handler(cluster, now_ms, read.store, read.command),
    }
}

/// Executes a write that crashes its store.
fn crash(
    cluster: &mut ClusterState,
    now_ms: u64,
    store: StoreId,
    command: Command,
    wait_policy: WaitPolicy,
    point: CrashPoint,
) -> StoreReply {
    let reply = (point != CrashPoint::BeforePropose)
        .then(|| execute(cluster, now_ms, store, command, wait_policy));
    cluster.finish_crash(store);
    cluster.stop_store(store);
    match (reply, point) {
        (Some(reply), CrashPoint::Answered) => reply,
        (_, _) => Err(GrpcError::new(GrpcCode::Unavailable, "connection reset")),
    }
}

/// Executes a write during which the region loses its leader.
fn step_down(
    cluster: &mut ClusterState,
    now_ms: u64,
    store: StoreId,
    command: Command,
    wait_policy: WaitPolicy,
    point: CrashPoint,
) -> StoreReply {
    let id = context(&command).map_or(0, |context| context.region_id);
    if cluster
        .region(id)
        .is_none_or(|region| region.leader != Some(store))
    {
        cluster.finish_crash(store);
        return execute(cluster, now_ms, store, command, wait_policy);
    }
    if point == CrashPoint::BeforePropose {
        cluster.finish_crash(store);
        cluster.clear_leader(id);
        return execute(cluster, now_ms, store, command, wait_policy);
    }
    let stale = region_error_reply(&command, stale_command());
    let reply = execute(cluster, now_ms, store, command, wait_policy);
    let has_proposed = cluster.finish_crash(store);
    cluster.clear_leader(id);
    match planted::step_down_error(stale) {
        Some(stale) if has_proposed && point != CrashPoint::Answered => {
            Ok(CommandReply::Ready(stale))
        }
        _ => reply,
    }
}

/// Passes a request that stores do not implement to the plugin.
fn call_plugin(
    cluster: &ClusterState,
    now_ms: u64,
    store: StoreId,
    command: &Command,
) -> Result<Response, GrpcError> {
    let path = command.path();
    if !path.starts_with("/tikvpb.Tikv/") {
        return Err(unimplemented(command));
    }
    let request = encode_request(None, command);
    let reply = cluster.call_plugin(now_ms, store, path, &request)?;
    let reply = reply.into_iter().next().unwrap_or_default();
    let decode_error = |error| {
        GrpcError::new(
            GrpcCode::Unknown,
            format!("the plugin returned an invalid response: {error}"),
        )
    };
    command.decode_response(reply).map_err(decode_error)
}

/// The injected error for a request.
fn injected(cluster: &mut ClusterState, store: StoreId, command: &Command) -> Option<Response> {
    if !cluster.is_up(store) {
        return None;
    }
    let region = region_of_injections(command)?;
    let error = cluster.take_injected(store, region, command.label())?;
    region_error_reply(command, error)
}

/// Whether a request writes to a region.
pub(crate) fn is_write(command: &Command) -> bool {
    use Command::*;
    matches!(
        command,
        Prewrite(_)
            | Commit(_)
            | Cleanup(_)
            | BatchRollback(_)
            | ResolveLock(_)
            | DeleteRange(_)
            | RawPut(_)
            | RawBatchPut(_)
            | RawDelete(_)
            | RawBatchDelete(_)
            | RawDeleteRange(_)
            | RawCompareAndSwap(_)
            | PessimisticLock(_)
            | PessimisticRollback(_)
            | CheckTxnStatus(_)
            | CheckSecondaryLocks(_)
            | TxnHeartBeat(_)
            | Flush(_)
    )
}

macro_rules! store_calls {
    ($($call:ident => $handler:ident;)*) => {
        fn call_handler(
            cluster: &mut ClusterState,
            now_ms: u64,
            store: StoreId,
            command: Command,
        ) -> Result<Response, GrpcError> {
            cluster.fire_timers(now_ms);
            match command {
                $(Command::$call(request) => {
                    cluster.check_reachable(store, request.context.as_deref())?;
                    let mut response = Response::$call(cluster.$handler(now_ms, store, request));
                    cluster.adapt_response(store, &mut response);
                    Ok(response)
                })*
                Command::CoprocessorStream(request) => {
                    cluster.check_reachable(store, request.context.as_deref())?;
                    let parts = cluster.coprocessor_stream(now_ms, store, &request);
                    Ok(coprocessor_stream::pack(&parts))
                }
                Command::HealthCheck(_) => {
                    cluster.check_reachable(store, None)?;
                    let status = ServingStatus::Serving.into();
                    Ok(Response::HealthCheck(HealthCheckResponse { status }))
                }
                Command::GetStoreSafeTs(request) => {
                    cluster.check_reachable(store, None)?;
                    let response = cluster.get_store_safe_ts(now_ms, store, request);
                    Ok(Response::GetStoreSafeTs(response))
                }
                // The core may know more commands. The plugin handles them, or they fail.
                other => call_plugin(cluster, now_ms, store, &other),
            }
        }
    };
}

store_calls! {
    Get => kv_get;
    Scan => kv_scan;
    Prewrite => kv_prewrite;
    Commit => kv_commit;
    Cleanup => kv_cleanup;
    BatchGet => kv_batch_get;
    BatchRollback => kv_batch_rollback;
    ScanLock => kv_scan_lock;
    ResolveLock => kv_resolve_lock;
    DeleteRange => kv_delete_range;
    RawGet => raw_get;
    RawBatchGet => raw_batch_get;
    RawPut => raw_put;
    RawBatchPut => raw_batch_put;
    RawDelete => raw_delete;
    RawBatchDelete => raw_batch_delete;
    RawScan => raw_scan;
    RawDeleteRange => raw_delete_range;
    RawBatchScan => raw_batch_scan;
    PessimisticLock => kv_pessimistic_lock;
    PessimisticRollback => kv_pessimistic_rollback;
    CheckTxnStatus => kv_check_txn_status;
    TxnHeartBeat => kv_txn_heart_beat;
    CheckSecondaryLocks => kv_check_secondary_locks;
    Flush => kv_flush;
    BufferBatchGet => kv_buffer_batch_get;
    GetHealthFeedback => get_health_feedback;
    BroadcastTxnStatus => broadcast_txn_status;
    RawGetKeyTtl => raw_get_key_ttl;
    RawCompareAndSwap => raw_compare_and_swap;
    RawChecksum => raw_checksum;
    UnsafeDestroyRange => unsafe_destroy_range;
    SplitRegion => split_region;
    MvccGetByKey => mvcc_get_by_key;
    MvccGetByStartTs => mvcc_get_by_start_ts;
    Coprocessor => coprocessor;
    RawCoprocessor => raw_coprocessor;
    GetLockWaitInfo => get_lock_wait_info;
}

/// Executes a request that may wait for a lock or a replica. The caller must also call
/// [`take_finished_waits`]. [`handle_store_request`] is for callers that cannot wait.
///
/// # Errors
///
/// As for [`handle_store_request`].
pub fn start_store_request(
    cluster: &mut ClusterState,
    now_ms: u64,
    id: StoreId,
    command: Command,
) -> Result<CommandReply<Response>, GrpcError> {
    execute_or_inject(cluster, now_ms, id, command, WaitPolicy::Allowed)
}

/// Takes the responses of requests that have finished waiting. Call it after every request, and
/// when the time of [`ClusterState::next_timer_ms`] has come.
pub fn take_finished_waits(
    cluster: &mut ClusterState,
    now_ms: u64,
) -> Vec<(WaiterId, Result<Response, GrpcError>)> {
    cluster.note_last_heartbeats(now_ms);
    let finished = cluster.take_finished_waits(now_ms).into_iter();
    let mut replies: Vec<_> = finished
        .map(|(waiter_id, reply)| (waiter_id, reply.map(Response::PessimisticLock)))
        .collect();
    for read in cluster.take_ready_reads() {
        let waiter_id = read.id;
        replies.push((waiter_id, resume(cluster, now_ms, read)));
    }
    for late in cluster.take_delayed(now_ms) {
        let reply = call_handler(cluster, now_ms, late.store, late.command);
        replies.push((late.id, reply));
    }
    replies
}

/// Executes a request on a member of PD, counted from 0.
///
/// # Errors
///
/// A gRPC error: the member is not the leader, belongs to another cluster, or does not know the
/// request.
pub fn handle_pd_request(
    cluster: &mut ClusterState,
    now_ms: u64,
    member: usize,
    command: Command,
) -> Result<Response, GrpcError> {
    let mut metadata = command.metadata().iter();
    let allows_follower = metadata.any(|(name, _)| *name == "pd-allow-follower-handle");
    handle_pd_call(cluster, now_ms, member, command, allows_follower)
}

/// As [`handle_pd_request`], for a call whose headers say whether a follower may serve it.
pub(crate) fn handle_pd_call(
    cluster: &mut ClusterState,
    now_ms: u64,
    member: usize,
    command: Command,
    allows_follower: bool,
) -> Result<Response, GrpcError> {
    // Requests about members are not rate limited.
    if !matches!(command, Command::GetMembers(_) | Command::GetClusterInfo(_))
        && let Some(refusal) = cluster.pd_mut().check_rate(member, command.path())?
    {
        let refusal = command.decode_response(refusal);
        return refusal.map_err(|error| GrpcError::new(GrpcCode::Unknown, error.to_string()));
    }
    match cluster.take_failure(None, None, &command) {
        None => {}
        Some(Failure::Reply(reply)) => return Ok(*reply),
        Some(_) => return Err(GrpcError::new(GrpcCode::Unavailable, "connection reset")),
    }
    cluster.pd().check_method(member, command.path())?;
    if matches!(command, Command::GetMetadata(_)) {
        cluster.pd_mut().publish_safe_points();
    }
    match command {
        Command::BatchScanRegions(scan) => {
            let found = cluster
                .pd()
                .batch_scan_regions(member, allows_follower, scan);
            found.map(Response::BatchScanRegions)
        }
        command => call_pd(cluster, now_ms, member, command),
    }
}

macro_rules! pd_calls {
    (
        |$cluster:ident, $now_ms:ident, $member:ident, $request:ident|
        $($call:ident => $reply:expr;)*
    ) => {
        fn call_pd(
            $cluster: &mut ClusterState,
            $now_ms: u64,
            $member: usize,
            command: Command,
        ) -> Result<Response, GrpcError> {
            Ok(match command {
                $(Command::$call($request) => Response::$call($reply?),)*
                other => return Err(unimplemented(&other)),
            })
        }
    };
}

// Followers serve no single lookups here: the clients do not ask for that.
pd_calls! {
    |cluster, now_ms, member, request|
    GetMembers => cluster.pd().get_members(member, request);
    GetClusterInfo => cluster.pd().get_cluster_info(member, request);
    FindGroupByKeyspaceId => cluster.pd().find_group_by_keyspace_id(member, request);
    AllocId => cluster.pd_mut().alloc_ids(member, request);
    QueryRegion => cluster.pd().query_region(member, request);
    GetRegion => cluster.pd().get_region(member, false, request);
    GetPrevRegion => cluster.pd().get_prev_region(member, false, request);
    GetRegionById => cluster.pd().get_region_by_id(member, false, request);
    GetStore => cluster.pd_get_store(now_ms, member, request);
    GetAllStores => cluster.pd_get_all_stores(now_ms, member, request);
    ScatterRegion => cluster.pd_scatter_region(now_ms, member, request);
    SplitRegions => cluster.pd_split_regions(now_ms, member, request);
    SplitAndScatterRegions => cluster.pd_split_and_scatter_regions(now_ms, member, request);
    GetOperator => cluster.pd().get_operator(now_ms, member, request);
    GetMinTs => cluster.pd_mut().get_min_ts(now_ms, member, request);
    GetExternalTimestamp => cluster.pd().get_external_timestamp(member, request);
    SetExternalTimestamp => cluster.pd_mut().set_external_timestamp(now_ms, member, request);
    GetGcState => cluster.pd_mut().get_cached_gc_state(now_ms, member, request);
    GetAllKeyspacesGcStates => cluster.pd().get_all_keyspaces_gc_states(now_ms, member, request);
    AdvanceTxnSafePoint => cluster.pd_mut().advance_txn_safe_point(now_ms, member, request);
    AdvanceGcSafePoint => cluster.pd_mut().advance_gc_safe_point(member, request);
    SetGcBarrier => cluster.pd_mut().set_gc_barrier(now_ms, member, request);
    DeleteGcBarrier => cluster.pd_mut().delete_gc_barrier(now_ms, member, request);
    SetGlobalGcBarrier => cluster.pd_mut().set_global_gc_barrier(now_ms, member, request);
    DeleteGlobalGcBarrier => cluster.pd_mut().delete_global_gc_barrier(now_ms, member, request);
    GetGcSafePoint => cluster.pd().get_gc_safe_point(member, request);
    UpdateGcSafePoint => cluster.pd_mut().update_gc_safe_point(member, request);
    UpdateServiceGcSafePoint => cluster.pd_mut().update_service_gc_safe_point(now_ms, member, request);
    LoadGlobalConfig => cluster.pd().load_global_config(request);
    StoreGlobalConfig => cluster.pd_mut().store_global_config(request);
    LoadKeyspace => cluster.pd().load_keyspace(member, request);
    GetAllKeyspaces => cluster.pd().get_all_keyspaces(member, request);
    UpdateKeyspaceState => cluster.pd_mut().update_keyspace_state(now_ms, member, request);
    GetMetadata => cluster.pd().meta_get(member, request);
    EtcdRange => cluster.pd_mut().etcd_get(member, request);
    PutMetadata => cluster.pd_mut().meta_put(member, request);
    DeleteMetadata => cluster.pd_mut().meta_delete(member, request);
    ListResourceGroups => cluster.pd_mut().list_resource_groups(member, request);
    GetResourceGroup => cluster.pd_mut().get_resource_group(member, request);
    AddResourceGroup => cluster.pd_mut().add_resource_group(member, request);
    ModifyResourceGroup => cluster.pd_mut().modify_resource_group(member, request);
    DeleteResourceGroup => cluster.pd_mut().delete_resource_group(member, request);
    AcquireTokenBuckets => cluster.pd_mut().acquire_token_buckets(now_ms, member, request);
}

/// Executes a request on a node. It may wait.
pub(crate) fn call(
    cluster: &mut ClusterState,
    now_ms: u64,
    node: Node,
    command: Command,
    address: &Arc<str>,
) -> Result<CommandReply<Response>, TransportError> {
    let reply = match node {
        Node::Store(id) => start_store_request(cluster, now_ms, id, command),
        Node::Pd(member) => {
            handle_pd_request(cluster, now_ms, member, command).map(CommandReply::Ready)
        }
    };
    reply.map_err(|error| to_transport_error(address, error))
}

/// Allocates `count` timestamps on a member of PD, or on the TSO server at its address, and returns
/// the last one.
pub(crate) fn timestamp(
    cluster: &mut ClusterState,
    now_ms: u64,
    node: Node,
    request: &TsoRequest,
    count: u32,
) -> Result<Timestamp, TransportError> {
    let cluster_id = request.cluster_id;
    let granted = match (node, request.group) {
        (Node::Pd(member), None) => {
            let header = pdpb::RequestHeader {
                cluster_id,
                ..Default::default()
            };
            let request = pdpb::TsoRequest {
                header: Some(header),
                count,
                ..Default::default()
            };
            let reply = cluster.pd_mut().tso(now_ms, member, request);
            reply.map(|reply| reply.timestamp)
        }
        (Node::Pd(server), Some(group)) => {
            let keyspace = tsopb::request_header::Keyspace::KeyspaceId(group.keyspace_id);
            let header = tsopb::RequestHeader {
                cluster_id,
                keyspace: Some(keyspace),
                keyspace_group_id: group.id,
                ..Default::default()
            };
            let request = tsopb::TsoRequest {
                header: Some(header),
                count,
                ..Default::default()
            };
            let reply = cluster.pd_mut().tso_service_tso(now_ms, server, request);
            reply.map(|reply| reply.timestamp)
        }
        (Node::Store(_), _) => Err(GrpcError::new(
            GrpcCode::Unimplemented,
            "no such service: pdpb.PD",
        )),
    };
    let granted = granted.map_err(|error| to_transport_error(&request.url, error))?;
    let ts = granted.unwrap_or_default();
    // PD's timestamps are never negative.
    Ok(Timestamp::new(ts.physical as u64, ts.logical as u64))
}

fn unimplemented(command: &Command) -> GrpcError {
    GrpcError::new(
        GrpcCode::Unimplemented,
        format!("unknown method {}", command.path()),
    )
}

/// The version that a get, a batch get or a scan reads.
#[cfg(feature = "sim")]
pub(crate) fn read_version(command: &Command) -> Option<u64> {
    match command {
        Command::Get(get) => Some(get.version),
        Command::BatchGet(get) => Some(get.version),
        Command::Scan(scan) => Some(scan.version),
        _ => None,
    }
}

/// Converts a gRPC error for the client.
pub fn to_transport_error(address: &Arc<str>, error: GrpcError) -> TransportError {
    let code = match error.code {
        GrpcCode::Unknown => 2,
        GrpcCode::InvalidArgument => 3,
        GrpcCode::NotFound => 5,
        GrpcCode::ResourceExhausted => 8,
        GrpcCode::FailedPrecondition => 9,
        GrpcCode::OutOfRange => 11,
        GrpcCode::Unimplemented => 12,
        GrpcCode::Unavailable => 14,
    };
    TransportError::Status {
        address: address.clone(),
        code,
        message: error.message.into(),
    }
}

macro_rules! store_messages {
    ($($call:ident)*) => {
        /// The context of a request to a store.
        pub fn context(command: &Command) -> Option<&kvrpcpb::Context> {
            match command {
                $(Command::$call(request) => request.context.as_deref(),)*
                // Requests to PD have no context.
                _ => None,
            }
        }

        /// A response that only has a region error.
        pub(crate) fn region_error_reply(command: &Command, error: errorpb::Error) -> Option<Response> {
            Some(match command {
                $(Command::$call(_) => {
                    Response::$call(FromRegionError::from_region_error(error))
                })*
                _ => return None,
            })
        }

        /// The region error of a response, if it has one.
        pub fn region_error(response: &Response) -> Option<&errorpb::Error> {
            match response {
                $(Response::$call(response) => response.region_error.as_deref(),)*
                // Responses of PD have no region error.
                _ => None,
            }
        }
    };
}

store_messages! {
    Get Scan Prewrite Commit Cleanup BatchGet BatchRollback ScanLock ResolveLock DeleteRange RawGet
    RawBatchGet RawPut RawBatchPut RawDelete RawBatchDelete RawScan RawDeleteRange RawBatchScan
    Coprocessor PessimisticLock PessimisticRollback CheckTxnStatus TxnHeartBeat CheckSecondaryLocks
    RawCoprocessor FlashbackToVersion PrepareFlashbackToVersion Flush BufferBatchGet
    GetHealthFeedback RawGetKeyTtl RawCompareAndSwap RawChecksum UnsafeDestroyRange SplitRegion
    MvccGetByKey MvccGetByStartTs GetLockWaitInfo CoprocessorStream
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Config;

    fn ask(node: Node, command: Command) -> Result<Response, TransportError> {
        let mut cluster = ClusterState::new(Config::default(), 1);
        match call(&mut cluster, 1, node, command, &"s1".into())? {
            CommandReply::Ready(response) => Ok(response),
            CommandReply::Waiting(_) => panic!("there is no lock to wait for"),
        }
    }

    #[test]
    fn requests_reach_their_handler() {
        let get = kvrpcpb::RawGetRequest::default().into();
        let reply = ask(Node::Store(1), get).unwrap();
        let error = region_error(&reply).expect("the request names no peer");
        assert!(error.store_not_match.is_some(), "{error:?}");
        let members = Command::GetMembers(Default::default());
        assert!(matches!(
            ask(Node::Pd(0), members),
            Ok(Response::GetMembers(_))
        ));
    }

    #[test]
    fn a_request_for_an_unknown_method_returns_unimplemented() {
        for (node, command) in [
            (Node::Store(1), Command::GetMembers(Default::default())),
            (Node::Store(1), Command::DispatchMppTask(Default::default())),
            (Node::Pd(0), kvrpcpb::GetRequest::default().into()),
        ] {
            let error = ask(node, command).unwrap_err();
            assert!(
                matches!(error, TransportError::Status { code: 12, .. }),
                "{error:?}"
            );
        }
    }
}
