//! The future of one action: starts it, waits for the reply, and cancels or withdraws it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::action::{Action, Reply};
use super::contract::Ticket;
use super::io::Io;
use super::responder::ReplySlot;
use crate::backoff::Backoffer;
use crate::base::{Instant, TransportError};
use crate::plant;

impl<'d> Io<'d> {
    /// Starts an action and waits for its reply.
    pub(crate) fn perform<'a>(&'a self, action: Action<'a>) -> Perform<'a, 'd> {
        Perform {
            io: self,
            stage: Stage::New(action),
            sent: None,
            watched: None,
            reroute: None,
        }
    }

    /// Waits for the reply to a request that was kept open. Dropping the future cancels it.
    pub(crate) fn resume<'a>(&'a self, request: OpenRequest) -> Perform<'a, 'd> {
        Perform {
            io: self,
            stage: Stage::Started(request.slot, request.ticket, (0, 0), None),
            sent: None,
            watched: None,
            reroute: None,
        }
    }
}

/// Starts an action when it is first polled, and waits for the reply. `None`: the driver dropped
/// the responder.
pub(crate) struct Perform<'a, 'd> {
    io: &'a Io<'d>,
    stage: Stage<'a>,
    /// Set when the request ends or is dropped, if it may have left the process.
    sent: Option<&'a mut bool>,
    /// The retries of the call, while this wait is to be reported if it becomes slow.
    watched: Option<&'a Backoffer>,
    /// The sender that searches for a better route, until its search ends.
    reroute: Option<&'a dyn Reroute>,
}

/// The time without a response after which a request is overdue. With four sweeps in a second, its
/// sender learns of that within a second.
pub(crate) const OVERDUE_AFTER: Duration = Duration::from_millis(750);
/// The shortest wait after which a dropped request may have met a timeout of the application.
pub(crate) const DROPPED_LATE: Duration = Duration::from_millis(50);

/// The sender of a request that can go to another server.
pub(crate) trait Reroute: Sync {
    /// The time from which the request is overdue. Zero starts the search at once, without a sweep.
    fn overdue_at(&self) -> Instant;

    /// Runs while the request waits for its connection or is overdue. When a better route is known,
    /// it returns the address at which the request waits. An unsent request is then withdrawn.
    fn search<'a>(&'a self, io: &'a Io<'_>, request: Arc<ReplySlot>) -> BoxFuture<'a, Arc<str>>;

    /// Offers the sender a request that has a better route, and may have been sent. If it returns
    /// `true`, the attempt ends as a timeout, and the sender must [resume](Io::resume) the request.
    fn keep_open(&self, _request: OpenRequest) -> bool {
        false
    }
}

/// A request that is still in flight after its attempt has ended.
pub(crate) struct OpenRequest {
    slot: Arc<ReplySlot>,
    ticket: Ticket,
}

/// The sender of a request that has no other address.
pub(crate) enum NoReroute {}

impl Reroute for NoReroute {
    fn overdue_at(&self) -> Instant {
        match *self {}
    }

    fn search<'a>(&'a self, _: &'a Io<'_>, _: Arc<ReplySlot>) -> BoxFuture<'a, Arc<str>> {
        match *self {}
    }
}

/// The search for a better route, while it runs.
type Search<'a> = Option<BoxFuture<'a, Arc<str>>>;

