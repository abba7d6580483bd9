//! The [`Driver`] of a stepper: it queues actions for the user, and ends each with the user's reply
//! or at its deadline.
//!
//! A ticket is the deadline of its action and a number. So tickets sort by deadline, and a reply
//! that is only late can be told from a wrong one without a record of the actions that have ended.
//!
//! Responders and tasks are completed and dropped without the lock, since that runs foreign code.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::{iter, mem};

use super::queued_action::{ExpectedReply, QueuedAction, variant_of};
use crate::base::{Error, Instant, Mutex, Result, TransportError};
use crate::driver::action::{Action, Reply};
use crate::driver::contract::{Driver, Task, Ticket};
use crate::driver::responder::Responder;

/// The difference between the seeds of two clients. It is large, so that steppers with consecutive
/// seeds do not give their clients the same ones.
const SEED_STEP: u64 = 0x9E37_79B9_7F4A_7C15;

pub(super) struct ActionQueue(Mutex<Actions>);

#[derive(Default)]
struct Actions {
    now: Instant,
    next_seed: u64,
    /// The numbers of the tickets so far.
    numbers: Range<u64>,
    is_closed: bool,
    /// The actions that a task waits for.
    waiting: BTreeMap<TicketKey, (ExpectedReply, Responder)>,
    /// Those of them that the user has not polled yet, with their deadlines, by number.
    unpolled: BTreeMap<u64, (Instant, QueuedAction)>,
    /// The actions that were cancelled after the user had polled them, until their reply or their
    /// deadline. The user does not know that, so a reply is no mistake.
    cancelled: BTreeMap<TicketKey, ExpectedReply>,
    spawned: Vec<Task>,
}

/// The deadline and the number of a ticket.
type TicketKey = (Instant, u64);

fn key_of(Ticket(deadline, number): Ticket) -> TicketKey {
    (Instant::from_nanos(deadline), number)
}

fn ticket_of((deadline, number): TicketKey) -> Ticket {
    Ticket(deadline.as_nanos(), number)
}

impl ActionQueue {
    pub(super) fn new(seed: u64) -> Self {
        // Steppers with different seeds then refuse each other's tickets.
        let first_number = seed.wrapping_mul(SEED_STEP) / 2 + 1;
        ActionQueue(Mutex::new(Actions {
            next_seed: seed,
            numbers: first_number..first_number,
            ..Actions::default()
        }))
    }

    /// Returns a ticket that no action has, and that never counts as late.
    pub(super) fn ticket_of_call(&self) -> Ticket {
        ticket_of(self.0.lock().new_key(Instant::FAR_FUTURE))
    }

    pub(super) fn take_spawned(&self) -> Vec<Task> {
        mem::take(&mut self.0.lock().spawned)
    }

    /// Takes the oldest action that the user has not polled yet.
    pub(super) fn next_action(&self) -> Option<(Ticket, QueuedAction)> {
        let (number, (deadline, action)) = self.0.lock().unpolled.pop_first()?;
        Some((ticket_of((deadline, number)), action))
    }

    /// The earliest deadline, or the present if the user has something to do.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        let actions = self.0.lock();
        if !actions.unpolled.is_empty() || !actions.spawned.is_empty() {
            return Some(actions.now);
        }
        let (&(deadline, _), _) = actions.waiting.first_key_value()?;
        (deadline != Instant::FAR_FUTURE).then(|| deadline.max(actions.now))
    }

    /// Ends an action with the user's reply, or without one.
    pub(super) fn complete(&self, ticket: Ticket, reply: Option<Reply>) -> Result<()> {
        let responder = self.0.lock().take_responder(ticket, reply.as_ref())?;
        if let Some((responder, reply)) = responder.zip(reply) {
            responder.complete(reply);
        }
        Ok(())
    }

    pub(super) fn set_now(&self, now: Instant) {
        self.0.lock().now = now;
    }

    /// Ends the actions whose deadline is now or has passed. Returns whether there were any.
    pub(super) fn fire_timers(&self) -> bool {
        self.end_until(self.now(), |address, sent| TransportError::Deadline {
            address,
            sent,
        })
    }

    /// Ends all actions, and refuses later actions and tasks.
    pub(super) fn close(&self) {
        self.0.lock().is_closed = true;
        self.end_until(Instant::FAR_FUTURE, |_, sent| TransportError::Closed {
            sent,
        });
        drop(self.take_spawned());
    }

    /// Ends the actions with deadlines up to `last`. `error` gets the address of an action's
    /// server, and whether the user may have sent the request. Returns whether a task waited for
    /// any.
    fn end_until(&self, last: Instant, error: fn(Arc<str>, bool) -> TransportError) -> bool {
        let mut ended = Vec::new();
        let mut guard = self.0.lock();
        let actions = &mut *guard;
        for ((_, number), (expected, responder)) in take_until(&mut actions.waiting, last) {
            let is_sent = actions.unpolled.remove(&number).is_none();
            let reply = expected.error_reply(|address| error(address, is_sent));
            ended.push((responder, reply));
        }
        take_until(&mut actions.cancelled, last);
        drop(guard);
        let has_ended_any = !ended.is_empty();
        for (responder, reply) in ended {
            responder.complete(reply);
        }
        has_ended_any
    }
}

