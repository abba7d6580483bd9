//! The future of one action: starts it, waits for the reply, and cancels or withdraws it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use super::action::{Action, Reply};
use super::connect_wait::ConnectWait;
use super::contract::Ticket;
use super::io::Io;
use super::responder::ReplySlot;
use crate::backoff::Backoffer;
use crate::base::Why;

impl<'d> Io<'d> {
    /// Starts an action and waits for its reply.
    pub(crate) fn perform<'a>(&'a self, action: Action<'a>) -> Perform<'a, 'd> {
        Perform {
            io: self,
            stage: Stage::New(action),
            sent: None,
            watched: None,
            connect_wait: None,
            connect_timer: None,
        }
    }
}

/// Starts an action when it is first polled, and waits for the reply. `None`: the driver dropped
/// the responder, or the request [was withdrawn](ConnectWait::was_withdrawn).
pub(crate) struct Perform<'a, 'd> {
    io: &'a Io<'d>,
    stage: Stage<'a>,
    /// Set when the request ends or is dropped, if it may have left the process.
    sent: Option<&'a mut bool>,
    /// The retries of the call, while this wait is to be reported if it becomes slow.
    watched: Option<&'a Backoffer>,
    /// Limits the wait for a connection.
    connect_wait: Option<&'a mut ConnectWait>,
    /// Ends that wait. Only a request whose connection is not open has one.
    connect_timer: Option<Box<Perform<'a, 'd>>>,
}

enum Stage<'a> {
    New(Action<'a>),
    /// With the region and store that it waits for; 0 for none.
    Started(Arc<ReplySlot>, Ticket, (u64, u64)),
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

    /// Withdraws the request if it waits for a connection for longer than `wait` allows.
    pub(crate) fn withdrawn_after(mut self, wait: &'a mut ConnectWait) -> Self {
        self.connect_wait = Some(wait);
        self
    }

    /// Polls the timer of a request that waits for its connection. Returns whether it has withdrawn
    /// the request.
    #[cold]
    fn poll_connect_timer(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(wait) = self.connect_wait.take() else {
            return false;
        };
        if self.connect_timer.is_none() {
            let io = self.io;
            self.connect_timer = wait.limit().map(|limit| {
                let (until, why) = (io.now() + limit, Why::Response);
                Box::new(io.perform(Action::Sleep { until, why }))
            });
        }
        let Some(timer) = &mut self.connect_timer else {
            return false;
        };
        if Pin::new(timer).poll(cx).is_pending() {
            self.connect_wait = Some(wait);
            return false;
        }
        let is_withdrawn = self.withdraw();
        if is_withdrawn {
            wait.on_withdrawn();
        }
        is_withdrawn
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
        let Stage::Started(_, ticket, _) = self.stage else {
            return false;
        };
        let is_withdrawn = self.io.with_driver(|driver| driver.withdraw(ticket)) == Some(true);
        if is_withdrawn {
            self.stage = Stage::Ended;
        }
        is_withdrawn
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
                let (io, is_watched) = (self.io, self.watched.is_some());
                let (slot, responder) = ReplySlot::new(io.label, io.began(), is_watched, cx);
                let target = match action {
                    Action::Send(rpc) | Action::Open(rpc) => (rpc.region(), rpc.to.store_id()),
                    _ => (None, None),
                };
                let target = (target.0.unwrap_or(0), target.1.unwrap_or(0));
                // A reply that comes before this returns has woken the task.
                let started = self
                    .io
                    .with_driver(|driver| driver.start(*action, responder));
                self.stage = Stage::Started(slot, started.unwrap_or_default(), target);
                Poll::Pending
            }
            Stage::Started(slot, _, (region, store)) => {
                let polled = slot.poll(cx);
                let is_connecting = polled.is_pending() && slot.is_connecting();
                if polled.is_pending()
                    && let Some(retries) = self.watched
                    && slot.is_overdue()
                {
                    let known = |id: &u64| Some(*id).filter(|id| *id != 0);
                    let target = (known(region), known(store));
                    self.io
                        .report_slow_wait(retries, target, Duration::ZERO, None);
                    self.watched = None;
                }
                if is_connecting && self.poll_connect_timer(cx) {
                    return Poll::Ready(None);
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
        if let Stage::Started(_, ticket, _) = self.stage {
            self.note_sent();
            self.io.with_driver(|driver| driver.cancel(ticket));
        }
    }
}
