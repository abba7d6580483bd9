//! A listening proxy for one of the links of `just chaos`, which a client of any process can use.
//!
//! | link | the proxy's address |
//! |---|---|
//! | `Open` | accepts connections, and relays them to the server |
//! | `Cut` | has no listener, so the system refuses connections |
//! | `Silent` | has a listener with a full backlog, so the system drops each attempt to connect |
//!
//! Each change of the link closes the open connections.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch::Receiver;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::links::{LinkState, relay};
use super::traffic::{HostReplacer, RequestCounter};

/// An attempt to connect on loopback that takes this long has been dropped.
const CONNECT_MAX: Duration = Duration::from_millis(200);
/// The time in which the address of an earlier listener becomes free.
const RELEASE_MAX: Duration = Duration::from_secs(1);

pub struct Proxy {
    /// The host on which it listens, at the port of the server.
    pub host: Ipv4Addr,
    pub server: SocketAddrV4,
    /// Whether responses name servers. Their addresses are replaced with those of the proxies.
    pub is_pd: bool,
    pub link: Receiver<LinkState>,
    /// Gets the number of requests that pass.
    pub requests: Arc<AtomicUsize>,
}

impl Proxy {
    /// Listens at once if the link is open. The future serves, and ends only with an error.
    pub fn start(mut self) -> io::Result<impl Future<Output = io::Result<()>>> {
        let mut next = self.follow_link()?;
        Ok(async move {
            loop {
                let mut link = self.link.clone();
                tokio::select! {
                    Err(error) = self.serve(next) => return Err(error),
                    changed = link.changed() => changed.map_err(io::Error::other)?,
                }
                next = self.follow_link()?;
            }
        })
    }

    fn follow_link(&mut self) -> io::Result<Option<(LinkState, TcpListener)>> {
        let state = *self.link.borrow_and_update();
        if state == LinkState::Cut {
            return Ok(None);
        }
        let address = SocketAddrV4::new(self.host, self.server.port());
        let backlog = if state == LinkState::Silent { 0 } else { 1024 };
        Ok(Some((state, listen(address, backlog)?)))
    }

    async fn serve(&self, listener: Option<(LinkState, TcpListener)>) -> io::Result<()> {
        match listener {
            None => Ok(()),
            Some((LinkState::Silent, listener)) => stay_silent(listener).await,
            Some((_, listener)) => self.accept(listener).await,
        }
    }

    async fn accept(&self, listener: TcpListener) -> io::Result<()> {
        let mut connections = JoinSet::new();
        loop {
            let (client, _) = listener.accept().await?;
            let server = self.server;
            let link = self.link.clone();
            let requests = self.requests.clone();
            let mut counter = RequestCounter::default();
            let count = move |bytes: &mut [u8]| {
                requests.fetch_add(counter.count(bytes), Ordering::Relaxed);
            };
            let mut replacer = self.is_pd.then(|| HostReplacer::new(self.host));
            let replace = move |bytes: &mut [u8]| {
                if let Some(replacer) = &mut replacer {
                    replacer.replace(bytes);
                }
            };
            connections.spawn(async move {
                let server = TcpStream::connect(server).await?;
                client.set_nodelay(true)?;
                server.set_nodelay(true)?;
                relay(client, server, link, count, replace).await;
                io::Result::Ok(())
            });
        }
    }
}

/// Passes the connections of an address on to another, unchanged and uncounted.
pub fn forward(from: SocketAddrV4, to: SocketAddrV4) -> io::Result<impl Future<Output = ()>> {
    let listener = listen(from, 1024)?;
    Ok(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut client, _)) = listener.accept().await {
            connections.spawn(async move {
                let mut server = TcpStream::connect(to).await?;
                client.set_nodelay(true)?;
                server.set_nodelay(true)?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    })
}

/// Fills the backlog until an attempt to connect gets no response, and accepts nothing.
async fn stay_silent(listener: TcpListener) -> io::Result<()> {
    let address = listener.local_addr()?;
    let mut backlog = Vec::new();
    while let Ok(connected) = timeout(CONNECT_MAX, TcpStream::connect(address)).await {
        backlog.push(connected?);
    }
    std::future::pending().await
}

/// Tries for a short time: the task of an earlier proxy may still be ending, and a process that is
/// being started has a copy of each listener.
fn listen(address: SocketAddrV4, backlog: u32) -> io::Result<TcpListener> {
    let began = std::time::Instant::now();
    loop {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        let bound = socket.bind(address.into());
        match bound.and_then(|()| socket.listen(backlog)) {
            Ok(listener) => return Ok(listener),
            Err(_) if began.elapsed() < RELEASE_MAX => std::thread::sleep(RELEASE_MAX / 200),
            Err(error) => {
                let message = format!("can't listen on {address}: {error}");
                return Err(io::Error::other(message));
            }
        }
    }
}
