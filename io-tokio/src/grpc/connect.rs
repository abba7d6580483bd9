//! Opens one connection: the address, a byte stream from the connector, TLS, HTTP/2.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::{HeaderMap, Uri};
use tikv_core::driver::{Endpoint, TransportError};
use tikv_core::plant;
use tokio::time::{Instant, timeout};
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;

use super::connect_error::{ConnectFailure, ConnectStage};
use super::connection::{Connection, WeakConnection};
use crate::config::{Config, GrpcConfig};
use crate::net::address::{Address, AddressMap};
use crate::net::connector::{BoxStream, Connector, Target};
use crate::net::path::NetworkPath;
use crate::net::tcp::Tcp;
use crate::net::tls::{HttpVersion, Tls};
use crate::runtime::sync::lock;
use crate::runtime::tasks::{Tasks, catch_panic};

/// The minimum time between two replacements of the connections to a server.
pub(crate) const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// The time without a result after which another attempt to connect begins.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of concurrent attempts.
const ATTEMPTS_MAX: usize = 5;
/// The duration from which a name lookup counts as the cause of a request's timeout.
const SLOW_LOOKUP: Duration = Duration::from_millis(250);

/// Makes the connections of a driver, and the headers of their calls.
#[derive(Debug)]
pub(crate) struct Dialer {
    config: GrpcConfig,
    tls: Option<Tls>,
    connector: Connector,
    address_map: AddressMap,
    tcp: Tcp,
    paths: Mutex<BTreeMap<Arc<str>, Arc<NetworkPath>>>,
    /// The HTTP/2 connections by their address. Some may have closed.
    connections: Mutex<BTreeMap<Arc<str>, Vec<WeakConnection>>>,
    has_connected: AtomicBool,
}

/// A byte stream on which no request has been sent yet.
pub(crate) struct Http1Stream {
    pub(crate) stream: BoxStream,
    /// The server's `host:port`.
    pub(crate) authority: String,
}

impl Dialer {
    pub(crate) fn new(config: &Config) -> tikv_core::Result<Self> {
        Ok(Dialer {
            address_map: config.grpc.parsed_address_map()?,
            tcp: Tcp::new(config.grpc.connect_timeout, config.grpc.keepalive_timeout),
            config: config.grpc.clone(),
            tls: config.tls.clone(),
            connector: config.connector.clone(),
            paths: Mutex::default(),
            connections: Mutex::default(),
            has_connected: AtomicBool::new(false),
        })
    }

    pub(crate) fn config(&self) -> &GrpcConfig {
        &self.config
    }

    pub(crate) fn path(&self, address: &Arc<str>) -> Arc<NetworkPath> {
        lock(&self.paths)
            .entry(address.clone())
            .or_default()
            .clone()
    }

    /// The open connections to an address whose streams have this flow-control window.
    pub(crate) fn open_connections(&self, address: &str, window_bytes: u32) -> Vec<Connection> {
        plant!(IgnoreOpenConnections => Vec::new());
        let known = lock(&self.connections).get(address).cloned();
        let open = known.iter().flatten().filter_map(WeakConnection::upgrade);
        open.filter(|it| !it.is_closed() && it.window_bytes() == window_bytes)
            .collect()
    }

    fn on_connected(&self, address: &Arc<str>, connection: &Connection) {
        let mut connections = lock(&self.connections);
        let known = connections.entry(address.clone()).or_default();
        known.retain(WeakConnection::exists);
        known.push(connection.downgrade());
    }

    /// The error of a request whose deadline has passed. If a slow DNS lookup has kept the request
    /// from being sent, the error names the lookup.
    pub(crate) fn timeout_error(&self, address: &Arc<str>, sent: bool) -> TransportError {
        let address = address.clone();
        if !sent && let Some(message) = self.path(&address).slow_lookup_message(SLOW_LOOKUP) {
            let message = message.into();
            return TransportError::Connect { address, message };
        }
        TransportError::Deadline { address, sent }
    }

