//! The union of a buffer and a snapshot: the data that a transaction reads.
//!
//! The buffer takes precedence: its deletions hide rows and are not returned themselves. The rule
//! is `judge`; the rest applies it to iterators and batches. No I/O: the caller supplies the rows.
//! (client-go: `KVUnionStore`, `UnionIter`)

use std::collections::BTreeSet;

use bytes::Bytes;

use super::direction::Direction;
use super::iter::{Buffered, Write};
pub use super::overlay::Overlay;
use crate::base::{Key, KvPair};

/// Interprets the result of [`get`](super::MemBuffer::get), where an empty value is a deletion. For
/// buffers with empty values, use [`lookup`](super::MemBuffer::lookup).
#[deprecated(note = "takes an empty value for a deletion; use `MemBuffer::lookup`")]
pub fn overlay(buffered: Option<Bytes>) -> Overlay {
    overlay_of_flushed(buffered)
}

/// Interprets a flushed write of a pipelined transaction, where an empty value is a deletion.
pub(crate) fn overlay_of_flushed(buffered: Option<Bytes>) -> Overlay {
    match buffered {
        Some(value) if value.is_empty() => Overlay::Deleted,
        Some(value) => Overlay::Value(value),
        None => Overlay::Unknown,
    }
}

/// Interprets the results of a [batch](super::MemBuffer::batch_get): one [`Overlay`] per key, and
/// the keys to read from the snapshot, each once, in the order given (client-go:
/// `BufferBatchGetter`).
#[deprecated(note = "takes an empty value for a deletion; use `MemBuffer::lookup`")]
pub fn overlay_batch(keys: &[Key], buffered: Vec<Option<Bytes>>) -> (Vec<Overlay>, Vec<Key>) {
    let verdicts: Vec<Overlay> = buffered.into_iter().map(overlay_of_flushed).collect();
    let to_read = unwritten(keys, &verdicts);
    (verdicts, to_read)
}

/// The keys that the transaction has not written, each once, in the order given.
pub(crate) fn unwritten(keys: &[Key], verdicts: &[Overlay]) -> Vec<Key> {
    let mut seen = BTreeSet::new();
    keys.iter()
        .zip(verdicts)
        .filter(|(key, verdict)| **verdict == Overlay::Unknown && seen.insert(*key))
        .map(|(key, _)| key.clone())
        .collect()
}

/// The next step of a merge, for the first buffered entry and the first row of the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MergeStep {
    /// Both sides are at their end.
    Finished,
    /// Show the snapshot's row.
    ShowRow,
    /// Show the buffered value.
    ShowBuffered,
    /// Show the buffered value and drop the snapshot's row, which it replaces.
    ReplaceRow,
    /// Drop the deletion: the snapshot has no such key.
    DropDeletion,
    /// Drop the deletion and the row it deletes.
    DropBoth,
}

/// The rule of the union: a buffered key and whether it is deleted, a key of the snapshot, and
/// the direction in which both are read.
pub(super) fn judge(
    buffered: Option<(&[u8], bool)>,
    row: Option<&[u8]>,
    direction: Direction,
) -> MergeStep {
    use std::cmp::Ordering::{Equal, Greater, Less};
    let ((_, deleted), order) = match (buffered, row) {
        (None, None) => return MergeStep::Finished,
        (None, Some(_)) => return MergeStep::ShowRow,
        (Some(buffered), None) => (buffered, Less),
        (Some(buffered), Some(row)) => (buffered, buffered.0.cmp(row)),
    };
    let order = match (direction, row) {
        (Direction::Reverse, Some(_)) => order.reverse(),
        _ => order,
    };
    match (order, deleted) {
        (Greater, _) => MergeStep::ShowRow,
        (Equal, false) => MergeStep::ReplaceRow,
        (Equal, true) => MergeStep::DropBoth,
        (Less, false) => MergeStep::ShowBuffered,
        (Less, true) => MergeStep::DropDeletion,
    }
}

/// As [`merge_writes`], for entries where an empty value is a deletion.
#[deprecated(note = "takes an empty value for a deletion; use `merge_writes`")]
pub fn merge(
    buffered: impl IntoIterator<Item = Buffered>,
    rows: impl IntoIterator<Item = KvPair>,
    direction: Direction,
) -> impl Iterator<Item = KvPair> {
    merge_writes(buffered.into_iter().map(Write::from), rows, direction)
}

/// Merges buffered writes and rows of a snapshot, both in `direction`, into the visible rows.
pub fn merge_writes(
    buffered: impl IntoIterator<Item = Write>,
    rows: impl IntoIterator<Item = KvPair>,
    direction: Direction,
) -> impl Iterator<Item = KvPair> {
    let mut buffered = buffered.into_iter().peekable();
    let mut rows = rows.into_iter().peekable();
    std::iter::from_fn(move || {
        loop {
            let entry = buffered
                .peek()
                .map(|entry| (&*entry.key, entry.value.is_none()));
            let verdict = judge(entry, rows.peek().map(|row| &**row.key()), direction);
            if matches!(verdict, MergeStep::ReplaceRow | MergeStep::DropBoth) {
                rows.next();
            }
            match verdict {
                MergeStep::Finished => return None,
                MergeStep::ShowRow => return rows.next(),
                MergeStep::ShowBuffered | MergeStep::ReplaceRow => {
                    let Write { key, value } = buffered.next()?;
                    return Some(KvPair::new(key, value.unwrap_or_default()));
                }
                MergeStep::DropDeletion | MergeStep::DropBoth => {
                    buffered.next();
                }
            }
        }
    })
}
