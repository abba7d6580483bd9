//! A member of PD that is starting. Its etcd opens the port before the rest of the server exists.
//! (PD 8.5.7: the uses of `IsClosed` in `grpc_service.go`)

use std::sync::Arc;

use tikv_core::HttpResponse;
use tikv_core::driver::TransportError;
use tikv_core::wire::{Command, Response};
use tikv_proto::pdpb;

use crate::address_book::Node;
use crate::check::Violation;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::request;
use crate::sim::state::SimState;

const STATUS: &str = "server not started";
const ERROR: &str = "[PD:server:ErrServerNotStarted]server not started";

impl SimState {
    /// Begins the start of a member, which takes no time unless the run's timing says so.
    pub(crate) fn begin_pd_start(&mut self, member: usize) {
        let until = self.now + self.service.timing.pd_start;
        self.faults.pd.not_started_until.insert(member, until);
    }

    fn is_starting(&self, node: Node) -> bool {
        let until = &self.faults.pd.not_started_until;
        matches!(node, Node::Pd(member) if until.get(&member).is_some_and(|at| self.now < *at))
    }

    /// The result of a request to a starting member; `None` if it is served as usual.
    pub(crate) fn refusal_while_starting(
        &mut self,
        node: Node,
        command: &Command,
        address: &Arc<str>,
    ) -> Option<Result<Response, TransportError>> {
        if !self.is_starting(node) {
            return None;
        }
        let header = Some(pdpb::ResponseHeader {
            cluster_id: self.cluster.config().cluster_id,
            error: Some(pdpb::Error {
                r#type: pdpb::ErrorType::Unknown.into(),
                message: ERROR.to_owned(),
            }),
        });
        let is_of = |service| command.path().starts_with(service);
        Some(match command {
            // These need only etcd, or go to the timestamp microservice.
            Command::EtcdRange(_)
            | Command::LoadGlobalConfig(_)
            | Command::StoreGlobalConfig(_)
            | Command::FindGroupByKeyspaceId(_) => return None,
            Command::GetMembers(_) => Ok(Response::GetMembers(pdpb::GetMembersResponse {
                header,
                ..Default::default()
            })),
            Command::GetClusterInfo(_) => {
                Ok(Response::GetClusterInfo(pdpb::GetClusterInfoResponse {
                    header,
                    ..Default::default()
                }))
            }
            // Its handler lacks the check, and uses a cluster that is still nil.
            Command::QueryRegion(_) => {
                let at_ms = self.now.as_millis();
                let detail = format!("{node} got a QueryRegion at {at_ms} ms, while it started");
                let crash = Violation::new("request that would crash PD", detail);
                self.faults.pd_crash.get_or_insert(crash);
                Err(unavailable(address, "connection reset"))
            }
            _ if is_of("/meta_storagepb.") || is_of("/resource_manager.") => {
                Err(unavailable(address, "not leader"))
            }
            _ => Err(unavailable(address, STATUS)),
        })
    }

    /// The error with which a starting member ends a stream of timestamps.
    pub(crate) fn tso_refusal_while_starting(
        &self,
        node: Node,
        url: &Arc<str>,
    ) -> Option<TransportError> {
        self.is_starting(node).then(|| unavailable(url, STATUS))
    }

    /// The response of a starting member's HTTP API.
    pub(crate) fn http_refusal_while_starting(&self, node: Node) -> Option<HttpResponse> {
        self.is_starting(node).then(|| {
            let headers = vec![("content-type".into(), "text/plain; charset=utf-8".into())];
            HttpResponse::new(500, headers, format!("{ERROR}\n"))
        })
    }
}

fn unavailable(address: &Arc<str>, message: &str) -> TransportError {
    request::to_transport_error(address, GrpcError::new(GrpcCode::Unavailable, message))
}
