//! The steps after the closure: they end an attempt, with the result of the call or with a loss.

use std::time::Duration;

use super::{AttemptEnd, TxnAttempts, unexpected};
use crate::api::transaction::{Contention, Mode, Transaction};
use crate::base::{Committed, Error, Instant, Key, Result, Why, boxed};
use crate::commit::Purpose;
use crate::driver::LossCause;
use crate::plant;
use crate::task::{poll_checked, sleep};
use crate::txn::contention::{
    AttemptEvent, AttemptLoss, AttemptStep, AttemptWrites, BusyClaim, CommitLocks, Lane,
    LossReason, LostAttempt, PreparedAttempt, TurnClaim, TurnKeys, key_of_range,
};

/// The time limit for checking a failed closure's locks after a temporary error.
const CHECK_IN_OUTAGE_MAX: Duration = Duration::from_secs(1);

impl TxnAttempts<'_> {
    /// Ends the attempt of a closure that has succeeded.
    pub(in crate::api::transact) fn end_succeeded(
        &mut self,
        txn: &Transaction,
    ) -> impl Future<Output = Result<AttemptEnd>> {
        self.ranges = txn.written_ranges();
        let options = txn.options();
        let reservation = self.reservation.as_ref();
        let attempt = PreparedAttempt {
            locked_at: txn.first_locked_at(),
            writes: match txn.key_count() {
                0 => AttemptWrites::None,
                _ if !self.ranges.is_empty() => AttemptWrites::InRange,
                1 => AttemptWrites::OneKey,
                _ => AttemptWrites::SeveralKeys,
            },
            has_wrong_start_ts: txn.is_start_ts_read()
                && reservation.is_some_and(|reservation| reservation.has_newer_commit()),
            has_own_limits: !options.retries
                || options.timeout != self.client.handle.call_options.timeout,
            has_doubted_key: match self.machine.doubted_key() {
                Some(key) => txn.touched_keys().binary_search(key).is_ok(),
                None => false,
            },
        };
        self.end(txn, AttemptEvent::Prepared(attempt))
    }

    /// Ends the attempt of a closure that has failed. Fails if it is unknown whether the
    /// transaction had kept its locks.
    pub(in crate::api::transact) async fn end_failed(
        &mut self,
        txn: &Transaction,
    ) -> Result<AttemptEnd> {
        // The closure may have failed only because its transaction has ended. Its error is useful
        // if it comes from a call that has timed out, and so names the cause.
        if self.has_expired() {
            txn.abandon();
            if txn.errors().is_last_temporary() {
                return Ok(AttemptEnd::Finished(Committed::default()));
            }
            return Err(Error::TransactionEnded);
        }
        let event = match poll_checked(
            self.existing_poll_check(),
            boxed(roll_back(txn, self.io.now())),
        )
        .await?
        {
            Some(cause) => AttemptEvent::Lost(self.lose(txn, AttemptLoss::of_error(cause))),
            None => AttemptEvent::NothingWritten,
        };
        self.end(txn, event).await
    }

    /// Carries out the steps from `event` until the attempt has ended.
    async fn end(&mut self, txn: &Transaction, mut event: AttemptEvent) -> Result<AttemptEnd> {
        let mut committed = Committed::default();
        loop {
            event = match self.on(event, self.io.now())? {
                AttemptStep::TryTurn(claim) => self.try_turn(txn, claim),
                AttemptStep::Commit(locks) => {
                    let commit = txn.end(Purpose::Commit, None, self.contention(locks));
                    match poll_checked(self.existing_poll_check(), commit).await {
                        Ok(ended) => {
                            committed = ended;
                            self.after_commit(committed)
                        }
                        Err(error) if error.is_retryable() => {
                            AttemptEvent::Lost(self.lose(txn, AttemptLoss::of_error(error)))
                        }
                        Err(error) => return Err(error),
                    }
                }
                AttemptStep::Discard => {
                    AttemptEvent::Lost(self.lose(txn, AttemptLoss::new(LossReason::Conflict)))
                }
                AttemptStep::BackOff(retry) => return Ok(AttemptEnd::Lost(retry)),
                AttemptStep::Return => return Ok(AttemptEnd::Finished(committed)),
                AttemptStep::ReturnAfter(delay) => {
                    self.turns.leave();
                    // The commit stands, even if the client is closed meanwhile.
                    _ = boxed(sleep(self.io, delay, Why::Turn)).await;
                    return Ok(AttemptEnd::Finished(committed));
                }
                AttemptStep::ReleaseAndReturn => {
                    self.turns.release_waiters(&self.machine.keys().lock_plan());
                    return Ok(AttemptEnd::Finished(committed));
                }
                AttemptStep::TimeOut => {
                    txn.abandon();
                    return Err(boxed(self.time_out()).await);
                }
                AttemptStep::Fail(error) => return Err(*error),
                AttemptStep::ReleaseAndFail(error) => {
                    self.turns.release_waiters(&self.machine.keys().lock_plan());
                    return Err(*error);
                }
                before_closure => return Err(unexpected(&before_closure)),
            };
        }
    }

    /// Joins the queues of `claim` without waiting. The attempt is lost unless it gets the turn.
    fn try_turn(&mut self, txn: &Transaction, claim: TurnClaim) -> AttemptEvent {
        let mut busy = None;
        let mut range_key = None;
        let has_turn = match claim {
            TurnClaim::OnlyKey(lane) => match txn.first_touched_key() {
                Some(key) => self.enter(lane, [key].into()),
                None => true,
            },
            // No key has a queue, so the attempt's keys need not be copied.
            TurnClaim::BusyKeys if self.client.shared.key_turns.is_idle() => true,
            TurnClaim::BusyKeys => {
                let needed = self.busy_claim(txn.touched_keys());
                busy = Some(Box::new(needed.busy));
                match needed.turn_keys {
                    Some(keys) => self.enter(needed.lane, keys),
                    None => true,
                }
            }
            TurnClaim::Range => {
                range_key = self.range_key();
                self.enter(Lane::Exclusive, range_key.iter().cloned().collect())
            }
        };
        if has_turn {
            return AttemptEvent::TurnTaken { busy };
        }

        self.arrival_ts = Some(txn.for_update_timestamp());
        let loss = self.lose_at(txn, AttemptLoss::new(LossReason::Yielded), range_key);
        AttemptEvent::Yielded { busy, loss }
    }

    /// The key for [`TurnClaim::Range`]: that of a written range that has a queue, or else that of
    /// the first written range.
    fn range_key(&self) -> Option<Key> {
        let keys = Vec::from_iter(self.ranges.iter().map(key_of_range));
        let key_turns = &self.client.shared.key_turns;
        let busy = key_turns.busy_keys(Lane::Exclusive, &keys, 1);
        busy.into_iter().chain(keys).next()
    }

    /// The lane and the keys for [`TurnClaim::BusyKeys`].
    fn busy_claim(&self, keys: Vec<Key>) -> BusyClaim {
        let kind = self.machine.retries().kind();
        let spans_regions = self.spans_regions(&keys);
        BusyClaim::new(kind, keys, spans_regions, |lane, keys, count| {
            self.client.shared.key_turns.busy_keys(lane, keys, count)
        })
    }

    /// Takes a new position in a lane. Returns whether the call has the turn.
    fn enter(&mut self, lane: Lane, keys: TurnKeys) -> bool {
        self.turns.enter(lane, keys, self.machine.retries())
    }

    fn contention(&self, locks: CommitLocks) -> Contention<'_> {
        match (locks, &self.reservation) {
            (CommitLocks::Own, Some(reservation)) => Contention::Reserved(reservation),
            (CommitLocks::FailIfBusy, _) => Contention::Yield,
            (CommitLocks::Own | CommitLocks::Wait, _) => Contention::Wait,
        }
    }

    fn after_commit(&mut self, committed: Committed) -> AttemptEvent {
        if committed.commit_ts.is_none() {
            return AttemptEvent::NothingWritten;
        }
        self.turns.note_commit();
        AttemptEvent::Committed
    }

    /// Rolls back an attempt that is to be repeated, and adds its properties to the loss.
    fn lose(&mut self, txn: &Transaction, loss: Box<AttemptLoss>) -> Box<AttemptLoss> {
        // Calls that only read a range do not make each other fail, and need not take turns.
        let range = match loss.key() {
            Some(key) if loss.reason == LossReason::ReadChanged => {
                self.ranges.iter().find(|range| range.contains(key))
            }
            _ => None,
        };
        self.lose_at(txn, loss, range.map(key_of_range))
    }

    /// As [`lose`](Self::lose), with the key of the written range at which it has lost, if any.
    fn lose_at(
        &mut self,
        txn: &Transaction,
        mut loss: Box<AttemptLoss>,
        range_key: Option<Key>,
    ) -> Box<AttemptLoss> {
        if let Some(members) = self.members {
            members.on_lost(loss.error.as_ref());
        }
        txn.abandon();
        let cause = match &loss.error {
            Some(error) => LossCause::Failed(error),
            None if loss.reason == LossReason::Yielded => LossCause::Yielded,
            None => LossCause::Discarded,
        };
        self.io.on_attempt_lost(Some(txn.reader().version()), cause);

        let mut attempt = LostAttempt {
            uses_start_ts: txn.is_start_ts_read(),
            ..LostAttempt::default()
        };
        if txn.mode() == Mode::Optimistic {
            self.call_options = Some(txn.options());
            attempt.keys = txn.touched_keys();
            attempt.spans_regions = self.spans_regions(&attempt.keys);
            // The suffix can make the key of a range too long to be locked.
            attempt.range_key = range_key.filter(|key| txn.buffer().check_key(key).is_ok());
            attempt.has_lock_timeout = self.lock_timeout().is_some();
        } else {
            attempt.keys.extend(loss.key().cloned());
        }

        loss.attempt = Some(attempt);
        loss.have_locks_expired = self.have_locks_expired();
        self.reservation = None;
        loss
    }

    /// Whether these sorted keys are in several of the cached regions.
    fn spans_regions(&self, keys: &[Key]) -> bool {
        let regions = &self.client.shared.cluster.regions;
        matches!(keys, [first, .., last] if regions.are_cached_apart(first, last))
    }
}

