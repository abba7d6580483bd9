//! The listener of a server. It can be closed and opened again at the same address.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tonic::body::Body;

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
    System(TcpListener),
    Simulated(network::Listener),
}

impl Transport {
    /// The URL of a member of PD.
    pub(super) fn url(&self, address: impl ToString) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", address.to_string())
    }

    async fn bind(&self, address: SocketAddr) -> io::Result<Socket> {
        match &self.network {
            None => TcpListener::bind(address).await.map(Socket::System),
            Some(network) => network.listen(address).map(Socket::Simulated),
        }
    }
}

impl Socket {
    fn address(&self) -> io::Result<SocketAddr> {
        match self {
            Socket::System(socket) => socket.local_addr(),
            Socket::Simulated(socket) => Ok(socket.address()),
        }
    }

    async fn accept(&mut self) -> io::Result<Box<dyn ByteStream>> {
        match self {
            Socket::System(socket) => {
                let (stream, _) = socket.accept().await?;
                // Disables Nagle's algorithm, which would delay small responses.
                let _ = stream.set_nodelay(true);
                Ok(Box::new(stream))
            }
            Socket::Simulated(socket) => Ok(Box::new(socket.accept().await)),
        }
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
    open: Mutex<Option<Open>>,
}

#[derive(Debug)]
struct Open {
    /// Closes the listener when it is dropped.
    shut: oneshot::Sender<()>,
    accepting: JoinHandle<()>,
}

impl Listener {
    /// Binds an address. Port 0 means a free port.
    pub(super) async fn bind(
        address: SocketAddr,
        transport: Transport,
    ) -> io::Result<(Listener, Socket)> {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{address}: {error}"));
        let socket = transport.bind(address).await.map_err(named)?;
        let address = socket.address()?;
        Ok((
            Listener {
                address,
                transport,
                open: Mutex::new(None),
            },
            socket,
        ))
    }

    /// The address that clients connect to.
    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Handles calls until [`shut`](Self::shut) is called or the listener is dropped.
    pub(super) fn serve<S: Service>(&self, socket: Socket, service: Arc<S>) {
        let (shut, shutting) = oneshot::channel();
        let accepting = tokio::spawn(accept(
            socket,
            self.transport.tls.clone(),
            service,
            shutting,
        ));
        *self.open() = Some(Open { shut, accepting });
    }

    /// Opens the listener again after [`shut`](Self::shut).
    pub(super) async fn reopen<S: Service>(&self, service: Arc<S>) -> io::Result<()> {
        if self.open().is_none() {
            let socket = self.transport.bind(self.address).await?;
            self.serve(socket, service);
        }
        Ok(())
    }

    /// Whether the listener is open.
    pub(super) fn is_open(&self) -> bool {
        self.open().is_some()
    }

    /// Closes the port and all connections. Returns when both are closed.
    pub(super) async fn shut(&self) {
        let open = self.open().take();
        if let Some(Open { shut, accepting }) = open {
            drop(shut);
            // A panic of the task has been printed already.
            let _ = accepting.await;
        }
    }

    fn open(&self) -> std::sync::MutexGuard<'_, Option<Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Accepts connections until `shutting` resolves, then closes all of them.
async fn accept<S: Service>(
    mut socket: Socket,
    tls: Option<Tls>,
    service: Arc<S>,
    mut shutting: oneshot::Receiver<()>,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            _ = &mut shutting => break,
            accepted = socket.accept() => {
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
