//! The steps of `transact` around its closure: the wait for a turn, the locks and the commit.
//! `txn::contention` makes the decisions.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::conflicts::Conflicts;
use crate::api::transaction::{Contention, Mode, Reservation, Transaction, TransactionOptions};
use crate::api::transaction_client::TransactionClient;
use crate::base::{
    BackoffKind, Committed, ConflictReason, Error, Instant, Key, Result, Why, boxed,
};
use crate::call::CallOptions;
use crate::commit::Purpose;
use crate::driver::Io;
use crate::task::{sleep, until};
use crate::txn::contention::{
    Approach, Claim, GAP_PERIOD, GapStep, KeyTurn, LossReason, Position, Retries,
};

/// The state of one call across its attempts.
pub(super) struct TxnAttempts<'a> {
    client: &'a TransactionClient,
    io: &'a Io<'a>,
    options: &'a TransactionOptions,
    deadline: Option<Instant>,
    conflicts: Conflicts,
    retries: Retries,
    approach: Approach,
    gap_step: GapStep,
    /// The call's position in queues.
    since: Instant,
    /// The start of the current attempt, or the time at which it got its locks.
    began: Instant,
    /// The keys that the last attempt wrote or locked, sorted.
    keys: Vec<Key>,
    /// The key of the last queue that it has joined.
    busy_key: Option<Key>,
    /// The options of the last attempt, with those that the closure has set.
    call_options: Option<Arc<CallOptions>>,
    /// Whether the closure has read its start timestamp.
    uses_start_ts: bool,
    /// Whether it has released its locks because their previous holder seemed stuck.
    has_met_stall: bool,
    reservation: Option<Box<Reservation>>,
    /// A call is in at most one queue: two calls that are each in two could block each other.
    turn: Option<KeyTurn<'a>>,
}

/// An attempt that is to be repeated, with its error if it has one.
pub(super) struct Lost(LossReason, Option<Error>);

impl Lost {
    pub(super) fn with(error: Error) -> Self {
        match &error {
            Error::WriteConflict(conflict) if conflict.reason == ConflictReason::ReadChanged => {
                Lost(LossReason::ReadChanged, Some(error))
            }
            Error::WriteConflict(conflict) if conflict.conflict_commit_ts.is_zero() => {
                Lost(LossReason::Locked, Some(error))
            }
            Error::WriteConflict(_) => Lost(LossReason::Conflict, Some(error)),
            _ => Lost(LossReason::Other, Some(error)),
        }
    }
}

impl<'a> TxnAttempts<'a> {
    /// `is_blind`: the call writes without reading.
    pub(super) fn new(
        client: &'a TransactionClient,
        io: &'a Io<'a>,
        label: &'static str,
        options: &'a TransactionOptions,
        is_blind: bool,
    ) -> Self {
        let now = io.now();
        TxnAttempts {
            client,
            io,
            options,
            deadline: client.handle.call_options.deadline(now),
            conflicts: Conflicts::new(label, now),
            retries: Retries::new(is_blind, options.mode == Mode::Optimistic),
            approach: Approach::First,
            gap_step: GapStep::default(),
            since: now,
            began: now,
            keys: Vec::new(),
            busy_key: None,
            call_options: None,
            uses_start_ts: false,
            has_met_stall: false,
            reservation: None,
            turn: None,
        }
    }

    /// Begins the transaction of the next attempt.
    pub(super) async fn begin(&mut self) -> Result<Transaction> {
        loop {
            let txn = self.client.begin_with(self.options.clone()).await?;
            if self.approach != Approach::Locking || self.keys.is_empty() {
                return Ok(txn);
            }
            match self.next_gap_step(&txn) {
                GapStep::Lock => match retryable(boxed(self.reserve(txn)).await)? {
                    Ok(txn) => return Ok(txn),
                    Err(lost) => boxed(self.prepare_next(lost)).await?,
                },
                GapStep::TryUnlocked => {
                    self.approach = Approach::InTurn;
                    return Ok(txn);
                }
                GapStep::Wait(rest) => boxed(sleep(self.io, rest, Why::Turn)).await?,
            }
        }
    }

