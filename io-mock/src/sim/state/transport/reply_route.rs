//! The way by which a response returns to its client.

use std::sync::Arc;

use bytes::Bytes;
use tikv_core::batch_commands::mux::Link;
use tikv_core::driver::TransportError;
use tikv_core::wire::Response;

use crate::address_book::Node;
use crate::sim::client_id::ClientId;

/// The route of a response.
pub(crate) enum ReplyRoute {
    /// As the reply to a unary call.
    UnaryCall(CallId),
    /// In a frame of a `BatchCommands` stream.
    Stream(PendingResponse),
    /// Through the gRPC server that has received the request.
    #[cfg_attr(not(all(feature = "serve", feature = "workloads")), allow(dead_code))]
    Server(Box<dyn FnOnce(Result<Response, TransportError>) + Send>),
}

/// Names a unary call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallId(pub(crate) u32);

/// A frame in flight.
pub(crate) struct Frame {
    pub(crate) stream: usize,
    pub(crate) client: ClientId,
    pub(crate) node: Node,
    pub(crate) address: Arc<str>,
    pub(crate) link: Link,
    pub(crate) bytes: Bytes,
    pub(crate) lost: bool,
    /// Whether it arrives twice. Responses to the second arrival are dropped.
    pub(crate) arrivals: DeliveryCount,
}

/// How often a frame arrives, and which arrival this is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryCount {
    Once,
    FirstOfTwo,
    SecondOfTwo,
}

/// A request of a frame that gets its response later than the others.
pub(crate) struct PendingResponse {
    /// The frame for its response.
    pub(crate) frame: Frame,
    pub(crate) id: u64,
    pub(crate) arm: u32,
}

impl Frame {
    /// A frame for responses to this one.
    pub(crate) fn to_answer(&self, bytes: Bytes) -> Frame {
        Frame {
            address: self.address.clone(),
            bytes,
            ..*self
        }
    }
}
