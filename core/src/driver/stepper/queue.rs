//! The [`Driver`] of a stepper: it gives the [table of actions](ActionTable) a lock and a clock,
//! and wakes the loop when there is something to poll.
//!
//! Responders and tasks are completed and dropped without the lock, since that runs foreign code.

use std::mem;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::event::StepperEvent;
use super::loop_waker::LoopWaker;
use super::queued_action::{ExpectedReply, QueuedAction};
use super::table::{ActionTable, TicketKey};
use crate::base::{Instant, Mutex, Result, TransportError};
use crate::driver::action::{Action, Endpoint, Reply};
use crate::driver::contract::{Driver, Task, Ticket};
use crate::driver::responder::Responder;

/// The difference between the seeds of two clients. It is large, so that steppers with consecutive
/// seeds do not give their clients the same ones.
const SEED_STEP: u64 = 0x9E37_79B9_7F4A_7C15;

/// The interval of the [sweeps](crate::driver::SlowCallWatch) for requests that hang.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

/// The user's clock, which also advances while the loop waits.
pub(super) type UserClock = Box<dyn Fn() -> Instant + Send + Sync>;

pub(super) struct ActionQueue {
    clock: Option<UserClock>,
    pub(super) loop_waker: Arc<LoopWaker>,
    state: Mutex<StepperState>,
}

#[derive(Default)]
struct StepperState {
    actions: ActionTable,
    spawned: Vec<Task>,
    /// The time up to which timers fire.
    stepped_to: Instant,
    /// The time of the next sweep, while an action needs one.
    sweep_at: Option<Instant>,
    next_seed: u64,
    spaces_timestamps: bool,
    is_closed: bool,
}

impl ActionQueue {
    pub(super) fn new(seed: u64, clock: Option<UserClock>, waker: Waker) -> Self {
        // Ticket numbers start at a value that depends on the seed, so that steppers with different
        // seeds refuse each other's tickets. Halving it leaves room to count up.
        let first_number = seed.wrapping_mul(SEED_STEP) / 2 + 1;
        ActionQueue {
            clock,
            loop_waker: Arc::new(LoopWaker::new(waker)),
            state: Mutex::new(StepperState {
                actions: ActionTable::new(first_number),
                next_seed: seed,
                ..StepperState::default()
            }),
        }
    }

    /// Returns a ticket that no action has.
    pub(super) fn ticket_of_call(&self) -> Ticket {
        let mut state = self.state.lock();
        state.actions.new_key(Instant::FAR_FUTURE).ticket()
    }

    pub(super) fn take_spawned(&self) -> Vec<Task> {
        mem::take(&mut self.state.lock().spawned)
    }

    pub(super) fn next_action(&self) -> Option<(Ticket, QueuedAction)> {
        self.state.lock().actions.next_action()
    }

    pub(super) fn record_events(&self) {
        self.state.lock().actions.record_events();
    }

    pub(super) fn next_event(&self) -> Option<StepperEvent> {
        self.state.lock().actions.next_event()
    }

