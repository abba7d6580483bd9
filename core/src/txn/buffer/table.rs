//! The entries by number, and their keys.
//!
//! An entry is made by the first write of its key and is never removed: undone, it is dead until
//! the next write of the key. Its number therefore serves as a handle that no write invalidates.

use bytes::Bytes;

use super::arena::{Arena, ArenaInput, ArenaOffset};
use super::flags::KeyFlags;

/// The number of an entry, in the order of first writes.
pub(super) type EntryId = u32;

/// The number of a record of the value log, its position.
pub(super) type RecordIndex = u32;

/// Marks the end of a chain of records, or an empty chain.
pub(super) const NO_RECORD: RecordIndex = RecordIndex::MAX;

/// The number of entries reserved on the first write.
pub(super) const FIRST_CAPACITY: usize = 16;

/// All entries of a buffer.
#[derive(Debug, Default)]
pub(super) struct EntryTable {
    entries: Vec<EntrySlot>,
    keys: Arena,
    /// Bytes of all keys, those of dead entries included.
    key_bytes: usize,
}

/// One entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntrySlot {
    key: ArenaOffset,
    /// The newest record of the key's values, or [`NO_RECORD`].
    pub(super) head: RecordIndex,
    key_len: u16,
    /// The flags' bits, [`DEAD`] and [`DELETED_ROW`].
    state: u16,
}

impl EntryTable {
    /// Adds a dead entry for `key`, which is at most `u16::MAX` bytes long.
    pub(super) fn push(&mut self, key: &[u8]) -> EntryId {
        if self.entries.is_empty() {
            self.entries.reserve(FIRST_CAPACITY);
        }
        let id = self.entries.len() as EntryId;
        self.entries.push(EntrySlot {
            key: self.keys.push(ArenaInput::Borrowed(key)),
            head: NO_RECORD,
            key_len: key.len() as u16,
            state: DEAD,
        });
        self.key_bytes += key.len();
        id
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn slot(&self, id: EntryId) -> &EntrySlot {
        &self.entries[id as usize]
    }

    pub(super) fn slot_mut(&mut self, id: EntryId) -> &mut EntrySlot {
        &mut self.entries[id as usize]
    }

    pub(super) fn key(&self, id: EntryId) -> &[u8] {
        let slot = self.slot(id);
        self.keys.slice(slot.key, slot.key_len())
    }

    pub(super) fn key_bytes(&self, id: EntryId) -> Bytes {
        let slot = self.slot(id);
        self.keys.bytes(slot.key, slot.key_len())
    }

    pub(super) fn seal(&mut self) {
        self.keys.seal();
    }

    pub(super) fn allocated(&self) -> usize {
        self.entries.capacity() * size_of::<EntrySlot>() + self.keys.allocated()
    }

    pub(super) fn used(&self) -> usize {
        self.entries.len() * size_of::<EntrySlot>() + self.key_bytes
    }
}

impl EntrySlot {
    pub(super) fn key_len(&self) -> usize {
        usize::from(self.key_len)
    }

    pub(super) fn flags(&self) -> KeyFlags {
        KeyFlags::from_bits(self.state)
    }

    pub(super) fn is_dead(&self) -> bool {
        self.state & DEAD != 0
    }

    /// The newest record, if the key has a value or a deletion.
    pub(super) fn head(&self) -> Option<RecordIndex> {
        (self.head != NO_RECORD).then_some(self.head)
    }

    /// Sets the flags, and marks the entry as live.
    pub(super) fn set_flags(&mut self, flags: KeyFlags) {
        self.state = flags.bits() | (self.state & DELETED_ROW);
    }

    /// Whether an earlier write of the key has deleted a row that may be stored.
    pub(super) fn has_deleted_row(&self) -> bool {
        self.state & DELETED_ROW != 0
    }

    pub(super) fn set_deleted_row(&mut self, has_deleted_row: bool) {
        self.state &= !DELETED_ROW;
        if has_deleted_row {
            self.state |= DELETED_ROW;
        }
    }

    pub(super) fn kill(&mut self) {
        debug_assert!(self.head == NO_RECORD, "only an entry without value dies");
        self.state = DEAD;
    }
}

// The bits of `state` that no flag has.
const DEAD: u16 = 1 << 15;
const DELETED_ROW: u16 = 1 << 14;
