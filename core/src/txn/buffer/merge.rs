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
    let mut unwritten = Vec::new();
    for (key, verdict) in keys.iter().zip(verdicts) {
        if *verdict == Overlay::Unknown {
            let is_new = seen.insert(key);
            if is_new {
                unwritten.push(key.clone());
            }
        }
    }
    unwritten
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

/// The key of a buffered write.
#[derive(Clone, Copy, Debug)]
pub(super) struct BufferedKey<'a> {
    pub(super) key: &'a [u8],
    pub(super) is_deleted: bool,
}

/// Decides the next step from the next keys of the buffer and of the snapshot, in `direction`.
pub(super) fn judge(
    buffered: Option<BufferedKey<'_>>,
    row: Option<&[u8]>,
    direction: Direction,
) -> MergeStep {
    use std::cmp::Ordering::{Equal, Greater, Less};

    let Some(BufferedKey { key, is_deleted }) = buffered else {
        return match row {
            Some(_) => MergeStep::ShowRow,
            None => MergeStep::Finished,
        };
    };
    let order = match (row, direction) {
        (None, _) => Less,
        (Some(row), Direction::Forward) => key.cmp(row),
        (Some(row), Direction::Reverse) => row.cmp(key),
    };
    match order {
        Greater => MergeStep::ShowRow,
        Equal if is_deleted => MergeStep::DropBoth,
        Equal => MergeStep::ReplaceRow,
        Less if is_deleted => MergeStep::DropDeletion,
        Less => MergeStep::ShowBuffered,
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
            let entry = buffered.peek().map(|entry| BufferedKey {
                key: &entry.key,
                is_deleted: entry.value.is_none(),
            });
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
