//! Converts between the calls of the change data service and what a driver sends and returns.

use std::sync::Arc;

use tikv_core::driver::TransportError;
use tikv_core::wire::{Command, Response};
use tikv_proto::cdcpb::{ChangeDataEvent, ChangeDataRequest};

use super::{to_transport_error, unimplemented};
use crate::address_book::Node;
use crate::cluster::change_data::CallEnd;
use crate::cluster::types::StoreId;

/// The gRPC status code Cancelled.
const CANCELLED: u32 = 1;

/// The first request of a call.
pub(crate) struct FirstRequest {
    pub(crate) store: StoreId,
    /// The value of the metadata `features`.
    pub(crate) features: Option<&'static str>,
    pub(crate) request: ChangeDataRequest,
}

/// Checks that a node serves the call that a command opens.
pub(crate) fn first_request(
    node: Node,
    command: &Command,
    address: &Arc<str>,
) -> Result<FirstRequest, TransportError> {
    let (Node::Store(store), Command::ChangeData(request)) = (node, command) else {
        return Err(to_transport_error(address, unimplemented(command)));
    };
    let mut metadata = command.metadata().iter();
    Ok(FirstRequest {
        store,
        features: metadata.find_map(|(name, value)| (*name == "features").then_some(*value)),
        request: request.clone(),
    })
}

/// Converts a message or the status of a call for the client.
pub(crate) fn to_response(
    address: &Arc<str>,
    next: Result<ChangeDataEvent, CallEnd>,
) -> Result<Response, TransportError> {
    next.map(Response::ChangeData).map_err(|end| match end {
        CallEnd::Failed(error) => to_transport_error(address, error),
        CallEnd::Cancelled => TransportError::Status {
            address: address.clone(),
            code: CANCELLED,
            message: "the client has closed the call".into(),
        },
    })
}
