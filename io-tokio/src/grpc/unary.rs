//! The connection to one address for requests that BatchCommands does not carry: those to PD and
//! TiFlash, a few to TiKV, and those with a streaming response. The timestamp stream opens on it,
//! too.
//!
//! New connections can fail while open ones work, as when DNS is down. So a channel that can't
//! connect [borrows](super::borrowing) a connection to the same address, which may be the one that
//! it is replacing.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use futures_util::future::Shared;
use http::uri::PathAndQuery;
use tikv_core::driver::{Endpoint, TransportError};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};
use tonic::client::Grpc;
use tonic::metadata::MetadataValue;
use tonic::{Response, Status, Streaming};

use super::connect::{Dialer, RECONNECT_INTERVAL};
use super::connection::Connection;
use super::raw_codec::RawCodec;
use super::{borrowing, read_limit};
use crate::net::status;
use crate::runtime::sync::lock;
use crate::runtime::tasks::{Tasks, catch_panic};

/// The least time between a failed attempt to connect and the next one.
const CONNECT_BACKOFF: Duration = Duration::from_millis(100);
/// The shortest wait after which the timeout of a request, such as one to PD or a health check,
/// suggests a dead connection. After a shorter wait, the connection is kept.
const SILENCE_MAX: Duration = Duration::from_millis(500);
/// The longest time between two replacements of a connection at which PD does not serve.
const PD_RECONNECT_INTERVAL_MAX: Duration = Duration::from_secs(10);

type Connecting = BoxFuture<'static, Result<Connection, TransportError>>;

/// One address, connected on first use.
#[derive(Debug)]
pub(crate) struct UnaryChannel {
    address: Arc<str>,
    /// The flow-control window of each stream.
    window_bytes: u32,
    dialer: Arc<Dialer>,
    /// Runs the attempts to connect, independently of the callers: a slow connection is established
    /// even if every caller has a short deadline.
    tasks: Tasks,
    state: Mutex<UnaryState>,
}

#[derive(Debug, Default)]
struct UnaryState {
    connection: Option<Connection>,
    /// The connection that is being replaced. It stays open until the new one works.
    replaced: Option<Connection>,
    /// The attempt to connect.
    connecting: Option<Shared<Connecting>>,
    /// The time of the last use of the connection.
    used_at: Option<Instant>,
    /// Whether a task closes the connection when it is idle.
    is_watched: bool,
    failed_at: Option<Instant>,
    last_reconnect: Option<Reconnect>,
}

/// The replacement of a connection.
#[derive(Clone, Copy, Debug)]
struct Reconnect {
    at: Instant,
    /// The least time until the next replacement.
    interval: Duration,
}

impl UnaryState {
    fn uses(&self, connection: &Connection) -> bool {
        self.connection.as_ref().is_some_and(|it| it.is(connection))
    }

    /// Makes the next request open a new connection.
    fn begin_replacement(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.replaced = (!connection.is_closed()).then_some(connection);
        }
    }
}

/// One encoded request.
pub(crate) struct UnaryRequest {
    pub(crate) path: &'static str,
    pub(crate) body: Bytes,
    /// The names and values of the request's own gRPC metadata.
    pub(crate) metadata: &'static [(&'static str, &'static str)],
    /// Whether the request goes to a store. PD does not accept compressed messages.
    pub(crate) to_store: bool,
    /// The server to which the receiver forwards the request.
    pub(crate) forward_to: Option<Arc<Endpoint>>,
    /// The [limit](read_limit) of the response, in bytes.
    pub(crate) read_limit: Option<usize>,
}

/// Decides whether a request is sent or withdrawn, whichever comes first.
#[derive(Debug, Default)]
pub(crate) struct SendClaim(AtomicBool);

impl SendClaim {
    /// Takes the claim. Returns `false` if it was already taken.
    pub(crate) fn take(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }
}

impl UnaryChannel {
    pub(crate) fn new(address: Arc<str>, dialer: Arc<Dialer>, tasks: Tasks) -> Self {
        UnaryChannel {
            address,
            window_bytes: dialer.config().window_bytes,
            dialer,
            tasks,
            state: Mutex::default(),
        }
    }

    /// Lowers the number of bytes that a server may send on a stream before they are read.
    pub(crate) fn with_window_max(mut self, bytes: u32) -> Self {
        self.window_bytes = self.window_bytes.min(bytes);
        self
    }

