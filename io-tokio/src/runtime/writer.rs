//! The sending half of one stream: woken when there is something to send, and ended with the
//! stream.
//!
//! HTTP/2 does not end the request body when the client stops reading: a body that waits for
//! more to send keeps its connection open for ever. So the owner of a stream holds its
//! [`StreamGuard`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use futures_util::task::AtomicWaker;
use futures_util::{Stream, stream};

/// Wakes the sending half of a stream, from anywhere.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    waker: AtomicWaker,
    /// Whether [`wake`](Self::wake) has been called since the last poll.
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

/// Held by the owner of a stream. Dropping it ends the sending half.
#[derive(Debug)]
pub(crate) struct StreamGuard(Arc<Writer>);

impl StreamGuard {
    pub(crate) fn begin() -> Self {
        StreamGuard(Arc::default())
    }

    pub(crate) fn writer(&self) -> Arc<Writer> {
        self.0.clone()
    }

    /// The sending half, which takes its messages from `next`.
    ///
    /// After a wake-up it first yields once, so that all ready tasks run. Most of them are callers
    /// that have just received a response and send their next request now. These requests then go
    /// out in one message, which costs client and server less than many messages.
    pub(crate) fn outgoing<M, F>(&self, mut next: F) -> impl Stream<Item = M> + use<M, F>
    where
        F: FnMut() -> Option<M>,
    {
        let writer = self.writer();
        let mut yielded = false;
        stream::poll_fn(move |cx| {
            // The waker is registered first, so that a change after a check wakes this task.
            writer.waker.register(cx.waker());
            if writer.is_over() {
                return Poll::Ready(None);
            }
            let was_woken = writer.woken.swap(false, Ordering::AcqRel);
            // Never yield twice in a row, or frequent wake-ups would keep the stream from sending.
            yielded = was_woken && !yielded;
            if yielded {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            match next() {
                Some(message) => Poll::Ready(Some(message)),
                None => Poll::Pending,
            }
        })
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.over.store(true, Ordering::Release);
        self.0.wake();
    }
}
