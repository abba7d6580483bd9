//! The flags that say how the commit checks a write, across later writes, undos and locks.
//!
//! Flags belong to the key, so a later write can clear those of an earlier one. If an undo then
//! restores the earlier write, it must not be committed without its checks. So the flags of a
//! replaced write are saved, if they can matter and a stage or a checkpoint can restore the write.
//!
//! A pessimistic lock replaces the check for conflicts only if it came before the write. A later
//! lock takes the newest version, which the write may not have seen.

use super::MemBuffer;
use super::flags::KeyFlags;
use super::table::{EntryId, NO_RECORD, RecordIndex};
use crate::base::Key;

const CONFLICT_CHECK: KeyFlags = KeyFlags::NEED_CONSTRAINT_CHECK_IN_PREWRITE;

/// The flags for which the commit checks a write.
const CHECKS: KeyFlags = CONFLICT_CHECK.union(KeyFlags::PRESUME_NOT_EXISTS);

/// The flags with which a deletion only cancels an insertion, and deletes no stored row.
const OF_INSERTION: KeyFlags = KeyFlags::PRESUME_NOT_EXISTS
    .union(KeyFlags::NEED_CHECK_EXISTS)
    .union(KeyFlags::PREVIOUS_PRESUME_NOT_EXISTS)
    .union(KeyFlags::NEWLY_INSERTED);

impl MemBuffer {
    /// Notes that the write at `at`, which had the flags `old`, is about to be replaced. The entry
    /// has the flags of the new write already.
    pub(super) fn on_replace(&mut self, id: EntryId, at: RecordIndex, old: KeyFlags) {
        let is_deletion = self.log.record(at).is_deletion();
        if !is_deletion && old.intersection(CHECKS).is_empty() {
            return;
        }
        // The deleted row may be stored, so a later deletion of the key must still be sent.
        if is_deletion && !old.contains(KeyFlags::NEWLY_INSERTED) {
            let slot = self.table.slot_mut(id);
            slot.set_flags(slot.flags().without(KeyFlags::NEWLY_INSERTED));
            // A later write or `update_flags` can set the flag again.
            slot.set_deleted_row(true);
        }
        if at < self.in_place_from() {
            self.replaced_flags.insert(at, old);
        }
    }

    /// Notes that an entry, which had the flags `old`, is flagged as newly inserted and keeps its
    /// write. If that is a deletion without the flag, it must still be sent.
    pub(super) fn on_flagged_as_new(&mut self, id: EntryId, old: KeyFlags) {
        let slot = self.table.slot_mut(id);
        let is_deletion = |at| self.log.record(at).is_deletion();
        if slot.head().is_some_and(is_deletion) && !old.contains(KeyFlags::NEWLY_INSERTED) {
            slot.set_deleted_row(true);
        }
    }

    /// Notes that an undo to `position` has made `at` the newest write of an entry again.
    pub(super) fn on_restore(&mut self, id: EntryId, at: RecordIndex, position: RecordIndex) {
        // A write from `position` on is about to be undone too.
        if let Some(saved) = self.replaced_flags.remove(&at)
            && at < position
        {
            let is_deletion = self.log.record(at).is_deletion();
            let slot = self.table.slot_mut(id);
            slot.set_flags(restored(slot.flags(), saved, is_deletion));
        }
    }

    /// Notes that a key is about to be flagged for the check for conflicts.
    pub(super) fn on_conflict_check(&mut self, key: &[u8]) {
        let is_outdated = self.is_locked_after_write(key) && !self.has_checked_write(key);
        let keys = self.locked_after_write.get_or_insert_default();
        if is_outdated {
            keys.remove(&Key::from(key));
        }
    }

    /// Notes that TiKV has locked these keys, for the transaction or for a statement.
    pub(crate) fn on_locked<'k>(&mut self, keys: impl Iterator<Item = &'k Key>) {
        if let Some(mut locked) = self.locked_after_write.take() {
            locked.extend(keys.filter(|key| self.has_checked_write(key)).cloned());
            self.locked_after_write = Some(locked);
        }
    }

    /// Whether a key was locked after a write that needs a check for conflicts.
    pub(crate) fn is_locked_after_write(&self, key: &[u8]) -> bool {
        let keys = self.locked_after_write.as_ref();
        keys.is_some_and(|keys| !keys.is_empty() && keys.contains(&Key::from(key)))
    }

    /// Whether the write of a key needs a check for conflicts, or one that an undo can restore.
    fn has_checked_write(&self, key: &[u8]) -> bool {
        let Some(id) = self.find(key) else {
            return false;
        };
        let slot = self.table.slot(id);
        let mut flags = Some(slot.flags());
        let mut at = slot.head;
        while at != NO_RECORD {
            if flags.is_some_and(|flags| flags.contains(CONFLICT_CHECK)) {
                return true;
            }
            at = self.log.record(at).prev;
            flags = self.replaced_flags.get(&at).copied();
        }
        false
    }
}

/// The flags of a key after an undo has restored a write that had the flags `saved`.
fn restored(mut flags: KeyFlags, saved: KeyFlags, is_deletion: bool) -> KeyFlags {
    if is_deletion {
        flags = flags.without(OF_INSERTION.without(saved));
    }
    flags.union(saved.intersection(CHECKS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_write_regains_its_checks_and_a_deletion_loses_a_later_insertion() {
        let none = KeyFlags::EMPTY;
        let presumed = KeyFlags::PRESUME_NOT_EXISTS;
        let new = KeyFlags::NEWLY_INSERTED;
        let locked = KeyFlags::LOCKED;
        for (flags, saved, of_value, of_deletion) in [
            (none, CHECKS, CHECKS, CHECKS),
            (CONFLICT_CHECK, none, CONFLICT_CHECK, CONFLICT_CHECK),
            (presumed, none, presumed, none),
            (presumed, presumed, presumed, presumed),
            (new, none, new, none),
            (new, new, new, new),
            (locked, none, locked, locked),
            (none, locked, none, none),
        ] {
            let found = [false, true].map(|is_deletion| restored(flags, saved, is_deletion));
            assert_eq!(found, [of_value, of_deletion], "{flags:?} {saved:?}");
        }
    }
}
