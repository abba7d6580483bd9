//! Clearing the buffer, and the counts by which its transaction notices that.
//!
//! The application can reset the buffer or replace it, but that undoes nothing in TiKV. So the
//! transaction counts its locks both in the buffer and outside of it. If the counts differ, the
//! buffer does not show them all.

use super::{KeyFlags, MemBuffer};

/// The work of a transaction in TiKV that its buffer has witnessed. Empty in a new buffer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Witnessed {
    /// The pessimistic locks since a flag of one was last erased.
    pub(crate) locks: usize,
}

impl MemBuffer {
    /// Clears the buffer, and keeps its limits (client-go: `Reset`).
    ///
    /// | transaction | effect |
    /// |---|---|
    /// | optimistic | The commit does not check the keys that were locked before. A serializable one still validates its reads |
    /// | pessimistic | The keys stay locked, and the commit fails if one of those locks was lost. But if nothing is written or locked after the reset, the commit only releases them |
    pub fn reset(&mut self) {
        self.take_writes();
        self.witnessed = Witnessed::default();
    }

    /// Gives a key the flags of a pessimistic lock. The key must have passed
    /// [`check_key`](Self::check_key).
    pub(crate) fn set_lock(&mut self, key: &[u8], lock: KeyFlags) {
        let id = self.set_flags(key, &[]);
        self.dirty = true;
        let slot = self.table.slot_mut(id);
        let flags = slot.flags().without(KeyFlags::OF_LOCK);
        let flags = flags.without(KeyFlags::NEED_CONSTRAINT_CHECK_IN_PREWRITE);
        slot.set_flags(flags.union(lock));
    }

    /// Whether any key is written or locked.
    pub(crate) fn has_writes_or_locks(&self) -> bool {
        let mut entries = self.iter_with_flags(..);
        entries.any(|it| it.has_value() || it.flags().is_locked())
    }
}
