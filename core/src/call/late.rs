//! Lock requests that are still in flight after their attempt has timed out.
//!
//! A pessimistic rollback leaves no record, so a lock request that arrives after it locks the key
//! again. The attempt ends at its deadline like any other, but the request is kept open, so that
//! its sender can roll back once more. A request that is still queued at its deadline is withdrawn
//! instead. Closing the client waits for the open ones, within its grace period.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tikv_proto::kvrpcpb::PessimisticLockRequest;

use crate::backoff::Backoffer;
use crate::base::{Counted, Error, Gauge, Mutex, TransportError, Why};
use crate::driver::perform::{Perform, Reroute};
use crate::driver::responder::ReplySlot;
use crate::driver::{Action, Io, Reply, Rpc};
use crate::task::until;

/// The maximum number of late requests that a client keeps open. The locks of further requests
/// expire by their TTL.
const OPEN_MAX: usize = 256;

/// The late requests of one lock call.
pub(crate) struct LateRequests {
    /// The time for which a request is kept open. After the lock TTL, its lock would be expired on
    /// arrival.
    limit: Duration,
    /// Counts the late requests of the whole client.
    open_in_client: Gauge,
    requests: Mutex<Vec<LateRequest>>,
}

struct LateRequest {
    reply: Arc<ReplySlot>,
    keys: Vec<Bytes>,
    _counted: Counted,
}

/// Keeps a request open that is still in flight when its attempt times out, or when its task is
/// stopped.
struct KeepOpen<'a, 'io> {
    late: &'a LateRequests,
    request: &'a PessimisticLockRequest,
    sending: Perform<'a, 'io>,
}

impl Drop for KeepOpen<'_, '_> {
    fn drop(&mut self) {
        self.late.keep(&mut self.sending, self.request);
    }
}

impl LateRequests {
    pub(crate) fn new(limit: Duration, open_in_client: Gauge) -> Self {
        LateRequests {
            limit,
            open_in_client,
            requests: Mutex::default(),
        }
    }

    /// Sends `rpc`, which carries `request`, and waits for the reply until its deadline. Sets
    /// `sent` if the request may have left the process.
    pub(super) async fn send(
        &self,
        io: &Io<'_>,
        rpc: Rpc<'_>,
        request: &PessimisticLockRequest,
        sent: &mut bool,
        retries: &Backoffer,
        reroute: Option<&dyn Reroute>,
    ) -> Option<Reply> {
        // The driver gets a later deadline, so that the request can outlive its attempt.
        let deadline = rpc.deadline.max(io.now() + self.limit);
        let sending = io.perform(Action::Send(Rpc { deadline, ..rpc }));
        let sending = sending.rerouted_by(reroute);
        let mut open = KeepOpen {
            late: self,
            request,
            sending: sending.noting_sent(Some(sent)).watched(retries),
        };
        if deadline == rpc.deadline {
            return (&mut open.sending).await;
        }
        match until(io, Some(rpc.deadline), Why::Response, &mut open.sending).await {
            Ok(reply) => return reply,
            Err(Error::Closed) => {
                return Some(Reply::Response(Err(TransportError::Closed { sent: true })));
            }
            Err(_) => {}
        }
        let sent = !open.sending.withdraw();
        let address = rpc.via.unwrap_or(rpc.to).address().clone();
        Some(Reply::Response(Err(TransportError::Deadline {
            address,
            sent,
        })))
    }

    /// Keeps a request open whose sender no longer waits for it.
    pub(super) fn keep(&self, sending: &mut Perform<'_, '_>, request: &PessimisticLockRequest) {
        if sending.withdraw() {
            return;
        }
        if !sending.is_in_flight() || self.open_in_client.count() >= OPEN_MAX {
            return;
        }
        let Some(reply) = sending.detach() else {
            return;
        };
        let mutations = request.mutations.iter();
        self.requests.lock().push(LateRequest {
            reply,
            keys: mutations
                .map(|it| Bytes::copy_from_slice(&it.key))
                .collect(),
            _counted: self.open_in_client.add(1),
        });
    }

    /// Takes the requests out, if there are any.
    pub(crate) fn take(&self) -> Option<LateRequests> {
        let requests = std::mem::take(&mut *self.requests.lock());
        (!requests.is_empty()).then(|| LateRequests {
            limit: self.limit,
            open_in_client: self.open_in_client.clone(),
            requests: Mutex::new(requests),
        })
    }

    /// Waits until requests have ended. Returns the keys of those that got a response, with their
    /// keyspace prefix; `None` if no request is left.
    pub(crate) async fn next(&self) -> Option<Vec<Bytes>> {
        poll_fn(|cx| {
            let mut requests = self.requests.lock();
            let mut keys = Vec::new();
            let open = requests.len();
            requests.retain_mut(|request| {
                let reply = request.reply.poll(cx);
                if matches!(reply, Poll::Ready(Some(Reply::Response(Ok(_))))) {
                    keys.append(&mut request.keys);
                }
                reply.is_pending()
            });
            if open == 0 {
                Poll::Ready(None)
            } else if requests.len() < open {
                Poll::Ready(Some(keys))
            } else {
                Poll::Pending
            }
        })
        .await
    }
}
