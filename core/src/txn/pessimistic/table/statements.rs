//! The events of fair locking: the effects of a statement on the primary, its heartbeats and the
//! locks that are no longer needed.

use std::time::Duration;

use super::{LockTable, Release};
use crate::base::{Error, Instant, Key, Result};
use crate::txn::buffer::MemBuffer;
use crate::txn::pessimistic::plan::{LockOptions, LockedKey, Plan};
use crate::txn::pessimistic::statement::{Ending, Held, Settled};

impl LockTable {
    /// Whether a statement has begun, and is not dropped.
    pub(crate) fn has_statement(&self) -> bool {
        self.statement.as_ref().is_some_and(|it| !it.is_dropped())
    }

    pub(crate) fn statement_keys(&self) -> impl Iterator<Item = &Key> {
        self.statement.iter().flat_map(|statement| statement.keys())
    }

    /// The attempt's lock of a key, as [`lock_for_call`](super::Statement::lock_for_call).
    pub(crate) fn of_attempt(&self, key: &Key, has_permit: bool) -> Option<&Held> {
        self.statement.as_ref()?.lock_for_call(key, has_permit)
    }

    /// Begins a statement, which reads at the present `for_update_ts`. Fails if another one is
    /// running.
    pub(crate) fn begin_statement(&mut self) -> Result<()> {
        if self.has_statement() {
            return Err(Error::invalid_argument(
                "the transaction has a statement with fair locking already: finish or drop it first",
            ));
        }
        // A dropped statement may still be recorded here. Its locks are released before the new
        // statement can lock anything.
        let statement = self.statement.get_or_insert_default();
        statement.begin(self.for_update_ts);
        Ok(())
    }

    /// Notes that the statement was dropped. Returns whether [`Ending::Cancel`] has to follow. It
    /// does not if the transaction has ended, since the call that ends it removes the locks.
    pub(crate) fn drop_statement(&mut self) -> bool {
        if self.has_ended {
            return false;
        }
        let Some(statement) = &mut self.statement else {
            return false;
        };
        statement.on_drop();
        if statement.keys().next().is_some() {
            self.on_late_rollback(self.for_update_ts);
        }
        true
    }

    /// Cancels the statement, if there is one, because the transaction commits. Fails if it is
    /// still running and has locked keys, so it may not have succeeded.
    pub(crate) fn cancel_for_commit(&mut self, buffer: &mut MemBuffer) -> Result<Release> {
        // The task that cancels a dropped statement does not run once the driver is closed.
        match &self.statement {
            Some(running) if !running.is_cancelling() && running.has_locks() => {
                Err(Error::invalid_argument(
                    "a statement with fair locking was neither finished nor dropped before the commit",
                ))
            }
            _ => Ok(self.end_attempt(buffer, Ending::Cancel)),
        }
    }

    /// Ends the running attempt.
    pub(crate) fn end_attempt(&mut self, buffer: &mut MemBuffer, ending: Ending) -> Release {
        let Settled { kept, released } = match &mut self.statement {
            Some(statement) => statement.end(ending),
            None => Settled::default(),
        };
        // The next attempt may begin with another key. Until it does, the old primary is kept
        // alive: the locks that can be taken over name it.
        let was_locked = |key: &Key| self.statement.as_ref().is_some_and(|it| it.was_locked(key));
        self.primary
            .take_if(|key| released.contains(key) || was_locked(key));
        self.heartbeats.take_if(|it| released.contains(&it.key));
        self.statement
            .take_if(|it| it.is_dropped() && !it.is_cancelling());

        for (key, exists) in kept {
            self.kept.add(buffer, &key, exists, false);
        }
        for key in &released {
            self.forced.remove(key);
        }
        Release {
            keys: released.into_iter().collect(),
            up_to: Some(self.for_update_ts),
        }
    }

    /// Adapts the options of a call to the running statement, so that the call reports the commits
    /// that the statement has not read. Fails if the statement was retried, and the call's
    /// `for_update_ts` is below the read timestamp of the current attempt.
    pub(crate) fn for_statement(&self, plan: &Plan, options: LockOptions) -> Result<LockOptions> {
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
            // TiKV would wait for the exclusive lock of the previous attempt.
            shared: options.shared && !plan.to_lock.iter().any(|key| statement.was_locked(key)),
            ..options
        })
    }

    /// Completes a call for one new key by taking over the previous attempt's lock of that key.
    /// Returns `None` if the call needs a request.
    pub(crate) fn take_over(
        &mut self,
        buffer: &mut MemBuffer,
        plan: &Plan,
        options: &LockOptions,
        now: Instant,
        lock_ttl: Duration,
    ) -> Option<(Key, LockedKey)> {
        let statement = self.statement.as_mut()?;
        let [key] = &plan.to_lock[..] else {
            return None;
        };
        // The first key that an attempt locks becomes the primary.
        let primary = self.primary.as_ref().unwrap_or(key);
        let extended = self.heartbeats.as_ref()?;
        let is_primary_alive = extended.key == *primary && !extended.heartbeats.are_lost();
        if !is_primary_alive || buffer.presumes_not_exists(key) {
            return None;
        }

        let is_expired = |sent_at: Instant| now - sent_at >= lock_ttl;
        let locked = statement.take_over(key, primary, options, is_expired)?;
        self.primary.get_or_insert_with(|| key.clone());
        self.kept.restore(buffer, plan.already_locked.keys());
        if options.is_permanent {
            self.keep(plan.already_locked.keys().chain([key]));
        }
        Some((key.clone(), locked))
    }

    /// Keeps the locks of these keys until the transaction ends, with the primary that they name.
    pub(super) fn keep<'a>(&mut self, keys: impl Iterator<Item = &'a Key>) {
        if let Some(statement) = &mut self.statement {
            for key in keys {
                statement.keep(key);
                // Inside the loop, so that the primary is not kept if `keys` is empty.
                if let Some(primary) = &self.primary {
                    statement.keep(primary);
                }
            }
        }
    }
}