    /// Decides whether the attempt with this new transaction locks its keys.
    fn next_gap_step(&mut self, txn: &Transaction) -> GapStep {
        let (times, left) = (&self.client.shared.lock_times, self.time_left());
        if !self.retries.can_use_locks(left) {
            return GapStep::TryUnlocked;
        }
        // A closure that uses its start timestamp needs the gap itself.
        let key = self.busy_key.as_ref().filter(|_| !self.uses_start_ts);
        let waits = key.map_or(0, |key| times.count(key, self.io.now(), GAP_PERIOD));
        self.gap_step = self.gap_step.next(txn.read_timestamp(), waits, left);
        self.gap_step
    }

    fn time_left(&self) -> Duration {
        self.deadline
            .map_or(Duration::MAX, |at| at.since(self.io.now()))
    }

    /// Locks the keys of the last attempt, and begins a transaction that reads their newest values.
    async fn reserve(&mut self, unused: Transaction) -> Result<Result<Transaction, Lost>> {
        let (io, handle, hold) = (self.io, &self.client.handle, self.retries.hold());
        let reservation = Box::new(Reservation::new(
            handle,
            unused,
            self.options,
            self.call_options.as_deref(),
        ));
        let plan = self.retries.lock_plan(&self.keys, self.busy_key.as_ref());
        let (reservation, requested) = (self.reservation.insert(reservation), io.now());
        let locked = {
            let locked = pin!(reservation.lock(io, &plan, hold));
            match self
                .turn
                .as_ref()
                .filter(|turn| plan.steps.iter().flatten().next() == Some(&turn.key))
            {
                Some(turn) => turn.keep_until(locked).await,
                None => locked.await,
            }
        };
        if matches!(locked, Err(Error::Locked(_) | Error::Unavailable(_))) {
            // Otherwise each of them would use up its own budget, one after the other.
            self.turn.take().into_iter().for_each(KeyTurn::expire);
        }
        locked?;
        self.began = io.now();
        if let Some(turn) = &self.turn {
            turn.renew(hold);
            turn.set_other_writers(reservation.has_newer_commit());
        }
        // The previous holder has kept the keys for long without a commit. This call may get stuck
        // in the same way, and so may every other client that waits for them.
        let idle = reservation
            .snapshot_age(self.began)
            .min(self.began.since(requested));
        if idle >= hold / 5 * 4 && !self.retries.is_blind && !self.has_met_stall {
            self.has_met_stall = true;
            return Ok(Err(Lost(LossReason::Stalled, None)));
        }
        match self.uses_start_ts && reservation.has_newer_commit() {
            true => Ok(Err(Lost(LossReason::Conflict, self.conflicts.last()))),
            false => Ok(Ok(reservation.begin(handle, self.options))),
        }
    }

    /// Commits the transaction of a closure that has succeeded, if the call has the turn.
    pub(super) async fn commit(&mut self, txn: &Transaction) -> Result<Result<Committed, Lost>> {
        let (now, keys) = (self.io.now(), txn.key_count());
        self.retries.note_run(now.since(self.began));
        // The closure may rely on one timestamp being both its snapshot and its id in TiKV.
        self.uses_start_ts |= txn.is_start_ts_read();
        if txn.is_start_ts_read()
            && self
                .reservation
                .as_ref()
                .is_some_and(|it| it.has_newer_commit())
        {
            return Ok(Err(Lost(LossReason::Conflict, None)));
        }
        if !self.take_turn(txn) {
            return Ok(Err(Lost(LossReason::Yielded, None)));
        }
        let is_contended = keys > 0 && (self.approach != Approach::First || txn.has_newer_commit());
        let times = &self.client.shared.commit_times;
        let busy_key = is_contended
            .then(|| self.busy_key.clone().or_else(|| txn.primary_lock()))
            .flatten();
        if let Some((key, deadline)) = busy_key.as_ref().zip(self.deadline)
            && !times.fits(key, self.io.began(), now, deadline)
        {
            self.note_late_lock(txn, key);
            return Err(boxed(self.time_out(txn)).await);
        }
        // A commit with limits of its own applies them to the wait for a lock.
        let own = txn.options();
        let may_wait = own.retries && own.timeout == self.client.handle.call_options.timeout;
        let contention = match &self.reservation {
            Some(reservation) => Contention::Reserved(reservation),
            None if may_wait && self.retries.yields_to_locks(self.approach, keys) => {
                Contention::Yield
            }
            None => Contention::Wait,
        };
        let ended = txn.end(Purpose::Commit, None, contention).await;
        if let Some(key) = &busy_key {
            self.record_commit(txn, key, now, &ended);
        }
        if let Some(turn) = &mut self.turn {
            turn.has_succeeded = ended.is_ok() && keys > 0;
        }
        retryable(ended.map(Ok))
    }

