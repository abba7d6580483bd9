//! The steps of `transact` around its closure: the wait for a turn, the locks and the commit.
//! `txn::contention` makes the decisions.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::conflicts::Conflicts;
use super::contender::Contender;
use crate::api::transaction::{Contention, Mode, Reservation, Transaction, TransactionOptions};
use crate::api::transaction_client::TransactionClient;
use crate::base::{
    BackoffKind, Committed, ConflictReason, Error, Instant, Key, KeyRange, Result, Timestamp, Why,
    boxed,
};
use crate::call::CallOptions;
use crate::commit::Purpose;
use crate::driver::Io;
use crate::task::{sleep, until};
use crate::txn::contention::{
    Approach, CallKind, Lane, LossReason, Position, Retries, Schedule, key_of_range,
};

/// An older timestamp of a call's arrival is not used, since GC might pass it.
const ARRIVAL_AGE_MAX: Duration = Duration::from_secs(60);
/// The most times that a call leaves the queue of a range to run beside the others. Without a
/// limit, the runs of a crowd could be quadratic.
const EARLY_RUNS_MAX: u32 = 3;

/// The state of one call across its attempts.
pub(super) struct TxnAttempts<'a> {
    client: &'a TransactionClient,
    io: &'a Io<'a>,
    options: &'a TransactionOptions,
    conflicts: Conflicts,
    approach: Approach,
    /// The start of the current attempt, or the time at which it got its locks.
    began: Instant,
    /// The start of the last commit.
    commit_began: Instant,
    /// A timestamp from before its wait for a turn, with which nothing was sent but reads.
    arrival: Option<Timestamp>,
    /// The scanned ranges in which the last serializable attempt has written.
    ranges: Vec<KeyRange>,
    /// The options of the last attempt, with those that the closure has set.
    call_options: Option<Arc<CallOptions>>,
    /// Whether the closure has read its start timestamp.
    uses_start_ts: bool,
    /// Whether it has done without its locks because their previous holder seemed stuck.
    has_met_stall: bool,
    /// Whether it has waited in a queue, here or in TiKV.
    has_queued: bool,
    /// See [`EARLY_RUNS_MAX`].
    early_runs: u32,
    reservation: Option<Box<Reservation>>,
    contender: Contender<'a>,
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

    pub(super) fn error(&self) -> Option<&Error> {
        self.1.as_ref()
    }

    /// The key of its conflict.
    fn key(&self) -> Option<&Key> {
        match &self.1 {
            Some(Error::WriteConflict(conflict)) => Some(&conflict.key),
            _ => None,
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
        let kind = match options.mode {
            Mode::Optimistic if is_blind => CallKind::Blind,
            Mode::Optimistic => CallKind::Optimistic,
            Mode::Pessimistic | Mode::Pipelined => CallKind::SelfLocking,
        };
        let retries = Retries::new(kind, now, client.handle.call_options.deadline(now));
        TxnAttempts {
            client,
            io,
            options,
            conflicts: Conflicts::new(label, now),
            approach: Approach::First,
            began: now,
            commit_began: now,
            arrival: None,
            ranges: Vec::new(),
            call_options: None,
            uses_start_ts: false,
            has_met_stall: false,
            has_queued: false,
            early_runs: 0,
            reservation: None,
            contender: Contender::new(&client.shared, io, retries),
        }
    }

    /// Takes the times of a group, which change with its members.
    pub(super) fn set_schedule(&mut self, schedule: Schedule) {
        let run = self.schedule().run;
        self.contender.retries.schedule = Schedule { run, ..schedule };
    }

    /// Whether the next attempt begins with a wait for locks.
    pub(super) fn will_lock(&self) -> bool {
        matches!(self.approach, Approach::Locking(_))
    }

    /// Begins the transaction of the next attempt.
    pub(super) async fn begin(&mut self) -> Result<Transaction> {
        while self.will_lock() {
            match retryable(boxed(self.begin_with_locks()).await)? {
                Ok(txn) => return Ok(txn),
                Err(lost) => boxed(self.prepare_next(lost)).await?,
            }
        }
        self.client.begin_with(self.options.clone()).await
    }

    /// Locks the call's keys, and begins a transaction that reads their newest values.
    async fn begin_with_locks(&mut self) -> Result<Result<Transaction, Lost>> {
        let (io, client, schedule) = (self.io, self.client, self.schedule());
        let now = client.current_timestamp().await?;
        let start_ts = self.take_arrival().unwrap_or(now);
        let last = self.call_options.as_deref();
        let (handle, shared) = (&client.handle, client.shared.clone());
        let reservation = Reservation::new(handle, shared, start_ts, now, self.options, last);
        let reservation = self.reservation.insert(Box::new(reservation));
        let (contender, requested) = (&mut self.contender, io.now());
        let (plan, hold) = (
            contender.lock_plan(),
            contender.retries.hold(Lane::Exclusive),
        );
        let locked = {
            let locked = pin!(reservation.lock(io, &plan, hold, schedule.end_of_lock_wait()));
            contender.lock(&plan, locked).await
        };
        let position = match locked {
            // The transaction itself does not need that lock, so the wait must not fail it.
            Err(Error::Locked(_)) if contender.is_for_range => {
                return Ok(Err(Lost(LossReason::Stalled, None)));
            }
            locked => locked?,
        };
        self.began = io.now();
        if let Some(turn) = contender.lock_turn.as_ref().filter(|_| start_ts == now) {
            turn.note_lock_wait(self.began.since(requested));
        }
        if contender.is_for_range {
            contender.end_lock_request();
            return client.begin_with(self.options.clone()).await.map(Ok);
        }
        // The previous holder has kept the keys for long without a commit. This call may get stuck
        // in the same way, and so may every other client that waits for them.
        let idle = reservation
            .snapshot_age(self.began)
            .min(self.began.since(requested));
        let is_stall = position == Position::Released || idle >= hold / 5 * 4;
        if is_stall && contender.retries.kind != CallKind::Blind && !self.has_met_stall {
            self.has_met_stall = true;
            contender.release(&plan);
            return Ok(Err(Lost(LossReason::Stalled, None)));
        }
        if self.uses_start_ts && reservation.has_newer_commit() {
            // It keeps its turn, so that no call of this client commits before its next request.
            return Ok(Err(Lost(LossReason::Conflict, self.conflicts.last())));
        }
        contender.end_lock_request();
        Ok(Ok(reservation.begin(&client.handle, self.options)))
    }

    /// The timestamp of the call's arrival, if its locks are to have that age.
    fn take_arrival(&mut self) -> Option<Timestamp> {
        let (now, schedule) = (self.io.now(), self.schedule());
        let age_max = ARRIVAL_AGE_MAX.min(self.client.handle.call_options.config.txn.max_age / 2);
        let is_usable = !self.uses_start_ts && now < schedule.since + age_max;
        let has_priority = self.contender.lock_turn.as_ref()?.has_priority();
        self.arrival
            .take_if(|_| is_usable && has_priority && schedule.may_use_priority(now))
    }

    /// Commits the transaction of a closure that has succeeded, if the call has the turn.
    pub(super) async fn commit(&mut self, txn: &Transaction) -> Result<Result<Committed, Lost>> {
        let (now, is_optimistic) = (self.io.now(), txn.mode() == Mode::Optimistic);
        let run = now.since(txn.first_locked_at().unwrap_or(self.began));
        self.contender.retries.note_run(run);
        (self.commit_began, self.ranges) = (now, txn.written_ranges());
        let is_first = self.approach == Approach::First;
        // Transactions of other modes already hold locks, and others wait for those.
        if is_first && is_optimistic && !self.contender.try_turn(txn, &self.ranges) {
            self.arrival = Some(txn.for_update_timestamp());
            return Ok(Err(Lost(LossReason::Yielded, None)));
        }
        self.has_queued |= txn.first_locked_at().is_some();
        if self.is_too_late(now) && txn.key_count() > 0 {
            txn.abandon();
            return Err(boxed(self.time_out()).await);
        }
        let contention = match self
            .reservation
            .as_ref()
            .filter(|_| !self.contender.is_for_range)
        {
            // The closure may rely on one timestamp being both its snapshot and its id in TiKV.
            Some(reservation) if txn.is_start_ts_read() && reservation.has_newer_commit() => {
                return Ok(Err(Lost(LossReason::Conflict, None)));
            }
            Some(reservation) => Contention::Reserved(reservation),
            None if is_optimistic && self.yields_to_locks(txn) => Contention::Yield,
            None => Contention::Wait,
        };
        let has_locks = matches!(contention, Contention::Reserved(_));
        let ended = txn.end(Purpose::Commit, None, contention).await;
        match &ended {
            Ok(committed) if committed.commit_ts.is_some() => {
                self.contender.note_commit();
                if has_locks {
                    self.contender.leave();
                    let delay = self.schedule().delay_after_locks(self.io.now());
                    // The commit stands, even if the client is closed meanwhile.
                    _ = boxed(sleep(self.io, delay, Why::Turn)).await;
                }
            }
            Ok(_) => self.end_without_writes(),
            Err(_) => {}
        }
        retryable(ended.map(Ok))
    }

    /// Lets the calls that wait for the same range run at once. They probably have nothing to
    /// write either, as when a flight is sold out.
    pub(super) fn end_without_writes(&self) {
        if self.contender.is_for_range && self.approach != Approach::First {
            self.contender.release(&self.contender.lock_plan());
        }
    }

    /// Whether it sends no more commits. A call that has not queued is no sign of overload, and
    /// tries until its deadline.
    fn is_too_late(&self, now: Instant) -> bool {
        self.has_queued && !self.schedule().may_commit(now)
    }

    /// Whether the commit fails at the lock of a busy key. It would never get a key for which other
    /// transactions wait in TiKV. But one with limits of its own applies them to that wait.
    fn yields_to_locks(&self, txn: &Transaction) -> bool {
        let own = txn.options();
        self.approach != Approach::Unordered
            && own.retries
            && own.timeout == self.client.handle.call_options.timeout
    }

    /// Leaves the keys to others, and fails at the deadline. A caller that repeats failed calls
    /// would add to the overload if this failed sooner.
    async fn time_out(&mut self) -> Error {
        let (cause, deadline) = (self.contender.share_cause(None), self.schedule().deadline);
        self.reservation = None;
        self.contender.leave();
        let Err(timeout) = until(self.io, deadline, Why::Turn, pending::<Infallible>()).await;
        match cause {
            Some(cause) => timeout.or_last(|| cause),
            None => timeout,
        }
    }

    /// Ends an attempt, and waits until the next may begin.
    pub(super) async fn retry(&mut self, txn: &Transaction, lost: Lost) -> Result<()> {
        txn.abandon();
        self.uses_start_ts |= txn.is_start_ts_read();
        let key = lost.key();
        if txn.mode() != Mode::Optimistic {
            self.contender.set_keys(key.cloned().into_iter().collect());
            return self.prepare_next(lost).await;
        }
        self.call_options = Some(txn.options());
        if lost.0 != LossReason::Yielded || !self.contender.is_for_range {
            self.contender.set_keys(txn.touched_keys());
        }
        // Calls that only read a range do not make each other fail, and need not take turns.
        let changed = key.filter(|_| lost.0 == LossReason::ReadChanged);
        if let Some(range) = changed.and_then(|key| self.ranges.iter().find(|it| it.contains(key)))
        {
            self.contender.set_range_key(txn, key_of_range(range));
            self.contender.retries.must_lock = self.contender.is_for_range;
        }
        self.contender.retries.must_lock |=
            lost.0 == LossReason::Locked && self.lock_timeout().is_some();
        self.prepare_next(lost).await
    }

    async fn prepare_next(&mut self, lost: Lost) -> Result<()> {
        let (now, contender) = (self.io.now(), &mut self.contender);
        let loss = match self.reservation.take() {
            Some(reservation) if reservation.has_expired(now) => LossReason::Stalled,
            _ => lost.0,
        };
        contender
            .retries
            .note_loss(self.approach, loss, now.since(self.began), now);
        contender.has_several_busy_keys |= matches!(
            (self.approach, loss),
            (Approach::Locking(_), LossReason::Locked)
        );
        match loss {
            LossReason::Yielded => {}
            LossReason::Conflict | LossReason::Locked => {
                contender.busy_key = lost.key().cloned().or(contender.busy_key.take());
            }
            LossReason::Stalled | LossReason::ReadChanged | LossReason::Other => contender.leave(),
        }
        if let Some(cause) = lost.1 {
            if contender.retries.is_exhausted() {
                return Err(cause);
            }
            self.conflicts.add(self.io, cause);
            let call_options = &self.client.handle.call_options;
            call_options.update_stats(|it| it.commit.retries += 1);
        }
        self.back_off(loss).await?;
        self.approach = match loss {
            LossReason::Stalled => Approach::Unordered,
            _ => self.wait_for_turn().await?,
        };
        self.began = self.io.now();
        Ok(())
    }

    /// Backs off, and keeps the turn meanwhile: the next call would meet the same competitors.
    async fn back_off(&self, loss: LossReason) -> Result<()> {
        let (now, random) = (self.io.now(), self.client.handle.call_options.random());
        let took = now.since(self.commit_began.max(self.began));
        let backoff = self
            .contender
            .retries
            .backoff(self.approach, loss, took, now, random);
        self.contender.renew(backoff);
        if backoff.is_zero() {
            return Ok(());
        }
        let why = Why::Backoff(BackoffKind::TxnLockFast);
        until(
            self.io,
            self.schedule().deadline,
            why,
            self.io.sleep_until(now + backoff, why),
        )
        .await
    }

    /// Waits until the next attempt may begin, and returns its approach.
    async fn wait_for_turn(&mut self) -> Result<Approach> {
        loop {
            let approach = self.contender.retries.approach(self.io.now());
            let lane = match approach {
                Approach::Racing(lane) | Approach::Locking(lane) if self.contender.has_keys() => {
                    lane
                }
                _ => return Ok(Approach::First),
            };
            let mut position = Position::InTurn;
            let (has_turn, is_for_lock) = (
                self.contender.queue_in(lane),
                matches!(lane, Lane::LockRequest(_)),
            );
            self.has_queued |= !has_turn || matches!(approach, Approach::Locking(_));
            if !has_turn {
                if is_for_lock && self.arrival.is_none() {
                    self.arrival = Some(self.client.current_timestamp().await?);
                }
                position = self.contender.wait_in(lane, self.lock_timeout()).await?;
            }
            match position {
                _ if self.is_too_late(self.io.now()) => {
                    return Err(self.time_out().await);
                }
                Position::Waiting => {}
                Position::InTurn => return Ok(approach),
                Position::Released if self.contender.is_for_range => {
                    self.contender.leave();
                    if self.early_runs < EARLY_RUNS_MAX {
                        self.early_runs += 1;
                        return Ok(Approach::First);
                    }
                }
                Position::Released => {
                    self.contender.leave();
                    // Stalls that recur must not keep an old call from its locks.
                    let locks = is_for_lock && std::mem::replace(&mut self.has_met_stall, true);
                    return Ok(if locks { approach } else { Approach::Unordered });
                }
            }
        }
    }

    /// Completes the error that ends the call. A timeout without a cause gets that of the last call
    /// that has failed in the same queue, or the loss of its store, or else the last conflict.
    pub(super) fn explain(&self, mut error: Error) -> Error {
        match &mut error {
            Error::DeadlineExceeded(late) => {
                let shared = self.contender.share_cause(late.last.take());
                late.last = shared.or_else(|| self.contender.store_loss());
            }
            Error::Undetermined(commit) => {
                self.contender.share_cause(match &commit.cause {
                    Error::DeadlineExceeded(late) => late.last.clone(),
                    cause => Some(cause.clone()),
                });
            }
            _ => {}
        }
        self.conflicts.add_to_timeout(error)
    }

    fn schedule(&self) -> Schedule {
        self.contender.retries.schedule
    }

    /// The limit that the application has set for the commit's wait for a lock.
    fn lock_timeout(&self) -> Option<Duration> {
        let last = self.call_options.as_ref();
        self.options
            .lock_wait_limit(last.unwrap_or(&self.client.handle.call_options))
    }
}

/// Turns a retryable error into a lost attempt.
fn retryable<T>(result: Result<Result<T, Lost>>) -> Result<Result<T, Lost>> {
    match result {
        Err(error) if error.is_retryable() => Ok(Err(Lost::with(error))),
        result => result,
    }
}
