//! The connection to one address for requests that BatchCommands does not carry: those to PD and TiFlash,
//! a few to TiKV, and those that are answered by a stream. The timestamp stream opens on it, too.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use futures_util::future::Shared;
use http::uri::PathAndQuery;
use tikv_core::driver::{Endpoint, TransportError};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::connect::{Connector, unlimited};
use crate::exchange::Exchange;
use crate::raw_codec::RawCodec;
use crate::status;
use crate::tasks::Tasks;

/// The least time between a failed attempt to connect and the next one.
const CONNECT_PAUSE: Duration = Duration::from_millis(100);
/// The first request to an endpoint, which may be none of PD.
const GET_MEMBERS: &str = "/pdpb.PD/GetMembers";
/// A connection that has not answered for so long may be dead.
const SILENCE_MAX: Duration = Duration::from_millis(500);

type Connecting = BoxFuture<'static, Result<(u64, Channel), TransportError>>;

/// One address, connected on first use.
#[derive(Debug)]
pub(crate) struct UnaryChannel {
    address: Arc<str>,
    connector: Arc<Connector>,
    /// Runs the attempts to connect, independently of the callers: a slow connection is established even if
    /// every caller has a short deadline.
    tasks: Tasks,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The connection, with a number of its own.
    channel: Option<(u64, Channel)>,
    channels: u64,
    /// The attempt to connect.
    connecting: Option<Shared<Connecting>>,
    /// A stream of the connection that waits for its next request.
    exchange: Option<Exchange>,
    /// When the connection was asked for last.
    used_at: Option<Instant>,
    /// Whether a task closes the connection when it is idle.
    is_watched: bool,
    failed_at: Option<Instant>,
}

/// One encoded request.
pub(crate) struct Request {
    pub(crate) path: &'static str,
    pub(crate) body: Bytes,
    /// Whether a store answers it. PD does not know compressed messages.
    pub(crate) to_store: bool,
    /// The server for which the one at the other end forwards it.
    pub(crate) forward_to: Option<Arc<Endpoint>>,
}

impl UnaryChannel {
    pub(crate) fn new(address: Arc<str>, connector: Arc<Connector>, tasks: Tasks) -> Self {
        UnaryChannel {
            address,
            connector,
            tasks,
            state: Mutex::default(),
        }
    }

    /// Where the connection goes.
    pub(crate) fn address(&self) -> &Arc<str> {
        &self.address
    }

    /// Makes the next request open a new connection.
    pub(crate) fn reconnect(&self) {
        let current = self.lock().channel.as_ref().map(|(number, _)| *number);
        if let Some(number) = current {
            self.discard(number);
        }
    }

    /// Sends a request; the encoded response, at the latest at the deadline.
    pub(crate) async fn call(
        self: &Arc<Self>,
        request: Request,
        deadline: Instant,
    ) -> Result<Bytes, TransportError> {
        let send = async |mut grpc: Grpc<Channel>, request, path| {
            grpc.unary(request, path, RawCodec::<Bytes>::new()).await
        };
        self.send(request, deadline, send).await
    }

    /// As [`call`](Self::call), on a stream that is kept for the next request.
    pub(crate) async fn exchange(
        self: &Arc<Self>,
        request: Request,
        deadline: Instant,
    ) -> Result<Bytes, TransportError> {
        let (kept, number) = {
            let mut state = self.lock();
            (state.exchange.take(), state.channels)
        };
        let send = async move |grpc, request: tonic::Request<Bytes>, path| {
            let request = request.into_inner();
            if let Some(mut exchange) = kept
                && let Ok(response) = exchange.send(request.clone()).await
            {
                return Ok(Response::new((exchange, response)));
            }
            // The server may have ended the one that was kept.
            let opened = Exchange::open(grpc, path, request).await;
            opened.map(Response::new)
        };
        let (exchange, response) = self.send(request, deadline, send).await?;
        let mut state = self.lock();
        // Unless its connection was discarded meanwhile.
        if state.channels == number {
            state.exchange = Some(exchange);
        }
        Ok(response)
    }