    pub(crate) fn address(&self) -> &Arc<str> {
        &self.address
    }

    pub(crate) fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Replaces the connection, because it may lead to the wrong server. The next request opens a new
    /// connection, first to another address of the host. Does nothing shortly after a previous
    /// replacement, because many requests detect a wrong server at the same time.
    pub(crate) fn reconnect(&self) {
        self.reconnect_with_backoff(RECONNECT_INTERVAL);
    }

    /// As [`reconnect`](Self::reconnect), after another store has responded. Such a connection is of
    /// no use even if no other can be opened.
    pub(crate) fn leave_wrong_store(&self) {
        self.reconnect();
        lock(&self.state).replaced = None;
    }

    /// As [`reconnect`](Self::reconnect), with a growing interval between replacements. While PD
    /// has no leader, even the right server responds to all its clients like a wrong one.
    pub(crate) fn reconnect_to_pd(&self) {
        self.reconnect_with_backoff(PD_RECONNECT_INTERVAL_MAX);
    }

    /// Replaces the connection unless the last replacement is too recent. The interval triples up to
    /// `interval_max`, and is reset after twice that time without a replacement.
    fn reconnect_with_backoff(&self, interval_max: Duration) {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let interval = match state.last_reconnect {
            Some(Reconnect { at, interval }) if now < at + interval.min(interval_max) => return,
            Some(Reconnect { at, interval }) if now < at + 2 * interval_max => {
                (3 * interval).min(interval_max)
            }
            _ => RECONNECT_INTERVAL,
        };
        state.last_reconnect = Some(Reconnect { at: now, interval });
        if let Some(connection) = &state.connection {
            connection.path().skip_address();
        }
        state.begin_replacement();
    }

    /// Waits until the connection is open, at most until the deadline.
    pub(crate) async fn wait_until_open(
        self: &Arc<Self>,
        deadline: Instant,
        set_connecting: &impl Fn(bool),
    ) -> Result<(), TransportError> {
        let connection = timeout_at(deadline, self.watch_connection(set_connecting)).await;
        connection.map_err(|_| self.unsent_error())?.map(drop)
    }

    /// Claims a request for sending. Fails if it was withdrawn, or its deadline has passed.
    pub(crate) fn claim_for_sending(
        &self,
        claim: &SendClaim,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        if Instant::now() >= deadline {
            return Err(self.unsent_error());
        }
        let is_claimed = claim.take();
        if !is_claimed {
            return Err(self.unsent_error());
        }
        Ok(())
    }

    /// The error of a request that was not sent before its deadline.
    pub(crate) fn unsent_error(&self) -> TransportError {
        self.dialer.timeout_error(&self.address, false)
    }

    /// Sends a request. Returns the encoded response, at the latest at the deadline.
    pub(crate) async fn call(
        self: &Arc<Self>,
        request: UnaryRequest,
        deadline: Instant,
    ) -> Result<Bytes, TransportError> {
        let start_call = async |mut grpc: Grpc<Connection>, request, path| {
            grpc.unary(request, path, RawCodec::<Bytes>::new()).await
        };
        self.send(request, deadline, start_call).await
    }

    /// Sends a request whose response is a stream, which must begin before the deadline.
    pub(crate) async fn open(
        self: &Arc<Self>,
        request: UnaryRequest,
        deadline: Instant,
    ) -> Result<Streaming<Bytes>, TransportError> {
        let start_call = async |mut grpc: Grpc<Connection>, request, path| {
            let codec = RawCodec::<Bytes>::new();
            grpc.server_streaming(request, path, codec).await
        };
        self.send(request, deadline, start_call).await
    }