enum Stage<'a> {
    New(Action<'a>),
    /// With the region and store that it waits for; 0 for none.
    Started(Arc<ReplySlot>, Ticket, (u64, u64), Search<'a>),
    Ended,
}

impl<'a> Perform<'a, '_> {
    /// Sets `sent` when the request ends or is dropped, unless it is known not to have left the
    /// process.
    pub(crate) fn noting_sent(mut self, sent: Option<&'a mut bool>) -> Self {
        self.sent = sent;
        self
    }

    /// Reports the call if the driver finds it slow during this action.
    pub(crate) fn watched(mut self, retries: &'a Backoffer) -> Self {
        let is_reported = self.io.reported_slow.load(Ordering::Relaxed);
        self.watched = Some(retries).filter(|_| !is_reported);
        self
    }

    /// Lets a request leave a server that does not respond. Its reply is then a
    /// [`Reply::Response`] with an error, also if it is a timestamp.
    pub(crate) fn rerouted_by(mut self, sender: Option<&'a dyn Reroute>) -> Self {
        plant!(WaitAtSilentAddress => self);
        self.reroute = sender;
        self
    }

    /// Searches for a better route. Returns the error of the attempt once it has ended for one.
    #[cold]
    fn poll_search(&mut self, cx: &mut Context<'_>) -> Option<TransportError> {
        let sender = self.reroute?;
        let Stage::Started(slot, ticket, _, search) = &mut self.stage else {
            return None;
        };
        let running = search.get_or_insert_with(|| sender.search(self.io, slot.clone()));
        let Poll::Ready(address) = running.as_mut().poll(cx) else {
            return None;
        };
        *search = None;
        self.reroute = None;
        let request = OpenRequest {
            slot: slot.clone(),
            ticket: *ticket,
        };
        if self.withdraw() {
            let message = "no connection yet, and another address is known by now".into();
            return Some(TransportError::Connect { address, message });
        }
        if !sender.keep_open(request) {
            return None;
        }
        self.detach();
        Some(TransportError::Deadline {
            address,
            sent: true,
        })
    }

    fn note_sent(&mut self) {
        if let Some(sent) = self.sent.take() {
            *sent = true;
        }
    }

    pub(crate) fn is_in_flight(&self) -> bool {
        matches!(self.stage, Stage::Started(..))
    }

    /// Cancels the request if it is still queued. Returns whether it was.
    pub(crate) fn withdraw(&mut self) -> bool {
        let Stage::Started(_, ticket, ..) = self.stage else {
            return false;
        };
        let is_withdrawn = self.io.with_driver(|driver| driver.withdraw(ticket)) == Some(true);
        if is_withdrawn {
            self.stage = Stage::Ended;
        }
        is_withdrawn
    }

    /// As [`detach`](Self::detach), for a request that another task will [resume](Io::resume).
    pub(crate) fn hand_over(&mut self) -> Option<OpenRequest> {
        let Stage::Started(_, ticket, ..) = self.stage else {
            return None;
        };
        self.detach().map(|slot| OpenRequest { slot, ticket })
    }

    /// Stops waiting without cancelling the action. Returns its reply, if it has started and not
    /// ended.
    pub(crate) fn detach(&mut self) -> Option<Arc<ReplySlot>> {
        match std::mem::replace(&mut self.stage, Stage::Ended) {
            Stage::Started(slot, ..) => {
                self.note_sent();
                Some(slot)
            }
            Stage::New(_) | Stage::Ended => None,
        }
    }
}

impl Future for Perform<'_, '_> {
    type Output = Option<Reply>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Reply>> {
        match &self.stage {
            Stage::New(action) => {
                let io = self.io;
                let is_watched = self.watched.is_some();
                let overdue_at = self
                    .reroute
                    .map_or(Instant::FAR_FUTURE, Reroute::overdue_at);
                if overdue_at == Instant::ZERO {
                    cx.waker().wake_by_ref();
                }
                let (slot, responder) =
                    ReplySlot::new(io.label, io.began(), is_watched, overdue_at, cx);
                let target = match action {
                    Action::Send(rpc) | Action::Open(rpc) => (rpc.region(), rpc.to.store_id()),
                    _ => (None, None),
                };
                let target = (target.0.unwrap_or(0), target.1.unwrap_or(0));
                // A reply that comes before this returns has woken the task.
                let started = self
                    .io
                    .with_driver(|driver| driver.start(*action, responder));
                self.stage = Stage::Started(slot, started.unwrap_or_default(), target, None);
                Poll::Pending
            }
            Stage::Started(slot, _, (region, store), _) => {
                let polled = slot.poll(cx);
                let is_stalled = polled.is_pending() && (slot.is_connecting() || slot.is_overdue());
                if polled.is_pending()
                    && let Some(retries) = self.watched
                    && slot.is_slow()
                {
                    let known = |id: &u64| Some(*id).filter(|id| *id != 0);
                    let target = (known(region), known(store));
                    self.io
                        .report_slow_wait(retries, target, Duration::ZERO, None);
                    self.watched = None;
                }
                if is_stalled && let Some(error) = self.poll_search(cx) {
                    return Poll::Ready(Some(Reply::Response(Err(error))));
                }
                if let Poll::Ready(reply) = &polled {
                    if !matches!(reply, Some(Reply::Response(Err(error))) if !error.may_have_been_sent())
                    {
                        self.note_sent();
                    }
                    self.stage = Stage::Ended;
                }
                polled
            }
            Stage::Ended => Poll::Ready(None),
        }
    }
}

impl Drop for Perform<'_, '_> {
    fn drop(&mut self) {
        if self.sent.is_some() && self.withdraw() {
            return;
        }
        if let Stage::Started(_, ticket, ..) = self.stage {
            self.note_sent();
            self.io.with_driver(|driver| driver.cancel(ticket));
        }
    }
}