    /// Leaves the keys to others, and fails at the deadline. A caller that repeats failed calls
    /// would add to the overload if this failed sooner.
    async fn time_out(&mut self, txn: &Transaction) -> Error {
        txn.abandon();
        (self.reservation, self.turn) = (None, None);
        let Err(timeout) = until(self.io, self.deadline, Why::Turn, pending::<Infallible>()).await;
        timeout
    }

    /// Records the times of a commit of a busy key that was `sent` then.
    fn record_commit(
        &self,
        txn: &Transaction,
        key: &Key,
        sent: Instant,
        ended: &Result<Committed>,
    ) {
        let (shared, now) = (&self.client.shared, self.io.now());
        let (times, took) = (&shared.commit_times, now.since(sent));
        match ended {
            Ok(_) => {
                times.record(key, now, took);
                let reserved = self.reservation.as_ref().filter(|it| it.has_newer_commit());
                if let Some(locked) = txn.first_locked_at().or(reserved.map(|_| self.began)) {
                    shared.lock_times.record(key, now, now.since(locked));
                }
            }
            Err(error) if error.is_undetermined() => {
                // It would have taken longer.
                times.record(key, now, took.max(times.typical(key, now)));
                self.note_late_lock(txn, key);
            }
            Err(_) => {}
        }
    }

    /// Counts a pessimistic lock that came too late for the commit like a timeout in its queue.
    fn note_late_lock(&self, txn: &Transaction, key: &Key) {
        let (keys, now) = (&self.client.shared.overloaded_keys, self.io.now());
        if txn.is_pessimistic() && self.deadline.is_some() {
            keys.insert(key, now, now.since(self.io.began()));
        }
    }

    /// Joins the queue of one of the transaction's keys. Returns whether it may commit now.
    fn take_turn(&mut self, txn: &Transaction) -> bool {
        // Transactions of other modes already hold locks, and others wait for those.
        if self.approach != Approach::First || txn.mode() != Mode::Optimistic {
            return true;
        }
        let key = self.client.shared.key_turns.key_for(&txn.buffer());
        key.is_none_or(|key| self.enter(key, txn.key_count() == 1))
    }

    /// Joins the queue of `key`. Returns whether the call has the turn.
    fn enter(&mut self, key: Key, is_only_key: bool) -> bool {
        // An attempt that has yielded does not show how long a commit takes.
        let commit = self.client.shared.commit_times.typical(&key, self.began);
        self.retries.note_duration(commit);
        self.busy_key = Some(key.clone());
        let claim = Claim {
            since: self.since,
            deadline: self.deadline,
            hold: self.retries.hold(),
            is_shared: self.retries.shares_turn(),
            is_lone_write: self.retries.is_blind && is_only_key,
            can_follow: self.options.mode == Mode::Optimistic && !self.uses_start_ts,
        };
        let (turn, has_turn) = self.client.shared.key_turns.enter(self.io, key, claim);
        self.retries.is_urgent = claim.is_lone_write && self.deadline.is_some() && turn.is_alone();
        self.turn = Some(turn);
        has_turn
    }

    /// Ends an attempt, and waits until the next may begin.
    pub(super) async fn retry(&mut self, txn: &Transaction, lost: Lost) -> Result<()> {
        txn.abandon();
        self.uses_start_ts |= txn.is_start_ts_read();
        if txn.mode() == Mode::Optimistic {
            self.keys = txn.touched_keys();
            self.call_options = Some(txn.options());
        }
        self.prepare_next(lost).await
    }