    /// Sends a request that is answered by a stream, which must begin before the deadline.
    pub(crate) async fn open(
        self: &Arc<Self>,
        request: Request,
        deadline: Instant,
    ) -> Result<Streaming<Bytes>, TransportError> {
        let send = async |mut grpc: Grpc<Channel>, request, path| {
            let codec = RawCodec::<Bytes>::new();
            grpc.server_streaming(request, path, codec).await
        };
        self.send(request, deadline, send).await
    }

    async fn send<T>(
        self: &Arc<Self>,
        request: Request,
        deadline: Instant,
        send: impl AsyncFnOnce(
            Grpc<Channel>,
            tonic::Request<Bytes>,
            PathAndQuery,
        ) -> Result<Response<T>, Status>,
    ) -> Result<T, TransportError> {
        let (mut used, mut sent_at) = (None, None);
        let call = async {
            let (number, channel) = self.numbered_channel().await?;
            used = Some(number);
            let mut grpc = match request.to_store {
                true => self.connector.store_client(channel),
                false => unlimited(channel),
            };
            let ready = grpc.ready().await;
            ready.map_err(|error| TransportError::Connect {
                address: self.address.clone(),
                message: error.to_string().into(),
            })?;
            // From here on the request may leave the process at any moment.
            sent_at = Some(Instant::now());
            let is_member = request.path == GET_MEMBERS;
            let path = PathAndQuery::from_static(request.path);
            let request = forwarded(request.body, request.forward_to.as_deref())?;
            let answer = send(grpc, request, path).await;
            answer.map(Response::into_inner).map_err(|status| {
                match status::wrong_protocol(&status) {
                    // Of other requests it can't be said that they were not executed.
                    Some(message) if is_member => TransportError::Address {
                        address: self.address.clone(),
                        message,
                    },
                    _ => status::call_failed(&self.address, &status),
                }
            })
        };
        let ended = tokio::time::timeout_at(deadline, call).await;
        let is_lost = match &ended {
            // A connection that renews itself would use the certificates that it was made with.
            Ok(Err(TransportError::Connect { .. } | TransportError::Broken { .. })) => true,
            Ok(_) => false,
            Err(_) => sent_at.is_some_and(|sent_at| sent_at.elapsed() >= SILENCE_MAX),
        };
        if let Some(number) = used.filter(|_| is_lost) {
            self.discard(number);
        }
        ended.unwrap_or_else(|_| {
            Err(TransportError::Deadline {
                address: self.address.clone(),
                sent: sent_at.is_some(),
            })
        })
    }

    /// The connection, made if there is none, and its number. It renews itself.
    pub(crate) async fn numbered_channel(
        self: &Arc<Self>,
    ) -> Result<(u64, Channel), TransportError> {
        let connecting = {
            let mut state = self.lock();
            state.used_at = Some(Instant::now());
            if let Some(channel) = &state.channel {
                return Ok(channel.clone());
            }
            match &state.connecting {
                Some(connecting) => connecting.clone(),
                None => {
                    let connecting = self.connect(state.failed_at).shared();
                    state.connecting = Some(connecting.clone());
                    connecting
                }
            }
        };
        connecting.await
    }

    /// Begins an attempt to connect, not too soon after the last one.
    fn connect(self: &Arc<Self>, failed_at: Option<Instant>) -> Connecting {
        let (this, (ended, result)) = (self.clone(), oneshot::channel());
        self.tasks.spawn(async move {
            if let Some(failed_at) = failed_at {
                tokio::time::sleep_until(failed_at + CONNECT_PAUSE).await;
            }
            let connected = this.connector.connect(&this.address).await;
            let connected = this.on_connected(connected);
            let is_first =
                connected.is_ok() && !std::mem::replace(&mut this.lock().is_watched, true);
            // The caller may have given up.
            let _ = ended.send(connected);
            if is_first {
                let channel = Arc::downgrade(&this);
                drop(this);
                Self::close_when_idle(channel).await;
            }
        });
        async move {
            let closed = TransportError::Closed { sent: false };
            result.await.unwrap_or(Err(closed))
        }
        .boxed()
    }

