//! Serves a member of PD: `pdpb.PD`, PD's smaller services, etcd, the HTTP API, and the health
//! service.

mod etcd;
mod http_api;
mod unary;
mod watch;

use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Incoming;
use prost::Message;
use tikv_core::wire::Command;
use tikv_proto::pdpb::TsoResponse;
use tonic::Status;
use tonic::body::Body;

use super::faults::ServerFaults;
use super::grpc;
use super::grpc::ResponseStream;
use super::health;
use super::listener::Service;
use super::state::SharedCluster;
use super::status_http;
use crate::address_book::Node;
use crate::cluster::ClusterState;
use crate::cluster::error::GrpcError;
use crate::cluster::version::Feature;
use crate::request;

/// If this header is `true`, a follower may serve region lookups.
const ALLOW_FOLLOWER: &str = "pd-allow-follower-handle";
/// Part of the names of all calls that move safe points.
const SAFE_POINT: &str = "SafePoint";
/// The URL of the member that must serve the request, if it is not this one.
const FORWARDED_HOST: &str = "pd-forwarded-host";

/// The service of one member of PD.
#[derive(Clone, Debug)]
pub(super) struct PdServer {
    pub(super) state: Arc<SharedCluster>,
    pub(super) member: usize,
    pub(super) faults: Arc<ServerFaults>,
}

impl Service for PdServer {
    async fn call(self: Arc<Self>, request: http::Request<Incoming>) -> http::Response<Body> {
        if status_http::is_plain(&request) {
            return http_api::answer(&self, request).await;
        }
        let path = request.uri().path().to_owned();
        if let Err(status) = self.check_method(&path) {
            return status.into_http();
        }
        let server = match request.headers().get(FORWARDED_HOST) {
            None => self,
            Some(host) => match self.forwards_to(host.as_bytes()) {
                Some(server) if server.faults.is_down() => {
                    return Status::unavailable("the forwarded host can't be reached").into_http();
                }
                Some(server) => Arc::new(server),
                None => return Status::invalid_argument("unknown forwarded host").into_http(),
            },
        };
        let headers = request.headers();
        let follower_allowed = headers.get(ALLOW_FOLLOWER).is_some_and(|it| it == "true");
        if health::is_call(&path) {
            return health::call(health::Asked::Pd, &server.faults, request).await;
        }
        if etcd::is_call(&path) {
            return etcd::call(PdServer::clone(&server), request).await;
        }
        if let Some(answer) = unary::stream(&path) {
            return grpc::bidi_one_to_one(request, move |body| {
                let (server, path) = (server.clone(), path.clone());
                async move {
                    // The version can change while a stream is open.
                    server.check_method(&path)?;
                    let response = server.with(|at| answer(at, body), follower_allowed).await?;
                    Ok(server.low_timestamps(&path, &response).unwrap_or(response))
                }
            })
            .await;
        }
        if let Some(watch) = watch::find(&path) {
            return grpc::server_streaming(request, move |body| watch(&server, body)).await;
        }
        grpc::unary(request, async move |body| {
            server.answer(&path, follower_allowed, body).await
        })
        .await
    }
}

impl PdServer {
    pub(super) fn new(state: Arc<SharedCluster>, member: usize) -> Self {
        let faults = state.faults(Node::Pd(member));
        PdServer {
            state,
            member,
            faults,
        }
    }

    /// Fails if the version of this member lacks a method.
    fn check_method(&self, path: &str) -> Result<(), Status> {
        if Feature::of_pd_method(path).is_none() {
            return Ok(());
        }
        let check = |cluster: &mut ClusterState, _| cluster.pd().check_method(self.member, path);
        self.state.with(check).map_err(grpc::status)
    }

    /// Replaces a response with timestamps, if a fault of the simulator makes them too low.
    fn low_timestamps(&self, path: &str, response: &Bytes) -> Option<Bytes> {
        let simulator = self.state.simulator().filter(|_| path == "/pdpb.PD/Tso")?;
        let mut response = TsoResponse::decode(response.clone()).ok()?;
        let (low, last) = (
            simulator.low_timestamp(response.count)?,
            response.timestamp.as_mut()?,
        );
        // The two parts have 46 and 18 bits.
        (last.physical, last.logical) = (low.physical_ms() as i64, low.logical() as i64);
        Some(response.encode_to_vec().into())
    }

