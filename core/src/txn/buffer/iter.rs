//! Iteration in key order: iterators, which borrow the buffer, and cursors, which do not.
//!
//! The borrow checker keeps an [`Iter`] from outliving a write. An application that waits between
//! two pages can't hold a borrow: its [`Cursor`] stores its position, and detects that the buffer
//! was written in between.

use bytes::Bytes;

use super::MemBuffer;
use super::before::BufferSnapshot;
use super::direction::Direction;
use super::flags::KeyFlags;
use super::index::Range;
use super::table::EntryId;
use crate::base::{Error, Key, KeyRange, Result};

impl MemBuffer {
    /// The values and deletions in `range`, ascending (client-go: `Iter`); from the other end
    /// with [`Iterator::rev`] (client-go: `IterReverse`).
    pub fn iter(&self, range: impl Into<KeyRange>) -> Iter<'_> {
        self.iter_entries(&range.into(), false)
    }

    /// [`MemBuffer::iter`] and the keys that have only flags
    /// (client-go: `IterWithFlags`, `IterReverseWithFlags`).
    pub fn iter_with_flags(&self, range: impl Into<KeyRange>) -> Iter<'_> {
        self.iter_entries(&range.into(), true)
    }

    fn iter_entries(&self, range: &KeyRange, includes_flag_only_keys: bool) -> Iter<'_> {
        Iter {
            buffer: self,
            range: if includes_flag_only_keys {
                self.index.range(&self.table, range)
            } else {
                self.index.range_of_values(&self.table, range)
            },
            includes_flag_only_keys,
        }
    }

    /// A cursor over the values and deletions in `range`. Reading from it fails after a write.
    pub fn cursor(&self, range: impl Into<KeyRange>, direction: Direction) -> Cursor {
        Cursor::new(range.into(), direction, View::Now(self.write_seq))
    }

    /// A cursor over the values and deletions that `snapshot` sees in `range`
    /// (client-go: `BatchedSnapshotIter`).
    pub fn cursor_at(
        &self,
        snapshot: &BufferSnapshot,
        range: impl Into<KeyRange>,
        direction: Direction,
    ) -> Cursor {
        Cursor::new(range.into(), direction, View::Before(*snapshot))
    }

    /// As [`next_writes`](Self::next_writes), for buffers without empty values: [`Buffered`] treats
    /// an empty value as a deletion.
    #[deprecated(note = "takes an empty value for a deletion; use `next_writes`")]
    pub fn page(&self, cursor: &mut Cursor, limit: usize) -> Result<Vec<Buffered>> {
        let buffered = |Write { key, value }| Buffered {
            key,
            value: value.unwrap_or_default(),
        };
        let writes = self.next_writes(cursor, limit)?;
        Ok(writes.into_iter().map(buffered).collect())
    }

    /// Returns the next values and deletions of a cursor, up to `limit` (0 counts as 1). Fewer mean
    /// that it is [finished](Cursor::is_finished).
    ///
    /// Fails with [`Error::InvalidArgument`] when the buffer has been written since the cursor
    /// was made (for a cursor of a snapshot: when the snapshot is no longer valid), and with
    /// [`Error::TransactionEnded`] once the values are discarded.
    pub fn next_writes(&self, cursor: &mut Cursor, limit: usize) -> Result<Vec<Write>> {
        self.check_values()?;
        let position = match cursor.view {
            View::Now(write_seq) if write_seq == self.write_seq => None,
            View::Now(_) => {
                return Err(Error::invalid_argument(
                    "the buffer was written while it was iterated over",
                ));
            }
            View::Before(snapshot) => Some(self.check_snapshot(&snapshot)?),
        };
        if cursor.is_finished() {
            return Ok(Vec::new());
        }

        let mut ids = self.index.range_of_values(&self.table, &cursor.rest);
        let mut page = Vec::new();
        let mut last = None;
        while page.len() < limit.max(1) {
            let id = match cursor.direction {
                Direction::Forward => ids.next(),
                Direction::Reverse => ids.next_back(),
            };
            let Some(id) = id else {
                cursor.rest = KeyRange::empty();
                return Ok(page);
            };
            let head = match position {
                None => self.table.slot(id).head(),
                Some(position) => self.record_at(id, position),
            };
            if let Some(at) = head {
                let key = self.key_of(id);
                let value = self.log.written(at);
                page.push(Write { key, value });
                last = Some(id);
            }
        }

        if let Some(id) = last {
            cursor.move_past(self.table.key(id));
        }
        Ok(page)
    }

    /// The key of a handle, also of one whose entry was undone (client-go: `GetKeyByHandle`).
    /// The handle of another buffer gives `None` or another key.
    pub fn key_by_handle(&self, handle: Handle) -> Option<Key> {
        ((handle.id as usize) < self.table.len()).then(|| self.key_of(handle.id))
    }

    /// The newest value of a handle's key (client-go: `GetValueByHandle`). `None` if it has none,
    /// was undone, or the values are discarded.
    pub fn value_by_handle(&self, handle: Handle) -> Option<Bytes> {
        if handle.id as usize >= self.table.len() {
            return None;
        }
        self.log.value_bytes(self.table.slot(handle.id).head()?)
    }
}

/// One key of the buffer, with its value and flags.
#[derive(Clone, Copy)]
pub struct Entry<'a> {
    pub(super) buffer: &'a MemBuffer,
    pub(super) id: EntryId,
}

