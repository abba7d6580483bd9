//! Carries out the steps of the state machine in `txn::contention`, and passes it their results.
//!
//! | file | holds |
//! |---|---|
//! | `ending` | the steps after the closure, up to the result or the decision to retry |
//! | `beginning` | the steps before the closure: the backoff, the wait for a turn, and the locks |
//! | `call_turns` | the call's positions in the queues of its client |
//! | `conflicts` | the reports of its retries |

mod beginning;
mod call_turns;
mod conflicts;
mod ending;

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use self::call_turns::CallTurns;
use self::conflicts::Conflicts;
use crate::api::transaction::{Reservation, Transaction, TransactionOptions};
use crate::api::transaction_client::TransactionClient;
use crate::base::{Committed, Error, Instant, KeyRange, Result, Timestamp, Why};
use crate::call::CallOptions;
use crate::driver::Io;
use crate::task::{PollCheck, until};
use crate::txn::contention::tuning::TURN_KEYS_MAX;
use crate::txn::contention::{
    AttemptEvent, AttemptMachine, AttemptStep, CallKind, Retry, Schedule,
};

/// One call across its attempts.
pub(super) struct TxnAttempts<'a> {
    client: &'a TransactionClient,
    io: &'a Io<'a>,
    options: &'a TransactionOptions,
    /// Set for a key group.
    members: Option<&'a dyn AttemptMembers>,
    machine: AttemptMachine,
    conflicts: Conflicts,
    /// A timestamp from before the call's wait for a turn. It has not been used for a lock or a
    /// write.
    arrival_ts: Option<Timestamp>,
    /// The timestamp of a lock request that has left TiKV's queue without any lock. The next request
    /// gets its position back with it.
    queued_ts: Option<Timestamp>,
    /// The scanned ranges in which the last serializable attempt has written.
    ranges: Vec<KeyRange>,
    /// The options of the last attempt, with those that the closure has set.
    call_options: Option<Arc<CallOptions>>,
    /// The locks of the current attempt. This field is declared before `turns`, and so is dropped
    /// first: the removal of the locks begins before the next call gets the turn.
    reservation: Option<Box<Reservation>>,
    turns: CallTurns<'a>,
}

/// The end of one attempt.
pub(super) enum AttemptEnd {
    /// The call returns the result of its closure.
    Finished(Committed),
    /// The call [makes another attempt](TxnAttempts::begin_next).
    Lost(Box<Retry>),
}

/// The calls of a group that share the attempts. They can change between two attempts.
pub(super) trait AttemptMembers: Sync {
    /// Begins the transaction of the first attempt.
    fn begin_first<'a>(
        &'a self,
        options: &'a TransactionOptions,
    ) -> BoxFuture<'a, Result<Transaction>>;

    /// Notes the loss of an attempt, which is certainly not committed, or of a request for locks.
    fn on_lost(&self, cause: Option<&Error>);

    /// Admits further calls before a later attempt requests its timestamp.
    fn admit(&self, now: Instant);

    /// Removes the calls that have come too close to their deadlines for a later attempt.
    fn remove_too_late(&self, now: Instant);

    /// The kind of the remaining calls: blind unless one of them is an update.
    fn call_kind(&self) -> CallKind;

    /// The times of the remaining calls, if there are any.
    fn schedule(&self) -> Option<Schedule>;
}

impl<'a> TxnAttempts<'a> {
    /// Creates the attempts of the call of `io`, which ends at the deadline of `client`.
    pub(super) fn new(
        client: &'a TransactionClient,
        io: &'a Io<'a>,
        options: &'a TransactionOptions,
        kind: CallKind,
        members: Option<&'a dyn AttemptMembers>,
    ) -> Self {
        let began = io.began();
        let schedule = Schedule::new(began, client.handle.call_options.deadline(began));
        TxnAttempts {
            client,
            io,
            options,
            members,
            machine: AttemptMachine::new(kind, schedule, io.now()),
            conflicts: Conflicts::default(),
            arrival_ts: None,
            queued_ts: None,
            ranges: Vec::new(),
            call_options: None,
            reservation: None,
            turns: CallTurns::new(&client.shared.key_turns, io),
        }
    }

    /// The check of the call's polls, from the time at which it first joins a queue.
    pub(super) fn existing_poll_check(&self) -> Option<&PollCheck> {
        self.turns.existing_poll_check()
    }

    /// Completes the error that ends the call. A timeout without a cause gets the first of these
    /// that exists: the cause of the last call that has failed in the same queue, the error of an
    /// unreachable store that has one of the call's keys, or the call's last conflict.
    pub(super) fn explain(&self, error: Error) -> Error {
        let mut error = self.client.handle.call_options.explain_end(error);
        match &mut error {
            Error::DeadlineExceeded(exceeded) => {
                let shared = self.turns.share_cause(exceeded.last.take());
                exceeded.last = shared.or_else(|| self.store_outage_cause());
            }
            Error::Undetermined(commit) => {
                let cause = match &commit.cause {
                    Error::DeadlineExceeded(exceeded) => exceeded.last.clone(),
                    cause => Some(cause.clone()),
                };
                // This error has its cause already. The calls that wait behind it need one, too.
                self.turns.share_cause(cause);
            }
            _ => {}
        }
        self.conflicts.add_to_timeout(error)
    }

    /// Whether a task may have ended the attempt at the deadline, while the call was not polled.
    fn has_expired(&self) -> bool {
        self.client.handle.call_options.has_transact_expired()
    }

    /// The error of an unreachable store that has one of its keys.
    fn store_outage_cause(&self) -> Option<Error> {
        let regions = &self.client.shared.cluster.regions;
        let mut keys = self.machine.keys().all.iter().take(TURN_KEYS_MAX);
        keys.find_map(|key| regions.cached(key)?.leader_outage_cause())
    }

    /// Passes an event to the machine, and returns the next step.
    #[inline]
    fn on(&mut self, event: AttemptEvent, now: Instant) -> Result<AttemptStep> {
        let step = self.machine.on(event, now);
        step.map_err(|refused| unexpected(&refused))
    }

    /// Leaves the keys to others, and fails at the deadline. A caller that repeats failed calls
    /// would add to the overload if this failed sooner.
    async fn time_out(&mut self) -> Error {
        let cause = self.turns.share_cause(None);
        self.reservation = None;
        self.turns.leave();
        let deadline = self.schedule().deadline;
        let Err(timeout) = until(self.io, deadline, Why::Turn, pending::<Infallible>()).await;
        match cause {
            Some(cause) => timeout.or_last(|| cause),
            None => timeout,
        }
    }

    /// Whether the attempt has had locks for longer than their hold.
    fn have_locks_expired(&self) -> bool {
        let reservation = self.reservation.as_ref();
        reservation.is_some_and(|reservation| reservation.has_expired(self.io.now()))
    }

    fn schedule(&self) -> &Schedule {
        self.machine.retries().schedule()
    }

    /// The limit that the application has set for the commit's wait for a lock.
    fn lock_timeout(&self) -> Option<Duration> {
        let last = self.call_options.as_ref();
        self.options
            .lock_wait_limit(last.unwrap_or(&self.client.handle.call_options))
    }
}

/// The error for an event or a step that the machine's table rules out.
#[cold]
fn unexpected(found: &dyn std::fmt::Debug) -> Error {
    debug_assert!(false, "{found:?}");
    Error::protocol(format!("the attempts of a call: {found:?}"))
}
