//! The future of one action: starts it, waits for the reply, and cancels or withdraws it.

use std::num::NonZeroU64;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::action::{Action, Reply};
use super::contract::{Driver, Ticket};
use super::io::Io;
use super::responder::ReplySlot;
use crate::backoff::Backoffer;
use crate::base::{Counted, Instant, TransportError};
use crate::plant;
use crate::wire::Command;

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
            stage: Stage::Started {
                slot: request.slot,
                ticket: request.ticket,
                region: None,
                store: None,
                command: None,
                search: None,
            },
            sent: None,
            watched: None,
            reroute: None,
        }
    }
}

/// Starts an action when it is first polled, and waits for the reply. The output is `None` if the
/// driver dropped the responder.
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

/// The time without a response after which a request is overdue. If the driver sweeps four times
/// per second, the sender is notified within a second of sending.
pub(crate) const OVERDUE_AFTER: Duration = Duration::from_millis(750);
/// The shortest wait after which a dropped request may have met a timeout of the application.
pub(crate) const DROPPED_LATE: Duration = Duration::from_millis(50);

/// The sender of a request that can go to another server.
pub(crate) trait Reroute: Sync {
    /// The time from which the request is overdue. [`Instant::ZERO`] starts the search at once,
    /// without a sweep.
    fn overdue_at(&self) -> Instant;

    /// Runs while the request waits for its connection or is overdue. When a better route is known,
    /// it returns the address at which the request waits. An unsent request is then withdrawn.
    fn search<'a>(
        &'a self,
        io: &'a Io<'_>,
        request: OpenRequest,
        command: Option<&Command>,
    ) -> BoxFuture<'a, Arc<str>>;

    /// Offers the sender a request that has a better route, and may have been sent. If this method
    /// returns `true`, the attempt ends as a timeout, and the sender must [resume](Io::resume) the
    /// request.
    fn keep_open(&self, _request: OpenRequest) -> bool {
        false
    }

    /// Takes the request's share of `stores.max_in_flight`. The request keeps it until the driver
    /// replies, or until the sender stops waiting for that reply.
    fn take_in_flight(&self) -> Option<Counted> {
        None
    }
}

/// A handle of a request that the driver has started.
#[derive(Clone)]
pub(crate) struct OpenRequest {
    slot: Arc<ReplySlot>,
    ticket: Ticket,
}

impl OpenRequest {
    /// Whether the request still waits for its connection.
    pub(crate) fn is_connecting(&self) -> bool {
        self.slot.is_connecting() && !self.slot.has_ended()
    }

    /// Lets another task than the sender withdraw the request.
    pub(crate) fn share(&self, io: &Io<'_>) -> Option<SharedRequest> {
        let driver = io.with_driver(Arc::downgrade)?;
        let request = self.clone();
        Some(SharedRequest { driver, request })
    }
}

/// See [`OpenRequest::share`].
pub(crate) struct SharedRequest {
    driver: Weak<dyn Driver>,
    request: OpenRequest,
}

impl SharedRequest {
    pub(crate) fn is_connecting(&self) -> bool {
        self.request.is_connecting()
    }

    /// Cancels the request if it is still queued, so that its sender gets no reply. Returns whether
    /// the request was not sent, and never will be.
    pub(crate) fn withdraw(&self) -> bool {
        let OpenRequest { slot, ticket } = &self.request;
        let driver = self.driver.upgrade();
        driver.is_some_and(|driver| driver.withdraw(*ticket)) || slot.has_failed_unsent()
    }
}

/// The sender of a request that has no other address.
pub(crate) enum NoReroute {}

impl Reroute for NoReroute {
    fn overdue_at(&self) -> Instant {
        match *self {}
    }

    fn search<'a>(
        &'a self,
        _: &'a Io<'_>,
        _: OpenRequest,
        _: Option<&Command>,
    ) -> BoxFuture<'a, Arc<str>> {
        match *self {}
    }
}

