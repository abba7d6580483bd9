//! Fair locking: how a [`Statement`] begins and ends, and what that means for the primary, its
//! heartbeats and the locks that are no longer needed.
//!
//! Attempts end between two lock calls, in a turn of their own. So a statement that its caller
//! drops is cancelled once the running call has ended. (client-go: `StartAggressiveLocking`,
//! `RetryAggressiveLocking`, `DoneAggressiveLocking`, `CancelAggressiveLocking`)

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::{LocksState, TxnLocks};
use crate::backoff::budget;
use crate::base::{BackoffKind, Error, Instant, Key, Result, Timestamp, Why, boxed};
use crate::call::{Call, CallOptions};
use crate::driver::io::spawn;
use crate::driver::{Driver, Io};
use crate::task::{detached, until};
use crate::txn::buffer::FlagOp;
use crate::txn::pessimistic::plan::{LockOptions, LockedKey};
use crate::txn::pessimistic::statement::{Ending, Held, Settled, Statement};
use crate::txn::pessimistic::turn::Turn;

impl TxnLocks {
    /// Begins a statement, which reads at the present `for_update_ts`.
    ///
    /// # Errors
    ///
    /// Another one is running.
    pub(crate) fn begin_statement(&self) -> Result<()> {
        let mut state = self.state.lock();
        if let Some(statement) = &state.statement
            && !statement.is_dropped
        {
            return Err(Error::invalid_argument(
                "the transaction has a statement with fair locking already: finish or drop it first",
            ));
        }
        let read_ts = state.for_update_ts;
        // The locks of one that was dropped are released before this one can lock anything.
        let statement = state.statement.get_or_insert_default();
        statement.begin(read_ts);
        Ok(())
    }

    /// Whether the current attempt of the statement holds a lock of `key`.
    pub(crate) fn is_locked_by_attempt(&self, key: &Key) -> bool {
        let state = self.state.lock();
        // Until a dropped statement is cancelled, the locks are still its own.
        let statement = state.statement.as_ref().filter(|it| it.cancellations == 0);
        statement.is_some_and(|statement| statement.current(key).is_some())
    }

    /// Begins the next attempt of the statement, which reads at a new timestamp.
    ///
    /// # Errors
    ///
    /// PD granted no timestamp in time, or the transaction has ended. The attempt continues.
    pub(crate) async fn retry_statement(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
    ) -> Result<()> {
        let deadline = call_options.deadline(io.began());
        let turn = self.enter(io, deadline).await?;
        let mut call = Call::new(io, call_options, budget::TSO_MS);
        let read_ts = self.renew_for_update_ts(&mut call).await?;
        let released = self.end_attempt(Ending::Retry(read_ts))?;
        call_options.update_stats(|report| report.locking.retries += 1);
        self.release(io, call_options, Some(turn), released);
        Ok(())
    }

    /// Ends the statement. The transaction keeps what the last attempt has locked.
    ///
    /// # Errors
    ///
    /// The deadline has passed, or the transaction has ended. The statement continues.
    pub(crate) async fn finish_statement(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
    ) -> Result<()> {
        let turn = self.enter(io, call_options.deadline(io.began())).await?;
        let released = self.end_attempt(Ending::Finish)?;
        self.release(io, call_options, Some(turn), released);
        Ok(())
    }

    /// Ends the statement and releases its locks, in the background.
    pub(crate) fn drop_statement(
        self: &Arc<Self>,
        driver: &Arc<dyn Driver>,
        call_options: Arc<CallOptions>,
    ) {
        // Before the next statement can lock anything.
        let turn = self.turns.enter();
        {
            let mut state = self.state.lock();
            // The call that ends the transaction removes its locks.
            let is_open = !state.has_ended;
            let Some(statement) = state.statement.as_mut().filter(|_| is_open) else {
                return;
            };
            statement.is_dropped = true;
            statement.cancellations += 1;
            if statement.keys().next().is_some() {
                self.protect_later_locks(&mut state);
            }
        }
        let (locks, running) = (self.clone(), self.cluster.background.enter());
        spawn(driver, "pessimistic_rollback", move |io| async move {
            let _running = running;
            turn.wait_exclusive().await;
            if let Ok(released) = locks.end_attempt(Ending::Cancel) {
                locks.remove_released(&io, &call_options, released).await;
            }
        });
    }