/// Rolls back the transaction of a closure that has failed. Returns the cause for a retry, if any.
///
/// The error of a pessimistic closure may come from a value that a lost lock did not protect. So
/// its locks are checked.
async fn roll_back(txn: &Transaction, now: Instant) -> Result<Option<Error>> {
    let cause = txn.errors().retryable();
    let needs_check = plant!(TrustFailedBody => false, else txn.is_pessimistic());
    if cause.is_some() || !needs_check {
        txn.abandon();
        return Ok(cause);
    }

    let is_outage = txn.errors().is_in_outage();
    let until = is_outage.then(|| now + CHECK_IN_OUTAGE_MAX);
    let checked = txn.end(Purpose::CheckLocks, until, Contention::Wait).await;
    after_lock_check(checked, is_outage)
}

/// Decides from the result of the lock check: `None` if the closure's error stands, or the cause
/// for a retry. `is_outage`: the last call of the closure has failed with a temporary error.
fn after_lock_check(checked: Result<Committed>, is_outage: bool) -> Result<Option<Error>> {
    match checked {
        Ok(_) => Ok(None),
        Err(error) if error.is_retryable() => Ok(Some(error)),
        // The closure has probably returned the first error of the same outage. Keep that one.
        Err(_) if is_outage => Ok(None),
        // The closure has left a statement open.
        Err(Error::InvalidArgument { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_of_a_closure_stands_unless_its_locks_are_lost_or_unknown() {
        let lost = Error::Restart {
            message: "lock not found".into(),
        };
        let open_statement = Error::invalid_argument("a statement is open");
        for (checked, is_outage, expected) in [
            (Ok(Committed::default()), false, Ok(None)),
            (Err(lost.clone()), true, Ok(Some(lost))),
            (Err(Error::Closed), true, Ok(None)),
            (Err(open_statement), false, Ok(None)),
            (Err(Error::Closed), false, Err(Error::Closed)),
        ] {
            assert_eq!(after_lock_check(checked, is_outage), expected);
        }
    }
}
