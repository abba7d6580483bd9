//! The actions that the core passes to its driver, and the driver's replies. Plain data.

use std::any::Any;
use std::fmt;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;

use super::request_stream::RequestStream;
use super::spill_file::SpillFile;
use super::tso_request::TsoRequest;
use crate::base::{Advertiser, Error, Instant, RwLock, Timestamp, TransportError, Why};
use crate::health::StoreHealth;
use crate::wire::batch_commands::frame::Answer;
use crate::wire::context::RequestContext;
use crate::wire::{Command, HttpRequest, HttpResponse, Response};

/// An operation for the driver to perform. The driver replies once, through the
/// [`Responder`](crate::driver::Responder) that comes with the action.
///
/// More kinds may be added. If a driver does not know an action, the driver drops the responder,
/// and the call fails.
///
/// An action borrows its request, and only the context is built for each attempt. So a retry copies
/// nothing.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Action<'a> {
    /// Sends one request to one server. Reply with [`Reply::Response`], at the latest when
    /// [`Rpc::deadline`] passes.
    Send(Rpc<'a>),
    /// Sends one request with a streamed response. Reply with [`Reply::Stream`] when the server has
    /// accepted it, at the latest when [`Rpc::deadline`] passes; the stream itself has no deadline.
    /// Watches of PD have a deadline of [`Instant::FAR_FUTURE`]: PD accepts a watch only when it
    /// sends the first change.
    Open(Rpc<'a>),
    /// Gets a timestamp from PD. Reply with [`Reply::Timestamp`], at the latest when
    /// [`TsoRequest::deadline`] passes.
    Timestamp(&'a TsoRequest),
    /// Waits. Reply with [`Reply::Woke`] at, or after, `until`; earlier only if the driver is
    /// closed.
    Sleep {
        /// The end of the sleep.
        until: Instant,
        /// The reason for the sleep.
        why: Why,
    },
    /// Gets a timestamp from PD's leader through another member, because this process can't reach
    /// the leader. Open the stream to `via`, with [`TsoRequest::url`] in the header
    /// `pd-forwarded-host`, and reply as for [`Action::Timestamp`]. Errors name `via`.
    ///
    /// If the driver drops the responder, the client sends [`Action::Timestamp`] instead.
    ForwardedTimestamp {
        /// The request to the leader. It has no [`group`](TsoRequest::group).
        request: &'a TsoRequest,
        /// The URL of the member that forwards it.
        via: &'a Arc<str>,
    },
    /// Sends one request to PD's HTTP API, and follows no redirect. Reply with [`Reply::Http`], at
    /// the latest when [`HttpCall::deadline`] passes. Once the body of the response exceeds
    /// [`HttpRequest::max_response_bytes`], stop reading and reply with what has arrived.
    ///
    /// If the driver drops the responder, the call fails with [`Error::Unsupported`].
    Http(HttpCall<'a>),
    /// Opens a call to a store in which both directions are streams. Send [`Rpc::command`] with its
    /// [`metadata`](Command::metadata), then each command of `more`. Reply with [`Reply::Stream`]
    /// once the first request is on its way, at the latest when [`Rpc::deadline`] passes. **Do not
    /// wait for response headers**: the store sends them with its first message. Keep the request
    /// side open until the [`ResponseStream`] is dropped: closing it ends the call.
    ///
    /// While a message takes long to arrive, yield an empty one every few seconds. A change feed
    /// gives up a call that has yielded nothing for 10 s.
    ///
    /// If the driver drops the responder, the change feed fails with [`Error::Unsupported`].
    Duplex {
        /// The first request. It has no context and is not forwarded.
        rpc: Rpc<'a>,
        /// The requests that follow.
        more: &'a RequestStream,
    },
    /// Creates a temporary file in this folder. Reply with [`Reply::SpillFile`].
    ///
    /// If the driver drops the responder, the change feed works without a disk.
    CreateSpillFile(&'a Path),
}

/// One attempt of an HTTP request.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct HttpCall<'a> {
    /// The client URL of a member of PD. Without TLS, PD serves its API over HTTP/1.1 only.
    pub url: &'a Arc<str>,
    /// The request. Its method, path and headers have been checked.
    pub request: &'a HttpRequest,
    /// The deadline.
    pub deadline: Instant,
}

/// One request to one server. A driver copies the parts that it needs after [`Driver::start`] has
/// returned.
///
/// [`Driver::start`]: crate::driver::Driver::start
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Rpc<'a> {
    /// The server that executes the request.
    pub to: &'a Arc<Endpoint>,
    /// The server that forwards the request, if this process can't reach `to`: another store, or
    /// another member of PD. (client-go: `forwardedHost`)
    pub via: Option<&'a Arc<Endpoint>>,
    /// The context of this attempt; requests to PD have none.
    pub context: Option<&'a RequestContext>,
    /// The request without its context.
    pub command: &'a Command,
    /// Requests of higher priority leave a queue first. (client-go: `override_priority`)
    pub priority: u32,
    /// The deadline.
    pub deadline: Instant,
}

impl<'a> Rpc<'a> {
    /// A request without a context.
    pub fn new(to: &'a Arc<Endpoint>, command: &'a Command, deadline: Instant) -> Self {
        Rpc {
            to,
            via: None,
            context: None,
            command,
            priority: 0,
            deadline,
        }
    }

    /// The same request, sent to `via`, which forwards it.
    pub fn with_via(mut self, via: &'a Arc<Endpoint>) -> Self {
        self.via = Some(via);
        self
    }

    /// The same request with a context.
    pub fn with_context(mut self, context: &'a RequestContext) -> Self {
        self.context = Some(context);
        self
    }

    /// The region, if any.
    pub(crate) fn region(&self) -> Option<u64> {
        self.context
            .map(|context| context.attempt.region_id)
            .filter(|id| *id != 0)
    }

    /// The request with the context inside its message, for drivers that call the server as a
    /// function.
    pub fn to_command(&self) -> Command {
        let mut command = self.command.clone();
        if let Some(context) = self.context {
            command.set_context(Box::new(context.to_message()));
        }
        command
    }
}

/// A store or a PD member. All requests to one server share one `Endpoint`.
pub struct Endpoint {
    store_id: Option<u64>,
    address: Arc<str>,
    health: Arc<StoreHealth>,
    accepts_batches: bool,
    was_reached: AtomicBool,
    /// The `zone` label of the store, which may change while its address stays.
    zone: RwLock<Option<Arc<str>>>,
    connection: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl Endpoint {
    /// A TiKV store and its address in PD.
    pub fn store(id: u64, address: impl Into<Arc<str>>) -> Arc<Self> {
        Endpoint::with_health(id, address.into(), Arc::default(), true)
    }

    /// As [`store`](Self::store), with the health state of the store.
    pub(crate) fn with_health(
        id: u64,
        address: Arc<str>,
        health: Arc<StoreHealth>,
        accepts_batches: bool,
    ) -> Arc<Self> {
        Arc::new(Endpoint {
            store_id: Some(id),
            address,
            health,
            accepts_batches,
            was_reached: AtomicBool::new(false),
            zone: RwLock::default(),
            connection: OnceLock::new(),
        })
    }

    /// A member of PD and its client URL.
    pub fn pd(url: impl Into<Arc<str>>) -> Arc<Self> {
        Arc::new(Endpoint {
            store_id: None,
            address: url.into(),
            health: Arc::default(),
            accepts_batches: false,
            was_reached: AtomicBool::new(false),
            zone: RwLock::default(),
            connection: OnceLock::new(),
        })
    }

    /// The id of the store; `None` for PD.
    pub fn store_id(&self) -> Option<u64> {
        self.store_id
    }

    /// Whether the server has `BatchCommands`. True for TiKV, false for TiFlash and PD.
    pub fn accepts_batches(&self) -> bool {
        self.accepts_batches
    }

    /// The address or URL to connect to.
    pub fn address(&self) -> &Arc<str> {
        &self.address
    }

    /// The name of the gRPC metadata that makes [another server](Rpc::via) forward a request to
    /// this one. Its value is this server's [address](Self::address).
    pub fn forwarding_header(&self) -> &'static str {
        match self.store_id {
            Some(_) => "tikv-forwarded-host",
            None => "pd-forwarded-host",
        }
    }

    /// The health state of the store.
    pub(crate) fn health(&self) -> &StoreHealth {
        &self.health
    }

    pub(crate) fn set_zone(&self, zone: Option<Arc<str>>) {
        *self.zone.write() = zone.filter(|zone| !zone.is_empty());
    }

    /// Whether the store is outside the client's zone `own`; `None` if either has no zone.
    pub(crate) fn is_outside(&self, own: Option<&str>) -> Option<bool> {
        let own = own.filter(|own| !own.is_empty())?;
        self.zone.read().as_deref().map(|zone| zone != own)
    }

    /// Records that the server has responded.
    pub(crate) fn on_reached(&self) {
        // All requests share the endpoint, so the flag is written only once.
        if !self.was_reached.load(Ordering::Relaxed) {
            self.was_reached.store(true, Ordering::Relaxed);
        }
    }

    /// Converts the transport error of a request to this store into an [`Error`].
    pub(crate) fn failure(&self, error: TransportError) -> Error {
        let advertiser = if self.accepts_batches {
            Advertiser::Tikv
        } else {
            Advertiser::Tiflash
        };
        let was_never_reached = !self.was_reached.load(Ordering::Relaxed);
        let error = error.at(self.store_id);
        error.advertised_by(|| was_never_reached.then_some(advertiser))
    }

    /// Caches the driver's state for this server, such as its connections, so that it is looked up
    /// once. Returns `None` if a value of another type is cached. Drivers of the same type get the
    /// same value, so the value must identify the driver that created it.
    pub fn connection<T: Send + Sync + 'static>(&self, make: impl FnOnce() -> T) -> Option<&T> {
        let cached = self.connection.get_or_init(|| Box::new(make()));
        cached.downcast_ref()
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.store_id {
            Some(id) => write!(f, "store {id} at {}", self.address),
            None => write!(f, "PD at {}", self.address),
        }
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({})", crate::error::Escaped::new(self))
    }
}

/// The result of an [`Action`].
#[derive(Debug)]
#[non_exhaustive]
pub enum Reply {
    /// The response to a request, or the transport error.
    Response(Result<Received, TransportError>),
    /// The stream of responses to a request, or the transport error.
    Stream(Result<ResponseStream, TransportError>),
    /// A timestamp, or the transport error.
    Timestamp(Result<Timestamp, TransportError>),
    /// The sleep is over.
    Woke,
    /// The response to an HTTP request, or the transport error. Boxed, so that replies stay small.
    Http(Result<Box<HttpResponse>, TransportError>),
    /// A temporary file, or the reason why none was created.
    SpillFile(std::io::Result<Box<dyn SpillFile>>),
}

impl Reply {
    /// Creates the reply for a decoded response.
    pub fn response(response: Result<Response, TransportError>) -> Self {
        Reply::Response(response.map(Received::from))
    }
}

/// The responses to one request, in order. The server sends no more than flow control allows while
/// the stream is not read. Dropping it ends the call.
pub struct ResponseStream(Pin<Box<dyn Stream<Item = Result<Response, TransportError>> + Send>>);

impl ResponseStream {
    /// Wraps a stream that a driver has opened.
    pub fn new(
        responses: impl Stream<Item = Result<Response, TransportError>> + Send + 'static,
    ) -> Self {
        ResponseStream(Box::pin(responses))
    }
}

impl Stream for ResponseStream {
    type Item = Result<Response, TransportError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.as_mut().poll_next(cx)
    }
}