    /// Connects if needed, and runs `start_call` until the deadline.
    async fn send<T>(
        self: &Arc<Self>,
        request: UnaryRequest,
        deadline: Instant,
        start_call: impl AsyncFnOnce(
            Grpc<Connection>,
            tonic::Request<Bytes>,
            PathAndQuery,
        ) -> Result<Response<T>, Status>,
    ) -> Result<T, TransportError> {
        let connection = match timeout_at(deadline, self.connection()).await {
            Ok(connected) => connected?,
            Err(_) => return Err(self.unsent_error()),
        };
        // From here on the request may leave the process at any moment.
        let sent_at = Instant::now();
        let to_store = request.to_store;
        let call = async {
            let grpc = self.client_for(&connection, &request);
            let limit = request.read_limit;
            let forward_to = request.forward_to.as_deref();
            let mut metadata = self
                .dialer
                .metadata(&connection, request.path, forward_to)?;
            for (name, value) in request.metadata {
                metadata.insert(*name, MetadataValue::from_static(value));
            }
            let path = PathAndQuery::from_static(request.path);
            let message = tonic::Request::from_parts(metadata, Default::default(), request.body);
            let response = start_call(grpc, message, path).await;
            response.map_err(|status| {
                let exceeded = limit.and_then(|limit| read_limit::exceeded(limit, &status));
                exceeded.unwrap_or_else(|| status::call_failed(&self.address, &status))
            })
        };
        let error = match timeout_at(deadline, catch_panic(call)).await {
            Ok(Ok(Ok(response))) => return Ok(response.into_inner()),
            Ok(Ok(Err(error))) => error,
            Ok(Err(panic)) => status::broken(&self.address, panic),
            Err(_) => self.dialer.timeout_error(&self.address, true),
        };
        self.on_call_failed(&connection, &error, to_store, sent_at);
        Err(error)
    }

    /// A client with the compression and the read limit that apply to a request.
    fn client_for(&self, connection: &Connection, request: &UnaryRequest) -> Grpc<Connection> {
        let grpc = if request.to_store {
            self.dialer.store_client(connection)
        } else {
            connection.client()
        };
        match request.read_limit {
            Some(limit) => grpc.max_decoding_message_size(limit),
            None => grpc,
        }
    }

    /// Makes the next request use a new connection, if the error suggests a dead connection or a
    /// wrong server.
    fn on_call_failed(
        &self,
        connection: &Connection,
        error: &TransportError,
        to_store: bool,
        sent_at: Instant,
    ) {
        match error {
            TransportError::Broken { .. } => self.discard(connection),
            // A store reports its errors in the response, so a status may come from a proxy or
            // another server. PD does send statuses, and the core decides when to reconnect to PD.
            TransportError::Status { .. } if to_store => self.reconnect(),
            TransportError::Deadline { .. } => self.on_timeout(connection, sent_at.elapsed()),
            _ => {}
        }
    }

    /// Returns the connection, and opens one if there is none.
    pub(crate) async fn connection(self: &Arc<Self>) -> Result<Connection, TransportError> {
        self.watch_connection(|_| ()).await
    }

    /// As [`connection`](Self::connection). If no connection is open, calls `set_connecting` with
    /// `true` before the wait, and with `false` after it.
    pub(crate) async fn watch_connection(
        self: &Arc<Self>,
        set_connecting: impl Fn(bool),
    ) -> Result<Connection, TransportError> {
        let connecting = {
            let mut state = lock(&self.state);
            state.used_at = Some(Instant::now());
            match &state.connection {
                Some(connection) if !connection.is_closed() && !connection.may_be_lost() => {
                    return Ok(connection.clone());
                }
                _ => state.begin_replacement(),
            }
            let failed_at = state.failed_at;
            let connect = || self.connect(failed_at).shared();
            state.connecting.get_or_insert_with(connect).clone()
        };
        set_connecting(true);
        let connection = connecting.await;
        set_connecting(false);
        connection
    }

    /// Spawns an attempt to connect, at least [`CONNECT_BACKOFF`] after `failed_at`. After a
    /// success, the task stays to close the connection when it is idle, unless another task does.
    fn connect(self: &Arc<Self>, failed_at: Option<Instant>) -> Connecting {
        let this = self.clone();
        let (sender, receiver) = oneshot::channel();
        self.tasks.spawn(async move {
            let mut sender = Some(sender);
            let mut end_wait = |result| {
                if let Some(sender) = sender.take() {
                    lock(&this.state).connecting = None;
                    // The caller may have given up.
                    let _ = sender.send(result);
                }
            };
            let borrow = |connection: Connection| {
                lock(&this.state).connection = Some(connection.clone());
                end_wait(Ok(connection));
            };
            let connected = this.connect_or_borrow(failed_at, borrow).await;
            this.on_connected(&connected);
            end_wait(connected);
            let starts_idle_watch = this.claim_idle_watch();
            if starts_idle_watch {
                // The watch may run for a long time, and must not keep the channel alive.
                let channel = Arc::downgrade(&this);
                drop(this);
                Self::close_when_idle(channel).await;
            }
        });
        async move {
            let closed = TransportError::Closed { sent: false };
            receiver.await.unwrap_or(Err(closed))
        }
        .boxed()
    }

