//! The actions of a stepper, from their start until their reply, deadline or cancellation.
//!
//! ```text
//! Unpolled ── poll_action ──► Polled ── handle_connecting ──► Connecting
//!                               │                                 │
//!                               └────► Sent ◄── handle_connected ─┘
//! ```
//!
//! `handle_connected` also leads from `Polled` to `Sent`. An action can end in each state, and can
//! be withdrawn only while it is `Unpolled` or `Connecting`.
//!
//! The table has no lock, and wakes no task: its methods return the responders that have to be
//! completed.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::event::StepperEvent;
use super::queued_action::{ExpectedReply, QueuedAction, deadline_of, variant_of};
use crate::base::{Error, Instant, Result, TransportError};
use crate::driver::action::{Action, Reply};
use crate::driver::contract::Ticket;
use crate::driver::responder::{Responder, SlowCallWatch};

/// The most cancelled actions that are remembered in order to check their replies. Removing them at
/// their deadlines would not bound their number, because a watch has no deadline.
pub(super) const CANCELLED_MAX: usize = 128;

#[derive(Default)]
pub(super) struct ActionTable {
    /// The numbers of the tickets so far.
    numbers: Range<u64>,
    /// The actions that a task waits for.
    pending: BTreeMap<TicketKey, PendingAction>,
    /// The pending actions that the user has not polled yet, by number.
    queued: BTreeMap<u64, (TicketKey, QueuedAction)>,
    /// The newest actions that were cancelled after the user had polled them, by number. The user
    /// may not know that yet, so a reply is no mistake.
    cancelled: BTreeMap<u64, ExpectedReply>,
    /// The highest number that was evicted from `cancelled`.
    evicted_max: u64,
    /// `None` for a user who does not poll events.
    events: Option<VecDeque<StepperEvent>>,
}

/// The two numbers of a ticket. Tickets sort by deadline, and a reply that is only late can be
/// distinguished from a wrong one without a record of the actions that have timed out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TicketKey {
    deadline: Instant,
    number: u64,
}

struct PendingAction {
    expected: ExpectedReply,
    responder: Responder,
    state: ActionState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ActionState {
    /// The action is queued, or is a sleep, which the user never sees.
    Unpolled,
    /// The request may have left the process, unless the user reports that it is connecting.
    Polled,
    /// The user holds the request back until its connection is open.
    Connecting,
    /// The user has been allowed to send the request, so it can never count as unsent again.
    Sent,
}

impl ActionTable {
    pub(super) fn new(first_number: u64) -> Self {
        ActionTable {
            numbers: first_number..first_number,
            ..ActionTable::default()
        }
    }

    pub(super) fn new_key(&mut self, deadline: Instant) -> TicketKey {
        let number = self.numbers.end;
        self.numbers.end += 1;
        TicketKey { deadline, number }
    }

    pub(super) fn insert(&mut self, action: Action<'_>, responder: Responder) -> TicketKey {
        let expected = ExpectedReply::of(action);
        let key = self.new_key(deadline_of(action));
        let pending = PendingAction {
            expected,
            responder,
            state: ActionState::Unpolled,
        };
        self.pending.insert(key, pending);
        if let Some(queued) = QueuedAction::of(action) {
            self.queued.insert(key.number, (key, queued));
        }
        key
    }

    /// Takes the oldest action that the user has not polled yet.
    pub(super) fn next_action(&mut self) -> Option<(Ticket, QueuedAction)> {
        let (_, (key, action)) = self.queued.pop_first()?;
        self.pending.get_mut(&key)?.state = ActionState::Polled;
        Some((key.ticket(), action))
    }

    /// Keeps events from now on, until they are polled.
    pub(super) fn record_events(&mut self) {
        self.events.get_or_insert_default();
    }

    pub(super) fn next_event(&mut self) -> Option<StepperEvent> {
        self.events.as_mut()?.pop_front()
    }

    pub(super) fn report(&mut self, event: StepperEvent) {
        if let Some(events) = &mut self.events {
            events.push_back(event);
        }
    }

    /// Whether there is an action or an event to poll.
    pub(super) fn has_output(&self) -> bool {
        let has_events = self.events.as_ref().is_some_and(|it| !it.is_empty());
        has_events || !self.queued.is_empty()
    }

    pub(super) fn first_deadline(&self) -> Instant {
        let first = self.pending.keys().next();
        first.map_or(Instant::FAR_FUTURE, |key| key.deadline)
    }

