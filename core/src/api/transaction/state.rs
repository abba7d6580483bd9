//! The timestamps, the mode and the size of a transaction.

use std::ops::DerefMut;
use std::sync::atomic::Ordering;

use super::{Mode, Transaction};
use crate::base::Timestamp;
use crate::commit::pipelined::WriteTotals;
use crate::txn::buffer::MemBuffer;

/// # State
impl Transaction {
    /// Returns the start timestamp: the transaction's id, and its initial
    /// [read timestamp](Self::read_timestamp).
    ///
    /// A closure of `transact` that calls this can lose more often on a
    /// [busy key](crate::TransactionClient#busy-keys).
    #[doc(alias = "StartTS")]
    pub fn start_timestamp(&self) -> Timestamp {
        self.report_read();
        self.inner.is_start_ts_read.store(true, Ordering::Relaxed);
        self.inner.start_ts
    }

    /// Returns the `for_update_ts` of a pessimistic transaction: the newest version that its locks
    /// have seen. Without locks, it is the start timestamp.
    ///
    /// The values that [`get_for_update`](Self::get_for_update) has returned are visible at this
    /// timestamp. (client-go: `forUpdateTS`)
    pub fn for_update_timestamp(&self) -> Timestamp {
        let locks = self.inner.written.locks();
        locks.map_or(self.inner.start_ts, |locks| locks.for_update_ts())
    }

    /// Returns the mode: optimistic, pessimistic or pipelined (client-go: `IsPessimistic`). A
    /// serializable transaction is optimistic.
    pub fn mode(&self) -> Mode {
        self.inner.mode
    }

    /// Returns the number of keys that the transaction writes or locks, including those that it has
    /// [flushed](Self::flush). A key counts once in each flush, and the locks of a statement
    /// count once it is finished (client-go: `Len`).
    pub fn key_count(&self) -> u64 {
        self.totals().keys
    }

    /// Returns the bytes of the keys and values that [`key_count`](Self::key_count) counts
    /// (client-go: `Size`).
    pub fn size(&self) -> u64 {
        self.totals().bytes
    }

    /// Returns the write buffer.
    ///
    /// For authors of databases: its methods take no locks in TiKV and send no requests. A
    /// pessimistic transaction does not detect conflicts on keys that are written here and not
    /// [locked](Self::lock_keys), and its commit rolls back other transactions that lock them.
    ///
    /// Replacing the buffer, as with `mem::take`, acts as a [reset](MemBuffer::reset) that also
    /// removes the limits. If the commit has begun, it keeps its writes or fails as invalid.
    ///
    /// The returned guard blocks all other calls of this transaction; do not hold it across an
    /// `await`.
    pub fn buffer(&self) -> impl DerefMut<Target = MemBuffer> + '_ {
        let mut buffer = self.lock_buffer();
        if self.has_ended() {
            buffer.close();
        }
        buffer
    }

    fn totals(&self) -> WriteTotals {
        match self.inner.written.pipeline() {
            Some(pipeline) => pipeline.totals(),
            None => WriteTotals::default().plus(&self.lock_buffer()),
        }
    }
}
