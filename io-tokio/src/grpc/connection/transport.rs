//! The byte stream below HTTP/2. It reports the server's first frame, and fails when keepalive
//! expires.

use std::fmt;
use std::io::{self, IoSlice};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

use super::keepalive::Keepalive;
use crate::net::connector::BoxStream;
use crate::runtime::tasks::panic_message;

/// A server's first frame is `SETTINGS`. The type of a frame is its fourth byte.
const SETTINGS: u8 = 4;
const TYPE_INDEX: usize = 3;

/// The server's first bytes belong to another protocol.
#[derive(Debug)]
pub(crate) struct NotHttp2;

impl fmt::Display for NotHttp2 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the server's first bytes are not HTTP/2")
    }
}

impl std::error::Error for NotHttp2 {}

pub(super) struct Transport {
    stream: BoxStream,
    keepalive: Keepalive,
    /// `None` once the type of the first frame is known.
    preface: Option<PendingPreface>,
    is_write_blocked: bool,
}

/// The wait for the server's first frame.
struct PendingPreface {
    waiter: oneshot::Sender<io::Result<()>>,
    bytes_read: usize,
}

impl Transport {
    /// The receiver gets `Ok` once the server has sent its HTTP/2 settings, or the first error.
    pub(super) fn new(
        stream: BoxStream,
        keepalive: Keepalive,
    ) -> (Self, oneshot::Receiver<io::Result<()>>) {
        let (sender, receiver) = oneshot::channel();
        let transport = Transport {
            stream,
            keepalive,
            preface: Some(PendingPreface {
                waiter: sender,
                bytes_read: 0,
            }),
            is_write_blocked: false,
        };
        (transport, receiver)
    }

    /// Polls an operation of the byte stream. A panic or an expired keepalive becomes an error.
    /// Each error also goes to the keepalive timer, and to the handshake if that still waits.
    fn poll_stream<T>(
        &mut self,
        cx: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut BoxStream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        // The stream may be the application's. Its panic would poison the locks of h2, and wake no
        // call.
        let polled = catch_unwind(AssertUnwindSafe(|| {
            operation(Pin::new(&mut self.stream), cx)
        }));
        let error = match polled {
            Ok(Poll::Ready(Ok(output))) => return Poll::Ready(Ok(output)),
            Ok(Poll::Ready(Err(error))) => error,
            Ok(Poll::Pending) => ready!(self.keepalive.poll_expired(cx)),
            Err(panic) => io::Error::other(&*panic_message(&*panic)),
        };

        self.keepalive.on_error(&error);
        // The handshake gets the original error, because `ConnectFailure` classifies an error by
        // the type of its cause. hyper gets a copy of the kind and the text.
        let copy = io::Error::new(error.kind(), error.to_string());
        self.end_preface(Err(error));
        Poll::Ready(Err(copy))
    }

    fn on_read(&mut self, bytes: &[u8]) {
        self.keepalive.on_progress();
        let Some(preface) = &mut self.preface else {
            return;
        };
        match bytes.get(TYPE_INDEX - preface.bytes_read) {
            Some(&SETTINGS) => self.end_preface(Ok(())),
            Some(_) => self.end_preface(Err(io::Error::other(NotHttp2))),
            None if bytes.is_empty() => {
                let message = "the server closed the connection";
                self.end_preface(Err(io::Error::new(io::ErrorKind::UnexpectedEof, message)));
            }
            None => preface.bytes_read += bytes.len(),
        }
    }

    /// Counts a write as progress if it was blocked before, which shows that the peer receives. A
    /// write that succeeds at once only fills a buffer.
    fn on_write<T>(&mut self, polled: Poll<T>) -> Poll<T> {
        if self.is_write_blocked && polled.is_ready() {
            self.keepalive.on_progress();
        }
        self.is_write_blocked = polled.is_pending();
        polled
    }

    fn end_preface(&mut self, result: io::Result<()>) {
        if let Some(preface) = self.preface.take() {
            // The attempt may have timed out.
            let _ = preface.waiter.send(result);
        }
    }
}

impl AsyncRead for Transport {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(self.poll_stream(cx, |stream, cx| stream.poll_read(cx, buf)))?;
        self.on_read(&buf.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Transport {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = self.poll_stream(cx, |stream, cx| stream.poll_write(cx, buf));
        self.on_write(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = self.poll_stream(cx, |stream, cx| stream.poll_write_vectored(cx, bufs));
        self.on_write(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_stream(cx, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_stream(cx, AsyncWrite::poll_shutdown)
    }
}
