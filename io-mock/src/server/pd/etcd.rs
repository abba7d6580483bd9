//! The services of the etcd inside PD, at PD's own port. [`pd`](crate::server::pd) calls this for
//! the paths that [`is_call`] accepts.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use hyper::body::Incoming;
use prost::Message;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::{Status, Streaming};

use super::PdServer;
use super::unary::PdCallContext;
use crate::cluster::error::GrpcError;
use crate::cluster::pd::etcd::{WatchRequest, WatchRequestKind, WatchResponse, Watcher};
use crate::server::grpc;
use crate::server::grpc::ResponseStream;

/// The prefix of the paths of etcd's services.
const SERVICES: &str = "/etcdserverpb.";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Whether a call is one of etcd's.
pub(in crate::server) fn is_call(path: &str) -> bool {
    path.starts_with(SERVICES)
}

/// Answers a call.
pub(in crate::server) async fn call(
    server: PdServer,
    request: http::Request<Incoming>,
) -> http::Response<Body> {
    let path = request.uri().path().to_owned();
    if path == WATCH {
        return grpc::bidi_streaming(request, |requests| watch(server, requests)).await;
    }
    grpc::unary(request, async move |body| {
        server.with(|at| answer(at, &path, body), false).await
    })
    .await
}

fn answer(at: PdCallContext<'_>, path: &str, body: Bytes) -> Result<Bytes, Status> {
    let (pd, member) = (at.cluster.pd_mut(), at.member);
    match path {
        "/etcdserverpb.KV/Range" => reply(body, |request| pd.etcd_range(member, request)),
        "/etcdserverpb.KV/Put" => reply(body, |request| pd.etcd_put(member, request)),
        "/etcdserverpb.Cluster/MemberList" => {
            reply(body, |request| pd.etcd_members(member, request))
        }
        _ => Err(Status::unimplemented(format!("unknown method {path}"))),
    }
}

fn reply<Q: Message + Default, A: Message>(
    body: Bytes,
    answer: impl FnOnce(Q) -> Result<A, GrpcError>,
) -> Result<Bytes, Status> {
    let request = Q::decode(body).map_err(grpc::unreadable)?;
    let answer = answer(request).map_err(grpc::status)?;
    Ok(answer.encode_to_vec().into())
}

/// Answers a stream of watches. The client creates and cancels watches on it, and all events are
/// sent on it.
fn watch(server: PdServer, requests: Streaming<Bytes>) -> ResponseStream {
    let changes = server.state.changes();
    let stream = WatchStream {
        server,
        requests,
        has_requests: true,
        changes,
        watchers: BTreeMap::new(),
        next_id: 0,
        ready: VecDeque::new(),
    };
    grpc::unfold(stream, |mut stream| async move {
        let message = stream.next().await?;
        Ok(message.map(|message| (message, stream)))
    })
}

struct WatchStream {
    server: PdServer,
    requests: Streaming<Bytes>,
    /// As in etcd, the watches continue after the client's last request.
    has_requests: bool,
    changes: watch::Receiver<()>,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    ready: VecDeque<WatchResponse>,
}

