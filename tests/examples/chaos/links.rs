//! The links between the clients and each server. Every connection has a TCP proxy of its own on
//! loopback. The servers reach each other directly.
//!
//! A blocked direction delays its bytes until the fault ends, as TCP does. The proxy's socket still
//! acknowledges them, so only the client's own timeouts can find such a fault.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::sync::Arc;

use tikv::Connector;
use tikv::connector::Target;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch::{Receiver, Sender};

/// The condition of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkState {
    Open,
    /// Connections are closed, and new ones are refused.
    Cut,
    /// No byte passes, and attempts to connect get no response.
    Silent,
    /// No byte reaches the server.
    NoRequests,
    /// No byte reaches the client.
    NoResponses,
}

/// The links by the addresses of their servers.
#[derive(Clone)]
pub(crate) struct Links(Arc<BTreeMap<String, Sender<LinkState>>>);

impl Links {
    pub(crate) fn to(addresses: impl Iterator<Item = String>) -> Self {
        let links = addresses.map(|address| (address, Sender::new(LinkState::Open)));
        Links(Arc::new(links.collect()))
    }

    /// Changes a link. Returns whether it had a connection.
    pub(crate) fn set(&self, address: &str, state: LinkState) -> bool {
        let link = &self.0[address];
        let is_used = link.receiver_count() > 0;
        link.send_replace(state);
        is_used
    }

    /// Follows the condition of a link. `None` if the address has no link.
    pub(crate) fn watch(&self, address: &str) -> Option<Receiver<LinkState>> {
        self.0.get(address).map(Sender::subscribe)
    }

    /// Routes the connections of a client through these links, and refuses all other addresses.
    pub(crate) fn connector(&self) -> Connector {
        let links = self.clone();
        Connector::new(move |target| links.clone().connect(target))
    }

    async fn connect(self, target: Target) -> io::Result<TcpStream> {
        let state = self.watch(target.address());
        let mut state = state.ok_or(ErrorKind::AddrNotAvailable)?;
        if until(&mut state, |it| it != LinkState::Silent).await? == LinkState::Cut {
            return Err(ErrorKind::ConnectionRefused.into());
        }
        // This comes first, so that a killed server still refuses the client.
        let server = target.connect_tcp(target.address()).await?;
        let proxy = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let stream = target.connect_tcp(&proxy.local_addr()?.to_string()).await?;
        let (client, _) = proxy.accept().await?;
        client.set_nodelay(true)?;
        tokio::spawn(relay(client, server, state, |_| {}, |_| {}));
        Ok(stream)
    }
}

/// Copies bytes until one side closes its connection, or the link is cut. The two functions get
/// the bytes of each direction before they are passed on.
pub(crate) async fn relay(
    mut client: TcpStream,
    mut server: TcpStream,
    mut state: Receiver<LinkState>,
    on_requests: impl FnMut(&mut [u8]),
    on_responses: impl FnMut(&mut [u8]),
) {
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    tokio::select! {
        _ = copy(from_client, to_server, state.clone(), LinkState::NoRequests, on_requests) => {}
        _ = copy(from_server, to_client, state.clone(), LinkState::NoResponses, on_responses) => {}
        _ = until(&mut state, |it| it == LinkState::Cut) => {}
    }
}

async fn copy(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut state: Receiver<LinkState>,
    blocked: LinkState,
    mut on_bytes: impl FnMut(&mut [u8]),
) -> io::Result<()> {
    let mut buffer = vec![0; 16 << 10];
    loop {
        // The end of the connection is delayed, too.
        let read = from.read(&mut buffer).await;
        until(&mut state, |it| it != blocked && it != LinkState::Silent).await?;
        match read? {
            0 => return Ok(()),
            count => {
                on_bytes(&mut buffer[..count]);
                to.write_all(&buffer[..count]).await?;
            }
        }
    }
}

async fn until(
    state: &mut Receiver<LinkState>,
    is_wanted: impl Fn(LinkState) -> bool,
) -> io::Result<LinkState> {
    let found = state.wait_for(|it| is_wanted(*it)).await;
    found.map(|it| *it).map_err(io::Error::other)
}
