//! Hooks for connections: byte streams from the application, and headers for each gRPC call.
//!
//! For addresses that PD advertises but the client can't reach,
//! [`address_map`](crate::config::GrpcConfig::address_map) is enough.

use std::fmt;
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_core::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue};
use tikv_core::{Error, Result};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::tcp::Tcp;

/// Opens the connections of a client, and adds headers to its calls. The default uses TCP and adds
/// none.
///
/// ```no_run
/// use tikv::connector::Target;
/// use tikv::{Config, Connector};
/// use tokio::io::AsyncWriteExt;
///
/// # async fn example() -> tikv::Result<()> {
/// // A gateway that reads the destination from the first line.
/// let connector = Connector::new(|target: Target| async move {
///     let mut stream = target.connect_tcp("gateway:7000").await?;
///     stream.write_all(format!("{}\n", target.address()).as_bytes()).await?;
///     Ok(stream)
/// })
/// .with_headers(|headers| headers.insert("x-tenant", "shop"));
/// let client = Config::default().with_connector(connector).connect("pd0:2379").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
pub struct Connector {
    open: Option<Hook<Open>>,
    headers: Option<Hook<AddHeaders>>,
}

/// The assertion keeps `Config` unwind safe. The driver catches the panics of hooks.
type Hook<F> = Arc<AssertUnwindSafe<Box<F>>>;
type Open = dyn Fn(Target) -> BoxFuture<'static, io::Result<BoxStream>> + Send + Sync;
type AddHeaders = dyn Fn(&mut Headers<'_>) -> Result<()> + Send + Sync;

pub(crate) type BoxStream = Box<dyn ByteStream>;

pub(crate) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

impl Connector {
    /// A connector that calls `open` for each connection to PD or to a store. The client runs TLS,
    /// if [`Config::tls`](crate::Config::tls) is set, and HTTP/2 on the stream; HTTP/1.1 for
    /// [`Pd::http`](crate::Pd::http).
    ///
    /// The future is dropped after [`connect_timeout`](crate::config::GrpcConfig::connect_timeout).
    /// Until the server responds, `open` is called again each second, five times at most, and the
    /// first result counts. An error or a panic fails one attempt to connect.
    ///
    /// The client drops a stream to abandon it, and repeats its requests on another one. A dropped
    /// stream should discard what it has not delivered, or a repeated raw write may be applied
    /// late. Streams from [`Target::connect_tcp`] discard their undelivered bytes.
    pub fn new<F, S>(open: impl Fn(Target) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let open: Box<Open> = Box::new(move |target| {
            let opening = open(target);
            Box::pin(async move { Ok(Box::new(opening.await?) as BoxStream) })
        });
        Connector {
            open: Some(Arc::new(AssertUnwindSafe(open))),
            headers: None,
        }
    }

    /// Calls `add` before each gRPC call and each request to PD's HTTP API, replacing an earlier
    /// function. `add` must not block. If `add` fails, the call is not sent. The client retries as
    /// after a failed connection, and the client's error includes the cause.
    ///
    /// Most requests share a few long streams, each of which is one call. A new header value, such
    /// as a renewed token, is sent when a stream is opened again.
    ///
    /// The client retries a call that a proxy rejects like one whose connection broke. So a
    /// rejected token can leave a commit [undetermined](crate::Error::is_undetermined).
    ///
    /// ```
    /// let connector = tikv::Connector::default().with_headers(|headers| {
    ///     let token = std::env::var("GATEWAY_TOKEN").unwrap_or_default();
    ///     headers.insert("authorization", &format!("Bearer {token}"))
    /// });
    /// ```
    #[must_use]
    pub fn with_headers(
        mut self,
        add: impl Fn(&mut Headers<'_>) -> Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.headers = Some(Arc::new(AssertUnwindSafe(Box::new(add))));
        self
    }

    pub(crate) async fn open(&self, target: Target) -> io::Result<BoxStream> {
        match self.open.as_deref() {
            Some(AssertUnwindSafe(open)) => open(target)
                .await
                .map_err(|error| with_context(error, "Config::connector")),
            None => Ok(Box::new(target.tcp.connect(target.address()).await?)),
        }
    }

    /// The application's headers for a call of `method` on a connection to `address`.
    pub(crate) fn headers(&self, address: &str, method: &str) -> Result<HeaderMap> {
        let mut headers = Headers {
            address,
            method,
            map: HeaderMap::new(),
        };
        if let Some(AssertUnwindSafe(add)) = self.headers.as_deref() {
            add(&mut headers)?;
        }
        Ok(headers.map)
    }
}

/// Prefixes an error, so that a proxy that is down does not look like a server that is down.
fn with_context(error: io::Error, context: &str) -> io::Error {
    io::Error::new(error.kind(), format!("{context}: {error}"))
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector")
            .field("opens_streams", &self.open.is_some())
            .field("adds_headers", &self.headers.is_some())
            .finish()
    }
}

/// Connectors are equal if they have the same functions, as clones do.
impl PartialEq for Connector {
    fn eq(&self, other: &Self) -> bool {
        self.open.as_ref().map(Arc::as_ptr) == other.open.as_ref().map(Arc::as_ptr)
            && self.headers.as_ref().map(Arc::as_ptr) == other.headers.as_ref().map(Arc::as_ptr)
    }
}

impl Eq for Connector {}

/// The server to which a [`Connector`] is to open a stream.
#[derive(Clone, Debug)]
pub struct Target {
    address: String,
    tcp: Tcp,
}

impl Target {
    pub(crate) fn new(address: String, tcp: Tcp) -> Self {
        Target { address, tcp }
    }

    /// The server's `host:port`, after [`address_map`](crate::config::GrpcConfig::address_map). An
    /// IPv6 host is in brackets.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The time for which sent bytes may stay unacknowledged before the stream should fail: the
    /// value for `TCP_USER_TIMEOUT`. It is
    /// [`keepalive_timeout`](crate::config::GrpcConfig::keepalive_timeout).
    pub fn user_timeout(&self) -> Duration {
        self.tcp.user_timeout()
    }

    /// Connects to any `host:port`, such as that of a proxy, as the default connector does: with
    /// `TCP_NODELAY`, an `SO_LINGER` of 0 and, on Linux, `TCP_USER_TIMEOUT`.
    ///
    /// # Errors
    ///
    /// The address is not valid, its host is not known, or the connection fails.
    ///
    /// # Dropping the future
    ///
    /// No connection is left behind. A name lookup continues, and later calls for that name share
    /// the lookup. If the lookup is slow, its result also serves later calls while their own lookup
    /// is running.
    pub async fn connect_tcp(&self, address: &str) -> io::Result<TcpStream> {
        let connected = self.tcp.connect(address).await;
        connected.map_err(|error| with_context(error, address))
    }
}

/// The additional headers of one gRPC call. See [`Connector::with_headers`].
#[derive(Debug)]
pub struct Headers<'a> {
    address: &'a str,
    method: &'a str,
    map: HeaderMap,
}

