//! TCP connections: name lookups and socket options.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{io, vec};

use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use futures_util::future::Shared;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use socket2::SockRef;
use tokio::net::TcpStream;
use tower_service::Service;

use super::address::Address;
use super::status;
use crate::runtime::sync::lock;

/// Opens TCP connections. Clones share their name lookups.
#[derive(Clone, Debug)]
pub(crate) struct Tcp {
    resolver: Resolver,
    connect_timeout: Duration,
    user_timeout: Duration,
}

impl Tcp {
    pub(crate) fn new(connect_timeout: Duration, user_timeout: Duration) -> Self {
        Tcp {
            resolver: Resolver::new(|name| Ok((name, 0).to_socket_addrs()?.collect())),
            connect_timeout,
            user_timeout,
        }
    }

    /// A clone that tries the addresses of a name from this index on, and then those before it.
    pub(crate) fn starting_at(&self, first: usize) -> Self {
        let mut tcp = self.clone();
        tcp.resolver.first = first;
        tcp
    }

    #[cfg(test)]
    pub(crate) fn set_lookup(&mut self, look_up: fn(&str) -> io::Result<Vec<SocketAddr>>) {
        self.resolver = Resolver::new(look_up);
    }

    pub(crate) fn user_timeout(&self) -> Duration {
        self.user_timeout
    }

    pub(crate) async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let invalid = |message| io::Error::new(io::ErrorKind::InvalidInput, message);
        let uri = Address::parse(address).and_then(|address| address.uri(false));
        let uri = uri.map_err(invalid)?;
        let mut connector = HttpConnector::new_with_resolver(self.resolver.clone());
        // It is divided among the addresses of a name, so that one that drops packets does not hide
        // the others.
        connector.set_connect_timeout(Some(self.connect_timeout));
        let stream = connector.call(uri).await.map_err(|error| {
            let kind = status::io_error(&error).map_or(io::ErrorKind::Other, io::Error::kind);
            io::Error::new(kind, &*status::cause(&error))
        })?;
        let stream = stream.into_inner();
        stream.set_nodelay(true)?;
        // Without these, the kernel retransmits a request long after the client has repeated it on
        // another connection, even on a closed socket. They are set after connecting, because the
        // user timeout would limit that, too.
        let socket = SockRef::from(&stream);
        socket.set_linger(Some(Duration::ZERO))?;
        // Some sandboxes lack the option. Keepalive finds a dead peer there, later.
        #[cfg(any(target_os = "android", target_os = "linux"))]
        let _ = socket.set_tcp_user_timeout(Some(self.user_timeout));
        Ok(stream)
    }
}

type NameLookup = Shared<BoxFuture<'static, Result<Vec<SocketAddr>, Arc<str>>>>;

/// Runs one lookup per name at a time. A lookup can't be cancelled, and blocks a thread of the pool
/// that the application's file I/O uses, too.
#[derive(Clone, Debug)]
struct Resolver {
    look_up: fn(&str) -> io::Result<Vec<SocketAddr>>,
    pending: Arc<Mutex<BTreeMap<String, NameLookup>>>,
    /// The index of the address to try first, modulo their number.
    first: usize,
}

impl Resolver {
    fn new(look_up: fn(&str) -> io::Result<Vec<SocketAddr>>) -> Self {
        Resolver {
            look_up,
            pending: Arc::default(),
            first: 0,
        }
    }

    fn start(&self, name: &str) -> NameLookup {
        let (this, name) = (self.clone(), name.to_owned());
        let thread = tokio::task::spawn_blocking(move || {
            let found = (this.look_up)(&name);
            lock(&this.pending).remove(&name);
            found
        });
        let found = thread.map(|found| found.unwrap_or_else(|error| Err(error.into())));
        let found = found.map(|found| found.map_err(|error| error.to_string().into()));
        found.boxed().shared()
    }
}

impl Service<Name> for Resolver {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let mut pending = lock(&self.pending);
        let entry = pending.entry(name.as_str().to_owned());
        let lookup = entry.or_insert_with_key(|name| self.start(name)).clone();
        let failed = |message: Arc<str>| io::Error::other(&*message);
        let first = self.first;
        Box::pin(async move {
            let mut addresses = lookup.await.map_err(failed)?;
            let first = first % addresses.len().max(1);
            addresses.rotate_left(first);
            Ok(addresses.into_iter())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn sockets_discard_what_they_cannot_deliver() {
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
        let tcp = Tcp {
            resolver: Resolver::new(|_| {
                Ok([2, 3].map(|host| ([127, 0, 0, host], 0).into()).into())
            }),
            ..Tcp::new(Duration::from_secs(1), Duration::from_secs(3))
        };
        let stream = tcp.connect(&format!("pd:{}", address.port())).await;
        assert_eq!(
            stream.unwrap().peer_addr().unwrap(),
            working.local_addr().unwrap()
        );
    }

    #[test]
    fn a_name_is_looked_up_once_at_a_time_and_never_cached() {
        static GATE: Mutex<()> = Mutex::new(());
        static LOOKUPS: AtomicUsize = AtomicUsize::new(0);
        let mut resolver = Resolver::new(|_| {
            LOOKUPS.fetch_add(1, Ordering::SeqCst);
            drop(GATE.lock());
            Ok(vec![SocketAddr::from(([127, 0, 0, 1], 0))])
        });
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _context = runtime.enter();
        let mut look_up = || resolver.call("tikv0".parse().unwrap());

        let closed = GATE.lock();
        (0..30).for_each(|_| drop(look_up()));
        let last = look_up();
        drop(closed);
        assert_eq!(runtime.block_on(last).unwrap().len(), 1);
        assert_eq!(LOOKUPS.load(Ordering::SeqCst), 1);
        runtime.block_on(look_up()).unwrap();
        assert_eq!(LOOKUPS.load(Ordering::SeqCst), 2);
    }
}
