//! Lock requests that are still in flight after their attempt has timed out.
//!
//! A pessimistic rollback leaves no record, so a lock request that arrives after it locks the key
//! again. The attempt ends at its deadline like any other, but the request is kept open, so that
//! its sender can roll back once more. A request that is still queued at its deadline is withdrawn
//! instead. Closing the client waits for the open ones, within its grace period.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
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
    keep_open_for: Duration,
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
    late_requests: &'a LateRequests,
    request: &'a PessimisticLockRequest,
    sending: Perform<'a, 'io>,
}

impl Drop for KeepOpen<'_, '_> {
    fn drop(&mut self) {
        self.late_requests.keep(&mut self.sending, self.request);
    }
}

impl LateRequests {
    pub(crate) fn new(keep_open_for: Duration, open_in_client: Gauge) -> Self {
        LateRequests {
            keep_open_for,
            open_in_client,
            requests: Mutex::default(),
        }
    }

    /// Sends `rpc`, which carries `request`, and waits for the reply until its deadline. Sets
    /// `has_sent` if the request may have left the process.
    pub(super) async fn send(
        &self,
        io: &Io<'_>,
        rpc: Rpc<'_>,
        request: &PessimisticLockRequest,
        has_sent: &mut bool,
        backoff: &Backoffer,
        reroute: Option<&dyn Reroute>,
    ) -> Option<Reply> {
        // The driver gets a later deadline, so that the request can outlive its attempt.
        let deadline = rpc.deadline.max(io.now() + self.keep_open_for);
        let sending = io.perform(Action::Send(Rpc { deadline, ..rpc }));
        let sending = sending.rerouted_by(reroute);
        let mut guard = KeepOpen {
            late_requests: self,
            request,
            sending: sending.noting_sent(Some(has_sent)).watched(backoff),
        };
        if deadline == rpc.deadline {
            // The driver has the deadline of the attempt, so no timer is needed here.
            return (&mut guard.sending).await;
        }
        match until(io, Some(rpc.deadline), Why::Response, &mut guard.sending).await {
            Ok(reply) => return reply,
            Err(Error::Closed) => {
                return Some(Reply::Response(Err(TransportError::Closed { sent: true })));
            }
            Err(_) => {}
        }

        // The attempt has timed out. A queued request is withdrawn; `guard` keeps a sent one open.
        let sent = !guard.sending.withdraw();
        let address = rpc.via.unwrap_or(rpc.to).address().clone();
        Some(Reply::Response(Err(TransportError::Deadline {
            address,
            sent,
        })))
    }

    /// Keeps a request open whose sender no longer waits for it, if it is in flight and the client
    /// has fewer than [`OPEN_MAX`] open requests. A request that is still queued is withdrawn.
    pub(super) fn keep(&self, sending: &mut Perform<'_, '_>, request: &PessimisticLockRequest) {
        let is_withdrawn = sending.withdraw();
        if is_withdrawn {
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
            keep_open_for: self.keep_open_for,
            open_in_client: self.open_in_client.clone(),
            requests: Mutex::new(requests),
        })
    }

    /// Waits until at least one request has ended. Returns the keys of those that got a response,
    /// with their keyspace prefix; `None` if no request is open.
    pub(crate) async fn next(&self) -> Option<Vec<Bytes>> {
        poll_fn(|cx| self.poll_ended(cx)).await
    }

    /// Polls every open request, and removes those that have ended.
    fn poll_ended(&self, cx: &mut Context<'_>) -> Poll<Option<Vec<Bytes>>> {
        let mut requests = self.requests.lock();
        if requests.is_empty() {
            return Poll::Ready(None);
        }

        let open_before = requests.len();
        let mut keys = Vec::new();
        requests.retain_mut(|request| match request.reply.poll(cx) {
            Poll::Pending => true,
            Poll::Ready(Some(Reply::Response(Ok(_)))) => {
                keys.append(&mut request.keys);
                false
            }
            Poll::Ready(_) => false,
        });
        if requests.len() < open_before {
            Poll::Ready(Some(keys))
        } else {
            Poll::Pending
        }
    }
}
