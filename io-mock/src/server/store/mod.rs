//! Serves a store: `tikvpb.Tikv`, change data, the status endpoints, and the health service.

mod batch_commands;
mod change_data;
mod exec_details;
mod unary;

use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Incoming;
use tikv_core::wire::{Command, Response};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::faults::ServerFaults;
use super::grpc;
use super::health;
use super::listener::Service;
use super::state::SharedCluster;
use super::status_http;
use crate::address_book::Node;
use crate::cluster::error::GrpcError;
use crate::cluster::types::StoreId;

const BATCH_COMMANDS: &str = "/tikvpb.Tikv/BatchCommands";
/// The address of the store that must serve the request, if it is not this one.
const FORWARDED_HOST: &str = "tikv-forwarded-host";

/// The service of one store.
#[derive(Clone, Debug)]
pub(super) struct StoreServer {
    pub(super) state: Arc<SharedCluster>,
    pub(super) id: StoreId,
    pub(super) faults: Arc<ServerFaults>,
}

impl Service for StoreServer {
    async fn call(self: Arc<Self>, request: http::Request<Incoming>) -> http::Response<Body> {
        if status_http::is_plain(&request) {
            return match *request.method() {
                http::Method::GET => status_http::store(&self.state, self.id, request.uri()),
                _ => status_http::not_found(http::StatusCode::NOT_FOUND),
            };
        }
        // Stores do not forward this call.
        if request.uri().path() == change_data::PATH {
            return change_data::call(self, request).await;
        }
        let server = match request.headers().get(FORWARDED_HOST) {
            None => self,
            Some(host) => match self.forwards_to(host.as_bytes()) {
                Some(server) => Arc::new(server),
                // TiKV drops a call that it cannot forward. gRPC reports that as cancelled.
                None => return Status::cancelled("the store can't be reached").into_http(),
            },
        };
        let path = request.uri().path();
        if path == BATCH_COMMANDS {
            return grpc::bidi_streaming(request, |requests| {
                batch_commands::answer(server, requests)
            })
            .await;
        }
        if health::is_call(path) {
            return health::call(health::Asked::Store, &server.faults, request).await;
        }
        if !path.starts_with("/tikvpb.Tikv/") {
            return grpc::unimplemented(path);
        }
        let path = path.to_owned();
        if unary::is_stream(&path) {
            return grpc::server_streaming(request, move |body| {
                let answers = server.state.with(|cluster, now_ms| {
                    unary::answers(cluster, now_ms, server.id, &path, body)
                })?;
                Ok(grpc::all(answers))
            })
            .await;
        }
        grpc::unary(request, move |body| server.answer(path, body)).await
    }
}

impl StoreServer {
    pub(super) fn new(state: Arc<SharedCluster>, id: StoreId) -> Self {
        let faults = state.faults(Node::Store(id));
        StoreServer { state, id, faults }
    }

    /// The service of the store with an address.
    fn forwards_to(&self, address: &[u8]) -> Option<StoreServer> {
        let id = self.state.with(|cluster, _| {
            cluster.store_ids().find(|id| {
                let store = cluster.store(*id);
                store.is_some_and(|store| store.up && store.meta.address.as_bytes() == address)
            })
        })?;
        Some(StoreServer::new(self.state.clone(), id))
    }

    async fn answer(self: Arc<Self>, path: String, body: Bytes) -> Result<Bytes, Status> {
        let command = Command::decode_request(&path, body.clone())
            .transpose()
            .map_err(grpc::unreadable)?;
        let begun = Instant::now();
        self.faults.wait_until_allowed().await;
        let answer = match command {
            Some(command) => {
                let mut answer = self.dispatch(command).await.map_err(grpc::status)?;
                exec_details::fill_time_detail(&mut answer, begun);
                answer.encode()
            }
            None => self
                .state
                .with(|cluster, now_ms| unary::answer(cluster, now_ms, self.id, &path, body))?,
        };
        if self.faults.should_drop_reply() {
            // The response is dropped, so the client waits until its timeout.
            std::future::pending::<()>().await;
        }
        Ok(answer)
    }

    /// Executes a request. It may wait for a lock.
    pub(super) async fn dispatch(&self, command: Command) -> Result<Response, GrpcError> {
        if self.faults.hangs(&command) {
            return std::future::pending().await;
        }
        let asked = self.state.serve(|counter| counter.ask(self.id, command))?;
        asked.answer().await
    }
}
