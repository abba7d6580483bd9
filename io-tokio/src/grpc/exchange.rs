//! A stream with one response for each request. Only one request is in flight, so responses need no
//! id.

use bytes::Bytes;
use futures_util::stream;
use http::uri::PathAndQuery;
use tokio::sync::mpsc::{self, UnboundedSender};
use tonic::client::Grpc;
use tonic::{Request, Response, Status, Streaming};

use super::connection::Connection;
use super::raw_codec::RawCodec;

/// An open stream. Dropping it ends it.
#[derive(Debug)]
pub(crate) struct Exchange {
    requests: UnboundedSender<Bytes>,
    responses: Streaming<Bytes>,
}

impl Exchange {
    /// Sends a request on the stream that was kept, or as the first of a new one. Returns the
    /// stream with the response.
    pub(crate) async fn send_on(
        kept: Option<Self>,
        mut grpc: Grpc<Connection>,
        path: PathAndQuery,
        request: Request<Bytes>,
    ) -> Result<Response<(Self, Bytes)>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        let mut exchange = match kept {
            Some(exchange) => {
                exchange.requests.send(message).map_err(|_| ended())?;
                exchange
            }
            None => {
                let (requests, mut queue) = mpsc::unbounded_channel();
                // First, because a server may accept a stream only with its first response.
                requests.send(message).map_err(|_| ended())?;
                let queue = stream::poll_fn(move |cx| queue.poll_recv(cx));
                let request = Request::from_parts(metadata, extensions, queue);
                let opened = grpc.streaming(request, path, RawCodec::<Bytes>::new());
                let responses = opened.await?.into_inner();
                Exchange {
                    requests,
                    responses,
                }
            }
        };
        let response = exchange.responses.message().await?.ok_or_else(ended)?;
        Ok(Response::new((exchange, response)))
    }
}

fn ended() -> Status {
    // With a source, it is not mistaken for a status of the server.
    Status::from_error("the server ended the stream".into())
}