    /// Connects to a store's address or a URL of PD, and waits for the server's HTTP/2 settings.
    /// Ends after [`connect_timeout`](GrpcConfig::connect_timeout) at the latest. The connection's
    /// tasks belong to `tasks`.
    ///
    /// While one attempt hangs, others begin beside it: lost packets are retransmitted so seldom
    /// that a server that has come back would be noticed late, and a load balancer may choose
    /// another server.
    pub(crate) async fn connect(
        &self,
        address: &Arc<str>,
        tasks: &Tasks,
    ) -> Result<Connection, TransportError> {
        self.connect_with_window(address, self.config.window_bytes, tasks)
            .await
    }

    /// As [`connect`](Self::connect), with another flow-control window for each stream.
    pub(crate) async fn connect_with_window(
        &self,
        address: &Arc<str>,
        window_bytes: u32,
        tasks: &Tasks,
    ) -> Result<Connection, TransportError> {
        let path = self.path(address);
        let mut attempts = FuturesUnordered::new();
        loop {
            if attempts.len() < ATTEMPTS_MAX {
                let began = Instant::now();
                let path = path.clone();
                let start = move |stream, origin| {
                    Connection::handshake(
                        stream,
                        origin,
                        path,
                        began,
                        window_bytes,
                        &self.config,
                        tasks,
                    )
                };
                attempts.push(self.attempt(address, HttpVersion::Two, start));
            }
            if let Ok(Some(result)) = timeout(ATTEMPT_INTERVAL, attempts.next()).await {
                return result.inspect(|connection| self.on_connected(address, connection));
            }
            // No attempt has ended in time, so the next one begins at another IP address.
            path.skip_address();
        }
    }

    /// Opens a byte stream for HTTP/1.1 to a URL of PD.
    pub(crate) async fn connect_http1(
        &self,
        url: &Arc<str>,
    ) -> Result<Http1Stream, TransportError> {
        let start = |stream, origin: Uri| {
            let authority = origin.authority().map(ToString::to_string);
            let authority = authority.unwrap_or_default();
            std::future::ready(Ok(Http1Stream { stream, authority }))
        };
        self.attempt(url, HttpVersion::One, start).await
    }

    /// Opens a byte stream, with TLS if that is configured, and lets `start` begin a protocol on
    /// the stream. If connecting fails, the next attempt begins at another IP address of the host.
    async fn attempt<T, F: Future<Output = io::Result<T>>>(
        &self,
        address: &Arc<str>,
        version: HttpVersion,
        start: impl FnOnce(BoxStream, Uri) -> F,
    ) -> Result<T, TransportError> {
        let invalid = |message: String| TransportError::Address {
            address: address.clone(),
            message: message.into(),
        };
        let server = self.parse(address).map_err(invalid)?;
        let origin = server.uri(self.tls.is_some()).map_err(invalid)?;
        let mapped = self.address_map.get(&server);
        let path = self.path(address);
        let tcp = self.tcp.begin_attempt(&path);

        let mut stage = ConnectStage::Stream;
        let limit = self.config.connect_timeout;
        let connecting = async {
            let target = mapped.as_ref().unwrap_or(&server).to_string();
            let stream = self.connector.open(Target::new(target, tcp)).await?;
            let stream = match &self.tls {
                Some(tls) => {
                    stage = ConnectStage::Tls;
                    tls.connect(server.host(), version, stream).await?
                }
                None => stream,
            };
            stage = ConnectStage::Http2;
            start(stream, origin).await
        };

        let error = match timeout(limit, catch_panic(connecting)).await {
            Ok(Ok(Ok(connection))) => {
                self.has_connected.store(true, Ordering::Relaxed);
                return Ok(connection);
            }
            Ok(Ok(Err(error))) => error,
            Ok(Err(panic)) => io::Error::other(&*panic),
            Err(_) => match path.slow_lookup_message(Duration::ZERO) {
                Some(text) if stage == ConnectStage::Stream => {
                    io::Error::new(io::ErrorKind::TimedOut, text)
                }
                _ => stage.timed_out(limit),
            },
        };

        path.skip_address();
        let failure = ConnectFailure {
            error,
            stage,
            mapped,
            has_connected: self.has_connected.load(Ordering::Relaxed),
        };
        Err(failure.into_error(address))
    }