    /// Closes the connection once it has not been used for as long as connections are kept. Calls and
    /// streams that use it then end by themselves.
    async fn close_when_idle(channel: Weak<Self>) {
        while let Some(this) = channel.upgrade() {
            let idle_at = {
                let mut state = this.lock();
                let idle_timeout = this.connector.config().idle_timeout;
                let idle_at = state.used_at.map(|used_at| used_at + idle_timeout);
                match idle_at.filter(|at| *at > Instant::now()) {
                    Some(idle_at) => idle_at,
                    None => {
                        (state.channel, state.exchange) = (None, None);
                        state.channels += 1;
                        state.is_watched = false;
                        return;
                    }
                }
            };
            drop(this);
            tokio::time::sleep_until(idle_at).await;
        }
    }

    fn on_connected(
        &self,
        connected: Result<Channel, TransportError>,
    ) -> Result<(u64, Channel), TransportError> {
        let mut state = self.lock();
        state.connecting = None;
        match connected {
            Ok(channel) => {
                let channel = (state.channels, channel);
                state.channel = Some(channel.clone());
                Ok(channel)
            }
            Err(error) => {
                state.failed_at = Some(Instant::now());
                Err(error)
            }
        }
    }

    /// Has the next request use another connection.
    pub(crate) fn discard(&self, number: u64) {
        let mut state = self.lock();
        if state
            .channel
            .as_ref()
            .is_some_and(|(own, _)| *own == number)
        {
            (state.channel, state.exchange) = (None, None);
            state.channels += 1;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A request with the name of the server that it is to be forwarded to, if there is one.
pub(crate) fn forwarded<T>(
    message: T,
    to: Option<&Endpoint>,
) -> Result<tonic::Request<T>, TransportError> {
    let mut request = tonic::Request::new(message);
    if let Some(to) = to {
        let header = match to.store_id() {
            Some(_) => "tikv-forwarded-host",
            None => "pd-forwarded-host",
        };
        let host = to.address().parse().map_err(|_| TransportError::Address {
            address: to.address().clone(),
            message: "the address is not valid in gRPC metadata".into(),
        })?;
        request.metadata_mut().insert(header, host);
    }
    Ok(request)
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use tikv_mock::server::GrpcCluster;
    use tikv_proto::pdpb;

    use super::*;
    use crate::Config;

    fn look_up() -> Request {
        let query = pdpb::QueryRegionRequest {
            header: Some(pdpb::RequestHeader {
                cluster_id: 1,
                ..Default::default()
            }),
            keys: vec!["k".into()],
            ..Default::default()
        };
        Request {
            path: "/pdpb.PD/QueryRegion",
            body: query.encode_to_vec().into(),
            to_store: false,
            forward_to: None,
        }
    }

    #[tokio::test]
    async fn the_stream_of_a_discarded_connection_is_not_kept() {
        let cluster = GrpcCluster::builder().start().await.unwrap();
        let channel = Arc::new(UnaryChannel::new(
            cluster.pd_address().to_string().into(),
            Arc::new(Connector::new(Config::default().grpc, None)),
            Tasks::new(tokio::runtime::Handle::current()),
        ));
        let deadline = Instant::now() + Duration::from_secs(60);
        channel.exchange(look_up(), deadline).await.unwrap();
        assert!(channel.lock().exchange.is_some());

        // The server runs on this thread, so it can't respond during the first poll.
        let mut pending = Box::pin(channel.exchange(look_up(), deadline));
        assert!(pending.as_mut().now_or_never().is_none());
        channel.reconnect();
        channel.numbered_channel().await.unwrap();
        pending.await.unwrap();
        assert!(channel.lock().exchange.is_none());
    }
}
