//! One HTTP/2 connection, and the gRPC calls on it.
//!
//! A connection never reconnects. When the last handle and the last call are gone, its tasks stop
//! at once and drop the byte stream, so that nothing more is delivered.
//!
//! This module runs hyper's connection itself, without tonic's `Channel`: the driver must stop a
//! connection at once, count any progress as a sign of life, and know when the server has
//! responded.

mod keepalive;
mod transport;

use std::error::Error as StdError;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use futures_core::future::BoxFuture;
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri};
use http_body::Frame;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioIo, TokioTimer};
use tikv_core::plant;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::client::Grpc;
use tower_service::Service;

pub(crate) use self::transport::NotHttp2;

use self::keepalive::{Calls, Keepalive};
use self::transport::Transport;
use crate::config::GrpcConfig;
use crate::net::connector::BoxStream;
use crate::net::path::NetworkPath;
use crate::net::status;
use crate::net::status::{NOT_GRPC_HINT, NotSent};
use crate::runtime::tasks::Tasks;

/// The largest HTTP/2 frame that a server may send. With the default of 16 KiB, a page of a scan
/// takes many system calls. A connection may keep a buffer of this size.
const FRAME_BYTES_MAX: u32 = 1 << 20;
/// The lowest limit on the size of frames that HTTP/2 allows.
const FRAME_BYTES_MIN: u32 = 16 << 10;
const FRAMES_PER_WINDOW: u32 = 32;
/// The largest window of HTTP/2. It is used as the connection-level window, so that a stream that
/// is not read blocks only itself.
const WINDOW_BYTES_MAX: u32 = 0x7FFF_FFFF;
/// A timeout that never expires. hyper would time out on a ping that waits behind a slow upload, so
/// hyper only sends the pings, and [`Keepalive`] decides when the peer is dead.
const PING_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
pub(super) const AGENT: &str = concat!("tikv-rust/", env!("CARGO_PKG_VERSION"));
/// The largest message that gRPC's header can describe. A compressed one may not expand beyond it.
pub(crate) const MESSAGE_BYTES_MAX: usize = u32::MAX as usize;

/// A handle of a connection.
#[derive(Clone)]
pub(crate) struct Connection {
    sender: SendRequest<Body>,
    shared: Arc<ConnectionShared>,
}

/// A handle that does not keep its connection open.
#[derive(Clone, Debug)]
pub(crate) struct WeakConnection {
    sender: SendRequest<Body>,
    shared: Weak<ConnectionShared>,
}

impl WeakConnection {
    pub(crate) fn exists(&self) -> bool {
        self.shared.strong_count() > 0
    }

    pub(crate) fn upgrade(&self) -> Option<Connection> {
        Some(Connection {
            shared: self.shared.upgrade()?,
            sender: self.sender.clone(),
        })
    }
}

/// An extension of a request, which is set whenever a part of its response arrives.
#[derive(Clone, Default)]
pub(crate) struct DataArrived(Arc<AtomicBool>);

impl DataArrived {
    fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Clears the flag. Returns whether data has arrived since the last call.
    pub(crate) fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

struct ConnectionShared {
    /// The scheme and the authority of all requests.
    origin: Uri,
    path: Arc<NetworkPath>,
    window_bytes: u32,
    /// The time that connecting has taken, once the server has responded.
    connect_time: OnceLock<Duration>,
    calls: Arc<Calls>,
    tasks: Tasks,
}

impl Drop for ConnectionShared {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}

impl Connection {
    /// Starts HTTP/2, and waits for the first frame of the server: a tunnel accepts a connection
    /// long before it has reached the server. The attempt to connect `began` at this time.
    pub(crate) async fn handshake(
        stream: BoxStream,
        origin: Uri,
        path: Arc<NetworkPath>,
        began: Instant,
        window_bytes: u32,
        config: &GrpcConfig,
        tasks: &Tasks,
    ) -> io::Result<Self> {
        let shared = Arc::new(ConnectionShared {
            origin,
            path: path.clone(),
            window_bytes,
            connect_time: OnceLock::new(),
            calls: Calls::new(),
            tasks: tasks.child(),
        });
        let keepalive = Keepalive::new(config, shared.calls.clone(), path);
        let (transport, preface) = Transport::new(stream, keepalive);

        // A call receives data only when a whole frame has arrived. On a slow link, a large frame
        // would hide the call's progress, so a smaller window also has smaller frames.
        let frame_bytes =
            (window_bytes / FRAMES_PER_WINDOW).clamp(FRAME_BYTES_MIN, FRAME_BYTES_MAX);
        let started = Builder::new(shared.tasks.clone())
            .timer(TokioTimer::new())
            .keep_alive_interval(config.keepalive_interval)
            .keep_alive_timeout(PING_TIMEOUT)
            .max_frame_size(frame_bytes)
            .initial_stream_window_size(window_bytes)
            .initial_connection_window_size(WINDOW_BYTES_MAX)
            // h2 tracks few cancelled calls, and counts late responses to others as server faults.
            // With a limit, the timeouts of some calls would close the connection of all others.
            .max_local_error_reset_streams(None)
            .handshake(TokioIo::new(transport))
            .await;
        let sender = match started {
            Ok((sender, dispatch)) => {
                let calls = shared.calls.clone();
                shared.tasks.spawn(async move {
                    // The result is not needed, because hyper passes the error to each open call.
                    drop(dispatch.await);
                    calls.on_draining();
                });
                Ok(sender)
            }
            Err(error) => Err(error),
        };

        // The preface is checked first: it has the original I/O error, and hyper only a copy.
        match preface.await {
            Ok(first_frame) => first_frame?,
            // The transport was dropped before the server's first frame.
            Err(_) => return Err(io::ErrorKind::ConnectionReset.into()),
        }
        let sender = sender.map_err(|error| io::Error::other(&*status::cause(&error)))?;
        shared.connect_time.get_or_init(|| began.elapsed());
        Ok(Connection { sender, shared })
    }

