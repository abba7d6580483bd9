//! The value log: the values written, in the order of writing, each with the one it replaced.
//!
//! It is the undo log of stages and checkpoints: a position in it is a point in time, and an undo
//! removes records from its end. (client-go: `MemdbVlog`)

use bytes::Bytes;

use super::arena::{Arena, ArenaInput, ArenaOffset};
use super::table::{EntryId, FIRST_CAPACITY, RecordIndex};

/// The records of a buffer, and their values.
#[derive(Debug, Default)]
pub(super) struct ValueLog {
    records: Vec<LogRecord>,
    values: Arena,
    /// Bytes of all values, replaced ones included.
    value_bytes: usize,
    /// The records below this position are shared with readers, and so are never overwritten.
    sealed: RecordIndex,
    discarded: bool,
}

/// One write of a value, or a deletion.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogRecord {
    /// The record it replaced, or `NO_RECORD`.
    pub(super) prev: RecordIndex,
    pub(super) entry: EntryId,
    /// Bytes of the value, or [`DELETION`].
    len: u32,
    offset: ArenaOffset,
}

/// The `len` of a deletion. No value is that long.
const DELETION: u32 = u32::MAX;

impl LogRecord {
    pub(super) fn is_deletion(&self) -> bool {
        self.len == DELETION
    }

    /// Bytes of the value; zero for a deletion.
    pub(super) fn value_len(&self) -> usize {
        match self.len {
            DELETION => 0,
            len => len as usize,
        }
    }
}

impl ValueLog {
    /// The position after the last record.
    pub(super) fn end(&self) -> RecordIndex {
        self.records.len() as RecordIndex
    }

    /// Appends a record of `value`, `None` for a deletion.
    pub(super) fn push(
        &mut self,
        prev: RecordIndex,
        entry: EntryId,
        value: Option<ArenaInput<'_>>,
    ) -> RecordIndex {
        let len = value.as_ref().map(|value| value.as_slice().len());
        let offset = match value {
            Some(value) if len != Some(0) => self.values.push(value),
            _ => ArenaOffset::default(),
        };
        if self.records.is_empty() {
            self.records.reserve(FIRST_CAPACITY);
        }
        let position = self.end();
        self.records.push(LogRecord {
            prev,
            entry,
            len: len.map_or(DELETION, |len| len as u32),
            offset,
        });
        self.value_bytes += len.unwrap_or(0);
        position
    }

    /// Writes `value`, of the same length, over that of a record that is not sealed.
    pub(super) fn overwrite(&mut self, at: RecordIndex, value: ArenaInput<'_>) {
        debug_assert!(at >= self.sealed);
        self.values.overwrite(self.record(at).offset, value);
    }

    /// Removes the last record.
    pub(super) fn pop(&mut self) -> Option<LogRecord> {
        let record = self.records.pop()?;
        self.sealed = self.sealed.min(self.records.len() as RecordIndex);
        self.value_bytes -= record.value_len();
        if record.value_len() > 0 {
            self.values.pop(record.offset);
        }
        Some(record)
    }

    pub(super) fn record(&self, at: RecordIndex) -> &LogRecord {
        &self.records[at as usize]
    }

    /// The length of the value at `at`.
    pub(super) fn len_at(&self, at: RecordIndex) -> usize {
        self.record(at).value_len()
    }

    /// The value at `at`, empty for a deletion; `None` once the values are discarded.
    pub(super) fn value(&self, at: RecordIndex) -> Option<&[u8]> {
        if self.discarded {
            return None;
        }
        let record = self.record(at);
        match record.value_len() {
            0 => Some(&[]),
            len => Some(self.values.slice(record.offset, len)),
        }
    }

    /// As [`ValueLog::value`], but returns an owned value.
    pub(super) fn value_bytes(&self, at: RecordIndex) -> Option<Bytes> {
        if self.discarded {
            return None;
        }
        let record = self.record(at);
        match record.value_len() {
            0 => Some(Bytes::new()),
            len => Some(self.values.bytes(record.offset, len)),
        }
    }

    /// The value at `at`, `None` for a deletion. The values must not be discarded.
    pub(super) fn written(&self, at: RecordIndex) -> Option<Bytes> {
        if self.record(at).is_deletion() {
            return None;
        }
        self.value_bytes(at)
    }

    /// As [`ValueLog::written`], to be pushed to another log.
    pub(super) fn input(&self, at: RecordIndex) -> Option<ArenaInput<'_>> {
        let record = self.record(at);
        match record.len {
            DELETION => None,
            0 => Some(ArenaInput::Borrowed(&[])),
            len => Some(self.values.input(record.offset, len as usize)),
        }
    }

    /// Makes the values of all records so far shareable, and so unchangeable.
    pub(super) fn seal(&mut self) {
        self.values.seal();
        self.sealed = self.end();
    }

    pub(super) fn sealed(&self) -> RecordIndex {
        self.sealed
    }

    /// Frees the values; the records stay, so that it is still known which keys were written.
    pub(super) fn discard(&mut self) {
        self.values = Arena::default();
        self.value_bytes = 0;
        self.discarded = true;
    }

    pub(super) fn is_discarded(&self) -> bool {
        self.discarded
    }

    pub(super) fn allocated(&self) -> usize {
        self.records.capacity() * size_of::<LogRecord>() + self.values.allocated()
    }

    /// The share of one record in [`ValueLog::used`].
    pub(super) fn used_at(&self, at: RecordIndex) -> usize {
        size_of::<LogRecord>() + self.len_at(at)
    }

    pub(super) fn used(&self) -> usize {
        self.records.len() * size_of::<LogRecord>() + self.value_bytes
    }
}