impl WatchStream {
    /// The next message, until the client cancels the call.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(message) = self.ready.pop_front() {
                return Ok(Some(message.encode_to_vec().into()));
            }
            tokio::select! {
                biased;
                request = self.requests.message(), if self.has_requests => match request? {
                    Some(request) => {
                        self.server.faults.wait_until_allowed().await;
                        self.handle(WatchRequest::decode(request).map_err(grpc::unreadable)?);
                    }
                    None => self.has_requests = false,
                },
                changed = self.changes.changed() => match changed {
                    Ok(()) => {
                        self.server.faults.wait_until_allowed().await;
                        self.collect_events();
                    }
                    Err(_) => return Ok(None),
                },
            }
        }
    }

    fn handle(&mut self, request: WatchRequest) {
        match request.kind {
            Some(WatchRequestKind::Create(create)) => {
                let id = self.next_id;
                self.next_id += 1;
                let state = &self.server.state;
                let watcher = state.with(|cluster, _| {
                    cluster.pd_mut().publish_safe_points();
                    cluster.pd().etcd_watch(create)
                });
                self.watchers.insert(id, watcher);
                let created = WatchResponse {
                    created: true,
                    ..self.response(id)
                };
                self.ready.push_back(created);
                self.collect_events();
            }
            Some(WatchRequestKind::Cancel(cancel))
                if self.watchers.remove(&cancel.watch_id).is_some() =>
            {
                let canceled = WatchResponse {
                    canceled: true,
                    ..self.response(cancel.watch_id)
                };
                self.ready.push_back(canceled);
            }
            Some(WatchRequestKind::Cancel(_)) | None => {}
        }
    }

    fn response(&self, watch_id: i64) -> WatchResponse {
        let (state, member) = (&self.server.state, self.server.member);
        WatchResponse {
            header: state.with(|cluster, _| cluster.pd().etcd_header(member)),
            watch_id,
            ..WatchResponse::default()
        }
    }

    fn collect_events(&mut self) {
        let (state, member) = (&self.server.state, self.server.member);
        let (watchers, ready) = (&mut self.watchers, &mut self.ready);
        state.with(|cluster, _| {
            for (&watch_id, watcher) in watchers {
                if let Some(changes) = cluster.pd().etcd_changes(member, watcher) {
                    ready.push_back(WatchResponse {
                        watch_id,
                        ..changes
                    });
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;
    use futures_util::stream;
    use tikv_proto::pdpb::{AdvanceTxnSafePointRequest, AdvanceTxnSafePointResponse};
    use tonic::Code;

    use super::*;
    use crate::cluster::pd::etcd::*;
    use crate::server::GrpcCluster;
    use crate::server::test_client::Client;

    #[tokio::test]
    async fn a_watch_at_an_etcd_follower_reports_a_new_safe_point() {
        let cluster = GrpcCluster::builder().pd_members(2);
        let cluster = cluster.start().await.unwrap();
        let mut leader = Client::connect(cluster.pd_address()).await;
        let path = "/etcdserverpb.Cluster/MemberList";
        let members: MemberListResponse = leader.unary(path, &MemberListRequest {}).await.unwrap();
        let urls: Vec<&String> = members.members.iter().map(|m| &m.client_urls[0]).collect();
        let other = urls[1].strip_prefix("http://").unwrap().parse().unwrap();
        let mut other = Client::connect(other).await;

        let create = WatchCreate {
            key: "/tidb/store/gcworker/saved_safe_point".into(),
            ..WatchCreate::default()
        };
        let cancel = WatchCancel { watch_id: 0 };
        let request = |kind| Bytes::from(WatchRequest { kind: Some(kind) }.encode_to_vec());
        let (cancels, canceled) = tokio::sync::oneshot::channel();
        let requests = stream::iter([request(WatchRequestKind::Create(create))])
            .chain(stream::once(async move {
                canceled.await.unwrap();
                request(WatchRequestKind::Cancel(cancel))
            }))
            .chain(stream::pending());
        let mut watch = other.streams(WATCH, requests).await.unwrap();
        let mut next = async || {
            let message = watch.message().await.unwrap().unwrap();
            WatchResponse::decode(message).unwrap()
        };
        assert!(next().await.created);
        let advance = AdvanceTxnSafePointRequest {
            header: Some(tikv_proto::pdpb::RequestHeader {
                cluster_id: 1,
                ..Default::default()
            }),
            target: 9,
            ..Default::default()
        };
        let path = "/pdpb.PD/AdvanceTxnSafePoint";
        let _: AdvanceTxnSafePointResponse = leader.unary(path, &advance).await.unwrap();
        assert_eq!(&next().await.events[0].kv.as_ref().unwrap().value[..], b"9");
        cancels.send(()).unwrap();
        assert!(next().await.canceled);

        let path = "/etcdserverpb.Lease/LeaseGrant";
        let refused: Result<PutResponse, Status> = leader.unary(path, &MemberListRequest {}).await;
        assert_eq!(refused.unwrap_err().code(), Code::Unimplemented);
    }
}
