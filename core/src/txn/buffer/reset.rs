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
    /// A reset does not release the locks of a pessimistic transaction, and its commit fails if it
    /// has lost one of them. But if it writes and locks nothing after the reset, its commit only
    /// releases them.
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

    /// Marks the keys from before a reset as locked again, if there is something to commit. One of
    /// them is the commit's primary.
    ///
    /// Those locks alone are no reason for a commit. It could fail, and after `commit_token` it
    /// would make `settle` report the dropped writes as committed.
    pub(crate) fn restore_locks(&mut self) {
        if self.keys_locked_before_reset().next().is_none() || !self.has_writes_or_locks() {
            return;
        }
        let locks = self.locks_before_reset.replace(BTreeMap::new());
        for (key, lock_flags) in locks.unwrap_or_default() {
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

    fn has_writes_or_locks(&self) -> bool {
        let mut entries = self.iter_with_flags(..);
        entries.any(|it| it.has_value() || it.flags().is_locked())
    }
}