    async fn prepare_next(&mut self, Lost(mut loss, cause): Lost) -> Result<()> {
        let now = self.io.now();
        self.retries.note_duration(now.since(self.began));
        if self
            .reservation
            .take()
            .is_some_and(|it| it.has_expired(now))
        {
            loss = LossReason::Stalled;
        }
        let key = match &cause {
            Some(Error::WriteConflict(it)) if loss != LossReason::ReadChanged => {
                Some(it.key.clone())
            }
            _ => self.turn.as_ref().map(|turn| turn.key.clone()),
        };
        if (self.approach, loss) == (Approach::Locking, LossReason::Locked) {
            // It continues in the queue of the key that it could not lock.
            self.turn = None;
        }
        let next = self.retries.after(self.approach, loss, self.time_left());
        self.approach = next.approach;
        if let Some(cause) = cause {
            if self.deadline.is_none() && self.retries.is_exhausted() {
                return Err(cause);
            }
            self.conflicts.add(self.io, cause);
            let call_options = &self.client.handle.call_options;
            call_options.update_stats(|it| it.commit.retries += 1);
        }
        if let Some(window) = next.backoff {
            self.turn = None;
            self.back_off(window).await?;
            self.since = self.io.now();
        }
        match loss {
            LossReason::Stalled => self.turn.take().into_iter().for_each(KeyTurn::expire),
            LossReason::Yielded => {}
            LossReason::Conflict
            | LossReason::Locked
            | LossReason::ReadChanged
            | LossReason::Other => self.keep_turn_or_enter(key),
        }
        self.wait_for_turn().await?;
        self.began = self.io.now();
        Ok(())
    }

    /// Keeps the call's turn for another attempt if it is still of use, or joins the queue of
    /// `key`.
    fn keep_turn_or_enter(&mut self, key: Option<Key>) {
        let is_kept = self.turn.as_ref().is_some_and(|turn| {
            turn.claim.is_shared == self.retries.shares_turn()
                && self.keys.binary_search(&turn.key).is_ok()
                && turn.renew(self.retries.hold())
        });
        match key {
            _ if is_kept => {}
            Some(key) => _ = self.enter(key, self.keys.len() == 1),
            None => self.turn = None,
        }
    }

    async fn wait_for_turn(&mut self) -> Result<()> {
        let Some(turn) = &self.turn else {
            return Ok(());
        };
        let lock_timeout = self.options.lock_wait_limit(
            self.call_options
                .as_ref()
                .unwrap_or(&self.client.handle.call_options),
        );
        let position = turn.wait(self.deadline, lock_timeout).await?;
        self.approach = self
            .retries
            .after_wait(self.approach, position, turn.has_other_writers());
        if position == Position::Released {
            self.turn = None;
        }
        Ok(())
    }

    /// Completes the error that ends the call. A timeout without a cause gets that of the last call
    /// that has failed in the same queue, or else the last conflict.
    pub(super) fn explain(&self, mut error: Error) -> Error {
        match (&self.turn, &mut error) {
            (Some(turn), Error::DeadlineExceeded(late)) => {
                late.last = turn.share_cause(late.last.take())
            }
            (Some(turn), Error::Undetermined(commit)) => {
                turn.share_cause(match &commit.cause {
                    Error::DeadlineExceeded(late) => late.last.clone(),
                    cause => Some(cause.clone()),
                });
            }
            _ => {}
        }
        self.conflicts.add_to_timeout(error)
    }

    /// Backs off for a random part of `window`.
    async fn back_off(&self, window: Duration) -> Result<()> {
        let (micros, random) = (
            window.as_micros() as u64,
            self.client.handle.call_options.random(),
        );
        let micros = micros / 10 + random.below(micros.max(1));
        let why = Why::Backoff(BackoffKind::TxnLockFast);
        let end = self.io.now() + Duration::from_micros(micros);
        until(self.io, self.deadline, why, self.io.sleep_until(end, why)).await
    }
}

/// Turns a retryable error into a lost attempt.
fn retryable<T>(result: Result<Result<T, Lost>>) -> Result<Result<T, Lost>> {
    match result {
        Err(error) if error.is_retryable() => Ok(Err(Lost::with(error))),
        result => result,
    }
}
