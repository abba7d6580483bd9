//! Records the requests with which clients check their routes, so that a workload can judge their
//! cost.

use tikv_core::driver::{Instant, Rpc};
use tikv_core::wire::{Command, Response, encode_request};

use crate::address_book::Node;
use crate::sim::client_id::ClientId;
use crate::sim::state::SimState;
use crate::sim::trace::describe::RequestRef;

/// A lookup of regions or stores at PD, a test read or probe at a store, or the response to one.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(any(test, feature = "workloads")), expect(dead_code))]
pub(crate) struct CheckMessage {
    /// The time at which it was sent.
    pub(crate) at: Instant,
    pub(crate) client: ClientId,
    pub(crate) node: Node,
    pub(crate) label: &'static str,
    pub(crate) is_request: bool,
    pub(crate) bytes: usize,
}

impl SimState {
    /// Records a request that a client sends, if it is a check and a workload wants those.
    pub(crate) fn count_check(&mut self, client: ClientId, rpc: Rpc<'_>) {
        let source = rpc.context.map(|it| it.attempt.request_source.as_str());
        if let Some(checks) = &mut self.checks
            && is_check(rpc.command, source)
            && let Some(node) = self.nodes.find(rpc.to.address())
        {
            checks.push(CheckMessage {
                at: self.now,
                client,
                node,
                label: rpc.command.label(),
                is_request: true,
                bytes: encode_request(rpc.context, rpc.command).len(),
            });
        }
    }

    /// As [`count_check`](Self::count_check), for the response of a node.
    pub(super) fn count_check_response(
        &mut self,
        client: ClientId,
        node: Node,
        asked: RequestRef<'_>,
        response: &Response,
    ) {
        let source = asked.context.map(|it| it.request_source.as_str());
        if let Some(checks) = &mut self.checks
            && is_check(asked.command, source)
        {
            checks.push(CheckMessage {
                at: self.now,
                client,
                node,
                label: asked.command.label(),
                is_request: false,
                bytes: response.encode().len(),
            });
        }
    }
}

fn is_check(command: &Command, source: Option<&str>) -> bool {
    match command {
        Command::HealthCheck(_)
        | Command::GetHealthFeedback(_)
        | Command::BatchScanRegions(_)
        | Command::GetStore(_)
        | Command::GetAllStores(_) => true,
        _ => source == Some("route_check"),
    }
}
