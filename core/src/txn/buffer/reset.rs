//! Clearing the buffer, and the counts by which its transaction notices that.
//!
//! The application can reset the buffer or replace it, but that undoes nothing in TiKV. So the
//! transaction counts its locks and flushes both in the buffer and outside of it. If the counts
//! differ, the buffer was cleared after one of them.

use super::{KeyFlags, MemBuffer};
use crate::base::{Error, Result, Timestamp};

/// The counts of a transaction's locks and flushes, as recorded in its buffer. Empty in a new one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Witnessed {
    /// The pessimistic locks since a flag of one was last erased.
    pub(crate) locks: usize,
    /// The start timestamp of the transaction that has taken those locks. A buffer can be moved.
    pub(crate) lock_owner: Timestamp,
    /// The flushes begun.
    flushes: u64,
    /// Whether the application has asked for the last of them.
    is_flush_explicit: bool,
    /// Whether a commit has begun to wait for lock calls.
    has_commit: bool,
}

impl MemBuffer {
    /// Clears the buffer, and keeps its limits (client-go: `Reset`).
    ///
    /// - The commit of an optimistic transaction does not check the keys that were locked before.
    ///   A serializable one still validates its reads.
    /// - A pessimistic transaction keeps its locks, and its commit fails if it has lost one of
    ///   them. But if it writes and locks nothing after the reset, its commit only releases them.
    /// - A pipelined transaction can't undo flushed writes. So if a flush has begun, even an
    ///   automatic one, its commit fails as [invalid](Error::InvalidArgument) and removes them.
    ///   Only right after a call of `flush` is there nothing to clear, and the commit stores all.
    ///
    /// It does nothing once the transaction has ended or is committing, even if the buffer is then
    /// taken out of it.
    pub fn reset(&mut self) {
        if self.is_closed {
            return;
        }
        let old = self.take_writes();
        let keeps_all_writes = old.is_empty() && self.witnessed.is_flush_explicit;
        if !keeps_all_writes {
            self.witnessed = Witnessed::default();
        }
    }

    /// Takes out everything that was written, to be flushed.
    pub(crate) fn take_for_flush(&mut self) -> MemBuffer {
        self.witnessed.flushes += 1;
        self.witnessed.is_flush_explicit = false;
        self.take_writes()
    }

    /// Notes that the flush which has just begun is one that the application has asked for.
    pub(crate) fn on_explicit_flush(&mut self) {
        self.witnessed.is_flush_explicit = true;
    }

    /// Checks that the buffer was not cleared after the first of its transaction's `flushes`.
    pub(crate) fn check_flushes(&self, flushes: u64) -> Result<()> {
        if self.witnessed.flushes != flushes {
            return Err(Error::invalid_argument(
                "the buffer was reset after a flush, which can't be undone: use a new transaction",
            ));
        }
        Ok(())
    }

    /// Closes the buffer for a commit that has to wait before it reads the writes.
    pub(crate) fn close_for_commit(&mut self) {
        self.close();
        self.witnessed.has_commit = true;
    }

    /// Checks that this is the buffer of [`close_for_commit`](Self::close_for_commit).
    pub(crate) fn check_not_replaced(&self) -> Result<()> {
        if !self.witnessed.has_commit {
            return Err(Error::invalid_argument(
                "the buffer was replaced after the commit had begun",
            ));
        }
        Ok(())
    }

    /// Gives a key the flags of a pessimistic lock. The key must have passed
    /// [`check_key`](Self::check_key).
    pub(crate) fn set_lock(&mut self, key: &[u8], lock: KeyFlags) {
        let id = self.set_flags(key, &[]);
        self.dirty = true;
        let slot = self.table.slot_mut(id);
        let mut flags = slot.flags().without(KeyFlags::OF_LOCK);
        // A write keeps its check, since the lock may be newer than another transaction's commit.
        if slot.head().is_none() {
            flags = flags.without(KeyFlags::NEED_CONSTRAINT_CHECK_IN_PREWRITE);
        }
        slot.set_flags(flags.union(lock));
    }

    /// Whether any key is written or locked.
    pub(crate) fn has_writes_or_locks(&self) -> bool {
        let mut entries = self.iter_with_flags(..);
        entries.any(|it| it.has_value() || it.flags().is_locked())
    }
}
