//! A store's calls that the client in this repository does not use: calls of other stores, and
//! those for a
//! [`CoprocessorPlugin`](crate::cluster::commands::coprocessor_plugin::CoprocessorPlugin).
//! [`store`](crate::server::store) passes all paths here that are not commands of the core.

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use crate::cluster::ClusterState;
use crate::cluster::types::StoreId;
use crate::cluster::version::Feature;
use crate::server::grpc;

const COPROCESSOR_STREAM: &str = "/tikvpb.Tikv/CoprocessorStream";
/// The calls with a stream of responses.
const STREAMS: [&str; 3] = [
    COPROCESSOR_STREAM,
    "/tikvpb.Tikv/BatchCoprocessor",
    "/tikvpb.Tikv/EstablishMPPConnection",
];

/// Whether a call has a stream of responses.
pub(in crate::server) fn is_stream(path: &str) -> bool {
    STREAMS.contains(&path)
}

/// Handles a unary call.
pub(in crate::server) fn answer(
    cluster: &mut ClusterState,
    now_ms: u64,
    store: StoreId,
    path: &str,
    body: Bytes,
) -> Result<Bytes, Status> {
    match path {
        "/tikvpb.Tikv/GetStoreSafeTS" => {
            cluster.check_reachable(store, None).map_err(grpc::status)?;
            let answer = cluster.get_store_safe_ts(now_ms, store, read(body)?);
            Ok(answer.encode_to_vec().into())
        }
        "/tikvpb.Tikv/CheckLeader" => {
            cluster.check_reachable(store, None).map_err(grpc::status)?;
            let answer = cluster.check_leader(now_ms, store, read(body)?);
            Ok(answer.encode_to_vec().into())
        }
        path => {
            let answers = cluster.call_plugin(now_ms, store, path, &body);
            let answers = answers.map_err(grpc::status)?;
            Ok(answers.into_iter().next().unwrap_or_default())
        }
    }
}

/// Handles a call with a stream of responses.
pub(in crate::server) fn answers(
    cluster: &mut ClusterState,
    now_ms: u64,
    store: StoreId,
    path: &str,
    body: Bytes,
) -> Result<Vec<Bytes>, Status> {
    if path != COPROCESSOR_STREAM {
        let answers = cluster.call_plugin(now_ms, store, path, &body);
        return answers.map_err(grpc::status);
    }
    let mut request: tikv_proto::coprocessor::Request = read(body)?;
    if !cluster.store_has(store, Feature::CoprocessorLimits) {
        (request.max_keys_read, request.paging_size_bytes) = (0, 0);
    }
    let admitted = cluster.check_reachable(store, request.context.as_deref());
    admitted.map_err(grpc::status)?;
    let answers = cluster.coprocessor_stream(now_ms, store, &request);
    Ok(answers
        .iter()
        .map(|answer| answer.encode_to_vec().into())
        .collect())
}

fn read<M: Message + Default>(body: Bytes) -> Result<M, Status> {
    M::decode(body).map_err(grpc::unreadable)
}
