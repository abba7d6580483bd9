//! A stream on which a server answers each request with one response. Only the next request is sent after a
//! response, so nothing has to say which request a response belongs to.

use bytes::Bytes;
use futures_util::stream;
use http::uri::PathAndQuery;
use tokio::sync::mpsc::{self, UnboundedSender};
use tonic::client::Grpc;
use tonic::{Request, Status, Streaming};

use crate::connection::Connection;
use crate::raw_codec::RawCodec;

/// An open stream. Dropped, it ends.
#[derive(Debug)]
pub(crate) struct Exchange {
    requests: UnboundedSender<Bytes>,
    responses: Streaming<Bytes>,
}

impl Exchange {
    /// Opens a stream with its first request. Returns the response, too: a server may accept a stream no
    /// earlier.
    pub(crate) async fn open(
        mut grpc: Grpc<Connection>,
        path: PathAndQuery,
        first: Request<Bytes>,
    ) -> Result<(Self, Bytes), Status> {
        let (requests, mut queue) = mpsc::unbounded_channel();
        let queue = stream::poll_fn(move |cx| queue.poll_recv(cx));
        let (metadata, extensions, first) = first.into_parts();
        // The stream has just been made.
        let _ = requests.send(first);
        let request = Request::from_parts(metadata, extensions, queue);
        let opened = grpc.streaming(request, path, RawCodec::<Bytes>::new());
        let mut exchange = Exchange {
            requests,
            responses: opened.await?.into_inner(),
        };
        let response = exchange.response().await?;
        Ok((exchange, response))
    }

    /// Sends a request. After an error, or if the future is dropped, the stream is of no more use.
    pub(crate) async fn send(&mut self, request: Bytes) -> Result<Bytes, Status> {
        let sent = self.requests.send(request);
        sent.map_err(|_| ended())?;
        self.response().await
    }

    async fn response(&mut self) -> Result<Bytes, Status> {
        self.responses.message().await?.ok_or_else(ended)
    }
}

fn ended() -> Status {
    // With a source, it is not mistaken for a status of the server.
    Status::from_error("the server ended the stream".into())
}