    /// Ends the statement, if there is one, because the transaction commits.
    ///
    /// # Errors
    ///
    /// It is still running and has locked keys, so it may not have succeeded. Or the deadline has
    /// passed while its locks were removed.
    pub(crate) async fn end_statement(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
    ) -> Result<()> {
        let has_locks = {
            let state = self.state.lock();
            // The task that cancels a dropped statement does not run once the driver is closed.
            let running = state.statement.as_ref().filter(|it| it.cancellations == 0);
            running.is_some_and(Statement::has_locks)
        };
        if has_locks {
            return Err(Error::invalid_argument(
                "a statement with fair locking was neither finished nor dropped before the commit",
            ));
        }
        let released = self.end_attempt(Ending::Cancel)?;
        if released.is_empty() || self.primary().is_some() {
            self.release(io, call_options, None, released);
            return Ok(());
        }
        // Without a primary the prewrite is optimistic, and TiKV refuses it at such a lock.
        let deadline = call_options.deadline(io.began());
        let (locks, call_options) = (self.clone(), call_options.clone());
        let running = self.cluster.background.enter();
        let removed = detached(io, "pessimistic_rollback", move |io| async move {
            let _running = running;
            locks.remove_released(&io, &call_options, released).await;
        });
        Ok(until(io, deadline, Why::EarlierLockCall, boxed(removed)).await??)
    }

    /// Ends an attempt. Returns the keys whose locks are to be removed.
    fn end_attempt(&self, ending: Ending) -> Result<BTreeSet<Key>> {
        let Settled { kept, released } = self.state.lock().end_attempt(ending);
        let mut buffer = self.buffer.lock();
        for (key, exists) in kept {
            let value = match exists {
                true => FlagOp::SetKeyLockedValueExists,
                false => FlagOp::SetKeyLockedValueNotExists,
            };
            buffer.update_flags(&key, &[FlagOp::SetKeyLocked, value])?;
        }
        Ok(released)
    }

    /// Removes locks in the background, during the turn if there is one.
    fn release(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
        turn: Option<Turn>,
        released: BTreeSet<Key>,
    ) {
        if released.is_empty() {
            return;
        }
        let (locks, call_options) = (self.clone(), call_options.clone());
        let running = self.cluster.background.enter();
        io.spawn("pessimistic_rollback", move |io| async move {
            let (_running, _turn) = (running, turn);
            locks.remove_released(&io, &call_options, released).await;
        });
    }

    async fn remove_released(
        &self,
        io: &Io<'_>,
        call_options: &CallOptions,
        released: BTreeSet<Key>,
    ) {
        let keys = released.into_iter().collect();
        // At least that of each lock, also of those that were taken in spite of a newer commit.
        let up_to = self.for_update_ts();
        self.remove(io, call_options, keys, up_to).await;
    }

    /// Raises the `for_update_ts` to a new timestamp of PD, above every commit that the locks have
    /// met so far.
    pub(super) async fn renew_for_update_ts(&self, call: &mut Call<'_>) -> Result<Timestamp> {
        loop {
            // Read first: a concurrent call may store a later timestamp of PD meanwhile.
            let met = self.for_update_ts();
            let now = self.cluster.oracle.timestamp(call).await?;
            if now > met {
                self.raise_for_update_ts(now);
                return Ok(now);
            }
            let cause = Error::CommitTsLag {
                commit_ts: now,
                wanted: met,
            };
            call.back_off(BackoffKind::CommitTsLag, cause).await?;
        }
    }
}

impl LocksState {
    /// Whether any key is locked, or about to be.
    pub(in crate::txn::pessimistic) fn has_locks(&self) -> bool {
        // Between two attempts of a statement there is no primary.
        let mut of_statement = self.statement.iter().flat_map(Statement::keys);
        self.primary.is_some() || of_statement.next().is_some()
    }

    /// The options of a lock call during a statement: it finds the commits that the statement has
    /// not read.
    ///
    /// # Errors
    ///
    /// The call is about older reads than those of its attempt.
    pub(in crate::txn::pessimistic) fn for_statement(
        &self,
        keys: &[Key],
        options: LockOptions,
    ) -> Result<LockOptions> {
        let Some(statement) = &self.statement else {
            return Ok(options);
        };
        let read_ts = options.for_update_ts.unwrap_or(statement.read_ts);
        if statement.is_retried && read_ts < statement.read_ts {
            return Err(Error::invalid_argument(format!(
                "`for_update_ts` is {read_ts}, before the statement was begun again at {}",
                statement.read_ts
            )));
        }
        Ok(LockOptions {
            for_update_ts: None,
            read_ts: Some(read_ts),
            // TiKV would wait for the exclusive lock of the attempt before.
            shared: options.shared && !keys.iter().any(|key| statement.was_locked(key)),
            ..options
        })
    }

    /// The newest commit that a call for several keys has met in the running attempt, which has not
    /// read it.
    pub(in crate::txn::pessimistic) fn conflict_of_attempt(&self) -> Option<Timestamp> {
        let statement = self.statement.as_ref()?;
        Some(statement.conflict_ts).filter(|ts| !ts.is_zero())
    }

