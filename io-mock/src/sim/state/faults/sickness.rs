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
use crate::cluster::version::Feature;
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
        let sick_servers = &self.faults.sick_servers;
        if sick_servers.is_empty() {
            return None;
        }
        let index_source = self.read_index_source(node, asked);
        if index_source.and_then(|it| sick_servers.get(&it)) == Some(&Sickness::NoReadIndex) {
            return Some(ServeResult::Dropped);
        }
        let sickness = *sick_servers.get(&node)?;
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
            Sickness::CutOff => asked.context.is_some_and(|context| {
                let is_local = context.stale_read || self.is_local_read(node, asked);
                !is_local
            }),
            Sickness::AppliesNothing => request::is_write(command) || index_source.is_some(),
            Sickness::NoReadIndex => false,
        };
        hangs.then_some(ServeResult::Dropped)
    }

    /// The leader from which a follower has to get a read index for this request.
    pub(crate) fn read_index_source(&self, node: Node, asked: RequestRef<'_>) -> Option<Node> {
        let context = asked.context.filter(|context| context.replica_read)?;
        let leader = Node::Store(self.cluster.region(context.region_id)?.leader?);
        (leader != node && !self.is_local_read(node, asked)).then_some(leader)
    }

    /// Whether a store serves a replica read without a read index, as only `master` can.
    fn is_local_read(&self, node: Node, asked: RequestRef<'_>) -> bool {
        let (Node::Store(store), Some(context)) = (node, asked.context) else {
            return false;
        };
        let region = self.cluster.region(context.region_id);
        let read = region.zip(request::read_version(asked.command));
        context.replica_read
            && self.cluster.store_has(store, Feature::LocalFollowerReads)
            && read.is_some_and(|(region, ts)| region.has_all_data_up_to(store, ts))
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