enum Stage<'a> {
    New(Action<'a>),
    Started {
        slot: Arc<ReplySlot>,
        ticket: Ticket,
        /// The region and the store that the report of a slow call names.
        region: Option<NonZeroU64>,
        store: Option<NonZeroU64>,
        command: Option<&'a Command>,
        /// The search for a better route, while it runs.
        search: Option<BoxFuture<'a, Arc<str>>>,
    },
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
        self.watched = (!is_reported).then_some(retries);
        self
    }

    /// Lets a request leave a server that does not respond. If the request leaves, the reply is a
    /// [`Reply::Response`] with an error, even for a timestamp request.
    pub(crate) fn rerouted_by(mut self, sender: Option<&'a dyn Reroute>) -> Self {
        plant!(WaitAtSilentAddress => self);
        self.reroute = sender;
        self
    }

    /// Passes the action to the driver.
    fn start(&mut self, action: Action<'a>, cx: &Context<'_>) {
        let io = self.io;
        let overdue_at = self
            .reroute
            .map_or(Instant::FAR_FUTURE, Reroute::overdue_at);
        if overdue_at == Instant::ZERO {
            // The next poll begins the search, and no sweep would cause that poll.
            cx.waker().wake_by_ref();
        }
        let is_watched = self.watched.is_some();
        let in_flight = self.reroute.and_then(Reroute::take_in_flight);
        let (slot, responder) =
            ReplySlot::new(io.label, io.began(), is_watched, overdue_at, in_flight, cx);
        let rpc = match action {
            Action::Send(rpc) | Action::Open(rpc) => Some(rpc),
            _ => None,
        };

        // The slot already holds the waker, so a reply that arrives during `start` wakes the task.
        let ticket = io.with_driver(|driver| driver.start(action, responder));
        self.stage = Stage::Started {
            slot,
            ticket: ticket.unwrap_or_default(),
            region: rpc.and_then(|rpc| NonZeroU64::new(rpc.region()?)),
            store: rpc.and_then(|rpc| NonZeroU64::new(rpc.to.store_id()?)),
            command: rpc.map(|rpc| rpc.command),
            search: None,
        };
    }

    /// Searches for a better route. If the search finds one, and the request is withdrawn or kept
    /// open by the sender, the attempt ends with the returned error.
    #[cold]
    fn poll_search(&mut self, cx: &mut Context<'_>) -> Option<TransportError> {
        let sender = self.reroute?;
        let Stage::Started {
            slot,
            ticket,
            command,
            search,
            ..
        } = &mut self.stage
        else {
            return None;
        };
        let request = OpenRequest {
            slot: slot.clone(),
            ticket: *ticket,
        };
        let running =
            search.get_or_insert_with(|| sender.search(self.io, request.clone(), *command));
        let Poll::Ready(address) = running.as_mut().poll(cx) else {
            return None;
        };
        *search = None;
        self.reroute = None;
        let is_withdrawn = self.withdraw();
        if is_withdrawn {
            let message = "no connection yet, and another address is known by now".into();
            return Some(TransportError::Connect { address, message });
        }
        let is_kept_open = sender.keep_open(request);
        if !is_kept_open {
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
        matches!(self.stage, Stage::Started { .. })
    }

    /// Cancels the request if it is still queued. Returns whether the request was cancelled.
    pub(crate) fn withdraw(&mut self) -> bool {
        let Stage::Started { slot, ticket, .. } = &self.stage else {
            return false;
        };
        let is_withdrawn = self.io.with_driver(|driver| driver.withdraw(*ticket)) == Some(true);
        if is_withdrawn {
            slot.end_in_flight();
            self.stage = Stage::Ended;
        }
        is_withdrawn
    }

    /// As [`detach`](Self::detach), for a request that another task will [resume](Io::resume).
    pub(crate) fn hand_over(&mut self) -> Option<OpenRequest> {
        let Stage::Started { ticket, .. } = self.stage else {
            return None;
        };
        let slot = self.detach()?;
        Some(OpenRequest { slot, ticket })
    }

    /// Stops waiting without cancelling the action. If the action is in flight, marks the request
    /// as sent and returns the slot in which the reply will arrive.
    pub(crate) fn detach(&mut self) -> Option<Arc<ReplySlot>> {
        match std::mem::replace(&mut self.stage, Stage::Ended) {
            Stage::Started { slot, .. } => {
                self.note_sent();
                slot.end_in_flight();
                Some(slot)
            }
            Stage::New(_) | Stage::Ended => None,
        }
    }
}

impl Future for Perform<'_, '_> {
    type Output = Option<Reply>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Reply>> {
        if let Stage::New(action) = self.stage {
            self.start(action, cx);
            return Poll::Pending;
        }
        let Stage::Started {
            slot,
            region,
            store,
            ..
        } = &self.stage
        else {
            return Poll::Ready(None);
        };

        let polled = slot.poll(cx);
        if let Poll::Ready(reply) = &polled {
            if may_have_been_sent(reply.as_ref()) {
                self.note_sent();
            }
            self.stage = Stage::Ended;
            return polled;
        }

        let is_stalled = slot.is_connecting() || slot.is_overdue();
        if let Some(retries) = self.watched
            && slot.is_slow()
        {
            let target = (region.map(u64::from), store.map(u64::from));
            self.io
                .report_slow_wait(retries, target, Duration::ZERO, None);
            self.watched = None;
        }
        if is_stalled && let Some(error) = self.poll_search(cx) {
            return Poll::Ready(Some(Reply::Response(Err(error))));
        }
        polled
    }
}

fn may_have_been_sent(reply: Option<&Reply>) -> bool {
    match reply {
        Some(Reply::Response(Err(error))) => error.may_have_been_sent(),
        _ => true,
    }
}

impl Drop for Perform<'_, '_> {
    fn drop(&mut self) {
        // A request that can still be withdrawn must not be marked as sent.
        if self.sent.is_some() {
            self.withdraw();
        }
        // A withdrawn request is no longer in this stage.
        if let Stage::Started { ticket, slot, .. } = &self.stage {
            let ticket = *ticket;
            slot.end_in_flight();
            self.note_sent();
            self.io.with_driver(|driver| driver.cancel(ticket));
        }
    }
}