    pub(crate) fn downgrade(&self) -> WeakConnection {
        WeakConnection {
            sender: self.sender.clone(),
            shared: Arc::downgrade(&self.shared),
        }
    }

    pub(crate) fn window_bytes(&self) -> u32 {
        self.shared.window_bytes
    }

    pub(crate) fn connect_time(&self) -> Duration {
        self.shared.connect_time.get().copied().unwrap_or_default()
    }

    /// A client for raw messages of any size.
    pub(crate) fn client(&self) -> Grpc<Connection> {
        Grpc::new(self.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(usize::MAX)
    }

    /// The server's `host:port`.
    pub(crate) fn authority(&self) -> &str {
        self.shared.origin.authority().map_or("", |it| it.as_str())
    }

    pub(crate) fn age(&self) -> Duration {
        self.shared.calls.age()
    }

    pub(crate) fn open_calls(&self) -> u64 {
        self.shared.calls.open()
    }

    /// The time since any call has received data, or the connection's age if no call has.
    pub(crate) fn silence(&self) -> Duration {
        self.shared.calls.consumed_at().elapsed()
    }

    /// Whether any call has received data.
    pub(crate) fn has_served(&self) -> bool {
        self.shared.calls.has_consumed()
    }

    pub(crate) fn path(&self) -> &NetworkPath {
        &self.shared.path
    }

    /// Whether a connection to the same address has timed out, and this one has been silent for as
    /// long.
    pub(crate) fn may_be_lost(&self) -> bool {
        self.path().may_have_lost(self.shared.calls.consumed_at())
    }

    /// Whether the connection accepts no more calls.
    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Whether both are handles of the same connection.
    pub(crate) fn is(&self, other: &Connection) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connection({})", self.authority())
    }
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Body>;
    type Error = Box<dyn StdError + Send + Sync>;
    type Future = BoxFuture<'static, Result<Response<Body>, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let mut call = OpenCall::begin(self.clone());
        Box::pin(async move {
            let mut uri = call.connection.shared.origin.clone().into_parts();
            uri.path_and_query = request.uri().path_and_query().cloned();
            *request.uri_mut() = Uri::from_parts(uri)?;
            let agent = request.headers_mut().entry(USER_AGENT);
            agent.or_insert(HeaderValue::from_static(AGENT));
            let arrived = request.extensions_mut().remove();

            let mut response = match call.connection.sender.try_send_request(request).await {
                Ok(response) => response,
                // hyper returns a request that it has not begun to send.
                Err(error) if error.message().is_some() => return Err(NotSent.into()),
                Err(error) => {
                    let error = error.into_error();
                    return Err(if is_unprocessed(&error) {
                        NotSent.into()
                    } else {
                        error.into()
                    });
                }
            };

            remove_status_details(response.headers_mut());
            // tonic would read an error page as a message. If the body is empty, tonic maps the
            // HTTP status to a gRPC status.
            if response.status() != StatusCode::OK {
                return Ok(response.map(|_| Body::empty()));
            }
            check_content_type(response.headers())?;
            Ok(response.map(|body| {
                Body::new(ResponseBody {
                    body,
                    call,
                    arrived,
                })
            }))
        })
    }
}

/// An open call. It keeps its connection open.
struct OpenCall {
    connection: Connection,
}

impl OpenCall {
    fn begin(connection: Connection) -> Self {
        connection.shared.calls.begin();
        OpenCall { connection }
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.connection.shared.calls.end();
    }
}

struct ResponseBody {
    body: Incoming,
    call: OpenCall,
    arrived: Option<DataArrived>,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let mut frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        self.call.connection.shared.calls.on_consumed();
        if let Some(arrived) = &self.arrived {
            arrived.set();
        }
        if let Some(Ok(frame)) = &mut frame
            && let Some(trailers) = frame.trailers_mut()
        {
            remove_status_details(trailers);
        }
        Poll::Ready(frame)
    }
}

/// Whether the peer has promised that it did not process a call (RFC 9113, section 8.7). h2 gives
/// the error of a `GOAWAY` only to the streams that the frame excludes.
fn is_unprocessed(error: &hyper::Error) -> bool {
    let Some(error) = error.source().and_then(|it| it.downcast_ref::<h2::Error>()) else {
        return false;
    };
    let promise = if error.is_go_away() {
        h2::Reason::NO_ERROR
    } else {
        h2::Reason::REFUSED_STREAM
    };
    error.is_remote() && error.reason() == Some(promise)
}

/// Refuses a response whose content type is not gRPC, such as the page of a web server.
fn check_content_type(headers: &HeaderMap) -> Result<(), String> {
    match headers.get(CONTENT_TYPE) {
        Some(kind) if !kind.as_bytes().starts_with(b"application/grpc") => Err(format!(
            "the response is {kind:?}, not gRPC; {NOT_GRPC_HINT}"
        )),
        Some(_) | None => Ok(()),
    }
}

/// tonic panics if the details of a status are not Base64. The client does not use them.
fn remove_status_details(headers: &mut HeaderMap) {
    plant!(StreamPanicNotReported => Default::default());
    headers.remove("grpc-status-details-bin");
}
