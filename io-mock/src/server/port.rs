//! A TCP port of the system that can be closed and opened again, while other code in the process
//! opens sockets and starts child processes.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::task::{Context, Poll};

use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpStream};

/// Keeps the system from giving a port to a socket that asks for any free one. Otherwise a stopped
/// server could lose its port, and its clients would reach another server.
///
/// It does not listen, so connections are refused. A listener that names the port can share it.
#[derive(Debug)]
pub(super) struct Reservation {
    _socket: Socket,
}

impl Reservation {
    /// Reserves the port of `address`, or a free one for port 0, and returns the reserved address.
    /// Only Linux lets a listener share the port, so other systems get no reservation.
    pub(super) fn new(address: SocketAddr) -> io::Result<(Option<Self>, SocketAddr)> {
        if !cfg!(target_os = "linux") {
            return Ok((None, address));
        }
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        let address = socket.local_addr()?.as_socket().unwrap_or(address);
        Ok((Some(Reservation { _socket: socket }), address))
    }
}

/// A port that accepts connections until it is dropped.
#[derive(Debug)]
pub(super) struct OpenPort(TcpListener);

impl OpenPort {
    pub(super) fn bind(address: SocketAddr) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        TcpListener::from_std(listener).map(OpenPort)
    }

    pub(super) fn address(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    pub(super) fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<TcpStream>> {
        self.0.poll_accept(cx).map_ok(|(stream, _)| {
            // Disables Nagle's algorithm, which would delay small responses.
            let _ = stream.set_nodelay(true);
            stream
        })
    }
}

impl Drop for OpenPort {
    fn drop(&mut self) {
        // Closing the descriptor is not enough: a child process that another thread is starting has
        // a copy of it, which would keep the port open. Not all systems can shut down a listener.
        let _ = SockRef::from(&self.0).shutdown(Shutdown::Both);
    }
}
