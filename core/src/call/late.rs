//! Lock requests that are still in flight after their attempt has timed out.
//!
//! A pessimistic rollback leaves no record, so a lock request that arrives after it locks the key again. The attempt
//! ends at its deadline like any other, but the request is kept open, so that its sender can roll back once more.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::action::{Action, Reply, Rpc};
use crate::error::{Error, TransportError};
use crate::flight::until;
use crate::io::Io;
use crate::responder::Wait;
use crate::sync::Mutex;
use crate::why::Why;

/// The late requests of one lock call.
pub(crate) struct LateRequests {
    /// How long a request is kept open. After the lock TTL, its lock would be expired on arrival.
    limit: Duration,
    replies: Mutex<Vec<Arc<Wait>>>,
}

impl LateRequests {
    pub(crate) fn new(limit: Duration) -> Self {
        LateRequests {
            limit,
            replies: Mutex::default(),
        }
    }

    /// Sends a request, and waits for the reply until the request's deadline.
    pub(super) async fn send(&self, io: &Io<'_>, rpc: Rpc<'_>) -> Option<Reply> {
        let deadline = io.now() + self.limit;
        if deadline <= rpc.deadline {
            return io.perform(Action::Send(rpc)).await;
        }
        let mut sending = io.perform(Action::Send(Rpc { deadline, ..rpc }));
        let error = match until(io, Some(rpc.deadline), Why::Response, &mut sending).await {
            Ok(reply) => return reply,
            Err(Error::Closed) => TransportError::Closed { sent: true },
            Err(_) => {
                self.replies.lock().extend(sending.detach());
                let address = rpc.via.unwrap_or(rpc.to).address().clone();
                TransportError::Deadline {
                    address,
                    sent: true,
                }
            }
        };
        Some(Reply::Response(Err(error)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.replies.lock().is_empty()
    }

    /// Waits for the next request to end. Returns whether it got a response; `None` if no request is left.
    pub(crate) async fn next(&self) -> Option<bool> {
        poll_fn(|cx| {
            let mut replies = self.replies.lock();
            let ended = replies.iter().enumerate().find_map(|(index, wait)| {
                let Poll::Ready(reply) = wait.poll(cx) else {
                    return None;
                };
                Some((index, matches!(reply, Some(Reply::Response(Ok(_))))))
            });
            match ended {
                Some((index, has_response)) => {
                    replies.swap_remove(index);
                    Poll::Ready(Some(has_response))
                }
                None if replies.is_empty() => Poll::Ready(None),
                None => Poll::Pending,
            }
        })
        .await
    }
}
