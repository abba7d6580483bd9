//! Fair locking: statements that keep their locks when they are retried.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::Transaction;
use super::call::txn_call;
use crate::base::{Error, Key, Result, boxed};
use crate::call::CallOptions;
use crate::driver::Io;
use crate::task::{OnClose, attached};
use crate::txn::pessimistic::TxnLocks;

/// A statement of a pessimistic transaction with fair locking, from [`Transaction::fair_locking`].
/// For authors of databases. (client-go: `StartAggressiveLocking`)
///
/// A statement reads rows at [`for_update_timestamp`](Transaction::for_update_timestamp), and locks
/// those that it changes with [`lock_keys`](Transaction::lock_keys). If another transaction has
/// written one of them since, the statement must be retried with newer data. Without fair locking,
/// a third transaction may lock the row before each retry. With it, the row is locked despite the
/// conflict, [`max_conflict_ts`](crate::LockedKeys::max_conflict_ts) reports the conflict, and the
/// lock is kept during the retry.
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
/// The statement owns the exclusive locks that `lock_keys` takes on a single key. All other locks
/// are held until the transaction ends: those that `lock_keys` takes on several keys or in share
/// mode, and those of writes and of reads for update. The transaction's first lock is its primary,
/// which all its other locks refer to. So if the transaction keeps any other lock, it also keeps
/// the primary lock.
///
/// # Dropping
///
/// A dropped statement counts as failed: its locks are released in the background. First undo its
/// writes through [`buffer`](Transaction::buffer), for example with
/// [`rollback_to`](Transaction::rollback_to): without their locks, the commit does not check these
/// keys for conflicts. If a lock call of the statement is still waiting at TiKV, the next lock call
/// and the commit wait for it to end, which takes up to about a second.
#[must_use = "dropped, it releases its locks"]
pub struct FairLocking {
    txn: Transaction,
    locks: Arc<TxnLocks>,
    is_finished: bool,
}

impl FairLocking {
    pub(super) fn begin(txn: &Transaction) -> Result<Self> {
        txn.check_may_lock()?;
        let Some(locks) = txn.inner.written.locks() else {
            return Err(Error::invalid_argument(
                "fair locking applies to pessimistic transactions only",
            ));
        };
        if txn.options().config.next_gen {
            return Err(Error::invalid_argument(
                "next-generation clusters have no fair locking (Config::next_gen)",
            ));
        }
        locks.begin_statement()?;
        Ok(FairLocking {
            txn: txn.clone(),
            locks: locks.clone(),
            is_finished: false,
        })
    }

    /// Begins the next attempt, which reads at a new timestamp:
    /// [`for_update_timestamp`](Transaction::for_update_timestamp) returns it from now on.
    ///
    /// Locking a key again costs no request, unless the new attempt locks a different key first.
    /// Keys that are not locked again are released by the next call of this method, or when the
    /// statement ends, or by a refused call that names them. First undo the attempt's writes
    /// through [`buffer`](Transaction::buffer). (client-go: `RetryAggressiveLocking`)
    ///
    /// # Errors
    ///
    /// PD returned no timestamp in time, or the transaction has ended. The current attempt
    /// continues.
    ///
    /// # Dropping the future
    ///
    /// Either the current attempt continues, or the next one has begun.
    #[doc(alias = "RetryAggressiveLocking")]
    pub async fn retry(&self) -> Result<()> {
        let locks = self.locks.clone();
        let retry = async move |io: Arc<Io<'static>>, options: Arc<CallOptions>| {
            locks.end_attempt(&io, &options, true).await
        };
        end_attempt(&self.txn, retry).await
    }

    /// Ends the statement. The keys that its last attempt locked stay locked until the transaction
    /// ends, and the other locks are released in the background.
    /// (client-go: `DoneAggressiveLocking`)
    ///
    /// # Errors
    ///
    /// The timeout expired while a lock call was running, or the transaction has ended. The
    /// statement is cancelled.
    ///
    /// # Dropping the future
    ///
    /// The statement is finished or cancelled.
    #[doc(alias = "DoneAggressiveLocking")]
    pub async fn finish(self) -> Result<()> {
        let txn = self.txn.clone();
        // The work owns the statement. Otherwise, dropping this future after the work has ended
        // would cancel the transaction's next statement.
        let finish = async move |io: Arc<Io<'static>>, options: Arc<CallOptions>| {
            let mut statement = self;
            statement.locks.end_attempt(&io, &options, false).await?;
            statement.is_finished = true;
            Ok(())
        };
        end_attempt(&txn, finish).await
    }

    /// Returns whether the current attempt has locked `key` for the statement. It is `false` for a
    /// key that only an earlier attempt or statement has locked, and stays `true` after a write
    /// (client-go: `IsInAggressiveLockingStage`).
    pub fn has_locked(&self, key: impl Into<Key>) -> bool {
        !self.txn.has_ended() && self.locks.is_locked_by_attempt(&key.into())
    }
}

/// Runs the `work` that ends an attempt, as a call of `txn`. Later lock calls wait for that work.
fn end_attempt<'a, F: Future<Output = Result<()>> + Send + 'static>(
    txn: &'a Transaction,
    work: impl FnOnce(Arc<Io<'static>>, Arc<CallOptions>) -> F + Send + 'a,
) -> BoxFuture<'a, Result<()>> {
    boxed(txn_call!(txn, "fair_locking", |call| {
        txn.check_open()?;
        attached(call.io, OnClose::Resume, |io| {
            work(io, call.options.clone())
        })
        .await
    }))
}

impl Drop for FairLocking {
    fn drop(&mut self) {
        if !self.is_finished {
            self.locks
                .drop_statement(&self.txn.inner.driver, self.txn.options());
        }
    }
}

impl fmt::Debug for FairLocking {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FairLocking({:?})", self.txn)
    }
}