/// The headers that gRPC, HTTP/2 or forwarding control, besides `grpc-*`.
const RESERVED: [&str; 11] = [
    "connection",
    "content-length",
    "content-type",
    "host",
    "keep-alive",
    "pd-forwarded-host",
    "proxy-connection",
    "te",
    "tikv-forwarded-host",
    "transfer-encoding",
    "upgrade",
];

impl Headers<'_> {
    /// The `host:port` of the server that receives the call, as given to `connect` or advertised by
    /// PD.
    pub fn address(&self) -> &str {
        self.address
    }

    /// The gRPC method, such as `/pdpb.PD/GetMembers` or `/tikvpb.Tikv/BatchCommands`. For PD's
    /// HTTP API, the path without its query.
    pub fn method(&self) -> &str {
        self.method
    }

    /// Sets a header. Whitespace around the value, such as the line break after a token from a
    /// file, is removed.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the name is not valid or is reserved by the protocol, or if
    /// the value is not printable ASCII. The error does not show the value.
    pub fn insert(&mut self, name: &str, value: &str) -> Result<()> {
        let invalid = |problem| Error::invalid_argument(format!("the header {name:?} {problem}"));
        let name = HeaderName::try_from(name).map_err(|_| invalid("has an invalid name"))?;
        if name.as_str().starts_with("grpc-") || RESERVED.contains(&name.as_str()) {
            return Err(invalid("is reserved by the protocol; use another name"));
        }
        let mut value = HeaderValue::from_str(value.trim())
            .ok()
            .filter(|value| value.to_str().is_ok())
            .ok_or_else(|| invalid("has a value that is not printable ASCII"))?;
        // It may be a token, so it is kept out of debug output and of HPACK's table.
        value.set_sensitive(true);
        self.map.insert(name, value);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_checked_and_errors_show_no_value() {
        for (name, value, expected) in [
            ("Authorization", " hunter2\n", Ok("hunter2")),
            ("x token", "hunter2", Err("invalid name")),
            ("grpc-timeout", "hunter2", Err("reserved")),
            ("Content-Type", "hunter2", Err("reserved")),
            ("x-token", "hunter2\r\nother: 1", Err("ASCII")),
            ("x-token", "hunter2ü", Err("ASCII")),
        ] {
            let connector = Connector::default().with_headers(move |it| it.insert(name, value));
            let headers = connector.headers("pd0:2379", "/pdpb.PD/Tso");
            assert!(!format!("{headers:?}").contains("hunter2"), "{headers:?}");
            match expected {
                Ok(value) => assert_eq!(headers.unwrap()[name], value),
                Err(part) => assert!(headers.unwrap_err().to_string().contains(part), "{name}"),
            }
        }
    }

    #[test]
    fn only_clones_are_equal() {
        let make = || Connector::default().with_headers(|_| Ok(()));
        let connector = make();
        assert_eq!(connector, connector.clone());
        assert_ne!(connector, make());
        assert_eq!(Connector::default(), Connector::default());
    }
}