    /// Notes a commit that a call for several keys has met.
    pub(in crate::txn::pessimistic) fn note_conflict(&mut self, commit_ts: Timestamp) {
        if let Some(statement) = &mut self.statement {
            statement.conflict_ts = statement.conflict_ts.max(commit_ts);
        }
    }

    /// Notes locks of a call that began before the statement. Their requests have not reported
    /// commits up to `locked_at`, which another such call may have raised above the statement's
    /// reads.
    pub(in crate::txn::pessimistic) fn note_earlier_call(&mut self, locked_at: Timestamp) {
        if (self.statement.as_ref()).is_some_and(|statement| statement.read_ts < locked_at) {
            self.note_conflict(locked_at);
        }
    }

    /// The running attempt's locks on these keys. For a call that does not belong to the statement,
    /// the transaction keeps them.
    pub(in crate::txn::pessimistic) fn locked_by_attempt(
        &mut self,
        keys: &[Key],
        is_permanent: bool,
    ) -> BTreeMap<Key, Held> {
        let running = self.statement.as_ref();
        // A key that is about to be released has to be locked again.
        let Some(statement) = running.filter(|statement| statement.cancellations == 0) else {
            return BTreeMap::new();
        };
        let held = |key: &Key| Some((key.clone(), statement.current(key)?.clone()));
        let held: BTreeMap<Key, Held> = keys.iter().filter_map(held).collect();
        if is_permanent && !held.is_empty() {
            self.keep(held.keys());
        }
        held
    }

    /// The transaction keeps the locks of these keys, so it has to keep the primary that they name.
    pub(in crate::txn::pessimistic) fn keep<'a>(
        &mut self,
        keys: impl IntoIterator<Item = &'a Key>,
    ) {
        if let Some(statement) = &mut self.statement {
            keys.into_iter().for_each(|key| statement.keep(key));
            self.primary.iter().for_each(|key| statement.keep(key));
        }
    }

    /// Takes over the lock of a key from the attempt before. `None`: it has to be requested.
    pub(in crate::txn::pessimistic) fn take_over(
        &mut self,
        key: &Key,
        options: &LockOptions,
        now: Instant,
        lock_ttl: Duration,
    ) -> Option<LockedKey> {
        let statement = self.statement.as_mut()?;
        // The first key that an attempt locks becomes the primary.
        let primary = self.primary.as_ref().unwrap_or(key);
        let (alive, heartbeats) = self.heartbeats.as_ref()?;
        if alive != primary || heartbeats.are_lost() {
            return None;
        }
        let is_expired = |sent_at: Instant| now - sent_at >= lock_ttl;
        let locked = statement.take_over(key, primary, options, is_expired)?;
        self.primary.get_or_insert_with(|| key.clone());
        if options.is_permanent {
            self.keep([key]);
        }
        Some(locked)
    }

    /// Notes a lock that the running attempt has taken.
    pub(in crate::txn::pessimistic) fn add(&mut self, key: &Key, held: Held) {
        if let Some(statement) = &mut self.statement {
            statement.add(key.clone(), held);
        }
    }

    /// Notes a request with `only_if_exists`: locks of the previous attempt on its keys can't be
    /// taken over.
    pub(in crate::txn::pessimistic) fn note_rewritten(&mut self, keys: &[Key]) {
        if let Some(statement) = &mut self.statement {
            keys.iter().for_each(|key| statement.note_rewritten(key));
        }
    }

    /// Removes these keys from the locks of the previous attempt. Returns whether it held one.
    pub(in crate::txn::pessimistic) fn remove_previous(&mut self, keys: &[Key]) -> bool {
        let Some(statement) = &mut self.statement else {
            return false;
        };
        keys.iter()
            .filter(|key| statement.remove_previous(key))
            .count()
            > 0
    }

    fn end_attempt(&mut self, ending: Ending) -> Settled {
        let Some(statement) = &mut self.statement else {
            return Settled::default();
        };
        let settled = statement.end(ending);
        let released = &settled.released;
        // The next attempt may begin with another key. Until it does, the old primary is kept
        // alive: the locks that can be taken over name it.
        self.primary
            .take_if(|primary| released.contains(primary) || statement.was_locked(primary));
        self.heartbeats
            .take_if(|(alive, _)| released.contains(alive));
        for key in released {
            self.forced.remove(key);
        }
        let is_over = match ending {
            Ending::Retry(_) => false,
            Ending::Finish => true,
            Ending::Cancel => {
                statement.cancellations = statement.cancellations.saturating_sub(1);
                statement.is_dropped && statement.cancellations == 0
            }
        };
        self.statement.take_if(|_| is_over);
        settled
    }
}
