//! A simulated network of byte streams in memory, on tokio's clock.
//!
//! On a current-thread runtime whose clock is paused, a [served
//! cluster](crate::server::GrpcCluster) and clients with their real gRPC stack run in virtual time,
//! without a thread or a socket. A client reaches the network through its connector:
//!
//! ```text
//! let network = network.clone();
//! config.connector =
//!     tikv::Connector::new(move |to| network.connect(to.address(), Some(to.user_timeout())));
//! ```
//!
//! ```
//! use std::time::Duration;
//! use tikv_mock::network::Network;
//! use tikv_mock::server::GrpcCluster;
//! use tokio::io::{AsyncReadExt, AsyncWriteExt};
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> std::io::Result<()> {
//! let network = Network::new();
//! let cluster = GrpcCluster::builder().network(&network).start().await?;
//! let pd = cluster.pd_address().to_string();
//! let mut stream = network.connect(&pd, Some(Duration::from_secs(60))).await?;
//!
//! network.partition(&pd);
//! stream.write_all(b"GET /pd/ping HTTP/1.1\r\n\r\n").await?;
//! // A minute of virtual time passes.
//! assert_eq!(stream.read_u8().await.unwrap_err().kind(), std::io::ErrorKind::TimedOut);
//! # Ok(())
//! # }
//! ```
//!
//! Faults are set for an address, as clients name it, or for one [`Connection`]. Nothing is random,
//! and the network has no tasks. Deliberately absent: congestion control, TCP keepalive, and faults
//! between servers.
//!
//! - An address has [`partition`](Network::partition), [`reset`](Network::reset),
//!   [`refuse_connects`](Network::refuse_connects),
//!   [`black_hole_connects`](Network::black_hole_connects), [`heal`](Network::heal) and
//!   [`alias`](Network::alias). Its [`Link`] sets latency, bandwidth and slow handshakes.
//! - Each of its [`connections`](Network::connections) can lose packets, stop reading or be reset.
//!   Without TLS, it can also inject faults of HTTP/2.
//! - [`advertise_store`](crate::server::GrpcCluster::advertise_store) and
//!   [`advertise_pd_member`](crate::server::GrpcCluster::advertise_pd_member) make PD name another
//!   address.

mod connection;
mod http2;
mod pipe;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, io};

use tokio::sync::mpsc;
use tokio::time::sleep;

pub use self::connection::Connection;
pub use self::pipe::Link;
pub use self::stream::Stream;

use self::connection::WeakConnection;

/// A simulated network. A clone is a handle of the same network.
///
/// An address is a text of the form `host:port`.
#[derive(Clone, Default)]
pub struct Network {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    listeners: BTreeMap<String, mpsc::UnboundedSender<Stream>>,
    routes: BTreeMap<String, Route>,
    default_link: Link,
    ports_assigned: u16,
}

/// The way to one address.
#[derive(Default)]
struct Route {
    alias_of: Option<String>,
    link: Option<Link>,
    admission: Admission,
    connections_made: usize,
    /// Oldest first. Includes those of which only the server's end is left.
    connections: Vec<WeakConnection>,
}

/// The result of an attempt to connect.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Admission {
    #[default]
    Accepted,
    Refused,
    Lost,
}

impl Network {
    /// Creates a network whose links are [the default](Link::default).
    pub fn new() -> Self {
        Network::default()
    }

    /// Connects to an address, which takes one round trip.
    ///
    /// With a `user_timeout`, the stream is a socket with `TCP_USER_TIMEOUT` and an `SO_LINGER` of
    /// zero. It fails when written bytes have made no progress for this time, and dropping it
    /// discards the bytes that have not arrived. Without one, it delivers all bytes, however late,
    /// even after it was dropped.
    ///
    /// # Errors
    ///
    /// `ConnectionRefused` if nothing listens at the address. `TimedOut` if packets were lost for
    /// 127 s.
    pub fn connect(
        &self,
        address: &str,
        user_timeout: Option<Duration>,
    ) -> impl Future<Output = io::Result<Stream>> + Send + use<> {
        let (network, address) = (self.clone(), address.to_owned());
        async move {
            let latency = network.lock().link(&address).latency;
            handshake(latency, || network.lock().route(&address).admission).await?;
            let listener = network.lock().listener(&address).ok_or_else(refused)?;
            let (client, server) = network.open(&address, user_timeout);
            listener.send(server).map_err(|_| refused())?;
            Ok(client)
        }
    }

    /// Creates a connection. Returns the client's end and the server's.
    fn open(&self, address: &str, user_timeout: Option<Duration>) -> (Stream, Stream) {
        let mut state = self.lock();
        let (client, server) = Stream::pair(state.link(address), user_timeout);
        let route = state.route(address);
        route.connections_made += 1;
        route.connections.retain(|it| it.upgrade().is_some());
        route.connections.push(client.connection().downgrade());
        (client, server)
    }

    /// Listens at an address, until the listener is dropped. Port 0 means a free port.
    ///
    /// # Errors
    ///
    /// `AddrInUse` if the address has a listener.
    pub fn listen(&self, mut address: SocketAddr) -> io::Result<Listener> {
        let mut state = self.lock();
        if address.port() == 0 {
            let port = FIRST_PORT.checked_add(state.ports_assigned);
            address.set_port(port.ok_or(io::ErrorKind::AddrNotAvailable)?);
            state.ports_assigned += 1;
        }
        let known = state.listeners.get(&address.to_string());
        if known.is_some_and(|listener| !listener.is_closed()) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let (sender, accepted) = mpsc::unbounded_channel();
        state.listeners.insert(address.to_string(), sender);
        Ok(Listener { address, accepted })
    }

