//! A call to a store in which both directions are streams. Such calls share a connection of their
//! own, since HTTP/2 gives all streams of a connection the same window.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{maybe_done, poll_immediate};
use futures_util::{FutureExt, Stream, StreamExt, TryStreamExt, stream};
use http::uri::PathAndQuery;
use tikv_core::driver::TransportError;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataValue;

use super::connection::{Connection, DataArrived};
use super::raw_codec::RawCodec;
use super::unary::{UnaryChannel, UnaryRequest};
use crate::net::status;
use crate::runtime::tasks::catch_panic;

/// The most bytes that a store may send on a call before the client reads them. A store scans
/// faster than a change feed sorts the rows, and unread rows use memory in addition to the feed's
/// limit.
pub(crate) const WINDOW_BYTES_MAX: u32 = 2 << 20;
/// After this time without data for the calls of a connection, the next call gets a new one. A
/// store sends a message every second. No other request would notice that a proxy only responds to
/// the pings of this connection.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// The most calls on a connection. Calls beyond a store's `server.grpc-concurrent-stream`, by
/// default 1,024, would wait until others end. Proxies often allow only 100.
const CALLS_MAX: u64 = 90;
/// The interval of empty messages while a large one arrives. Without them, a change feed would take
/// the slow message for silence.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Hands `first` to a connection before the deadline, and returns the responses without waiting for
/// their headers.
pub(crate) async fn open(
    channel: Arc<UnaryChannel>,
    first: UnaryRequest,
    more: impl Stream<Item = Bytes> + Send + 'static,
    deadline: Instant,
) -> Result<impl Stream<Item = Result<Bytes, TransportError>>, TransportError> {
    let connection = match timeout_at(deadline, usable_connection(&channel)).await {
        Ok(connected) => connected?,
        Err(_) => return Err(channel.unsent_error()),
    };
    let path = PathAndQuery::from_static(first.path);
    let (request, mut guard) = build_request(&channel, &connection, first, more)?;

    let mut grpc = channel.dialer().store_client(&connection);
    let call = async move {
        grpc.streaming(request, path, RawCodec::<Bytes>::new())
            .await
    };
    let mut call = Box::pin(maybe_done(catch_panic(call)));
    // The first poll queues the request. The caller may not poll the responses for a while.
    poll_immediate(call.as_mut()).await;

    let responses = async move {
        call.as_mut().await;
        let address = channel.address().clone();
        let failed = move |status| status::call_failed(&address, &status);
        match call.as_mut().take_output() {
            Some(Ok(opened)) => {
                let response = opened.map_err(&failed)?;
                Ok(response.into_inner().map_err(failed))
            }
            Some(Err(panic)) => Err(status::broken(channel.address(), panic)),
            None => Err(TransportError::Closed { sent: true }),
        }
    };
    let mut responses = Box::pin(responses.into_stream().try_flatten());
    Ok(stream::poll_fn(move |cx| {
        guard.report_progress(responses.poll_next_unpin(cx))
    }))
}

/// Builds the request of a call. Its messages end when the guard is dropped.
fn build_request<S: Stream<Item = Bytes>>(
    channel: &UnaryChannel,
    connection: &Connection,
    first: UnaryRequest,
    more: S,
) -> Result<
    (
        tonic::Request<impl Stream<Item = Bytes> + use<S>>,
        DuplexGuard,
    ),
    TransportError,
> {
    let mut headers = channel.dialer().metadata(connection, first.path, None)?;
    for (name, value) in first.metadata {
        headers.insert(*name, MetadataValue::from_static(value));
    }

    // hyper resets a stream only when both of its halves are gone. So the requests end when the
    // responses are dropped, and `cancel` with them.
    let (cancel, cancelled) = oneshot::channel::<()>();
    let messages = stream::iter([first.body]).chain(more);
    let messages = messages.take_until(cancelled);
    let mut request = tonic::Request::from_parts(headers, Default::default(), messages);
    let arrived = DataArrived::default();
    request.extensions_mut().insert(arrived.clone());

    let guard = DuplexGuard {
        _cancel: cancel,
        arrived,
        last_message_at: Instant::now(),
    };
    Ok((request, guard))
}

/// Returns the channel's connection, after replacing one that is silent or has too many calls.
async fn usable_connection(channel: &Arc<UnaryChannel>) -> Result<Connection, TransportError> {
    let mut connection = channel.connection().await?;
    // Silence is checked only once, because a new connection's handshake counts as silence.
    let mut is_silent = connection.silence() >= SILENCE_MAX;
    while is_silent || connection.open_calls() >= CALLS_MAX {
        channel.discard(&connection);
        connection = channel.connection().await?;
        is_silent = false;
    }
    Ok(connection)
}

/// Lives as long as the responses of a call are read.
struct DuplexGuard {
    /// Ends the request side.
    _cancel: oneshot::Sender<()>,
    arrived: DataArrived,
    last_message_at: Instant,
}

impl DuplexGuard {
    /// Returns an empty message instead of `Pending` if one is due, and data is arriving.
    fn report_progress<E>(
        &mut self,
        mut polled: Poll<Option<Result<Bytes, E>>>,
    ) -> Poll<Option<Result<Bytes, E>>> {
        let has_data = self.arrived.take();
        if polled.is_pending() && has_data && self.last_message_at.elapsed() >= PROGRESS_INTERVAL {
            polled = Poll::Ready(Some(Ok(Bytes::new())));
        }
        if polled.is_ready() {
            self.last_message_at = Instant::now();
        }
        polled
    }
}
