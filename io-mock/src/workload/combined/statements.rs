//! Statements with fair locking, as a database makes them: read rows, lock them, and begin again if
//! one of them is newer than what was read.

use std::sync::atomic::Ordering;

use tikv_core::{Error, Key, Result, Savepoint};

use super::caller::{Interrupted, StepResult, Txn};
use super::model::{Mark, Read, Seen, Version};
use crate::sim::CoveragePoint;
use crate::workload::calls::call;

/// How often a statement is begun again after a conflict.
const ATTEMPTS: u32 = 5;
/// How often the application repeats a statement that has failed or was dropped.
const REPEATS: u32 = 2;

/// Undoes the writes of a statement that does not finish, since it releases their locks.
struct Undo<'a> {
    txn: &'a Txn,
    to: Option<(Savepoint, Mark)>,
}

impl Undo<'_> {
    fn undo(&self) {
        // This fails only if `transact` has ended the transaction.
        if let Some((savepoint, mark)) = self.to
            && self.txn.inner.rollback_to(savepoint).is_ok()
        {
            self.txn.model().undo(mark);
        }
    }
}

impl Drop for Undo<'_> {
    fn drop(&mut self) {
        self.undo();
    }
}

impl Txn {
    pub(super) async fn statement(&self) -> StepResult {
        let keys = self.keys();
        let mut repeats = 0;
        loop {
            let ended = self.caller.maybe_drop(Box::pin(self.update(&keys))).await;
            let ended = ended.unwrap_or(Err(Interrupted::Dropped));
            self.log(|| format!("the statement ends: {ended:?}"));
            if ended.is_ok() {
                return ended;
            }
            self.may_queue.store(true, Ordering::Relaxed);
            if repeats == REPEATS || self.caller.one_in(4) {
                return ended;
            }
            repeats += 1;
        }
    }

    /// Reports the error of a call that sends nothing, unless the timeout of `transact` has ended
    /// the transaction while its closure was not polled.
    pub(super) fn expect<T>(&self, name: &str, result: Result<T>) -> StepResult<T> {
        result.map_err(|error| {
            let is_end = match error {
                Error::DeadlineExceeded(_) => true,
                // The buffer does not know why its transaction has ended.
                Error::TransactionEnded => name == "buffer",
                _ => false,
            };
            let now = self.caller.run.sim.now();
            if !(is_end && self.limits.until.is_some_and(|until| until < now)) {
                self.report("unexpected error", format!("`{name}`: {error}"));
            }
            Interrupted::Failed(error)
        })
    }

    async fn update(&self, keys: &[Key]) -> StepResult {
        self.log(|| format!("a statement begins on {keys:?}"));
        let statement = self.expect("fair_locking", self.inner.fair_locking())?;
        let to = Some((self.inner.savepoint(), self.model().mark()));
        let mut undo = Undo { txn: self, to };
        for _ in 0..ATTEMPTS {
            if let Some(reads) = self.attempt(keys).await? {
                call!(self, statement.finish()).await?;
                undo.to = None;
                for read in reads {
                    self.locked(&read.key);
                    self.model().reads.push(read);
                }
                return Ok(());
            }
            undo.undo();
            self.caller.run.sim.hit(CoveragePoint::StatementRetried);
            call!(self, statement.retry()).await?;
        }
        Err(Interrupted::Dropped)
    }

    /// Returns the reads that are locked if the statement finishes now; `None` after a conflict.
    async fn attempt(&self, keys: &[Key]) -> StepResult<Option<Vec<Read>>> {
        // Attempts may differ in their keys, and in which one is the first.
        let mut keys = keys.to_vec();
        if self.caller.one_in(4) {
            keys[0] = self.key();
        }
        // These calls keep their locks even if the statement is dropped.
        match self.caller.below(6) {
            0 => self.read_for_update(keys[..1].to_vec()).await?,
            1 => self.write(keys[..1].to_vec()).await?,
            _ => {}
        }
        let rows = self.read_rows(&keys).await?;
        let (mut reads, mut is_old) = (Vec::new(), false);
        let together = if self.caller.one_in(4) { keys.len() } else { 1 };
        for keys in keys.chunks(together) {
            let (locked, found) = self.lock_keys(keys, true).await?;
            is_old |= locked.max_conflict_ts().is_some();
            // The statement owns only the lock of a call for one key, whichever keys were locked.
            let is_kept = keys.iter().any(|key| *key != keys[0]);
            for read in found {
                if is_kept {
                    self.locked(&read.key);
                    self.saw_stored(read.clone());
                }
                self.saw_stored(Read {
                    version: Version::Newer,
                    ..read.clone()
                });
                if read.version == Version::Locked {
                    self.write_row(&read.key)?;
                    reads.extend(rows.iter().find(|row| row.key == read.key).cloned());
                    reads.push(read);
                }
            }
        }
        Ok((!is_old).then_some(reads))
    }

    /// Reads rows without locks, at the timestamp of the attempt.
    async fn read_rows(&self, keys: &[Key]) -> StepResult<Vec<Read>> {
        const NAME: &str = "read of a statement";
        let read_ts = self.inner.for_update_timestamp();
        let mut snapshot = self.caller.client.snapshot_at(read_ts);
        let left = self
            .limits
            .until
            .map(|until| until.since(self.caller.run.sim.now()));
        if let Some(timeout) = self.limits.timeout.into_iter().chain(left).min() {
            snapshot = snapshot.with_timeout(timeout);
        }
        let values = call!(self, snapshot.batch_get(keys)).await?;
        let row = |(key, value)| {
            let seen = Seen::value(value);
            self.saw_stored(Read::new(NAME, key, seen.clone(), Version::At(read_ts)));
            Read::new(NAME, key, seen, Version::Locked)
        };
        Ok(keys.iter().zip(values).map(row).collect())
    }

    /// Writes a locked row through the buffer, or leaves it as it is.
    fn write_row(&self, key: &Key) -> StepResult {
        let value = match self.caller.below(6) {
            0 | 1 => return Ok(()),
            2 => None,
            _ => Some(self.value()),
        };
        let written = match &value {
            Some(value) => self.inner.buffer().put(key, value),
            None => self.inner.buffer().delete(key),
        };
        self.expect("buffer", written)?;
        self.log(|| format!("has written {value:?} to {key:?}"));
        self.model().write([(key.clone(), value)]);
        Ok(())
    }
}
