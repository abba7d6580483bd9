//! Detects that writes were undone after a reader copied them out of the buffer.

use super::MemBuffer;
use super::table::RecordIndex;
use crate::base::KeyRange;

/// The state of a buffer when a reader copied from it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UndoMark {
    /// The number of undos before it.
    undos: u64,
    /// The copy depends on the records below this position.
    end: RecordIndex,
}

impl UndoMark {
    /// Returns the same mark for a reader that may also copy later writes. Every undo from now on
    /// affects the returned mark.
    pub(crate) fn with_later_writes(self) -> Self {
        UndoMark {
            end: RecordIndex::MAX,
            ..self
        }
    }

    /// Whether it is from [`with_later_writes`](Self::with_later_writes).
    pub(crate) fn has_later_writes(self) -> bool {
        self.end == RecordIndex::MAX
    }

    /// Returns `later`, extended so that it also covers the writes of this mark. The writes of this
    /// mark must not have been undone.
    pub(crate) fn and(self, later: Self) -> Self {
        UndoMark {
            end: self.end.max(later.end),
            ..later
        }
    }
}

/// The positions to which the value log was truncated.
#[derive(Debug, Default)]
pub(super) struct Undos {
    /// Ascending by number and by position. An undo replaces earlier ones at its position or above.
    lowest: Vec<LogTruncation>,
}

/// One undo.
#[derive(Debug)]
struct LogTruncation {
    /// The number of undos up to and including this one.
    number: u64,
    position: RecordIndex,
}

impl Undos {
    pub(super) fn record(&mut self, position: RecordIndex) {
        let number = self.count() + 1;
        while self
            .lowest
            .last()
            .is_some_and(|undo| undo.position >= position)
        {
            self.lowest.pop();
        }
        self.lowest.push(LogTruncation { number, position });
    }

    fn count(&self) -> u64 {
        self.lowest.last().map_or(0, |undo| undo.number)
    }
}

impl MemBuffer {
    /// Marks the writes so far to the keys of a range.
    pub(crate) fn undo_mark(&self, range: &KeyRange) -> UndoMark {
        let ids = self.index.range_of_values(&self.table, range);
        let newest = ids.filter_map(|id| self.table.slot(id).head()).max();
        UndoMark {
            undos: self.undos.count(),
            end: newest.map_or(0, |at| at + 1),
        }
    }

    /// Whether a marked write may have been undone since.
    pub(crate) fn is_undone(&self, mark: UndoMark) -> bool {
        let lowest = &self.undos.lowest;
        let later = lowest.partition_point(|undo| undo.number <= mark.undos);
        lowest
            .get(later)
            .is_some_and(|undo| undo.position < mark.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_undo_of_earlier_writes_affects_a_mark() {
        let mut buffer = MemBuffer::new();
        let first = buffer.checkpoint();
        buffer.put(b"a", b"1").unwrap();
        let second = buffer.checkpoint();
        let mark = buffer.undo_mark(&(..).into());
        buffer.put(b"b", b"1").unwrap();
        buffer.revert_to(second).unwrap();
        assert!(!buffer.is_undone(mark));
        assert!(buffer.is_undone(mark.with_later_writes()));

        buffer.revert_to(first).unwrap();
        // Later writes and undos do not hide it.
        buffer.put(b"a", b"2").unwrap();
        let third = buffer.checkpoint();
        let later = buffer.undo_mark(&(..).into());
        buffer.put(b"b", b"2").unwrap();
        buffer.revert_to(third).unwrap();
        assert!(buffer.is_undone(mark) && !buffer.is_undone(later));
        let elsewhere = buffer.undo_mark(&("x"..).into());
        buffer.reset();
        assert!(!buffer.is_undone(elsewhere));
        assert!(buffer.is_undone(later));
    }
}
