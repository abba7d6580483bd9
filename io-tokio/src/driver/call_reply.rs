//! The responder of a gRPC or HTTP call that runs in its own task.

use tikv_core::driver::{Reply, Responder, TransportError};

/// A responder that replies with [`TransportError::Closed`] if its task is dropped.
pub(super) struct CallReply {
    /// `None` after the reply.
    responder: Option<Responder>,
    /// Wraps an error in the kind of reply that the action needs.
    error_reply: fn(TransportError) -> Reply,
}

impl CallReply {
    pub(super) fn new(responder: Responder, error_reply: fn(TransportError) -> Reply) -> Self {
        CallReply {
            responder: Some(responder),
            error_reply,
        }
    }

    pub(super) fn set_connecting(&self, is_connecting: bool) {
        if let Some(responder) = &self.responder
            && let Some(waker) = responder.set_connecting(is_connecting)
        {
            waker.wake();
        }
    }

    pub(super) fn complete(mut self, reply: Reply) {
        if let Some(responder) = self.responder.take() {
            responder.complete(reply);
        }
    }
}

impl Drop for CallReply {
    fn drop(&mut self) {
        if let Some(responder) = self.responder.take() {
            responder.complete((self.error_reply)(TransportError::Closed { sent: true }));
        }
    }
}
