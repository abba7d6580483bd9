//! PD's calls that the client in this repository does not use. Other clients and tools do.
//! [`pd`](crate::server::pd) looks for a path here first.
//!
//! Two tables map the paths of calls, and of streams with one response for each request, to
//! functions of the cluster.

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use crate::cluster::ClusterState;
use crate::cluster::error::GrpcError;
use crate::server::grpc;

/// The context of a call.
pub(in crate::server) struct PdCallContext<'a> {
    pub(in crate::server) cluster: &'a mut ClusterState,
    pub(in crate::server) now_ms: u64,
    /// The member of PD, counted from 0.
    pub(in crate::server) member: usize,
    /// The client allows followers to serve region lookups.
    pub(in crate::server) follower_allowed: bool,
}

/// Handles one request.
pub(in crate::server) type Call = fn(PdCallContext<'_>, Bytes) -> Result<Bytes, Status>;

macro_rules! calls {
    ($(#[$doc:meta])* $name:ident; $($($path:literal),+ => |$at:ident, $request:ident| $answer:expr;)*) => {
        $(#[$doc])*
        pub(in crate::server) fn $name(path: &str) -> Option<Call> {
            Some(match path {
                $($($path)|+ => |at, body| reply(at, body, |$at, $request| $answer),)*
                _ => return None,
            })
        }
    };
}

calls! {
    /// The handler of a unary call.
    find;
    "/pdpb.PD/GetRegion", "/routerpb.Router/GetRegion" => |at, request| at.cluster.pd().get_region(at.member, at.follower_allowed, request);
    "/pdpb.PD/GetPrevRegion", "/routerpb.Router/GetPrevRegion" => |at, request| at.cluster.pd().get_prev_region(at.member, at.follower_allowed, request);
    "/pdpb.PD/GetRegionByID", "/routerpb.Router/GetRegionByID" => |at, request| at.cluster.pd().get_region_by_id(at.member, at.follower_allowed, request);
    "/pdpb.PD/ScanRegions" => |at, request| at.cluster.pd().scan_regions(at.member, at.follower_allowed, request);
    "/routerpb.Router/BatchScanRegions" => |at, request| at.cluster.pd().batch_scan_regions(at.member, at.follower_allowed, request);
    "/routerpb.Router/GetStore" => |at, request| at.cluster.pd_get_store(at.now_ms, at.member, request);
    "/routerpb.Router/GetAllStores" => |at, request| at.cluster.pd_get_all_stores(at.now_ms, at.member, request);
    "/pdpb.PD/GetClusterConfig" => |at, request| at.cluster.pd().get_cluster_config(at.member, request);
    "/pdpb.PD/IsBootstrapped" => |at, request| at.cluster.pd().is_bootstrapped(at.member, request);
    "/pdpb.PD/Bootstrap" => |at, request| at.cluster.pd().bootstrap(at.member, request);
    "/pdpb.PD/IsSnapshotRecovering" => |at, request| at.cluster.pd().is_snapshot_recovering(at.member, request);
    "/pdpb.PD/PutStore" => |at, request| at.cluster.pd_put_store(at.now_ms, at.member, request);
    "/pdpb.PD/GetGCSafePointV2" => |at, request| at.cluster.pd().get_gc_safe_point_v2(at.member, request);
    "/pdpb.PD/UpdateGCSafePointV2" => |at, request| at.cluster.pd_mut().update_gc_safe_point_v2(at.member, request);
    "/pdpb.PD/UpdateServiceSafePointV2" => |at, request| at.cluster.pd_mut().update_service_safe_point_v2(at.now_ms, at.member, request);
    "/pdpb.PD/GetAllGCSafePointV2" => |at, request| at.cluster.pd().get_all_gc_safe_points_v2(at.member, request);
    "/keyspacepb.Keyspace/LookupKeyspace" => |at, request| at.cluster.pd().lookup_keyspace(at.member, request);
    "/tsopb.TSO/GetMinTS" => |at, request| at.cluster.pd_mut().tso_service_min_ts(at.now_ms, at.member, request);
}

calls! {
    /// The handler of a stream.
    stream;
    "/pdpb.PD/Tso" => |at, request| at.cluster.pd_mut().tso(at.now_ms, at.member, request);
    "/tsopb.TSO/Tso" => |at, request| at.cluster.pd_mut().tso_service_tso(at.now_ms, at.member, request);
    "/pdpb.PD/QueryRegion", "/routerpb.Router/QueryRegion" => |at, request| at.cluster.pd().query_region(at.member, request);
    "/resource_manager.ResourceManager/AcquireTokenBuckets" => |at, request| at.cluster.pd_mut().acquire_token_buckets(at.now_ms, at.member, request);
}

fn reply<Q: Message + Default, A: Message>(
    at: PdCallContext<'_>,
    body: Bytes,
    answer: impl FnOnce(PdCallContext<'_>, Q) -> Result<A, GrpcError>,
) -> Result<Bytes, Status> {
    let request = Q::decode(body).map_err(grpc::unreadable)?;
    let answer = answer(at, request).map_err(grpc::status)?;
    Ok(answer.encode_to_vec().into())
}
