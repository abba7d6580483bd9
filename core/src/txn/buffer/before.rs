//! A view of the buffer from before its outermost open stage.
//!
//! A statement that reads what it writes must not see its own writes; it opens a stage and reads
//! through such a snapshot. (client-go: `MemBufferSnapshot`)

use bytes::Bytes;

use super::MemBuffer;
use super::index::Range;
use super::overlay::Overlay;
use super::table::{EntryId, RecordIndex};
use crate::base::{Error, KeyRange, Result};

/// A view of a buffer's values that writes in stages do not change.
///
/// It holds no borrow; it is passed to the buffer with every read, which fails with
/// [`Error::InvalidArgument`] once the view is invalid: after a write outside of all
/// stages, and after the outermost stage was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(alias("BatchSnapshotBufferGetter", "MemBufferSnapshot"))]
pub struct BufferSnapshot {
    seq: u64,
}

impl MemBuffer {
    /// The view from before the outermost open stage, or of the current state if none is open
    /// (client-go: `GetSnapshot`).
    pub fn snapshot(&self) -> BufferSnapshot {
        BufferSnapshot {
            seq: self.snapshot_seq,
        }
    }

    /// Whether `snapshot` can still be read.
    pub fn is_valid(&self, snapshot: &BufferSnapshot) -> bool {
        snapshot.seq == self.snapshot_seq
    }

    /// The write of `key` in `snapshot`: a value, a deletion or none. Fails if the snapshot is no
    /// longer [valid](Self::is_valid).
    pub fn lookup_at(&self, snapshot: &BufferSnapshot, key: &[u8]) -> Result<Overlay> {
        self.check_values()?;
        let position = self.check_snapshot(snapshot)?;
        Ok(self.overlay_of(self.find(key).and_then(|id| self.record_at(id, position))))
    }

    /// The value of `key` in `snapshot`, `None` if there was neither value nor deletion. A deletion
    /// is returned as an empty value: see [`lookup_at`](Self::lookup_at).
    pub fn get_at(&self, snapshot: &BufferSnapshot, key: &[u8]) -> Result<Option<Bytes>> {
        self.check_values()?;
        let position = self.check_snapshot(snapshot)?;
        let record = self.find(key).and_then(|id| self.record_at(id, position));
        Ok(record.and_then(|at| self.log.value_bytes(at)))
    }

    /// The values and deletions that `snapshot` sees in `range`, ascending, or from the other end
    /// with [`Iterator::rev`] (client-go: `ForEachInSnapshotRange`). A deletion is returned as an
    /// empty value; [`cursor_at`](Self::cursor_at) with [`next_writes`](Self::next_writes) tells
    /// them apart.
    pub fn iter_at(
        &self,
        snapshot: &BufferSnapshot,
        range: impl Into<KeyRange>,
    ) -> Result<IterAt<'_>> {
        self.check_values()?;
        Ok(IterAt {
            buffer: self,
            position: self.check_snapshot(snapshot)?,
            range: self.index.range_of_values(&self.table, &range.into()),
        })
    }

    /// Returns the position in the value log that `snapshot` shows. Fails if the snapshot is no
    /// longer valid.
    pub(super) fn check_snapshot(&self, snapshot: &BufferSnapshot) -> Result<RecordIndex> {
        if !self.is_valid(snapshot) {
            return Err(Error::invalid_argument(
                "the snapshot is gone: the buffer was written outside a stage, or its outermost stage was closed",
            ));
        }
        // All writes since the snapshot are in the outermost stage, or it would be invalid.
        Ok(self.stages.first().copied().unwrap_or(self.log.end()))
    }

    /// The newest record of an entry that is older than `position`.
    pub(super) fn record_at(&self, id: EntryId, position: RecordIndex) -> Option<RecordIndex> {
        let mut head = self.table.slot(id).head;
        // `NO_RECORD` is the largest position, so the end of the chain also enters the loop.
        while head >= position {
            if head == super::table::NO_RECORD {
                return None;
            }
            head = self.log.record(head).prev;
        }
        Some(head)
    }
}

/// The values and deletions of a snapshot in the order of their keys, from both ends.
#[derive(Clone, Debug)]
pub struct IterAt<'a> {
    buffer: &'a MemBuffer,
    position: RecordIndex,
    range: Range<'a>,
}

impl<'a> IterAt<'a> {
    fn visible_pair(&self, id: EntryId) -> Option<(&'a [u8], &'a [u8])> {
        let record = self.buffer.record_at(id, self.position)?;
        Some((self.buffer.table.key(id), self.buffer.log.value(record)?))
    }
}

impl<'a> Iterator for IterAt<'a> {
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let id = self.range.next()?;
            if let Some(pair) = self.visible_pair(id) {
                return Some(pair);
            }
        }
    }
}

impl DoubleEndedIterator for IterAt<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        loop {
            let id = self.range.next_back()?;
            if let Some(pair) = self.visible_pair(id) {
                return Some(pair);
            }
        }
    }
}
