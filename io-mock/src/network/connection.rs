//! The state of one connection, which its two ends share, and its faults.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::Waker;
use std::time::Duration;

use tokio::io::ReadBuf;
use tokio::time::Instant;

use super::http2::Proxy;
use super::pipe::{End, Link, Pipe};

/// A handle of one connection of a [`Network`](super::Network), to inject faults.
///
/// [`mute`](Self::mute), [`go_away`](Self::go_away), [`reset_streams`](Self::reset_streams) and the
/// methods that send trailers act as a proxy that knows HTTP/2. They need a connection without TLS.
#[derive(Clone, Debug)]
pub struct Connection(Arc<Mutex<State>>);

pub(super) struct WeakConnection(Weak<Mutex<State>>);

impl WeakConnection {
    pub(super) fn upgrade(&self) -> Option<Connection> {
        self.0.upgrade().map(Connection)
    }
}

impl Connection {
    pub(super) fn new(link: Link, user_timeout: Option<Duration>) -> Self {
        let socket = || Socket {
            outgoing: Pipe::new(link, Instant::now()),
            error: None,
            is_dropped: false,
            is_reading: true,
            wakers: [None, None],
        };
        Connection(Arc::new(Mutex::new(State {
            client: socket(),
            server: socket(),
            proxy: Proxy::new(),
            user_timeout,
            unacknowledged_since: None,
        })))
    }

    /// Whether the client has not dropped its stream.
    pub fn is_open(&self) -> bool {
        !self.lock().client.is_dropped
    }

    /// Loses the packets of both directions. Their bytes arrive after [`heal`](Self::heal), as
    /// retransmissions do, unless the [user timeout](super::Network::connect) has discarded them.
    pub fn lose_packets(&self) {
        self.change(|state, now| {
            state.client.outgoing.set_loses_packets(true, now);
            state.server.outgoing.set_loses_packets(true, now);
        });
    }

    /// Loses only the server's packets. The client's bytes arrive, but are not acknowledged.
    pub fn lose_responses(&self) {
        self.change(|state, now| state.server.outgoing.set_loses_packets(true, now));
    }

    /// Makes the server stop reading until [`heal`](Self::heal). The buffers fill, and then the
    /// client's writes wait.
    pub fn stop_reading(&self) {
        self.change(|state, _| state.server.is_reading = false);
    }

    /// Ends the loss of packets, and lets the server read.
    pub fn heal(&self) {
        self.change(|state, now| {
            state.client.outgoing.set_loses_packets(false, now);
            state.server.outgoing.set_loses_packets(false, now);
            state.server.is_reading = true;
            state.unacknowledged_since = None;
        });
    }

    /// Changes the link, also for the bytes in flight.
    pub fn set_link(&self, link: Link) {
        self.change(|state, now| {
            state.client.outgoing.set_link(link, now);
            state.server.outgoing.set_link(link, now);
        });
    }

    /// Fails both ends at once with `ConnectionReset`. Bytes that have not been read are lost.
    pub fn reset(&self) {
        self.change(|state, now| {
            state.client.fail(io::ErrorKind::ConnectionReset, now);
            state.server.fail(io::ErrorKind::ConnectionReset, now);
        });
    }

    /// Responds to the client's pings, and passes nothing on in either direction, as a proxy does
    /// that has lost the connection behind it. This lasts as long as the connection.
    pub fn mute(&self) {
        self.order(Proxy::mute);
    }

    /// Sends `GOAWAY` with an HTTP/2 error code to the client. Its open streams continue.
    pub fn go_away(&self, code: u32) {
        self.order(|proxy| proxy.go_away(code));
    }

    /// Ends all open streams with `RST_STREAM` and an HTTP/2 error code.
    ///
    /// `REFUSED_STREAM` (7) promises that a call was not executed, so a client sends it again. This
    /// method also resets calls that were executed, so use another code to lose a response.
    pub fn reset_streams(&self, code: u32) {
        self.order(|proxy| proxy.reset_streams(code));
    }

    /// Ends all open streams with these trailers, such as `[("grpc-status", "14")]`.
    pub fn send_trailers(&self, trailers: &[(&str, &str)]) {
        self.order(|proxy| proxy.end_streams(trailers));
    }

    /// Ends all open streams with a `grpc-status-details-bin` that is not base64.
    pub fn send_malformed_trailers(&self) {
        self.send_trailers(&[("grpc-status", "14"), ("grpc-status-details-bin", "!")]);
    }

    fn order(&self, order: impl FnOnce(&mut Proxy)) {
        self.change(|state, now| {
            order(&mut state.proxy);
            state.relay(now);
        });
    }

    /// Changes the state at the present time, and wakes all tasks that wait for it.
    pub(super) fn change(&self, change: impl FnOnce(&mut State, Instant)) {
        let (mut state, now) = (self.lock(), crate::tokio_time::now());
        state.advance(now);
        change(&mut state, now);
        state.wake_all();
    }

