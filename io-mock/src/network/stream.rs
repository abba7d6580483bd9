//! One end of a connection, as tokio reads and writes it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

use super::connection::{Connection, Interest, Side, State};
use super::pipe::Link;

/// One end of a connection of a [`Network`](super::Network).
#[derive(Debug)]
pub struct Stream {
    connection: Connection,
    side: Side,
    /// By [`Interest`], because different tasks may read and write.
    timers: [Pin<Box<Sleep>>; 2],
}

impl Stream {
    /// Creates a connection. Returns the client's end and the server's.
    pub(crate) fn pair(link: Link, user_timeout: Option<Duration>) -> (Stream, Stream) {
        let connection = Connection::new(link, user_timeout);
        let end = |side| Stream {
            connection: connection.clone(),
            side,
            timers: [(); 2].map(|()| Box::pin(sleep_until(Instant::now()))),
        };
        (end(Side::Client), end(Side::Server))
    }

    /// The connection, to inject faults.
    pub fn connection(&self) -> Connection {
        self.connection.clone()
    }

    /// Repeats `attempt` whenever it may succeed.
    fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        interest: Interest,
        mut attempt: impl FnMut(&mut State, Side, Instant) -> Option<T>,
    ) -> Poll<T> {
        loop {
            let (mut state, now) = (self.connection.lock(), Instant::now());
            state.advance(now);
            if let Some(result) = attempt(&mut state, self.side, now) {
                return Poll::Ready(result);
            }
            let Some(at) = state.wait(self.side, interest, cx.waker(), now) else {
                return Poll::Pending;
            };
            drop(state);
            let timer = &mut self.timers[interest as usize];
            if timer.deadline() != at {
                timer.as_mut().reset(at);
            }
            ready!(timer.as_mut().poll(cx));
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll(cx, Interest::Read, |state, side, now| {
            state.read(side, into, now)
        })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll(cx, Interest::Write, |state, side, now| {
            state.write(side, bytes, now)
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.connection
            .change(|state, now| state.shut_down(self.side, now));
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.connection
            .change(|state, now| state.drop_socket(self.side, now));
    }
}
