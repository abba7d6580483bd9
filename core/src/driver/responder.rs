//! Delivers the result of an action from the driver to the waiting task.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use super::action::Reply;
use crate::base::{Counted, Instant, Mutex};
use crate::telemetry::event::SLOW_CALL;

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

    /// The start time of the call that waits.
    pub fn began(&self) -> Instant {
        self.0.as_ref().map_or(Instant::ZERO, |slot| slot.began)
    }

    /// Returns a watch on the waiting call; `None` if a long wait would neither be reported as slow
    /// nor start a search for another server.
    pub fn watch(&self) -> Option<SlowCallWatch> {
        let slot = self.0.as_ref();
        let slot = slot.filter(|slot| slot.may_become_slow() || slot.may_become_overdue());
        slot.cloned().map(SlowCallWatch)
    }

    /// Sets whether the request or the timestamp waits for a connection to its server to open. If
    /// connecting takes long, the core asks the other servers for a better address. If a better
    /// address exists, the core [withdraws](super::Driver::withdraw) the request. Pass `false` when
    /// the connection has opened.
    ///
    /// Returns the waker of the waiting task if the wait begins. Wake it when no lock is held that
    /// the task may need.
    ///
    /// ```
    /// # use tikv_core::driver::Responder;
    /// fn wait_for_connection(queue: &std::sync::Mutex<Vec<Responder>>, reply: Responder) {
    ///     let waker = reply.set_connecting(true);
    ///     queue.lock().unwrap().push(reply);
    ///     waker.into_iter().for_each(std::task::Waker::wake);
    /// }
    /// ```
    pub fn set_connecting(&self, is_connecting: bool) -> Option<Waker> {
        let slot = self.0.as_ref()?;
        let was_connecting = slot.is_connecting.swap(is_connecting, Ordering::AcqRel);
        if was_connecting || !is_connecting {
            return None;
        }
        slot.state.lock().waker.clone()
    }
}

/// Lets a call report [`Event::SlowCall`](super::Event::SlowCall) while it still waits for an
/// action, and lets a request without a response look for another server.
///
/// A driver sweeps its pending actions a few times per second, and checks the
/// [watch](Responder::watch) of each, so that no request needs a timer. Without sweeps, a slow call
/// is reported when its action ends, and the first requests to a store that hangs wait for their
/// timeouts.
#[derive(Clone)]
pub struct SlowCallWatch(Arc<ReplySlot>);

impl SlowCallWatch {
    /// Wakes the call if it has become slow, or if its request should now look for another server.
    /// The action goes on. Do not hold a lock that the call's task may need.
    pub fn check(&self, now: Instant) {
        let slot = &self.0;
        let is_slow = slot.may_become_slow() && now.since(slot.began) >= SLOW_CALL;
        let is_overdue = slot.may_become_overdue() && now >= slot.overdue_at;
        slot.is_slow.fetch_or(is_slow, Ordering::AcqRel);
        slot.is_overdue.fetch_or(is_overdue, Ordering::AcqRel);
        if !is_slow && !is_overdue {
            return;
        }
        let waker = slot.state.lock().waker.clone();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl fmt::Debug for SlowCallWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SlowCallWatch({})", self.0.label)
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
    /// Whether the call reports this wait if it becomes slow.
    is_watched: bool,
    /// Whether the request has had a share of a limit.
    is_counted: bool,
    /// Whether a [`SlowCallWatch`] has found the call slow.
    is_slow: AtomicBool,
    /// The time from which the sender looks for a better route. [`Instant::ZERO`] means at once,
    /// and [`Instant::FAR_FUTURE`] means never.
    overdue_at: Instant,
    /// Whether `overdue_at` is known to have passed.
    is_overdue: AtomicBool,
    /// Whether the driver has reported that the request waits for a connection.
    is_connecting: AtomicBool,
    /// Whether the reply is the error of a request that was not sent.
    has_failed_unsent: AtomicBool,
    state: Mutex<ResponderState>,
}

struct ResponderState {
    /// The waker of the task; `None` once the action has ended.
    waker: Option<Waker>,
    /// The driver's reply, until the task takes it.
    reply: Option<Reply>,
    /// The request's share of a limit. It ends with the action, since the task may not be polled.
    in_flight: Option<Counted>,
}

impl ReplySlot {
    /// Creates the slot that a call waits on, and the responder that fills it.
    #[inline(always)]
    pub(crate) fn new(
        label: &'static str,
        began: Instant,
        is_watched: bool,
        overdue_at: Instant,
        in_flight: Option<Counted>,
        cx: &Context<'_>,
    ) -> (Arc<Self>, Responder) {
        let slot = Arc::new(ReplySlot {
            label,
            began,
            is_watched,
            is_counted: in_flight.is_some(),
            is_slow: AtomicBool::new(false),
            overdue_at,
            is_overdue: AtomicBool::new(overdue_at == Instant::ZERO),
            is_connecting: AtomicBool::new(false),
            has_failed_unsent: AtomicBool::new(false),
            state: Mutex::new(ResponderState {
                waker: Some(cx.waker().clone()),
                reply: None,
                in_flight,
            }),
        });
        (slot.clone(), Responder(Some(slot)))
    }

    pub(crate) fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Acquire)
    }

    fn may_become_slow(&self) -> bool {
        self.is_watched && !self.is_slow()
    }

    fn may_become_overdue(&self) -> bool {
        self.overdue_at != Instant::FAR_FUTURE && !self.is_overdue()
    }

    pub(crate) fn is_overdue(&self) -> bool {
        self.is_overdue.load(Ordering::Acquire)
    }

    pub(crate) fn is_connecting(&self) -> bool {
        self.is_connecting.load(Ordering::Acquire)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state.lock().waker.is_none()
    }

    pub(super) fn has_failed_unsent(&self) -> bool {
        self.has_failed_unsent.load(Ordering::Acquire)
    }

    /// Ends the request's share of a limit before its reply.
    #[inline]
    pub(super) fn end_in_flight(&self) {
        if self.is_counted {
            self.state.lock().in_flight = None;
        }
    }

    /// Stores the reply, which is `None` for a dropped responder, and wakes the waiting task.
    fn end(&self, reply: Option<Reply>) {
        if let Some(Reply::Response(Err(error))) = &reply {
            let is_unsent = !error.may_have_been_sent();
            self.has_failed_unsent.store(is_unsent, Ordering::Release);
        }
        let waker = {
            let mut state = self.state.lock();
            state.reply = reply;
            state.in_flight = None;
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
