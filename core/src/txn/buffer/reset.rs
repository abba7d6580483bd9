//! Clearing the buffer, and the locks that outlive that.
//!
//! The flags are the only record of a pessimistic transaction's locks. A reset must leave the
//! buffer empty, but the transaction still has to commit or release those locks. So they are kept
//! beside the entries, where only the commit and the rollback see them.

use std::collections::BTreeMap;

use super::MemBuffer;
use crate::base::Key;

impl MemBuffer {
    /// Clears the buffer, and keeps its limits (client-go: `Reset`).
    ///
    /// A pessimistic transaction holds its locks until it ends. If it writes and locks nothing
    /// after the reset, its commit only releases them.
    pub fn reset(&mut self) {
        let old = self.take_writes();
        let Some(locks) = &mut self.locks_before_reset else {
            return;
        };
        for entry in old.iter_with_flags(..) {
            if entry.flags().is_locked() {
                locks.insert(entry.to_key(), entry.flags().persistent());
            }
        }
    }

    /// Makes [`reset`](Self::reset) record the locked keys, for a pessimistic transaction.
    pub(crate) fn record_locks(&mut self) {
        self.locks_before_reset = Some(BTreeMap::new());
    }

    /// The keys that were locked at a reset. Some of them may have an entry again.
    pub(crate) fn keys_locked_before_reset(&self) -> impl Iterator<Item = &Key> {
        self.locks_before_reset.iter().flat_map(BTreeMap::keys)
    }

    /// Marks the keys from before a reset as locked again, so that a commit includes them.
    pub(crate) fn restore_locks(&mut self) {
        let Some(locks) = &mut self.locks_before_reset else {
            return;
        };
        for (key, lock_flags) in std::mem::take(locks) {
            // This creates the entry if the key has none.
            self.set_flags(&key, &[]);
            let id = self.find_or_add(&key);
            let slot = self.table.slot_mut(id);
            // The flags of a lock call after the reset are newer.
            if !slot.flags().is_locked() {
                slot.set_flags(slot.flags().union(lock_flags));
            }
        }
    }
}
