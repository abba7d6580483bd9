//! The steps before the closure: they begin the transaction of an attempt.

use std::pin::pin;

use super::{TxnAttempts, unexpected};
use crate::api::transaction::{LockLimits, Reservation, Transaction};
use crate::base::{BackoffKind, Error, Result, Timestamp, Why, boxed};
use crate::task::{poll_checked, until};
use crate::txn::contention::{
    AttemptEvent, AttemptLoss, AttemptStart, AttemptStep, GrantedLocks, Lane, Position, Retry,
    TurnAction,
};

impl TxnAttempts<'_> {
    /// Begins the first attempt.
    pub(in crate::api::transact) async fn begin_first(&mut self) -> Result<Transaction> {
        let Some(members) = self.members else {
            return self.client.begin_with(self.options.clone()).await;
        };
        let txn = members.begin_first(self.options).await?;
        self.follow_members();
        Ok(txn)
    }

    /// Carries out the steps from the backoff after a loss until the next attempt has begun.
    pub(in crate::api::transact) async fn begin_next(
        &mut self,
        retry: Retry,
    ) -> Result<Transaction> {
        let polls = self.turns.poll_check().clone();
        polls.extend_after_miss();
        poll_checked(Some(&polls), pin!(self.prepare_next(retry))).await
    }

    async fn prepare_next(&mut self, retry: Retry) -> Result<Transaction> {
        let mut event = self.back_off(retry).await?;
        let start = loop {
            event = match self.on(event, self.io.now())? {
                AttemptStep::BackOff(retry) => self.back_off(*retry).await?,
                AttemptStep::Join(lane) => {
                    let has_turn = self.turns.join(lane, &self.machine);
                    AttemptEvent::Joined { has_turn }
                }
                AttemptStep::Wait(lane) => AttemptEvent::Waited(self.wait(lane).await?),
                AttemptStep::Leave => {
                    self.turns.leave();
                    AttemptEvent::Left
                }
                AttemptStep::Lock => boxed(self.lock()).await?,
                AttemptStep::Run(start) => break start,
                AttemptStep::TimeOut => return Err(self.time_out().await),
                AttemptStep::Fail(error) => return Err(*error),
                AttemptStep::ReleaseAndFail(error) => {
                    self.turns.release_waiters(&self.machine.keys().lock_plan());
                    return Err(*error);
                }
                after_closure => return Err(unexpected(&after_closure)),
            };
        };

        // An attempt with locks admits no new members. It has its snapshot already, and that
        // snapshot may miss a commit from before the new member's call.
        if let Some(members) = self.members
            && start == AttemptStart::Plain
        {
            members.admit(self.io.now());
        }
        let txn = self.begin(start).await?;
        if let Some(members) = self.members {
            members.remove_too_late(self.io.now());
        }
        self.follow_members();
        Ok(txn)
    }

    /// Updates the state machine with the call kind and the schedule of a group's current members.
    fn follow_members(&mut self) {
        if let Some(members) = self.members
            && let Some(schedule) = members.schedule()
        {
            self.machine.follow_group(members.call_kind(), schedule);
        }
    }

    async fn back_off(&mut self, retry: Retry) -> Result<AttemptEvent> {
        if retry.turns == TurnAction::ReleaseAll {
            self.turns.release_waiters(&self.machine.keys().lock_plan());
        }
        self.reservation = None;
        if retry.turns != TurnAction::Keep {
            self.turns.leave();
        }
        let call_options = &self.client.handle.call_options;
        if let Some(cause) = retry.cause {
            self.conflicts.add(self.io, cause);
            call_options.update_stats(|stats| stats.commit.retries += 1);
        }

        let backoff = retry.backoff.draw(call_options.random());
        self.turns.renew(backoff, self.machine.retries());
        if !backoff.is_zero() {
            let why = Why::Backoff(BackoffKind::TxnLockFast);
            let sleep = self.io.sleep_until(self.io.now() + backoff, why);
            until(self.io, self.schedule().deadline, why, sleep).await?;
        }
        Ok(AttemptEvent::BackedOff)
    }

    /// Waits for the turn in a lane that the call has joined, at most until the next change of its
    /// schedule.
    async fn wait(&mut self, lane: Lane) -> Result<Position> {
        if matches!(lane, Lane::LockRequest(_)) && self.arrival_ts.is_none() {
            self.arrival_ts = Some(self.client.current_timestamp().await?);
        }
        let end = self.schedule().next_change(self.io.now());
        self.turns.wait(lane, end, self.lock_timeout()).await
    }

    async fn lock(&mut self) -> Result<AttemptEvent> {
        let current_ts = self.client.current_timestamp().await?;
        Ok(match self.request_locks(current_ts).await {
            Ok(locks) => AttemptEvent::LocksGranted(Box::new(locks)),
            Err(error) if error.is_retryable() => {
                if let Some(members) = self.members {
                    members.on_lost(Some(&error));
                }
                let mut loss = AttemptLoss::of_error(error);
                loss.have_locks_expired = self.have_locks_expired();
                AttemptEvent::Lost(loss)
            }
            Err(error) => match (error, &self.reservation) {
                (Error::Locked(lock), Some(reservation)) if reservation.has_left_queue() => {
                    self.queued_ts = reservation.unused_start_ts();
                    self.turns.keep_first_key(&self.machine);
                    AttemptEvent::LocksStalled(lock)
                }
                (error, _) => AttemptEvent::LocksFailed(Box::new(error)),
            },
        })
    }

    /// Locks the call's keys in a new reservation, whose snapshot is at `current_ts` or later.
    async fn request_locks(&mut self, current_ts: Timestamp) -> Result<GrantedLocks> {
        let io = self.io;
        let start_ts = self.take_arrival().unwrap_or(current_ts);
        let plan = self.machine.keys().lock_plan();
        let limits = LockLimits {
            hold: self.machine.retries().hold(Lane::Exclusive),
            end_of_wait: self.schedule().end_of_lock_wait(),
            holders: self.machine.awaited_holders(),
            earlier_wait: self.machine.take_earlier_wait(),
            polls: self.turns.poll_check().clone(),
        };
        let reservation = self.reservation.insert(Box::new(Reservation::new(
            &self.client.handle,
            self.client.shared.clone(),
            start_ts,
            current_ts,
            self.options,
            self.call_options.as_deref(),
            limits,
        )));

        let requested_at = io.now();
        let position = {
            let locked = pin!(reservation.lock(io, &plan));
            self.turns.keep_until(locked, &plan, &self.machine).await?
        };

        let now = io.now();
        let waited = now.since(requested_at);
        if start_ts == current_ts {
            self.turns.note_lock_wait(waited);
        }
        Ok(GrantedLocks {
            was_released: position == Position::Released,
            idle: reservation.snapshot_age(now).min(waited),
            has_newer_commit: reservation.has_newer_commit(),
            last_conflict: self.conflicts.last(),
        })
    }

    /// Takes the timestamp of the call's interrupted lock request, or that of its arrival if it has
    /// priority. TiKV grants a lock to the oldest waiter first.
    fn take_arrival(&mut self) -> Option<Timestamp> {
        let max_age = self.client.handle.call_options.config.txn.max_age;
        if let Some(queued_ts) = self.queued_ts.take()
            && self.machine.may_lock_in_past(max_age, self.io.now())
        {
            return Some(queued_ts);
        }
        let is_usable = self.machine.may_lock_as_of_arrival(max_age, self.io.now());
        if is_usable && self.turns.has_priority() {
            return self.arrival_ts.take();
        }
        None
    }

    async fn begin(&mut self, start: AttemptStart) -> Result<Transaction> {
        if start != AttemptStart::Plain {
            self.turns.end_lock_request();
        }
        match (start, &mut self.reservation) {
            (AttemptStart::UnderLocks, Some(reservation)) => {
                Ok(reservation.begin(&self.client.handle, self.options))
            }
            (AttemptStart::UnderLocks, None) => Err(unexpected(&start)),
            _ => self.client.begin_with(self.options.clone()).await,
        }
    }
}
