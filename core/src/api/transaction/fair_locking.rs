//! Statements that are run again with their locks kept.

use std::fmt;
use std::sync::Arc;

use super::Transaction;
use crate::base::boxed::boxed;
use crate::base::error::{Error, Result};
use crate::driver::io::Io;
use crate::txn::pessimistic::TxnLocks;

/// A statement of a pessimistic transaction with fair locking, from [`Transaction::fair_locking`]. For builders of
/// databases. (client-go: `StartAggressiveLocking`)
///
/// A statement reads rows at [`for_update_timestamp`](Transaction::for_update_timestamp), and locks those that it
/// changes by [`lock_keys`](Transaction::lock_keys). If another transaction has written one of them since, the statement
/// has to be run again with newer data. Without fair locking, a third transaction may lock the row in the meantime, again
/// and again. With it, the row is locked all the same, [`max_conflict_ts`](crate::LockedKeys::max_conflict_ts) says
/// that it was written, and the lock is kept while the statement is run again.
///
/// ```
/// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
/// let statement = txn.fair_locking()?;
/// let row = loop {
///     let locked = txn.lock_keys(["row/7"]).return_values().await?;
///     if locked.max_conflict_ts().is_none() {
///         break locked.into_value("row/7");
///     }
///     statement.retry().await?;
/// };
/// let before = txn.savepoint();
/// let written = row.map_or(Ok(()), |row| txn.buffer().put(b"row/7", &row.repeat(2)));
/// if let Err(error) = written {
///     // The statement releases its locks, so its writes must not be committed.
///     txn.rollback_to(before)?;
///     return Err(error);
/// }
/// statement.finish().await?;
/// # Ok(())
/// # }
/// ```
///
/// The locks of the statement are those that `lock_keys` takes one at a time and exclusively. What `lock_keys` locks
/// together with other keys or in share mode, and what the transaction writes or reads for an update by its other
/// methods, stays locked until the transaction ends.
///
/// # Dropping
///
/// A statement that is dropped has failed: its locks are released in the background. First undo what it has written
/// through [`buffer`](Transaction::buffer), such as by [`rollback_to`](Transaction::rollback_to): without their locks, the
/// commit does not check these keys for conflicts. If a lock call of the statement is still waiting at TiKV, the next lock
/// call and the commit wait for it to end, which takes up to about a second.
#[must_use = "dropped, it releases its locks"]
pub struct FairLocking {
    txn: Transaction,
    locks: Arc<TxnLocks>,
    is_finished: bool,
}

impl Transaction {
    /// Begins a statement that keeps its locks when it is run again. One at a time. [Finish](FairLocking::finish) or
    /// drop it before the commit: while it holds locks, the commit fails and the transaction is rolled back.
    /// (client-go: `StartAggressiveLocking`)
    ///
    /// # Errors
    ///
    /// The transaction is not pessimistic, or has ended, or another statement is running. Or
    /// [`next_gen`](crate::ProtocolConfig::next_gen) is on: such clusters have no fair locking.
    pub fn fair_locking(&self) -> Result<FairLocking> {
        self.check_open()?;
        let Some(locks) = self.inner.written.locks() else {
            return Err(Error::invalid_argument(
                "fair locking applies to pessimistic transactions only",
            ));
        };
        if self.options().config.next_gen {
            return Err(Error::invalid_argument(
                "next-generation clusters have no fair locking (Config::next_gen)",
            ));
        }
        locks.begin_statement()?;
        Ok(FairLocking {
            txn: self.clone(),
            locks: locks.clone(),
            is_finished: false,
        })
    }
}

impl FairLocking {
    /// Begins the next attempt, which reads at a new timestamp:
    /// [`for_update_timestamp`](Transaction::for_update_timestamp) returns it from now on.
    ///
    /// A key that is locked again costs no request, unless the first key that the new attempt locks is another one than
    /// before. Keys that are not locked again are released by the next call of this method, or when the statement ends.
    /// First undo what the attempt has written through [`buffer`](Transaction::buffer).
    /// (client-go: `RetryAggressiveLocking`)
    ///
    /// # Errors
    ///
    /// PD granted no timestamp in time, or the transaction has ended. The attempt goes on.
    ///
    /// # Dropping the future
    ///
    /// As after an error, or the next attempt has begun.
    pub async fn retry(&self) -> Result<()> {
        let (io, call_options) = (self.io(), self.txn.options());
        let _pending = call_options.enter();
        boxed(self.locks.retry_statement(&io, &call_options)).await
    }

    /// Ends the statement. What its last attempt has locked stays locked until the transaction ends, and the other
    /// locks are released in the background. (client-go: `DoneAggressiveLocking`)
    ///
    /// # Errors
    ///
    /// The timeout passed while a lock call was running, or the transaction has ended. The statement is cancelled.
    ///
    /// # Dropping the future
    ///
    /// The statement is finished or cancelled.
    pub async fn finish(mut self) -> Result<()> {
        let (io, call_options) = (self.io(), self.txn.options());
        let _pending = call_options.enter();
        boxed(self.locks.finish_statement(&io, &call_options)).await?;
        drop(io);
        self.is_finished = true;
        Ok(())
    }

    fn io(&self) -> Io<'_> {
        Io::new(&self.txn.inner.driver, "fair_locking")
    }
}

impl Drop for FairLocking {
    fn drop(&mut self) {
        if !self.is_finished {
            let (driver, call_options) = (&self.txn.inner.driver, self.txn.options());
            self.locks.drop_statement(driver, call_options);
        }
    }
}

impl fmt::Debug for FairLocking {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FairLocking({:?})", self.txn)
    }
}
