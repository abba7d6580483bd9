//! The way back from the driver: the result of an action, and the task that waits for it.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::action::Reply;
use crate::base::sync::Mutex;
use crate::base::time::Instant;

/// Answers one action, from any thread.
///
/// Dropped without an answer, it fails the action: nobody waits for ever. Either wakes the task that
/// waits, so do neither under a lock that this task may need.
pub struct Responder(Option<Arc<ReplySlot>>);

impl Responder {
    /// Hands in the result of the action.
    pub fn complete(mut self, reply: Reply) {
        if let Some(wait) = self.0.take() {
            wait.end(Some(reply));
        }
    }

    /// The name of the call that waits.
    pub fn label(&self) -> &'static str {
        self.0.as_ref().map_or("", |wait| wait.label)
    }

    /// When that call began.
    pub fn began(&self) -> Instant {
        self.0.as_ref().map_or(Instant::ZERO, |wait| wait.began)
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if let Some(wait) = self.0.take() {
            wait.end(None);
        }
    }
}

impl fmt::Debug for Responder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Responder({})", self.label())
    }
}

/// What a task that waits shares with the responder.
pub(crate) struct ReplySlot {
    label: &'static str,
    began: Instant,
    state: Mutex<ResponderState>,
}

struct ResponderState {
    /// Whom to wake; `None` once the action has ended.
    waker: Option<Waker>,
    /// What the driver answered, until the task takes it.
    reply: Option<Reply>,
}

impl ReplySlot {
    /// What the call named `label`, which began at `began`, waits with, and what the driver answers
    /// with.
    pub(crate) fn new(
        label: &'static str,
        began: Instant,
        cx: &Context<'_>,
    ) -> (Arc<Self>, Responder) {
        let wait = Arc::new(ReplySlot {
            label,
            began,
            state: Mutex::new(ResponderState {
                waker: Some(cx.waker().clone()),
                reply: None,
            }),
        });
        (wait.clone(), Responder(Some(wait)))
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