    /// The service of the member with a URL.
    fn forwards_to(&self, url: &[u8]) -> Option<PdServer> {
        let member = self.state.with(|cluster, _| {
            let mut members = cluster.pd().members().iter();
            members.position(|member| {
                member
                    .client_urls
                    .iter()
                    .any(|known| known.as_bytes() == url)
            })
        })?;
        Some(PdServer::new(self.state.clone(), member))
    }

    async fn answer(
        &self,
        path: &str,
        follower_allowed: bool,
        body: Bytes,
    ) -> Result<Bytes, Status> {
        // A simulator injects its faults into the requests that it knows. It knows no follower
        // reads.
        if let Some(simulator) = self.state.simulator().filter(|_| !follower_allowed)
            && let Some(command) = Command::decode_request(path, body.clone())
        {
            let asked = simulator.ask(Node::Pd(self.member), command.map_err(grpc::unreadable)?);
            let response = asked.map_err(grpc::status)?.answer().await;
            return Ok(response.map_err(grpc::status)?.encode());
        }
        let answer = match unary::find(path) {
            Some(call) => {
                let call = |at: unary::PdCallContext<'_>| {
                    let pd = at.cluster.pd_mut();
                    pd.check_method(at.member, path).map_err(grpc::status)?;
                    match pd.check_rate(at.member, path).map_err(grpc::status)? {
                        Some(refusal) => Ok(refusal),
                        None => call(at, body),
                    }
                };
                self.with(call, follower_allowed).await
            }
            None => self.answer_command(path, follower_allowed, body).await,
        };
        if path.contains(SAFE_POINT) {
            // Sends the events to watches on etcd.
            let tell = |cluster: &mut ClusterState, _| cluster.pd_mut().publish_safe_points();
            self.state.with(tell);
        }
        answer
    }

    /// Answers a call that the client in this repository uses.
    async fn answer_command(
        &self,
        path: &str,
        follower_allowed: bool,
        body: Bytes,
    ) -> Result<Bytes, Status> {
        let command = Command::decode_request(path, body)
            .ok_or_else(|| Status::unimplemented(format!("unknown method {path}")))?
            .map_err(grpc::unreadable)?;
        let answer = |at: unary::PdCallContext<'_>| {
            let answer = request::handle_pd_call(
                at.cluster,
                at.now_ms,
                at.member,
                command,
                follower_allowed,
            );
            Ok(answer.map_err(grpc::status)?.encode())
        };
        self.with(answer, follower_allowed).await
    }

    /// Handles a request, after the faults that are set for this member.
    pub(super) async fn with(
        &self,
        answer: impl FnOnce(unary::PdCallContext<'_>) -> Result<Bytes, Status>,
        follower_allowed: bool,
    ) -> Result<Bytes, Status> {
        self.faults.wait_until_allowed().await;
        let answer = self.state.with(|cluster, now_ms| {
            answer(unary::PdCallContext {
                cluster,
                now_ms,
                member: self.member,
                follower_allowed,
            })
        });
        if self.faults.should_drop_reply() {
            // The response is dropped, so the client waits until its timeout.
            std::future::pending::<()>().await;
        }
        answer
    }

    /// A stream for a watch. `next` gets what the watch has seen and returns the next message, if
    /// there is one, and the new value.
    pub(super) fn watch<S, A, F>(&self, seen: S, mut next: F) -> ResponseStream
    where
        S: Clone + Send + 'static,
        A: Message,
        F: FnMut(&ClusterState, S) -> Result<(Option<A>, S), GrpcError> + Send + 'static,
    {
        let mut seen = seen;
        self.state.clone().watch(move |cluster| {
            let (message, now) = next(cluster, seen.clone()).map_err(grpc::status)?;
            seen = now;
            Ok(message.map(|message| message.encode_to_vec().into()))
        })
    }
}