/// Takes the entries with deadlines up to `last`.
fn take_until<V>(map: &mut BTreeMap<TicketKey, V>, last: Instant) -> Vec<(TicketKey, V)> {
    let take_first = || {
        let first = map.first_entry().filter(|entry| entry.key().0 <= last)?;
        Some(first.remove_entry())
    };
    iter::from_fn(take_first).collect()
}

impl Actions {
    fn new_key(&mut self, deadline: Instant) -> TicketKey {
        self.numbers.end += 1;
        (deadline, self.numbers.end - 1)
    }

    /// Checks that the user may end an action like this, and removes it. Returns `None` if no task
    /// waits for it any more.
    fn take_responder(
        &mut self,
        ticket: Ticket,
        reply: Option<&Reply>,
    ) -> Result<Option<Responder>> {
        let key @ (deadline, number) = key_of(ticket);
        let waiting = self.waiting.get(&key).map(|(expected, _)| expected);
        let expected = waiting.or(self.cancelled.get(&key));
        let is_polled = |expected: &&ExpectedReply| {
            !matches!(expected, ExpectedReply::Woke) && !self.unpolled.contains_key(&number)
        };
        let Some(expected) = expected.filter(is_polled) else {
            let is_late = deadline <= self.now && self.numbers.contains(&number);
            return is_late.then_some(None).ok_or_else(|| {
                Error::invalid_argument(
                    "no action with this ticket waits for a reply: it has one already, or the \
                     ticket is not from `poll_action` of this stepper",
                )
            });
        };
        if let Some(passed) = reply.map(variant_of).filter(|it| *it != expected.variant()) {
            return Err(Error::invalid_argument(format!(
                "the action needs `Reply::{}`, not `Reply::{passed}`",
                expected.variant()
            )));
        }
        self.cancelled.remove(&key);
        Ok(self.waiting.remove(&key).map(|(_, responder)| responder))
    }
}

impl Driver for ActionQueue {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        let (expected, deadline) = ExpectedReply::of(action);
        let mut actions = self.0.lock();
        if actions.is_closed {
            drop(actions);
            reply.complete(expected.error_reply(|_| TransportError::Closed { sent: false }));
            return Ticket::default();
        }
        let key @ (_, number) = actions.new_key(deadline);
        actions.waiting.insert(key, (expected, reply));
        if let Some(queued) = QueuedAction::of(action) {
            actions.unpolled.insert(number, (deadline, queued));
        }
        ticket_of(key)
    }

    fn cancel(&self, ticket: Ticket) {
        let key @ (_, number) = key_of(ticket);
        let mut actions = self.0.lock();
        let Some((expected, responder)) = actions.waiting.remove(&key) else {
            return;
        };
        let is_polled = actions.unpolled.remove(&number).is_none();
        if is_polled && !matches!(expected, ExpectedReply::Woke) {
            actions.cancelled.insert(key, expected);
        }
        drop(actions);
        drop(responder);
    }

    fn withdraw(&self, ticket: Ticket) -> bool {
        let key @ (_, number) = key_of(ticket);
        let mut actions = self.0.lock();
        let unpolled = actions.unpolled.remove(&number);
        let withdrawn = unpolled.and_then(|_| actions.waiting.remove(&key));
        drop(actions);
        withdrawn.is_some()
    }

    fn spawn(&self, task: Task) {
        let mut actions = self.0.lock();
        if actions.is_closed {
            drop(actions);
            return drop(task);
        }
        actions.spawned.push(task);
    }

    fn now(&self) -> Instant {
        self.0.lock().now
    }

    fn seed(&self) -> u64 {
        let mut actions = self.0.lock();
        let seed = actions.next_seed;
        actions.next_seed = seed.wrapping_add(SEED_STEP);
        seed
    }
}
