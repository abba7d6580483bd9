//! The listener of a server. It can be closed and opened again at the same address.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tonic::body::Body;

use super::port::{OpenPort, Reservation};
use super::state::lock;
use super::tls::Tls;
use crate::network::{self, Network};

/// The HTTP/2 window of a stream and of a connection, as in TiKV.
const WINDOW_BYTES: u32 = 2 << 20;
/// Maximum number of concurrent streams of a connection, as in TiKV.
const STREAMS_MAX: u32 = 1024;

/// Handles the requests to one address.
pub(crate) trait Service: Send + Sync + 'static {
    /// Handles one call. An error is a gRPC status, and does not close the connection.
    fn call(
        self: Arc<Self>,
        request: http::Request<Incoming>,
    ) -> impl Future<Output = http::Response<Body>> + Send;
}

/// The way by which clients reach a server.
#[derive(Clone, Debug, Default)]
pub(super) struct Transport {
    pub(super) tls: Option<Tls>,
    /// `None` for the network of the system.
    pub(super) network: Option<Network>,
}

/// A bound address.
pub(super) enum Socket {
    System(OpenPort),
    Simulated(network::Listener),
}

impl Transport {
    /// The URL of a member of PD.
    pub(super) fn url(&self, address: impl ToString) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", address.to_string())
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Socket> {
        let socket = match &self.network {
            None => OpenPort::bind(address).map(Socket::System),
            Some(network) => network.listen(address).map(Socket::Simulated),
        };
        socket.map_err(|error| with_address(error, address))
    }
}

impl Socket {
    fn address(&self) -> io::Result<SocketAddr> {
        match self {
            Socket::System(port) => port.address(),
            Socket::Simulated(socket) => Ok(socket.address()),
        }
    }

    fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Box<dyn ByteStream>>> {
        Poll::Ready(Ok(match self {
            Socket::System(port) => Box::new(ready!(port.poll_accept(cx))?),
            Socket::Simulated(socket) => Box::new(ready!(socket.poll_accept(cx))),
        }))
    }
}

/// The server's end of a connection.
pub(super) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for S {}

/// The listener of one address.
#[derive(Debug)]
pub(super) struct Listener {
    address: SocketAddr,
    transport: Transport,
    reservation: Mutex<Option<Reservation>>,
    open: Mutex<Option<Open>>,
}

#[derive(Debug)]
struct Open {
    /// Ends the task `accepting` when it is dropped.
    shut: oneshot::Sender<()>,
    accepting: JoinHandle<()>,
    /// The task owns it. It is taken from there to close it without waiting for the task.
    socket: Weak<Mutex<Option<Socket>>>,
}

impl Open {
    /// Closes the port at once. Returns the task, which still closes the connections.
    fn close(self) -> JoinHandle<()> {
        if let Some(socket) = self.socket.upgrade() {
            *lock(&socket) = None;
        }
        drop(self.shut);
        self.accepting
    }
}

impl Listener {
    /// Binds an address. Port 0 means a free port.
    pub(super) fn bind(
        address: SocketAddr,
        transport: Transport,
    ) -> io::Result<(Listener, Socket)> {
        let (reservation, address) = match transport.network {
            None => Reservation::new(address).map_err(|error| with_address(error, address))?,
            Some(_) => (None, address),
        };
        let socket = transport.bind(address)?;
        let listener = Listener {
            address: socket.address()?,
            transport,
            reservation: Mutex::new(reservation),
            open: Mutex::new(None),
        };
        Ok((listener, socket))
    }

    /// The address that clients connect to.
    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Handles calls until [`shut`](Self::shut) is called or the listener is dropped.
    pub(super) fn serve<S: Service>(&self, socket: Socket, service: Arc<S>) {
        *lock(&self.open) = Some(self.spawn(socket, service));
    }

    /// Opens the listener again after [`shut`](Self::shut). Unless that fails, `start` is called
    /// before the first new connection is accepted.
    pub(super) fn reopen<S: Service>(
        &self,
        service: Arc<S>,
        start: impl FnOnce(),
    ) -> io::Result<()> {
        let mut open = lock(&self.open);
        let socket = open.is_none().then(|| self.transport.bind(self.address));
        let socket = socket.transpose()?;
        start();
        if let Some(socket) = socket {
            *open = Some(self.spawn(socket, service));
        }
        Ok(())
    }

    /// Whether the listener is open.
    pub(super) fn is_open(&self) -> bool {
        lock(&self.open).is_some()
    }

    /// Closes the port and all connections. Returns when both are closed. The port stays reserved.
    pub(super) async fn shut(&self) {
        // Under the lock, so that `reopen` never meets the old port.
        let accepting = lock(&self.open).take().map(Open::close);
        if let Some(accepting) = accepting {
            // A panic of the task has been printed already.
            let _ = accepting.await;
        }
    }

    /// Ends the reservation of the port.
    pub(super) fn release(&self) {
        *lock(&self.reservation) = None;
    }

    fn spawn<S: Service>(&self, socket: Socket, service: Arc<S>) -> Open {
        let owned = Arc::new(Mutex::new(Some(socket)));
        let socket = Arc::downgrade(&owned);
        let (shut, shutting) = oneshot::channel();
        let tls = self.transport.tls.clone();
        let accepting = tokio::spawn(accept(owned, tls, service, shutting));
        Open {
            shut,
            accepting,
            socket,
        }
    }
}

fn with_address(error: io::Error, address: SocketAddr) -> io::Error {
    io::Error::new(error.kind(), format!("{address}: {error}"))
}

/// Accepts connections until `shutting` resolves, then closes all of them.
async fn accept<S: Service>(
    socket: Arc<Mutex<Option<Socket>>>,
    tls: Option<Tls>,
    service: Arc<S>,
    mut shutting: oneshot::Receiver<()>,
) {
    let mut connections = JoinSet::new();
    loop {
        let next = poll_fn(|cx| match &mut *lock(&socket) {
            Some(socket) => socket.poll_accept(cx),
            // `shutting` is about to resolve.
            None => Poll::Pending,
        });
        tokio::select! {
            biased;
            _ = &mut shutting => break,
            accepted = next => {
                // An error of `accept` concerns one client, or is temporary.
                if let Ok(stream) = accepted {
                    connections.spawn(serve_connection(stream, tls.clone(), service.clone()));
                }
            }
            Some(_) = connections.join_next() => {}
        }
    }
    drop(socket);
    connections.shutdown().await;
}

async fn serve_connection<S: Service>(
    stream: Box<dyn ByteStream>,
    tls: Option<Tls>,
    service: Arc<S>,
) {
    match tls {
        None => serve_calls(stream, service).await,
        Some(tls) => {
            // If the handshake fails, the client has been informed.
            if let Ok(stream) = tls.0.accept(stream).await {
                serve_calls(Box::new(stream), service).await;
            }
        }
    }
}

/// Handles the calls of a connection: gRPC, HTTP/1 and HTTP/2.
pub(super) async fn serve_calls<S: Service>(stream: Box<dyn ByteStream>, service: Arc<S>) {
    let calls = service_fn(move |request| {
        let service = service.clone();
        async move { Ok::<_, Infallible>(service.call(request).await) }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http2()
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_MAX);
    // The connection ends with an error if the client disconnects. There is nothing to do.
    let _ = builder.serve_connection(TokioIo::new(stream), calls).await;
}
