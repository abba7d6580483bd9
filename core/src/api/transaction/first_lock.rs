//! The wait of a pessimistic `transact` with a timeout for its first lock.
//!
//! TiKV gives a lock to the oldest waiter, which under overload has no time left to commit. So the
//! calls of a client take turns to request it, and wait in TiKV only as long as their [`Schedule`]
//! allows. After that they take the key if they find it free.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{Either, select};

use super::call::TxnCall;
use super::locking::LockResults;
use crate::base::{BackoffKind, Error, Instant, Key, Result, Why};
use crate::driver::Io;
use crate::task::{sleep, yield_now};
use crate::txn::contention::{CallKind, Claim, HOLD_MIN, KeyTurn, Lane, Position, Schedule};
use crate::txn::pessimistic::{LockOptions, LockWait, TxnLocks};
use crate::txn::unattended::Abandoned;

/// The least time between two requests of a late call.
const INTERVAL_MIN: Duration = Duration::from_millis(1);

/// The state that the lock calls of a transaction share until it has a lock.
#[derive(Default)]
pub(super) struct FirstLock {
    is_requested: AtomicBool,
    /// Set by a second lock call. The first must then wait in TiKV: the transaction may get another
    /// lock, and the deadlock detector does not see a local queue.
    second_call: Abandoned,
    /// The time at which it got its first lock, if it has queued for that.
    pub(super) taken_at: OnceLock<Instant>,
}

impl TxnCall<'_> {
    /// The deadline of `transact`, if the transaction has no lock yet.
    pub(super) fn deadline_of_first_lock(&self, locks: &TxnLocks) -> Option<Instant> {
        self.options.transact.as_ref()?;
        let deadline = self.options.deadline(self.io.began())?;
        locks.primary().is_none().then_some(deadline)
    }

    /// Takes the first locks of `transact`.
    pub(super) async fn lock_first(
        &self,
        locks: &Arc<TxnLocks>,
        keys: &[Key],
        options: LockOptions,
        deadline: Instant,
    ) -> Result<LockResults> {
        let (io, state) = (self.io, &self.txn.inner.first_lock);
        if state.is_requested.swap(true, Ordering::AcqRel) {
            state.second_call.set();
            // The first call goes ahead, which keeps the order in which the closure locks its keys.
            yield_now().await;
        }
        let may_queue = options.is_permanent
            && self.options.retries
            && options.timeout >= deadline.since(io.now())
            && !state.second_call.is_set();
        match may_queue {
            true => self.lock_in_turn(locks, keys, options, deadline).await,
            false => locks.lock(io, &self.options, keys, options).await,
        }
    }

    async fn lock_in_turn(
        &self,
        locks: &Arc<TxnLocks>,
        keys: &[Key],
        options: LockOptions,
        deadline: Instant,
    ) -> Result<LockResults> {
        let (io, called) = (self.io, self.io.now());
        let FirstLock {
            second_call,
            taken_at,
            ..
        } = &self.txn.inner.first_lock;
        let schedule = Schedule::before_first_lock(called, deadline);
        let last = called + LockWait::new(called, options.timeout, Some(deadline)).length();
        // A call with several keys may be waiting for one that the calls behind it do not need.
        let claim = Claim {
            keys: keys.iter().filter(|_| keys.len() == 1).cloned().collect(),
            rank: schedule.rank(called),
            hold: HOLD_MIN,
        };
        let turns = &self.txn.inner.shared.key_turns;
        let (mut turn, mut has_turn) =
            turns.enter(io, Lane::LockRequest(CallKind::SelfLocking), claim);
        let (mut late_since, has_queued_here, seen) = (None, !has_turn, locks.for_update_ts());
        loop {
            if !has_turn
                && let Either::Left((position, _)) = select(
                    pin!(wait_for_turn(&mut turn, io, schedule, last)),
                    pin!(second_call.wait()),
                )
                .await
            {
                position?;
            }
            // It names the last lock that blocked a call. Under overload, a request of each call
            // that times out would slow the commits.
            if io.now() >= last
                && let Some(held @ Error::Locked(_)) = turn.share_cause(None)
            {
                return Err(held.after_waiting(io.now().since(called)));
            }
            let end = schedule
                .end_of_lock_wait()
                .filter(|_| !second_call.is_set());
            let timeout = end.unwrap_or(last).since(io.now());
            let request = locks.lock(io, &self.options, keys, LockOptions { timeout, ..options });
            let locked = match keys {
                [key] => KeyTurn::keep_until(io, &[Some(&turn)], key, request).await,
                _ => request.await,
            };
            let Err(held @ Error::Locked(_)) = locked else {
                let has_queued_in_tikv = late_since.is_none() && locks.for_update_ts() > seen;
                if has_queued_here || has_queued_in_tikv {
                    _ = taken_at.set(io.now());
                }
                return locked;
            };
            turn.share_cause(Some(held.clone()));
            if let Some(since) = late_since {
                // In its turn, so that the late calls of a client do not all send requests.
                let backoff = io.now().since(since).clamp(INTERVAL_MIN, HOLD_MIN / 4);
                sleep(
                    io,
                    backoff.min(last.since(io.now())),
                    Why::Backoff(BackoffKind::LockTaken),
                )
                .await?;
            }
            if io.now() >= last {
                return Err(held.after_waiting(io.now().since(called)));
            }
            late_since.get_or_insert(io.now());
            has_turn = keys.len() != 1;
            turn.requeue(schedule.rank(io.now()));
        }
    }
}

/// Waits for the turn until `last`, and goes last once the call is late.
async fn wait_for_turn(
    turn: &mut KeyTurn<'_>,
    io: &Io<'_>,
    schedule: Schedule,
    last: Instant,
) -> Result<()> {
    if turn.wait(schedule.late_from(), None).await? == Position::Waiting {
        turn.requeue(schedule.rank(io.now()));
        turn.wait(Some(last), None).await?;
    }
    Ok(())
}
