//! PD's calls that return a stream of changes.

use bytes::Bytes;
use prost::Message;
use tikv_proto::keyspacepb::WatchKeyspacesRequest;
use tikv_proto::meta_storagepb::WatchRequest;
use tikv_proto::pdpb::WatchGlobalConfigRequest;
use tonic::Status;

use super::PdServer;
use crate::server::grpc;
use crate::server::grpc::ResponseStream;

/// Starts a watch.
pub(in crate::server) type Watch = fn(&PdServer, Bytes) -> Result<ResponseStream, Status>;

/// The handler of a path.
pub(in crate::server) fn find(path: &str) -> Option<Watch> {
    Some(match path {
        "/keyspacepb.Keyspace/WatchKeyspaces" => keyspaces,
        "/pdpb.PD/WatchGlobalConfig" => global_config,
        "/meta_storagepb.MetaStorage/Watch" => meta_storage,
        _ => return None,
    })
}

fn keyspaces(server: &PdServer, body: Bytes) -> Result<ResponseStream, Status> {
    let request = WatchKeyspacesRequest::decode(body).map_err(grpc::unreadable)?;
    let member = server.member;
    Ok(server.watch(None, move |cluster, seen| {
        let told = cluster.pd().watch_keyspaces(member, &request, seen)?;
        Ok(match told {
            Some((message, seen)) => (Some(message), Some(seen)),
            None => (None, seen),
        })
    }))
}

fn global_config(server: &PdServer, body: Bytes) -> Result<ResponseStream, Status> {
    let request = WatchGlobalConfigRequest::decode(body).map_err(grpc::unreadable)?;
    let from = from_on(server, request.revision);
    Ok(server.watch(from, move |cluster, from| {
        cluster.pd().watch_global_config(&request, from)
    }))
}

fn meta_storage(server: &PdServer, body: Bytes) -> Result<ResponseStream, Status> {
    let request = WatchRequest::decode(body).map_err(grpc::unreadable)?;
    let (member, from) = (server.member, from_on(server, request.start_revision));
    let mut is_open = false;
    Ok(server.watch(from, move |cluster, from| {
        match std::mem::replace(&mut is_open, true) {
            false => cluster.pd().meta_watch(member, &request, from),
            true => Ok(cluster.pd().meta_changes(&request, from)),
        }
    }))
}

/// The first revision to send; 0 means the next one after the call.
fn from_on(server: &PdServer, revision: i64) -> i64 {
    match revision {
        0 => server.state.with(|cluster, _| cluster.pd().meta_revision()) + 1,
        given => given,
    }
}