impl fmt::Debug for ResponseStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResponseStream")
    }
}

/// A response, with the time that its request spent in the queue.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Received {
    /// The response.
    pub payload: Payload,
    /// The time that the request waited in this process before it was sent.
    pub queued: Duration,
    /// [`Instant::FAR_FUTURE`] if the driver has not said when the response arrived.
    pub(crate) arrived_at: Instant,
}

impl Received {
    /// Pairs a response with the time that its request spent in the queue.
    pub fn new(payload: Payload, queued: Duration) -> Self {
        Received {
            payload,
            queued,
            arrived_at: Instant::FAR_FUTURE,
        }
    }

    /// Adds the time at which the response has arrived, by the driver's clock.
    ///
    /// Without it, the latency of a store includes the time until the call is polled again. Replica
    /// reads may then avoid a healthy store, because the application polls them late.
    ///
    /// ```
    /// # use tikv_core::driver::{Driver, Received, Reply, Responder};
    /// # use tikv_core::wire::Response;
    /// fn on_response(driver: &dyn Driver, reply: Responder, response: Response) {
    ///     let received = Received::from(response).with_arrival(driver.now());
    ///     reply.complete(Reply::Response(Ok(received)));
    /// }
    /// ```
    #[must_use]
    pub fn with_arrival(self, arrived_at: Instant) -> Self {
        Received { arrived_at, ..self }
    }
}

impl From<Response> for Received {
    fn from(response: Response) -> Self {
        Received::new(Payload::Decoded(Box::new(response)), Duration::ZERO)
    }
}

/// A response, decoded or not.
#[derive(Clone, Debug)]
pub enum Payload {
    /// A decoded message. Boxed, so that replies stay small.
    Decoded(Box<Response>),
    /// An encoded message. The waiting task decodes it, not the task that reads the connection.
    Encoded(Answer),
}
