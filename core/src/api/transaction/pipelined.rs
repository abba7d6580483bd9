//! The calls that have an effect only in a pipelined transaction.

use std::time::Duration;

use super::Transaction;
use super::call::txn_call;
use crate::base::{Result, boxed};

/// # Pipelined transactions
impl Transaction {
    /// Sends the writes of a pipelined transaction to TiKV, and waits until they are locked there.
    ///
    /// Writes flush automatically when the buffer is large; an explicit flush detects conflicts
    /// earlier. In other transaction modes it does nothing. (client-go: `Flush(true)`, `FlushWait`)
    ///
    /// If the future is dropped, a flush that has begun continues.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::TransactionOptions;
    /// let txn = client.begin_with(TransactionOptions::pipelined()).await?;
    /// txn.insert("import/7", "done").await?;
    /// // If the key exists, this fails before any row is loaded.
    /// txn.flush().await?;
    /// txn.put("row/1", "Ada").await?;
    /// txn.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`WriteConflict`](crate::Error::WriteConflict), [`KeyExists`](crate::Error::KeyExists) or
    /// another failure of this or an earlier flush: the transaction cannot be committed.
    /// `InvalidArgument` while a stage of the [buffer](Self::buffer) is open.
    pub async fn flush(&self) -> Result<()> {
        let Some(pipeline) = self.inner.written.pipeline() else {
            return self.check_open();
        };
        let flush = txn_call!(self, "flush", |call| {
            self.check_open()?;
            pipeline.flush_all(call.io, &call.options).await
        });
        boxed(flush).await
    }

    /// Returns the total time that writes, [`flush`](Self::flush) and the commit have waited for
    /// flushes; zero unless the transaction is pipelined. Waits whose future was dropped do not
    /// count. Keep a clone to read it after the commit (client-go: `FlushWaitMs`).
    pub fn flush_wait(&self) -> Duration {
        let pipeline = self.inner.written.pipeline();
        pipeline.map_or(Duration::ZERO, |pipeline| pipeline.flush_wait())
    }
}
