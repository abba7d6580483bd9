//! The wait of a pessimistic `transact` with a timeout for its first lock. `OverloadedKeys` has the
//! rule.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::call::TxnCall;
use super::locking::LockResults;
use crate::base::{BackoffKind, Error, Instant, Key, Result, Why};
use crate::task::sleep;
use crate::txn::contention::{KeyTurn, OverloadedKeys};
use crate::txn::pessimistic::{LockOptions, LockWait, TxnLocks};

impl TxnCall<'_> {
    /// The deadline of `transact`, if this is its first lock call and may wait until then.
    pub(super) fn deadline_of_first_lock(
        &self,
        locks: &TxnLocks,
        options: &LockOptions,
    ) -> Option<Instant> {
        self.options.transact.as_ref()?;
        let deadline = self.options.deadline(self.io.began())?;
        let is_first = options.is_permanent && self.options.retries && locks.primary().is_none();
        (is_first && options.timeout >= deadline.since(self.io.now())).then_some(deadline)
    }

    /// Takes the first locks of `transact`, of which `first` is the lowest key. If that is
    /// overloaded, a call with little time left lets the others go ahead.
    pub(super) async fn lock_first(
        &self,
        locks: &Arc<TxnLocks>,
        keys: &[Key],
        first: &Key,
        options: LockOptions,
        deadline: Instant,
    ) -> Result<LockResults> {
        let (io, called) = (self.io, self.io.now());
        let overloaded = &self.txn.inner.shared.overloaded_keys;
        let lock =
            |timeout| locks.lock(io, &self.options, keys, LockOptions { timeout, ..options });
        let wait = LockWait::new(called, options.timeout, Some(deadline));
        let held = self.txn.inner.shared.lock_times.typical(first, called);
        let turn = match overloaded.contains(first, called) {
            true => Some(self.wait_for_lock_turn(first, wait, deadline, held).await?),
            false => None,
        };
        let (began, mut goes_last) = (io.now(), false);
        let last = called + wait.length();
        let leaves = OverloadedKeys::end_of_wait(began, deadline, held).min(last);
        let request = pin!(lock(leaves.since(began)));
        let mut locked = match &turn {
            Some(turn) if keys.len() == 1 => turn.keep_until(request).await,
            _ => request.await,
        };
        if let Some(mut turn) = turn {
            turn.has_succeeded = locked.is_ok();
        }
        // TiKV orders its queue by start timestamp, so a new request gets the same position.
        for end in [1, 2, 3, 4].map(|quarters| leaves + last.since(leaves) * quarters / 4) {
            if !matches!(locked, Err(Error::Locked(_))) || io.now() >= end {
                continue;
            }
            goes_last = overloaded.contains(first, io.now());
            if goes_last {
                sleep(
                    io,
                    end.since(io.now()),
                    Why::Backoff(BackoffKind::LockTaken),
                )
                .await?;
            }
            match lock(end.since(io.now())).await {
                // The last response has named the lock.
                Err(Error::DeadlineExceeded(_)) if end == last => {}
                ended => locked = ended,
            }
        }
        if let Err(held @ Error::Locked(_)) = locked {
            let waited = io.now().since(called);
            if !goes_last {
                overloaded.insert(first, io.now(), waited);
            }
            return Err(held.after_waiting(waited));
        }
        if locked.is_ok() {
            _ = self.txn.inner.first_locked_at.set(io.now());
        }
        locked
    }

    /// Waits for the call's turn to request the lock of an overloaded key.
    async fn wait_for_lock_turn(
        &self,
        key: &Key,
        wait: LockWait,
        deadline: Instant,
        held: Duration,
    ) -> Result<KeyTurn<'_>> {
        let (io, shared, began) = (self.io, &self.txn.inner.shared, self.io.now());
        let claim = OverloadedKeys::claim(began, deadline, held);
        let (turn, _) = shared.lock_turns.enter(io, key.clone(), claim);
        if turn.wait(Some(began + wait.length()), None).await.is_err() {
            shared.overloaded_keys.insert(key, io.now(), wait.length());
            // Without a commit, one transaction may have held the lock all the time. A last request
            // then lets the error name it.
            if shared.commit_times.count(key, io.now(), wait.length()) > 0 {
                turn.wait(Some(deadline), None).await?;
            }
        }
        Ok(turn)
    }
}