    pub(super) fn watches(&self) -> Vec<SlowCallWatch> {
        let pending = self.pending.values();
        pending.filter_map(|it| it.responder.watch()).collect()
    }

    /// Sets whether a polled action waits for its connection. Returns `None` if it has ended, or
    /// can't wait any more.
    pub(super) fn set_connecting(
        &mut self,
        key: TicketKey,
        is_connecting: bool,
    ) -> Option<&Responder> {
        let action = self.pending.get_mut(&key)?;
        let has_been_sent = action.state == ActionState::Sent;
        if action.state == ActionState::Unpolled || (has_been_sent && is_connecting) {
            return None;
        }
        action.state = if is_connecting {
            ActionState::Connecting
        } else {
            ActionState::Sent
        };
        Some(&action.responder)
    }

    /// Checks that the user may end an action with this reply, and removes it. Returns `None` if no
    /// task waits for it any more.
    pub(super) fn complete(
        &mut self,
        key: TicketKey,
        reply: Option<&Reply>,
        now: Instant,
    ) -> Result<Option<Responder>> {
        if let Some(action) = self.pending.get(&key)
            && action.state != ActionState::Unpolled
        {
            check_kind(&action.expected, reply)?;
            return Ok(self.pending.remove(&key).map(|action| action.responder));
        }

        let may_be_late = key.deadline <= now || key.number <= self.evicted_max;
        if may_be_late && self.numbers.contains(&key.number) {
            return Ok(None);
        }
        let Some(expected) = self.cancelled.get(&key.number) else {
            return Err(Error::invalid_argument(
                "no action with this ticket waits for a reply: it has one already, or the \
                 ticket is not from `poll_action` of this stepper",
            ));
        };
        check_kind(expected, reply)?;
        self.cancelled.remove(&key.number);
        Ok(None)
    }

    /// Cancels an action. Returns `None` if it has ended.
    pub(super) fn cancel(&mut self, key: TicketKey) -> Option<Responder> {
        let action = self.end(key)?;
        if action.state != ActionState::Unpolled {
            self.cancelled.insert(key.number, action.expected);
        }
        if self.cancelled.len() > CANCELLED_MAX {
            self.evict_oldest_cancelled();
        }
        Some(action.responder)
    }

    fn evict_oldest_cancelled(&mut self) {
        if let Some((number, _)) = self.cancelled.pop_first() {
            self.evicted_max = self.evicted_max.max(number);
        }
    }

    /// Cancels a request if it has not been sent.
    pub(super) fn withdraw(&mut self, key: TicketKey) -> Option<Responder> {
        let is_connecting = self.pending.get(&key)?.state == ActionState::Connecting;
        if !is_connecting && !self.queued.contains_key(&key.number) {
            return None;
        }
        self.cancel(key)
    }

    /// Ends the actions with deadlines up to `cutoff`, and returns their replies. `error` gets the
    /// address of an action's server, and whether the user may have sent the request.
    pub(super) fn expire(
        &mut self,
        cutoff: Instant,
        error: fn(Arc<str>, bool) -> TransportError,
    ) -> Vec<(Responder, Reply)> {
        let mut replies = Vec::new();
        while let Some(&key) = self.pending.keys().next()
            && key.deadline <= cutoff
        {
            let Some(action) = self.end(key) else { break };
            let is_sent = matches!(action.state, ActionState::Polled | ActionState::Sent);
            let reply = action
                .expected
                .error_reply(|address| error(address, is_sent));
            replies.push((action.responder, reply));
        }
        replies
    }

    /// Removes an action that ends without the user's reply.
    fn end(&mut self, key: TicketKey) -> Option<PendingAction> {
        let action = self.pending.remove(&key)?;
        if action.state == ActionState::Unpolled {
            self.queued.remove(&key.number);
        } else {
            self.report(StepperEvent::Ended(key.ticket()));
        }
        Some(action)
    }
}

fn check_kind(expected: &ExpectedReply, reply: Option<&Reply>) -> Result<()> {
    let expected = expected.variant();
    match reply.map(variant_of) {
        Some(passed) if passed != expected => Err(Error::invalid_argument(format!(
            "the action needs `Reply::{expected}`, not `Reply::{passed}`"
        ))),
        _ => Ok(()),
    }
}

impl TicketKey {
    pub(super) fn of(Ticket(deadline, number): Ticket) -> Self {
        let deadline = Instant::from_nanos(deadline);
        TicketKey { deadline, number }
    }

    pub(super) fn ticket(self) -> Ticket {
        Ticket(self.deadline.as_nanos(), self.number)
    }
}
