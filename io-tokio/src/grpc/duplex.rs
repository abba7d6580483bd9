//! A call to a store in which both directions are streams. Such calls share a connection of their
//! own, since HTTP/2 gives all streams of a connection the same window.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{maybe_done, poll_immediate};
use futures_util::{FutureExt, Stream, StreamExt, TryStreamExt, stream};
use http::uri::PathAndQuery;
use tikv_core::driver::TransportError;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataValue;

use super::connection::Connection;
use super::raw_codec::RawCodec;
use super::unary::{UnaryChannel, UnaryRequest};
use crate::net::status;
use crate::runtime::tasks::catch_panic;

/// The most that a store may send on a call before it is read. A store scans faster than a change
/// feed sorts the rows, and the unread ones are in memory beside the feed's limit.
pub(crate) const WINDOW_BYTES_MAX: u32 = 2 << 20;
/// If a call is given up after this time without a message, the next one gets a new connection. A
/// store sends one every second.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Hands `first` to a connection before the deadline, and returns the responses without waiting for
/// their headers. The call holds its connection, so the channel's idle timer does not end it.
pub(crate) async fn open(
    channel: Arc<UnaryChannel>,
    first: UnaryRequest,
    more: impl Stream<Item = Bytes> + Send + 'static,
    deadline: Instant,
) -> Result<impl Stream<Item = Result<Bytes, TransportError>>, TransportError> {
    let address = channel.address().clone();
    let unsent = |_| TransportError::Deadline {
        address: address.clone(),
        sent: false,
    };
    let connection = timeout_at(deadline, channel.connection()).await;
    let connection = connection.map_err(unsent)??;
    let mut headers = channel.dialer().metadata(&connection, first.path, None)?;
    for (name, value) in first.metadata {
        headers.insert(*name, MetadataValue::from_static(value));
    }
    // hyper resets a stream only when both of its halves are gone.
    let (cancel, cancelled) = oneshot::channel::<()>();
    let requests = stream::iter([first.body]).chain(more);
    let requests = requests.take_until(cancelled);
    let request = tonic::Request::from_parts(headers, Default::default(), requests);
    let mut grpc = channel.dialer().store_client(&connection);
    let path = PathAndQuery::from_static(first.path);
    let call = async move {
        grpc.streaming(request, path, RawCodec::<Bytes>::new())
            .await
    };
    let mut guard = DuplexGuard {
        _cancel: cancel,
        channel: channel.clone(),
        connection,
        last_message_at: Instant::now(),
    };
    let mut call = Box::pin(maybe_done(catch_panic(call)));
    // The first poll queues the request.
    poll_immediate(call.as_mut()).await;
    let responses = async move {
        call.as_mut().await;
        let address = channel.address().clone();
        let failed = move |status| status::call_failed(&address, &status);
        match call.as_mut().take_output() {
            Some(Ok(headers)) => Ok(headers.map_err(&failed)?.into_inner().map_err(failed)),
            Some(Err(panic)) => Err(status::broken(channel.address(), panic)),
            None => Err(TransportError::Closed { sent: true }),
        }
    };
    let responses = responses.into_stream().try_flatten();
    Ok(responses.inspect(move |_| guard.on_message()))
}

/// Lives as long as the responses of a call are read.
struct DuplexGuard {
    /// Ends the request side.
    _cancel: oneshot::Sender<()>,
    channel: Arc<UnaryChannel>,
    connection: Connection,
    last_message_at: Instant,
}

impl DuplexGuard {
    fn on_message(&mut self) {
        self.last_message_at = Instant::now();
    }
}

impl Drop for DuplexGuard {
    /// No other request would notice that a proxy only responds to the pings of this connection.
    fn drop(&mut self) {
        if self.last_message_at.elapsed() >= SILENCE_MAX {
            self.channel.discard(&self.connection);
        }
    }
}
