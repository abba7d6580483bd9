//! PD's watches, for clients that call the cluster as a function.
//!
//! A stream looks for changes at an interval of its client's clock. Deliberately absent: the delays
//! of the network, and `WatchGCSafePointV2`, which PD `master` has removed.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream;
use prost::Message;
use tikv_core::driver::{Driver, Io, Reply, ResponseStream, Rpc, TransportError, Why};
use tikv_core::wire::{Command, Response};

use crate::ServerVersion;
use crate::address_book::Node;
use crate::cluster::ClusterState;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::pd::etcd::{self, WatchRequestKind, Watcher};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// One watch, as its server sees it.
pub(crate) struct ServedWatch {
    request: Command,
    /// The next revision of the metadata storage.
    revision: Option<i64>,
    /// The number of changes of keyspaces that have been sent.
    seen: Option<usize>,
    /// The watch in etcd, once it has been created.
    watcher: Option<Watcher>,
    /// The version of the member when it accepted the stream.
    version: Option<ServerVersion>,
}

impl ServedWatch {
    /// The next response, if there is one.
    pub(crate) fn poll(
        &mut self,
        cluster: &ClusterState,
        node: Node,
    ) -> Result<Option<Response>, GrpcError> {
        // An upgrade restarts the member, which ends its streams.
        if let Node::Pd(member) = node {
            let version = cluster.pd().member_version(member);
            if *self.version.get_or_insert(version) != version {
                return Err(GrpcError::new(GrpcCode::Unavailable, "connection reset"));
            }
        }
        match (node, &self.request) {
            (Node::Pd(member), Command::WatchMetadata(request)) => {
                let from = self.revision.unwrap_or(request.start_revision);
                let (response, next) = match self.revision {
                    None => cluster.pd().meta_watch(member, request, from)?,
                    Some(_) => cluster.pd().meta_changes(request, from),
                };
                self.revision = Some(next.max(from));
                Ok(response.map(Response::WatchMetadata))
            }
            (Node::Pd(member), Command::WatchKeyspaces(request)) => {
                let found = cluster.pd().watch_keyspaces(member, request, self.seen)?;
                Ok(found.map(|(response, seen)| {
                    self.seen = Some(seen);
                    Response::WatchKeyspaces(response)
                }))
            }
            (Node::Pd(member), Command::EtcdWatch(request)) => {
                let response = match &mut self.watcher {
                    Some(watcher) => cluster.pd().etcd_changes(member, watcher),
                    None => {
                        let request: etcd::WatchRequest = reencode(request)?;
                        let Some(WatchRequestKind::Create(create)) = request.kind else {
                            return Ok(None);
                        };
                        self.watcher = Some(cluster.pd().etcd_watch(create));
                        Some(etcd::WatchResponse {
                            header: cluster.pd().etcd_header(member),
                            created: true,
                            ..Default::default()
                        })
                    }
                };
                let response = response.as_ref().map(reencode).transpose()?;
                Ok(response.map(Response::EtcdWatch))
            }
            (_, other) => {
                let message = format!("unknown method {}", other.path());
                Err(GrpcError::new(GrpcCode::Unimplemented, message))
            }
        }
    }
}

/// Converts between the client's and the cluster's declaration of one message of etcd.
fn reencode<M: Message + Default>(message: &impl Message) -> Result<M, GrpcError> {
    M::decode(message.encode_to_vec().as_slice())
        .map_err(|error| GrpcError::new(GrpcCode::InvalidArgument, error.to_string()))
}

/// Accepts a request for a stream. `poll` passes the cluster to [`ServedWatch::poll`], if the
/// client can reach the server.
pub(crate) fn open<F>(driver: Arc<dyn Driver>, rpc: Rpc<'_>, poll: F) -> Reply
where
    F: FnMut(&mut ServedWatch) -> Result<Option<Response>, TransportError> + Send + 'static,
{
    let watch = ServedWatch {
        request: rpc.command.clone(),
        revision: None,
        seen: None,
        watcher: None,
        version: None,
    };
    let responses = stream::unfold(Some((driver, watch, poll)), |state| async move {
        let (driver, mut watch, mut poll) = state?;
        loop {
            match poll(&mut watch) {
                Ok(Some(response)) => return Some((Ok(response), Some((driver, watch, poll)))),
                Err(error) => return Some((Err(error), None)),
                Ok(None) => {
                    let io = Io::new(&driver, "served watch");
                    io.sleep_until(io.now() + POLL_INTERVAL, Why::Application)
                        .await;
                }
            }
        }
    });
    Reply::Stream(Ok(ResponseStream::new(responses)))
}
