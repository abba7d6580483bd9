//! The steps of a gRPC call that runs in its own task: encoding, sending and decoding.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::driver::{Payload, Received, Rpc, TransportError};
use tikv_core::wire::{Command, Response, encode_request};
use tokio::time::Instant;

use crate::grpc::unary::{SendClaim, UnaryChannel, UnaryRequest};
use crate::grpc::unbatched::{UnaryPool, UnaryResponse};

/// The pool or the channel that sends a unary call.
pub(super) enum UnarySender {
    Pool(Arc<UnaryPool>),
    Channel(Arc<UnaryChannel>),
}

impl UnarySender {
    /// Waits for a connection, and sends the request unless it was withdrawn.
    pub(super) async fn call(
        &self,
        request: UnaryRequest,
        priority: u32,
        deadline: Instant,
        claim: &SendClaim,
        set_connecting: &impl Fn(bool),
    ) -> Result<UnaryResponse, TransportError> {
        match self {
            UnarySender::Pool(pool) => {
                pool.call(request, priority, deadline, claim, set_connecting)
                    .await
            }
            UnarySender::Channel(channel) => {
                channel.wait_until_open(deadline, set_connecting).await?;
                channel.claim_for_sending(claim, deadline)?;
                let body = channel.call(request, deadline).await?;
                Ok(UnaryResponse {
                    body,
                    queued: Duration::ZERO,
                })
            }
        }
    }

    /// Decodes the response to `command`. If it suggests that a server other than `store` has
    /// responded, a channel reconnects.
    pub(super) fn handle_response(
        &self,
        encoded: UnaryResponse,
        command: &Command,
        address: &Arc<str>,
        store: Option<u64>,
    ) -> Result<Received, TransportError> {
        let response = Box::new(decode(command, encoded.body, address)?);
        if let UnarySender::Channel(channel) = self
            && response.suggests_wrong_store(store)
        {
            channel.leave_wrong_store();
        }
        Ok(Received::new(Payload::Decoded(response), encoded.queued))
    }
}

/// Handles the messages of a call whose response is a stream.
pub(super) struct StreamHandler {
    command: Command,
    address: Arc<str>,
    /// The id of the store that should respond.
    store: Option<u64>,
    /// The channel of the call. `None` after the first response, which is the only one checked.
    channel_to_check: Option<Arc<UnaryChannel>>,
}

impl StreamHandler {
    pub(super) fn new(rpc: Rpc<'_>, channel: &Arc<UnaryChannel>) -> Self {
        StreamHandler {
            command: rpc.command.clone(),
            address: channel.address().clone(),
            store: rpc.to.store_id(),
            channel_to_check: Some(channel.clone()),
        }
    }

    /// Decodes a response. If the first one suggests that another store has responded, the channel
    /// reconnects.
    pub(super) fn handle_response(&mut self, body: Bytes) -> Result<Response, TransportError> {
        let response = decode(&self.command, body, &self.address)?;
        let channel_to_check = self.channel_to_check.take();
        if let Some(channel) = channel_to_check
            && response.suggests_wrong_store(self.store)
        {
            channel.leave_wrong_store();
        }
        Ok(response)
    }
}

/// Encodes the request of a unary call, or the first request of a streaming call.
pub(super) fn unary_request(rpc: Rpc<'_>) -> UnaryRequest {
    UnaryRequest {
        path: rpc.command.path(),
        body: encode_request(rpc.context, rpc.command),
        metadata: rpc.command.metadata(),
        to_store: rpc.to.store_id().is_some(),
        forward_to: rpc.via.map(|_| rpc.to.clone()),
        read_limit: None,
    }
}

fn decode(command: &Command, body: Bytes, from: &Arc<str>) -> Result<Response, TransportError> {
    let response = command.decode_response(body);
    response.map_err(|error| TransportError::Decode {
        address: from.clone(),
        message: error.to_string().into(),
    })
}