    /// Parses the server's address. Only `Config::tls` turns TLS on. Without it, an `https` URL is
    /// an error, not a plain connection.
    fn parse(&self, address: &str) -> Result<Address, String> {
        let is_tls = self.tls.is_some();
        if !is_tls && address.starts_with("https://") {
            return Err("the address asks for TLS, but `Config::tls` is not set".into());
        }
        Ok(Address::parse(address)?.with_default_port(is_tls))
    }

    /// The application's headers for a request for `uri_path` to the server at `authority`.
    pub(crate) fn headers(&self, authority: &str, uri_path: &str) -> tikv_core::Result<HeaderMap> {
        self.connector.headers(authority, uri_path)
    }

    /// The headers of a call: those of the application, and the server that the call is to be
    /// forwarded to.
    pub(crate) fn metadata(
        &self,
        connection: &Connection,
        uri_path: &str,
        forward_to: Option<&Endpoint>,
    ) -> Result<MetadataMap, TransportError> {
        let headers = self.headers(connection.authority(), uri_path);
        let mut headers = headers.map_err(|error| TransportError::Refused(Box::new(error)))?;
        if let Some(to) = forward_to {
            let host = to.address().parse().map_err(|_| TransportError::Address {
                address: to.address().clone(),
                message: "the address is not valid in gRPC metadata".into(),
            })?;
            headers.insert(to.forwarding_header(), host);
        }
        Ok(MetadataMap::from_headers(headers))
    }

    /// A client for raw messages of any size to a store, with compression.
    #[cfg(feature = "gzip")]
    pub(crate) fn store_client(&self, connection: &Connection) -> Grpc<Connection> {
        use tonic::codec::CompressionEncoding;

        use crate::config::Compression;

        // Whether responses are compressed is up to the store. `batch::messages` accepts the same
        // encodings.
        let client = connection.client();
        let client = client.accept_compressed(CompressionEncoding::Gzip);
        match self.config.compression {
            Compression::None => client,
            Compression::Gzip => client.send_compressed(CompressionEncoding::Gzip),
        }
    }

    #[cfg(not(feature = "gzip"))]
    pub(crate) fn store_client(&self, connection: &Connection) -> Grpc<Connection> {
        connection.client()
    }
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use tikv_mock::server::GrpcCluster;
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn a_lookup_that_hangs_is_named_and_does_not_delay_the_end_of_the_runtime() {
        static GATE: Mutex<()> = Mutex::new(());
        let _closed = GATE.lock();
        let mut config = Config::default();
        config.grpc.connect_timeout = 2 * SLOW_LOOKUP;
        let mut dialer = Dialer::new(&config).unwrap();
        dialer.tcp.set_lookup(|_| {
            drop(GATE.lock());
            Ok(Vec::new())
        });
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let address = "pd:1".into();
        let tasks = Tasks::new(runtime.handle().clone());
        let failed = runtime.block_on(dialer.connect(&address, &tasks));
        for error in [failed.unwrap_err(), dialer.timeout_error(&address, false)] {
            assert!(error.to_string().contains("DNS lookup of pd"), "{error}");
        }
        assert!(dialer.timeout_error(&address, true).may_have_been_sent());
        drop(runtime);
    }

    #[tokio::test]
    async fn an_address_that_only_accepts_connections_does_not_hide_the_next_one() {
        let cluster = GrpcCluster::builder().stores(1).start().await.unwrap();
        let port = cluster.pd_address().port();
        let useless = TcpListener::bind(("127.0.0.2", port)).await.unwrap();
        tokio::spawn(async move { while useless.accept().await.is_ok() {} });
        let mut dialer = Dialer::new(&Config::default()).unwrap();
        let look_up = |_: &str| Ok([2, 1].map(|host| ([127, 0, 0, host], 0).into()).into());
        dialer.tcp.set_lookup(look_up);
        let address = format!("pd:{port}").into();
        let tasks = Tasks::new(tokio::runtime::Handle::current());
        for is_served in [false, true, true] {
            assert_eq!(dialer.connect(&address, &tasks).await.is_ok(), is_served);
        }
    }
}
