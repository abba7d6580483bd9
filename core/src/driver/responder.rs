//! Delivers the result of an action from the driver to the waiting task.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::action::Reply;
use crate::base::{Instant, Mutex};

/// Completes one action, from any thread.
///
/// Dropping it without a reply fails the action, so no task waits forever. Completing and dropping
/// both wake the waiting task: do neither under a lock that this task may need.
pub struct Responder(Option<Arc<ReplySlot>>);

impl Responder {
    /// Delivers the result of the action.
    pub fn complete(mut self, reply: Reply) {
        if let Some(slot) = self.0.take() {
            slot.end(Some(reply));
        }
    }

    /// The name of the call that waits.
    pub fn label(&self) -> &'static str {
        self.0.as_ref().map_or("", |slot| slot.label)
    }

    /// The start time of that call.
    pub fn began(&self) -> Instant {
        self.0.as_ref().map_or(Instant::ZERO, |slot| slot.began)
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if let Some(slot) = self.0.take() {
            slot.end(None);
        }
    }
}

impl fmt::Debug for Responder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Responder({})", self.label())
    }
}

/// The state that a waiting task shares with the responder.
pub(crate) struct ReplySlot {
    label: &'static str,
    began: Instant,
    state: Mutex<ResponderState>,
}

struct ResponderState {
    /// The waker of the task; `None` once the action has ended.
    waker: Option<Waker>,
    /// The driver's reply, until the task takes it.
    reply: Option<Reply>,
}

impl ReplySlot {
    /// Creates the slot that a call waits on, and the responder that fills it.
    pub(crate) fn new(
        label: &'static str,
        began: Instant,
        cx: &Context<'_>,
    ) -> (Arc<Self>, Responder) {
        let slot = Arc::new(ReplySlot {
            label,
            began,
            state: Mutex::new(ResponderState {
                waker: Some(cx.waker().clone()),
                reply: None,
            }),
        });
        (slot.clone(), Responder(Some(slot)))
    }

    fn end(&self, reply: Option<Reply>) {
        let waker = {
            let mut state = self.state.lock();
            state.reply = reply;
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// The reply; `None` if the driver dropped the responder.
    pub(crate) fn poll(&self, cx: &Context<'_>) -> Poll<Option<Reply>> {
        let mut state = self.state.lock();
        match &mut state.waker {
            Some(waker) => {
                waker.clone_from(cx.waker());
                Poll::Pending
            }
            None => Poll::Ready(state.reply.take()),
        }
    }
}