    /// Makes new connections to `alias` reach the listener at `target`, as a host name or a proxy
    /// does. The alias has its own link, faults and connections.
    pub fn alias(&self, alias: impl ToString, target: impl ToString) {
        self.lock().route(&alias.to_string()).alias_of = Some(target.to_string());
    }

    /// Sets the link of new connections to addresses that have none of their own.
    pub fn set_default_link(&self, link: Link) {
        self.lock().default_link = link;
    }

    /// Sets the link of all connections to an address, present and future.
    pub fn set_link(&self, address: impl ToString, link: Link) {
        let address = address.to_string();
        self.lock().route(&address).link = Some(link);
        self.all(&address).iter().for_each(|it| it.set_link(link));
    }

    /// Loses all packets to and from an address until it is [healed](Self::heal): those of
    /// [connections](Connection::lose_packets), and attempts to connect.
    pub fn partition(&self, address: impl ToString) {
        let address = address.to_string();
        self.black_hole_connects(&address);
        self.all(&address).iter().for_each(Connection::lose_packets);
    }

    /// Loses attempts to connect to an address until it is [healed](Self::heal). Open connections
    /// keep working.
    pub fn black_hole_connects(&self, address: impl ToString) {
        self.lock().route(&address.to_string()).admission = Admission::Lost;
    }

    /// Refuses attempts to connect to an address until it is [healed](Self::heal). Open connections
    /// keep working.
    pub fn refuse_connects(&self, address: impl ToString) {
        self.lock().route(&address.to_string()).admission = Admission::Refused;
    }

    /// [Resets](Connection::reset) all connections to an address.
    pub fn reset(&self, address: impl ToString) {
        let connections = self.all(&address.to_string());
        connections.iter().for_each(Connection::reset);
    }

    /// Accepts connections to an address again, and [heals](Connection::heal) those that exist. Its
    /// link stays.
    pub fn heal(&self, address: impl ToString) {
        let address = address.to_string();
        self.lock().route(&address).admission = Admission::Accepted;
        self.all(&address).iter().for_each(Connection::heal);
    }

    /// The connections to an address that their clients have not dropped, oldest first.
    pub fn connections(&self, address: impl ToString) -> Vec<Connection> {
        let mut connections = self.all(&address.to_string());
        connections.retain(Connection::is_open);
        connections
    }

    /// The number of connections that have been made to an address.
    pub fn connections_made(&self, address: impl ToString) -> usize {
        self.lock().route(&address.to_string()).connections_made
    }

    /// The number of connections to all addresses that their clients have not dropped.
    pub fn connections_open(&self) -> usize {
        let state = self.lock();
        let all = state.routes.values().flat_map(|route| &route.connections);
        let all = all.filter_map(WeakConnection::upgrade);
        all.filter(Connection::is_open).count()
    }

    fn all(&self, address: &str) -> Vec<Connection> {
        let mut state = self.lock();
        let connections = state.route(address).connections.iter();
        connections.filter_map(WeakConnection::upgrade).collect()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Network").finish_non_exhaustive()
    }
}

impl State {
    fn route(&mut self, address: &str) -> &mut Route {
        self.routes.entry(address.to_owned()).or_default()
    }

    fn link(&mut self, address: &str) -> Link {
        self.route(address).link.unwrap_or(self.default_link)
    }

    fn listener(&mut self, address: &str) -> Option<mpsc::UnboundedSender<Stream>> {
        let target = self.route(address).alias_of.clone();
        let listener = self.listeners.get(target.as_deref().unwrap_or(address));
        listener.filter(|listener| !listener.is_closed()).cloned()
    }
}

/// Accepts the connections to one address of a [`Network`].
#[derive(Debug)]
pub struct Listener {
    address: SocketAddr,
    accepted: mpsc::UnboundedReceiver<Stream>,
}

impl Listener {
    /// The address that clients connect to.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Waits for the next connection. Cancelling it loses none.
    pub async fn accept(&mut self) -> Stream {
        std::future::poll_fn(|cx| self.poll_accept(cx)).await
    }

    pub(crate) fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<Stream> {
        // `None` if the network has been dropped.
        ready!(self.accepted.poll_recv(cx)).map_or(Poll::Pending, Poll::Ready)
    }
}

/// Waits for the response to an attempt to connect. Repeats lost attempts as Linux does.
pub(crate) async fn handshake(
    latency: Duration,
    mut attempt: impl FnMut() -> Admission,
) -> io::Result<()> {
    for backoff_secs in [1, 2, 4, 8, 16, 32, 64] {
        sleep(latency * 2).await;
        match attempt() {
            Admission::Accepted => return Ok(()),
            Admission::Refused => return Err(refused()),
            Admission::Lost => sleep(Duration::from_secs(backoff_secs)).await,
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

fn refused() -> io::Error {
    io::ErrorKind::ConnectionRefused.into()
}

/// The first port that is assigned to a listener.
const FIRST_PORT: u16 = 20_160;
