//! The coprocessor's stream, for clients that call the cluster as a function.
//!
//! All parts travel in one response, so the stream meets the faults and the injected failures of
//! any other request. Deliberately absent: a connection that breaks between two parts.

use std::sync::Arc;

use futures_util::future::{Either, ready};
use futures_util::{FutureExt, TryFutureExt, stream};
use prost::Message;
use tikv_core::driver::{Driver, Io, Reply, ResponseStream, Rpc, TransportError};
use tikv_core::wire::Response;
use tikv_proto::coprocessor::{self, StoreBatchTaskResponse};

/// Puts the parts of a stream into one response.
pub(super) fn pack(parts: &[coprocessor::Response]) -> Response {
    let encoded = |part: &coprocessor::Response| StoreBatchTaskResponse {
        data: part.encode_to_vec().into(),
        ..Default::default()
    };
    Response::CoprocessorStream(coprocessor::Response {
        // For the simulator's log and checks.
        region_error: parts.first().and_then(|part| part.region_error.clone()),
        batch_responses: parts.iter().map(encoded).collect(),
        ..Default::default()
    })
}

/// The parts in a response. One that was not packed, such as an injected error, is the only part.
fn unpack(response: Response, address: &Arc<str>) -> Vec<Result<Response, TransportError>> {
    let decode = |part: StoreBatchTaskResponse| {
        let part = Message::decode(part.data).map_err(|error| TransportError::Decode {
            address: address.clone(),
            message: error.to_string().into(),
        });
        part.map(Response::CoprocessorStream)
    };
    match response {
        Response::CoprocessorStream(all) if !all.batch_responses.is_empty() => {
            all.batch_responses.into_iter().map(decode).collect()
        }
        response if response == pack(&[]) => Vec::new(),
        response => vec![Ok(response)],
    }
}

/// Accepts a request for a stream, and sends it with `driver`.
pub(crate) fn open(driver: Arc<dyn Driver>, rpc: Rpc<'_>) -> Reply {
    let (to, via, context) = (rpc.to.clone(), rpc.via.cloned(), rpc.context.cloned());
    let (command, priority, deadline) = (rpc.command.clone(), rpc.priority, rpc.deadline);
    let mut parts = Box::pin(async move {
        let mut rpc = Rpc::new(&to, &command, deadline);
        (rpc.via, rpc.context, rpc.priority) = (via.as_ref(), context.as_ref(), priority);
        let response = Io::new(&driver, "served stream").send(rpc).await?;
        Ok(stream::iter(unpack(response, to.address())))
    });
    // As with a real driver, the request leaves now, even if the stream is polled much later.
    let parts = match parts.as_mut().now_or_never() {
        Some(parts) => Either::Left(ready(parts)),
        None => Either::Right(parts),
    };
    Reply::Stream(Ok(ResponseStream::new(parts.try_flatten_stream())))
}