impl<'a> Entry<'a> {
    /// The key.
    pub fn key(&self) -> &'a [u8] {
        self.buffer.table.key(self.id)
    }

    /// The key as an owned value.
    pub fn to_key(&self) -> Key {
        self.buffer.key_of(self.id)
    }

    /// The newest value, also empty for a [deletion](Self::is_delete). `None` if the key has only
    /// flags, or if the values are discarded.
    pub fn value(&self) -> Option<&'a [u8]> {
        self.buffer.log.value(self.head()?)
    }

    /// As [`Entry::value`], but returns an owned value.
    pub fn to_value(&self) -> Option<Bytes> {
        self.buffer.log.value_bytes(self.head()?)
    }

    /// The length in bytes of the newest value, even if it is discarded.
    pub fn value_len(&self) -> usize {
        self.head().map_or(0, |at| self.buffer.log.len_at(at))
    }

    /// Whether the key has a value or a deletion, and not only flags (client-go: `HasValue`).
    pub fn has_value(&self) -> bool {
        self.head().is_some()
    }

    /// Whether the key is deleted.
    pub fn is_delete(&self) -> bool {
        self.head()
            .is_some_and(|at| self.buffer.log.record(at).is_deletion())
    }

    /// The newest write, if the key has more than flags.
    pub(crate) fn to_write(self) -> Option<Write> {
        let value = self.to_value()?;
        Some(Write {
            key: self.to_key(),
            value: (!self.is_delete()).then_some(value),
        })
    }

    /// The flags of the key (client-go: `Flags`).
    pub fn flags(&self) -> KeyFlags {
        self.buffer.table.slot(self.id).flags()
    }

    /// Whether an earlier write of the key has deleted a row that may be stored.
    pub(crate) fn has_deleted_row(&self) -> bool {
        self.buffer.table.slot(self.id).has_deleted_row()
    }

    /// A handle of the key that outlives the borrow (client-go: `Handle`).
    pub fn handle(&self) -> Handle {
        Handle {
            id: self.id,
            user_data: 0,
        }
    }

    fn head(&self) -> Option<u32> {
        self.buffer.table.slot(self.id).head()
    }
}

impl std::fmt::Debug for Entry<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Entry")
            .field("key", &self.to_key())
            .field("value_len", &self.head().map(|_| self.value_len()))
            .field("flags", &self.flags())
            .finish()
    }
}

/// A compact reference to a key of a buffer, with 16 bits of user data
/// (client-go: `MemKeyHandle`). It stays valid across writes and undos, until the buffer is
/// reset or flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Handle {
    id: EntryId,
    user_data: u16,
}

impl Handle {
    /// The user data.
    pub const fn user_data(self) -> u16 {
        self.user_data
    }

    /// A handle of the same key with other user data.
    #[must_use]
    pub const fn with_user_data(self, user_data: u16) -> Self {
        Handle { user_data, ..self }
    }
}

/// Entries in the order of their keys, from both ends.
#[derive(Clone, Debug)]
#[doc(alias("Iterator", "Next", "Valid"))]
pub struct Iter<'a> {
    buffer: &'a MemBuffer,
    range: Range<'a>,
    /// Whether the keys that have only flags are returned too.
    includes_flag_only_keys: bool,
}

impl<'a> Iter<'a> {
    fn visible_entry(&self, id: EntryId) -> Option<Entry<'a>> {
        let slot = self.buffer.table.slot(id);
        let is_visible = slot.head().is_some() || (self.includes_flag_only_keys && !slot.is_dead());
        is_visible.then_some(Entry {
            buffer: self.buffer,
            id,
        })
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        loop {
            let id = self.range.next()?;
            if let Some(entry) = self.visible_entry(id) {
                return Some(entry);
            }
        }
    }
}

impl DoubleEndedIterator for Iter<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        loop {
            let id = self.range.next_back()?;
            if let Some(entry) = self.visible_entry(id) {
                return Some(entry);
            }
        }
    }
}

/// A value or a deletion, copied from the buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The key.
    pub key: Key,
    /// The value, `None` for a deletion.
    pub value: Option<Bytes>,
}

impl From<Buffered> for Write {
    fn from(Buffered { key, value }: Buffered) -> Self {
        let value = (!value.is_empty()).then_some(value);
        Write { key, value }
    }
}

/// A [`Write`] in client-go's form, where an empty value is a deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Buffered {
    /// The key.
    pub key: Key,
    /// The value, empty for a deletion.
    pub value: Bytes,
}

impl Buffered {
    /// Whether the key is deleted, or has an empty value.
    pub fn is_delete(&self) -> bool {
        self.value.is_empty()
    }
}

/// The position of a scan in a buffer. It does not borrow the buffer.
#[derive(Clone, Debug)]
pub struct Cursor {
    rest: KeyRange,
    direction: Direction,
    view: View,
}

#[derive(Clone, Copy, Debug)]
enum View {
    /// The current buffer, as long as its `write_seq` has this value.
    Now(u64),
    Before(BufferSnapshot),
}

impl Cursor {
    fn new(rest: KeyRange, direction: Direction, view: View) -> Self {
        Cursor {
            rest,
            direction,
            view,
        }
    }

    /// Whether the scan has reached its end.
    pub fn is_finished(&self) -> bool {
        self.rest.is_empty()
    }

    /// The direction of the scan.
    pub fn direction(&self) -> Direction {
        self.direction
    }

    /// The range that has not been scanned yet. It is empty once the scan has reached its end.
    pub fn rest(&self) -> &KeyRange {
        &self.rest
    }

    fn move_past(&mut self, key: &[u8]) {
        self.rest = match self.direction {
            Direction::Forward => KeyRange::new(Key::from(key).next(), self.rest.end().cloned()),
            Direction::Reverse => KeyRange::new(self.rest.start(), Some(key.into())),
        };
    }
}
