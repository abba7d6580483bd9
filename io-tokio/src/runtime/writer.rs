//! The sending half of one stream: woken when there is something to send, and ended with the
//! stream.
//!
//! HTTP/2 does not end what a client sends when the client stops reading: a body that waits for
//! more to send keeps its connection open for ever. So the owner of a stream holds its
//! [`StreamGuard`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;

/// Wakes the sending half of a stream, from anywhere.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    waker: AtomicWaker,
    /// Whether a message has been queued since the last poll.
    woken: AtomicBool,
    over: AtomicBool,
}

impl Writer {
    /// Whether its stream has ended.
    pub(crate) fn is_over(&self) -> bool {
        self.over.load(Ordering::Acquire)
    }

    /// Makes the stream poll for a message.
    pub(crate) fn wake(&self) {
        self.woken.store(true, Ordering::Release);
        self.waker.wake();
    }
}

/// The sending half of a stream.
///
/// After a wake-up it first yields once, so that all ready tasks run. Most of them are callers that
/// have just received a response and send their next request now. These requests then go out in one
/// message, which costs client and server less than many messages.
#[derive(Debug)]
pub(crate) struct Outgoing {
    writer: Arc<Writer>,
    /// Other tasks have run since the stream was woken.
    yielded: bool,
}

impl Outgoing {
    /// The next message, if there is one.
    pub(crate) fn poll_next<M>(
        &mut self,
        cx: &mut Context<'_>,
        next: impl FnOnce() -> Option<M>,
    ) -> Poll<Option<M>> {
        // The waker is registered before the checks, so that a change in between wakes this task.
        self.writer.waker.register(cx.waker());
        if self.writer.is_over() {
            return Poll::Ready(None);
        }
        let was_woken = self.writer.woken.swap(false, Ordering::AcqRel);
        self.yielded = was_woken && !self.yielded;
        if self.yielded {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        match next() {
            Some(message) => Poll::Ready(Some(message)),
            None => Poll::Pending,
        }
    }
}

/// Held by the owner of a stream. Its end is the end of the sending half.
#[derive(Debug)]
pub(crate) struct StreamGuard(Arc<Writer>);

impl StreamGuard {
    pub(crate) fn begin() -> Self {
        StreamGuard(Arc::default())
    }

    pub(crate) fn writer(&self) -> Arc<Writer> {
        self.0.clone()
    }

    pub(crate) fn outgoing(&self) -> Outgoing {
        Outgoing {
            writer: self.writer(),
            yielded: false,
        }
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.over.store(true, Ordering::Release);
        self.0.wake();
    }
}
