//! The request side of a bidirectional call: the core queues commands, and the driver sends them.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_core::Stream;

use crate::base::Mutex;
use crate::wire::Command;

/// The requests that follow the first one of an [`Action::Duplex`](super::Action::Duplex).
///
/// The stream ends only when the core has given up the call. Clones share one queue, so a driver
/// polls only one of them.
#[derive(Clone)]
pub struct RequestStream(Arc<Mutex<Queue>>);

/// Adds requests to a [`RequestStream`], which ends when this is dropped.
#[derive(Debug)]
pub struct RequestSender(RequestStream);

#[derive(Default)]
struct Queue {
    commands: VecDeque<Command>,
    reader: Option<Waker>,
    has_ended: bool,
}

impl RequestStream {
    /// Creates an empty stream and its sender. The queue has no limit of its own.
    pub fn new() -> (RequestSender, RequestStream) {
        let stream = RequestStream(Arc::default());
        (RequestSender(stream.clone()), stream)
    }

    /// Changes the queue, and wakes the reader after the lock is released.
    fn update(&self, change: impl FnOnce(&mut Queue)) {
        let reader = {
            let mut queue = self.0.lock();
            change(&mut queue);
            queue.reader.take()
        };
        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

impl Stream for RequestStream {
    type Item = Command;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Command>> {
        let mut queue = self.0.lock();
        match queue.commands.pop_front() {
            None if !queue.has_ended => {
                queue.reader = Some(cx.waker().clone());
                Poll::Pending
            }
            command => Poll::Ready(command),
        }
    }
}

impl fmt::Debug for RequestStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RequestStream")
    }
}

impl RequestSender {
    /// Queues a request.
    pub fn send(&self, command: Command) {
        self.0.update(|queue| queue.commands.push_back(command));
    }
}

impl Drop for RequestSender {
    fn drop(&mut self) {
        self.0.update(|queue| queue.has_ended = true);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt};

    use super::*;

    #[test]
    fn requests_come_in_order_until_the_sender_is_dropped() {
        let (sender, mut stream) = RequestStream::new();
        assert_eq!(stream.next().now_or_never(), None);
        let commands = [
            Command::Get(Default::default()),
            Command::Scan(Default::default()),
        ];
        commands.iter().for_each(|it| sender.send(it.clone()));
        drop(sender);
        let received = stream.collect::<Vec<_>>().now_or_never();
        assert_eq!(received.unwrap(), commands);
    }
}
