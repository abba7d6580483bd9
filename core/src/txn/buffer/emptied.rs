//! Remembers key ranges in which the buffer deletes every stored row, so that scans skip them.

use super::MemBuffer;
use crate::base::{Key, KeyRange, Timestamp};
use crate::plant;

/// The maximum number of ranges. Each put is compared with all of them.
const RANGES_MAX: usize = 16;

/// Ranges without a row in the union of the buffer and one version.
pub(super) struct EmptiedRanges {
    version: Timestamp,
    /// No two ranges overlap or adjoin. They are in the order of their last change, so that `push`
    /// drops the range that has been unchanged for the longest time.
    ranges: Vec<KeyRange>,
}

impl EmptiedRanges {
    /// Adds a range, merged with those that it touches. With `only_extends`, a range that touches
    /// none is ignored.
    fn add(&mut self, range: &KeyRange, only_extends: bool) {
        if range.is_empty() || (only_extends && !self.ranges.iter().any(|it| touch(it, range))) {
            return;
        }
        // The bounds are copied: they may be slices of a response, and would keep it in memory.
        let copy = |key: &Key| Key::from(&key[..]);
        let mut start = copy(range.start());
        let mut end = range.end().map(copy);
        for other in self.ranges.extract_if(.., |other| touch(other, range)) {
            start = start.min(other.start().clone());
            end = end.zip(other.end().cloned()).map(|(a, b)| a.max(b));
        }
        self.push(KeyRange::new(start, end));
    }

    /// Excludes a key that may have a row now.
    pub(super) fn remove(&mut self, key: &[u8]) {
        if let Some(index) = self.ranges.iter().position(|range| range.contains(key)) {
            let range = self.ranges.remove(index);
            let key = Key::from(key);
            self.push(KeyRange::new(key.next(), range.end().cloned()));
            self.push(KeyRange::new(range.start(), Some(key)));
        }
    }

    /// Excludes a key whose write was undone.
    pub(super) fn undo(&mut self, key: &[u8]) {
        plant!(SkipUndoneDeletions => return);
        self.remove(key);
    }

    fn push(&mut self, range: KeyRange) {
        if !range.is_empty() {
            self.ranges.push(range);
        }
        if self.ranges.len() > RANGES_MAX {
            self.ranges.remove(0);
        }
    }
}

/// Whether two ranges overlap or adjoin.
fn touch(a: &KeyRange, b: &KeyRange) -> bool {
    let reaches = |a: &KeyRange, b: &KeyRange| a.end().is_none_or(|end| end >= b.start());
    reaches(a, b) && reaches(b, a)
}

impl MemBuffer {
    /// Records that a scan at `version` has found no row in `range`. A range without writes is
    /// only kept if it extends another.
    pub(crate) fn add_emptied(&mut self, version: Timestamp, range: &KeyRange, has_writes: bool) {
        // The ranges of another version say nothing about this one.
        self.emptied.take_if(|emptied| emptied.version != version);
        if has_writes && !range.is_empty() && self.emptied.is_none() {
            let ranges = Vec::new();
            self.emptied = Some(Box::new(EmptiedRanges { version, ranges }));
        }
        if let Some(emptied) = &mut self.emptied {
            emptied.add(range, !has_writes);
        }
    }

    /// The ranges in which a scan at `version` would find no row.
    pub(crate) fn emptied(&self, version: Timestamp) -> &[KeyRange] {
        let emptied = self.emptied.as_ref().filter(|it| it.version == version);
        emptied.map_or(&[], |emptied| &emptied.ranges)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_join_and_are_split_by_puts_and_undos() {
        let mut buffer = MemBuffer::new();
        let version = Timestamp::ZERO;
        let checkpoint = buffer.checkpoint();
        buffer.delete(b"e").unwrap();
        for (range, has_writes) in [("d".."f", true), ("x".."y", false), ("a".."d", false)] {
            buffer.add_emptied(version, &range.into(), has_writes);
        }
        assert_eq!(buffer.emptied(version), [("a".."f").into()]);
        assert_eq!(buffer.emptied(version.next()), []);
        buffer.revert_to(checkpoint).unwrap();
        buffer.put(b"a", b"").unwrap();
        let expected = [("e\0".."f").into(), ("a\0".."e").into()];
        assert_eq!(buffer.emptied(version), expected);
    }
}
