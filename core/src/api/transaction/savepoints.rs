//! Savepoints, which undo the later writes of a transaction.

use super::{Transaction, planted};
use crate::base::{Error, Result, Timestamp};
use crate::plant;
use crate::txn::buffer::Checkpoint;

/// A point in a transaction that it can [roll back to](Transaction::rollback_to).
///
/// ```
/// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
/// txn.put("order/7", "open").await?;
/// let savepoint = txn.savepoint();
/// txn.put("order/7", "paid").await?;
/// txn.rollback_to(savepoint)?;
/// assert_eq!(txn.get("order/7").await?, Some("open".into()));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Savepoint {
    start_ts: Timestamp,
    checkpoint: Checkpoint,
}

/// # Savepoints
impl Transaction {
    /// Creates a savepoint to [roll back to](Self::rollback_to). Sends no request. The values that
    /// it can restore stay in memory, also after they are overwritten.
    pub fn savepoint(&self) -> Savepoint {
        Savepoint {
            start_ts: self.inner.start_ts,
            checkpoint: self.lock_buffer().checkpoint(),
        }
    }

    /// Undoes the writes since a savepoint, which stays valid like earlier ones. Keys stay locked,
    /// a restored insertion is still checked (see [`FlagOp`](crate::txn::buffer::FlagOp)), and a
    /// serializable transaction still validates the reads since the savepoint.
    ///
    /// # Errors
    ///
    /// The savepoint belongs to another transaction, or was invalidated by a rollback to an earlier
    /// one; or the transaction has ended, or is pipelined and has written to TiKV since.
    pub fn rollback_to(&self, savepoint: Savepoint) -> Result<()> {
        plant!(planted::rollback_to(self));
        if savepoint.start_ts != self.inner.start_ts {
            return Err(Error::invalid_argument(
                "the savepoint belongs to another transaction",
            ));
        }
        let reverted = self.buffer().revert_to(savepoint.checkpoint);
        reverted.map_err(|error| self.options().explain_end(error))
    }
}
