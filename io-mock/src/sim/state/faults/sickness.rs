//! Servers that keep their connections open, and do not serve some or all of their requests.
//!
//! Unlike the other faults, a sickness has no end of its own. A workload begins and ends it.

use std::sync::Arc;

use tikv_core::driver::TransportError;
use tikv_core::wire::{Command, HealthCheckResponse, Response, ServingStatus};

use super::state::Sickness;
use crate::address_book::Node;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::request_hook::Failure;
use crate::request;
use crate::sim::state::{ServeResult, SimState};
use crate::sim::trace::describe::RequestRef;

impl SimState {
    /// The result of a request that a sick server does not serve.
    pub(crate) fn sick_result(
        &self,
        node: Node,
        asked: RequestRef<'_>,
        address: &Arc<str>,
    ) -> Option<ServeResult> {
        let sickness = *self.faults.sick_servers.get(&node)?;
        let command = asked.command;
        let is_check = matches!(
            command,
            Command::HealthCheck(_) | Command::GetHealthFeedback(_) | Command::GetMembers(_)
        );
        let hangs = match sickness {
            Sickness::OnlyPings => true,
            Sickness::HungDisk if matches!(command, Command::HealthCheck(_)) => {
                let status = ServingStatus::ServiceUnknown.into();
                let response = Response::HealthCheck(HealthCheckResponse { status });
                return Some(ServeResult::Reply(Ok(response)));
            }
            _ if is_check => false,
            Sickness::Busy => return Some(ServeResult::Reply(refusal(command, address))),
            Sickness::HungDisk => true,
            Sickness::ReadsHang => !request::is_write(command),
            Sickness::WritesHang => request::is_write(command),
            Sickness::CutOff => asked.context.is_some_and(|context| !context.stale_read),
        };
        hangs.then_some(ServeResult::Dropped)
    }

    /// Whether a member of PD leaves requests for timestamps without a response.
    pub(crate) fn do_timestamps_hang(&self, node: Node) -> bool {
        let sickness = self.faults.sick_servers.get(&node);
        matches!(sickness, Some(Sickness::WritesHang | Sickness::OnlyPings))
    }
}

fn refusal(command: &Command, address: &Arc<str>) -> Result<Response, TransportError> {
    let busy = Failure::ServerIsBusy.region_error(0);
    let of_store = busy.and_then(|busy| request::region_error_reply(command, busy));
    of_store.ok_or_else(|| {
        let error = GrpcError::new(GrpcCode::ResourceExhausted, "rate limit exceeded");
        request::to_transport_error(address, error)
    })
}
