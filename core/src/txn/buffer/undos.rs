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
    /// The same mark for a reader that may also copy later writes: every undo from now on affects
    /// it.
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

    /// A later mark, which also covers the writes of this one. Those must not have been undone.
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
    /// The number of each undo and its position, both ascending. An undo replaces earlier ones that
    /// went less far back.
    lowest: Vec<(u64, RecordIndex)>,
}

impl Undos {
    pub(super) fn record(&mut self, position: RecordIndex) {
        let number = self.count() + 1;
        while self.lowest.pop_if(|(_, to)| *to >= position).is_some() {}
        self.lowest.push((number, position));
    }

    fn count(&self) -> u64 {
        self.lowest.last().map_or(0, |(number, _)| *number)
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
        let later = lowest.partition_point(|(number, _)| *number <= mark.undos);
        lowest.get(later).is_some_and(|(_, to)| *to < mark.end)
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
        let (second, mark) = (buffer.checkpoint(), buffer.undo_mark(&(..).into()));
        buffer.put(b"b", b"1").unwrap();
        buffer.revert_to(second).unwrap();
        assert!(!buffer.is_undone(mark));
        assert!(buffer.is_undone(mark.with_later_writes()));

        buffer.revert_to(first).unwrap();
        // Later writes and undos do not hide it.
        buffer.put(b"a", b"2").unwrap();
        let (third, later) = (buffer.checkpoint(), buffer.undo_mark(&(..).into()));
        buffer.put(b"b", b"2").unwrap();
        buffer.revert_to(third).unwrap();
        assert!(buffer.is_undone(mark) && !buffer.is_undone(later));
        let elsewhere = buffer.undo_mark(&("x"..).into());
        buffer.reset();
        assert!(!buffer.is_undone(elsewhere));
        assert!(buffer.is_undone(later));
    }
}
