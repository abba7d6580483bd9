//! TCP connections: the order of a name's addresses, and socket options.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{io, vec};

use futures_core::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use socket2::SockRef;
use tokio::net::TcpStream;
use tower_service::Service;

use super::address::Address;
use super::lookup::NameLookups;
use super::path::NetworkPath;
use super::status;

/// Opens TCP connections. Clones share their name lookups.
#[derive(Clone, Debug)]
pub(crate) struct Tcp {
    resolver: Resolver,
    connect_timeout: Duration,
    user_timeout: Duration,
}

impl Tcp {
    pub(crate) fn new(connect_timeout: Duration, user_timeout: Duration) -> Self {
        let look_up = |name: &str| Ok((name, 0).to_socket_addrs()?.collect());
        Tcp {
            resolver: Resolver {
                lookups: NameLookups::new(look_up, connect_timeout),
                first: 0,
                path: Arc::default(),
            },
            connect_timeout,
            user_timeout,
        }
    }

    /// A clone for an attempt to connect, which begins at the path's current address.
    pub(crate) fn begin_attempt(&self, path: &Arc<NetworkPath>) -> Self {
        let mut tcp = self.clone();
        tcp.resolver.first = path.begin_attempt();
        tcp.resolver.path = path.clone();
        tcp
    }

    #[cfg(test)]
    pub(crate) fn set_lookup(&mut self, look_up: fn(&str) -> io::Result<Vec<SocketAddr>>) {
        self.resolver.lookups = NameLookups::new(look_up, self.connect_timeout);
    }

    pub(crate) fn user_timeout(&self) -> Duration {
        self.user_timeout
    }

    pub(crate) async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let invalid = |message| io::Error::new(io::ErrorKind::InvalidInput, message);
        let uri = Address::parse(address).and_then(|address| address.uri(false));
        let uri = uri.map_err(invalid)?;

        let mut connector = HttpConnector::new_with_resolver(self.resolver.clone());
        // hyper divides the timeout among the addresses of a name, so that one that drops packets
        // does not hide the others.
        connector.set_connect_timeout(Some(self.connect_timeout));
        let stream = connector.call(uri).await.map_err(|error| {
            let kind = status::io_error(&error).map_or(io::ErrorKind::Other, io::Error::kind);
            io::Error::new(kind, &*status::cause(&error))
        })?;

        let stream = stream.into_inner();
        stream.set_nodelay(true)?;
        // Without a zero linger time and a user timeout, the kernel retransmits a request long
        // after the client has repeated it on another connection, even on a closed socket. The
        // options are set after connecting, because the user timeout would also limit the time to
        // connect.
        let socket = SockRef::from(&stream);
        socket.set_linger(Some(Duration::ZERO))?;
        // Some sandboxes lack the option. Keepalive finds a dead peer there, later.
        #[cfg(any(target_os = "android", target_os = "linux"))]
        let _ = socket.set_tcp_user_timeout(Some(self.user_timeout));
        Ok(stream)
    }
}

/// The resolver of hyper's connector.
#[derive(Clone, Debug)]
struct Resolver {
    lookups: Arc<NameLookups>,
    /// The index of the address to try first, modulo their number.
    first: usize,
    /// Records which lookup an attempt to connect waits for.
    path: Arc<NetworkPath>,
}

impl Service<Name> for Resolver {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let on_wait = |lookup| this.path.on_wait_for(lookup);
            let mut addresses = this.lookups.resolve(name.as_str(), on_wait).await?;
            let first = this.first % addresses.len().max(1);
            addresses.rotate_left(first);
            Ok(addresses.into_iter())
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_socket_has_nodelay_zero_linger_and_a_user_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let timeout = Duration::from_secs(3);
        let stream = Tcp::new(timeout, timeout).connect(&address).await.unwrap();
        let socket = SockRef::from(&stream);
        assert!(stream.nodelay().unwrap());
        assert_eq!(socket.linger().unwrap(), Some(Duration::ZERO));
        #[cfg(target_os = "linux")]
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(timeout));
    }

    /// Linux drops attempts to connect to a listener whose backlog is full.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn an_address_that_drops_packets_does_not_hide_the_next_one() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 2], 0).into()).unwrap();
        let full = socket.listen(0).unwrap();
        let address = full.local_addr().unwrap();
        let _queued = TcpStream::connect(address).await.unwrap();
        let working = TcpListener::bind(("127.0.0.3", address.port()))
            .await
            .unwrap();
        let mut tcp = Tcp::new(Duration::from_secs(1), Duration::from_secs(3));
        tcp.set_lookup(|_| Ok([2, 3].map(|host| ([127, 0, 0, host], 0).into()).into()));
        let stream = tcp.connect(&format!("pd:{}", address.port())).await;
        assert_eq!(
            stream.unwrap().peer_addr().unwrap(),
            working.local_addr().unwrap()
        );
    }
}
