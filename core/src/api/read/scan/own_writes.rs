//! Merges a transaction's writes into the pages of its scan.

use crate::base::{Key, KeyRange};
use crate::dispatch::{Page, ScanCursor};
use crate::txn::buffer::merge::merge_writes;
use crate::txn::buffer::{Direction, Entry, MemBuffer, UndoMark};

/// The position from which to scan again if writes that were merged into fetched pages are undone.
pub(super) struct Rewind {
    /// The writes that were merged.
    pub(super) mark: UndoMark,
    pub(super) position: ScanPosition,
}

/// The progress of a scan: its range and the last returned key.
#[derive(Debug)]
pub(crate) struct ScanPosition {
    pub(crate) range: KeyRange,
    /// The last key that was returned.
    pub(crate) last: Option<Key>,
}

impl ScanPosition {
    pub(crate) fn new(range: KeyRange) -> Self {
        ScanPosition { range, last: None }
    }

    /// The part of the range that is still to be returned.
    pub(crate) fn rest(&self, reverse: bool) -> KeyRange {
        match (&self.last, reverse) {
            (None, _) => self.range.clone(),
            (Some(last), true) => KeyRange::new(self.range.start(), Some(last.clone())),
            (Some(last), false) => KeyRange::new(last.next(), self.range.end().cloned()),
        }
    }
}

/// Merges the transaction's buffered writes into a page. Also returns a mark of the buffer if there
/// were any.
pub(super) fn overlay(
    buffer: &MemBuffer,
    before: &ScanCursor,
    after: &mut ScanCursor,
    mut page: Page,
    wanted: usize,
) -> (Page, Option<UndoMark>) {
    let covered = after.covered_since(before);
    let written = buffer.iter(covered.clone()).filter_map(Entry::to_write);
    let has_writes = buffer.iter(covered.clone()).next().is_some();
    if has_writes {
        page = Page::owned(match before.reverse {
            true => merge_writes(written.rev(), page, Direction::Reverse)
                .take(wanted)
                .collect(),
            false => merge_writes(written, page, Direction::Forward)
                .take(wanted)
                .collect(),
        });
    }
    if page.len() >= wanted {
        // Rows may have been left out.
        page.truncate(wanted);
        *after = before.clone();
        after.advance(&covered, page.last_key(), true);
    }
    (page, has_writes.then(|| buffer.undo_mark(&covered)))
}

/// The keys that a merged page covered before its first row.
pub(super) fn first_gap(before: &ScanCursor, after: &ScanCursor, page: &Page) -> KeyRange {
    match (page.key(0), before.reverse) {
        (None, _) => after.covered_since(before),
        (Some(first), false) => KeyRange::new(before.rest.start(), Some(first)),
        (Some(first), true) => KeyRange::new(first.next(), before.rest.end().cloned()),
    }
}

/// Moves the cursor past the range of `emptied` that it is in. Returns whether there is one.
pub(super) fn skip_emptied(emptied: &[KeyRange], cursor: &mut ScanCursor) -> bool {
    let is_next = |part: &KeyRange| match cursor.reverse {
        true => part.end() == cursor.rest.end(),
        false => part.start() == cursor.rest.start(),
    };
    let mut parts = emptied.iter().map(|range| cursor.part(range));
    let Some(part) = parts.find(|part| !part.is_empty() && is_next(part)) else {
        return false;
    };
    let listing = cursor.listing;
    cursor.advance(&part, None, false);
    // No region has ended.
    cursor.listing = listing;
    true
}

/// The number of deletions among the next `writes` writes after the cursor.
pub(super) fn deletions_ahead(buffer: &MemBuffer, cursor: &ScanCursor, writes: usize) -> usize {
    let ahead = buffer.iter(cursor.rest.clone());
    match cursor.reverse {
        true => ahead.rev().take(writes).filter(Entry::is_delete).count(),
        false => ahead.take(writes).filter(Entry::is_delete).count(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_covers_what_it_took_off_the_rest() {
        let before = |reverse| ScanCursor::new(KeyRange::from("b".."y"), reverse, false);
        for (reverse, rest, done, expected) in [
            (false, "m".."y", false, "b".."m"),
            (true, "b".."m", false, "m".."y"),
            (false, "y".."y", true, "b".."y"),
        ] {
            let mut after = before(reverse);
            (after.rest, after.done) = (rest.into(), done);
            assert_eq!(after.covered_since(&before(reverse)), expected.into());
        }
    }
}