    /// The earliest timer, or the present if the user has something to do.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        let state = self.state.lock();
        if state.actions.has_output() || !state.spawned.is_empty() {
            return Some(state.stepped_to);
        }
        let sweep_at = state.sweep_at.unwrap_or(Instant::FAR_FUTURE);
        let first = state.actions.first_deadline().min(sweep_at);
        (first != Instant::FAR_FUTURE).then(|| first.max(state.stepped_to))
    }

    /// Ends an action with the user's reply, or without one.
    pub(super) fn complete(&self, ticket: Ticket, reply: Option<Reply>) -> Result<()> {
        let key = TicketKey::of(ticket);
        let now = self.stepped_to();
        let responder = self
            .state
            .lock()
            .actions
            .complete(key, reply.as_ref(), now)?;
        if let Some((responder, reply)) = responder.zip(reply) {
            responder.complete(reply);
        }
        Ok(())
    }

    /// Sets whether an action waits for its connection. Returns `false` if it has ended.
    pub(super) fn set_connecting(&self, ticket: Ticket, is_connecting: bool) -> bool {
        let key = TicketKey::of(ticket);
        let mut state = self.state.lock();
        let Some(responder) = state.actions.set_connecting(key, is_connecting) else {
            return false;
        };
        let waker = responder.set_connecting(is_connecting);
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        true
    }

    pub(super) fn set_spaces_timestamps(&self, is_spaced: bool) {
        self.state.lock().spaces_timestamps = is_spaced;
    }

    pub(super) fn stepped_to(&self) -> Instant {
        self.state.lock().stepped_to
    }

    pub(super) fn step_to(&self, now: Instant) {
        self.state.lock().stepped_to = now;
    }

    /// Ends the actions whose deadline is now or has passed, and sweeps the others if that is due.
    /// Returns whether a task may have been woken.
    pub(super) fn fire_timers(&self) -> bool {
        let now = self.stepped_to();
        let has_expired = self.expire(now, |address, sent| TransportError::Deadline {
            address,
            sent,
        });
        let has_swept = self.sweep(now);
        has_expired || has_swept
    }

    /// Ends all actions, and refuses later actions and tasks.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.expire(Instant::FAR_FUTURE, |_, sent| TransportError::Closed {
            sent,
        });
        drop(self.take_spawned());
    }

    /// Fails the actions with deadlines up to `cutoff`. Returns whether there were any.
    fn expire(&self, cutoff: Instant, error: fn(Arc<str>, bool) -> TransportError) -> bool {
        let replies = self.state.lock().actions.expire(cutoff, error);
        let has_expired = !replies.is_empty();
        for (responder, reply) in replies {
            responder.complete(reply);
        }
        has_expired
    }

    /// Wakes the calls that have become slow. Returns whether a sweep was due.
    fn sweep(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        if state.sweep_at.is_none_or(|at| now < at) {
            return false;
        }
        let watches = state.actions.watches();
        state.sweep_at = (!watches.is_empty()).then(|| now + SWEEP_INTERVAL);
        drop(state);
        for watch in watches {
            watch.check(now);
        }
        true
    }
}

impl Driver for ActionQueue {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        let mut state = self.state.lock();
        if state.is_closed {
            drop(state);
            let expected = ExpectedReply::of(action);
            reply.complete(expected.error_reply(|_| TransportError::Closed { sent: false }));
            return Ticket::default();
        }
        // A stepper without a clock gets no sweeps: programs that script the time rely on the exact
        // timers and actions.
        if self.clock.is_some() && state.sweep_at.is_none() && reply.watch().is_some() {
            state.sweep_at = Some(state.stepped_to + SWEEP_INTERVAL);
        }
        let key = state.actions.insert(action, reply);
        drop(state);
        self.loop_waker.wake();
        key.ticket()
    }

    fn cancel(&self, ticket: Ticket) {
        let cancelled = self.state.lock().actions.cancel(TicketKey::of(ticket));
        if cancelled.is_some() {
            self.loop_waker.wake();
        }
    }

    fn withdraw(&self, ticket: Ticket) -> bool {
        let withdrawn = self.state.lock().actions.withdraw(TicketKey::of(ticket));
        if withdrawn.is_some() {
            self.loop_waker.wake();
        }
        withdrawn.is_some()
    }

    fn spawn(&self, task: Task) {
        let mut state = self.state.lock();
        if state.is_closed {
            drop(state);
            drop(task);
            return;
        }
        state.spawned.push(task);
        drop(state);
        self.loop_waker.wake();
    }

    fn now(&self) -> Instant {
        let stepped_to = self.stepped_to();
        match &self.clock {
            Some(clock) => clock().max(stepped_to),
            None => stepped_to,
        }
    }

    fn seed(&self) -> u64 {
        let mut state = self.state.lock();
        let seed = state.next_seed;
        state.next_seed = seed.wrapping_add(SEED_STEP);
        seed
    }

    fn spaces_timestamps(&self) -> bool {
        self.state.lock().spaces_timestamps
    }

    fn reconnect(&self, server: &Endpoint) {
        let event = StepperEvent::Reconnect(server.address().clone());
        self.state.lock().actions.report(event);
        self.loop_waker.wake();
    }
}