    /// Opens a connection. If that fails or takes long, passes `borrow` an open connection that has
    /// responded. For as long as one may still respond, a failed attempt is repeated.
    async fn connect_or_borrow(
        &self,
        mut failed_at: Option<Instant>,
        mut borrow: impl FnMut(Connection),
    ) -> Result<Connection, TransportError> {
        let dialer = &self.dialer;
        let open = dialer.open_connections(&self.address, self.window_bytes);
        let has_failed = Notify::new();
        let mut is_probing = !open.is_empty();
        let mut responsive = pin!(borrowing::first_to_respond(dialer, open, &has_failed));
        let mut last_error = None;
        loop {
            let mut attempt = pin!(async move {
                if let Some(failed_at) = failed_at {
                    tokio::time::sleep_until(failed_at + CONNECT_BACKOFF).await;
                }
                dialer
                    .connect_with_window(&self.address, self.window_bytes, &self.tasks)
                    .await
            });
            let connected = loop {
                tokio::select! {
                    biased;
                    connected = &mut attempt => break connected,
                    found = &mut responsive, if is_probing => {
                        is_probing = false;
                        found.into_iter().for_each(&mut borrow);
                        if let Some(error) = last_error.take() {
                            return Err(error);
                        }
                    }
                }
            };
            match connected {
                Err(error) if is_probing => last_error = Some(error),
                connected => return connected,
            }
            has_failed.notify_one();
            failed_at = Some(Instant::now());
        }
    }

    /// Makes the current task the one that closes the connection when it is idle. Returns `false`
    /// if there is none, or if another task already does that.
    fn claim_idle_watch(&self) -> bool {
        let mut state = lock(&self.state);
        let has_connection = state.connection.is_some() || state.replaced.is_some();
        has_connection && !std::mem::replace(&mut state.is_watched, true)
    }

    /// Closes the connection once it has not been used for `idle_timeout`, and has no open call.
    async fn close_when_idle(channel: Weak<Self>) {
        while let Some(this) = channel.upgrade() {
            let check_at = {
                let mut state = lock(&this.state);
                let idle_timeout = this.dialer.config().idle_timeout;
                let idle_at = state.used_at.map(|used_at| used_at + idle_timeout);
                let open_calls = state.connection.as_ref().map_or(0, Connection::open_calls);
                match idle_at.filter(|at| *at > Instant::now()) {
                    Some(idle_at) => idle_at,
                    None if open_calls > 0 => Instant::now() + idle_timeout.max(CONNECT_BACKOFF),
                    None => {
                        state.connection = None;
                        state.replaced = None;
                        state.is_watched = false;
                        return;
                    }
                }
            };
            // The sleep must not keep the channel and its connection alive.
            drop(this);
            tokio::time::sleep_until(check_at).await;
        }
    }

    fn on_connected(&self, connected: &Result<Connection, TransportError>) {
        let mut state = lock(&self.state);
        match connected {
            Ok(connection) => {
                state.connection = Some(connection.clone());
                state.replaced = None;
            }
            Err(_) => state.failed_at = Some(Instant::now()),
        }
    }

    /// Discards a connection on which a request has timed out, if `waited` is at least
    /// [`SILENCE_MAX`]. A connection younger than `connect_timeout` is kept: a proxy may still be
    /// connecting to the server, and would have to begin again.
    pub(crate) fn on_timeout(&self, connection: &Connection, waited: Duration) {
        if waited >= SILENCE_MAX && connection.age() >= self.dialer.config().connect_timeout {
            self.discard(connection);
        }
    }

    /// Makes the next request use another connection. Open calls continue on this one.
    pub(crate) fn discard(&self, connection: &Connection) {
        let mut state = lock(&self.state);
        if state.uses(connection) {
            state.begin_replacement();
            // If this IP address has served a call, the next attempt begins there again, because
            // the host's other addresses may not work.
            if !connection.has_served() {
                connection.path().skip_address();
            }
        }
    }
}