    pub(super) fn downgrade(&self) -> WeakConnection {
        WeakConnection(Arc::downgrade(&self.0))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Server,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Interest {
    Read,
    Write,
}

#[derive(Debug)]
pub(super) struct State {
    client: Socket,
    server: Socket,
    proxy: Proxy,
    user_timeout: Option<Duration>,
    /// The client's first write since the server's packets have been lost.
    unacknowledged_since: Option<Instant>,
}

/// One end of a connection.
#[derive(Debug)]
struct Socket {
    outgoing: Pipe,
    error: Option<io::ErrorKind>,
    is_dropped: bool,
    is_reading: bool,
    /// By [`Interest`].
    wakers: [Option<Waker>; 2],
}

impl Socket {
    fn fail(&mut self, error: io::ErrorKind, now: Instant) {
        self.error.get_or_insert(error);
        self.outgoing.reset(now);
    }

    fn wake(&mut self, interest: Interest) {
        if let Some(waker) = self.wakers[interest as usize].take() {
            waker.wake();
        }
    }
}

impl State {
    /// Delivers the bytes that are due, and applies the user timeout.
    pub(super) fn advance(&mut self, now: Instant) {
        let expired = self.expires().filter(|at| *at <= now);
        for side in [Side::Client, Side::Server] {
            let (sender, receiver) = self.sockets(side);
            if sender.outgoing.advance(expired.unwrap_or(now)) {
                sender.wake(Interest::Write);
                receiver.wake(Interest::Read);
                if sender.outgoing.stalled_since().is_some() {
                    // Its user timeout starts.
                    sender.wake(Interest::Read);
                }
            }
        }
        if expired.is_some() {
            self.client.fail(io::ErrorKind::TimedOut, now);
            self.wake_all();
        }
    }

    /// When the user timeout fails the connection, unless bytes make progress.
    fn expires(&self) -> Option<Instant> {
        let timeout = self.user_timeout.filter(|_| self.client.error.is_none())?;
        let stalled = self.client.outgoing.stalled_since();
        let since = stalled.into_iter().chain(self.unacknowledged_since).min()?;
        since.checked_add(timeout)
    }

    /// Reads bytes. Returns `None` if the reader has to wait.
    pub(super) fn read(
        &mut self,
        side: Side,
        into: &mut ReadBuf<'_>,
        now: Instant,
    ) -> Option<io::Result<()>> {
        let (own, peer) = self.sockets(side);
        if let Some(error) = own.error {
            return Some(Err(error.into()));
        }
        if !own.is_reading {
            return None;
        }
        if peer.outgoing.read(into) {
            // There is room for more.
            self.advance(now);
            return Some(Ok(()));
        }
        match peer.outgoing.arrived_end(now)? {
            End::Closed => Some(Ok(())),
            End::Reset => Some(Err(io::ErrorKind::ConnectionReset.into())),
        }
    }

    /// Writes bytes. Returns `None` if the writer has to wait.
    pub(super) fn write(
        &mut self,
        side: Side,
        bytes: &[u8],
        now: Instant,
    ) -> Option<io::Result<usize>> {
        let (own, peer) = self.sockets(side);
        let is_peer_gone = peer.is_dropped && peer.outgoing.arrived_end(now).is_some();
        let is_broken = is_peer_gone || own.outgoing.is_closed();
        if let Some(error) = own.error.or(is_broken.then_some(io::ErrorKind::BrokenPipe)) {
            return Some(Err(error.into()));
        }
        let room = Some(own.outgoing.room()).filter(|room| *room > 0)?;
        let bytes = &bytes[..bytes.len().min(room)];
        match side {
            Side::Client => self.proxy.on_client_bytes(bytes),
            Side::Server => self.proxy.on_server_bytes(bytes),
        }
        self.relay(now);
        if side == Side::Client {
            if self.server.outgoing.loses_packets() {
                self.unacknowledged_since.get_or_insert(now);
            }
            if self.expires().is_some() || !self.server.is_reading {
                // The reader reports the user timeout.
                self.client.wake(Interest::Read);
            }
        }
        Some(Ok(bytes.len()))
    }

    /// Sends the output of the proxy.
    fn relay(&mut self, now: Instant) {
        let output = self.proxy.take_output();
        for (side, bytes) in [Side::Client, Side::Server].into_iter().zip(output) {
            if !bytes.is_empty() {
                let (sender, receiver) = self.sockets(side);
                sender.outgoing.send(bytes.into(), now);
                receiver.wake(Interest::Read);
            }
        }
    }

    /// Ends the bytes of one side.
    pub(super) fn shut_down(&mut self, side: Side, now: Instant) {
        if side == Side::Client || !self.proxy.is_mute() {
            self.sockets(side).0.outgoing.close(now);
        }
    }

    pub(super) fn drop_socket(&mut self, side: Side, now: Instant) {
        match side == Side::Client && self.user_timeout.is_some() {
            true => self.client.fail(io::ErrorKind::ConnectionAborted, now),
            false => self.shut_down(side, now),
        }
        let (own, peer) = self.sockets(side);
        own.is_dropped = true;
        peer.outgoing.drop_receiver();
    }

    /// Registers a task that has to wait. Returns when it must poll again, if nothing wakes it.
    pub(super) fn wait(
        &mut self,
        side: Side,
        interest: Interest,
        waker: &Waker,
        now: Instant,
    ) -> Option<Instant> {
        let expires = self.expires().filter(|_| side == Side::Client);
        let (own, peer) = self.sockets(side);
        own.wakers[interest as usize] = Some(waker.clone());
        // A side that does not read moves no bytes, so the other side does.
        let sends = matches!(interest, Interest::Write) || !peer.is_reading;
        let outgoing = own.outgoing.next_arrival().filter(|_| sends);
        let times = [peer.outgoing.next_arrival(), outgoing, expires];
        times.into_iter().flatten().filter(|at| *at > now).min()
    }

    fn wake_all(&mut self) {
        for socket in [&mut self.client, &mut self.server] {
            socket.wake(Interest::Read);
            socket.wake(Interest::Write);
        }
    }

    /// The socket of a side, and that of its peer.
    fn sockets(&mut self, side: Side) -> (&mut Socket, &mut Socket) {
        match side {
            Side::Client => (&mut self.client, &mut self.server),
            Side::Server => (&mut self.server, &mut self.client),
        }
    }
}
