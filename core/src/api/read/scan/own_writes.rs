//! Merges a transaction's writes into the pages of its scan.

use crate::base::{Key, KeyRange, Mutex};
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
    buffer: &Mutex<MemBuffer>,
    before: &ScanCursor,
    after: &mut ScanCursor,
    mut page: Page,
    wanted: usize,
) -> (Page, Option<UndoMark>) {
    let (buffer, covered) = (buffer.lock(), covered(before, after));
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

/// The key range that a page covered.
fn covered(before: &ScanCursor, after: &ScanCursor) -> KeyRange {
    let (start, end) = (before.rest.start().clone(), before.rest.end().cloned());
    match (after.done, before.reverse) {
        (true, _) => KeyRange::new(start, end),
        (false, false) => KeyRange::new(start, Some(after.rest.start().clone())),
        (false, true) => KeyRange::new(after.rest.wire_end(), end),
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
            assert_eq!(covered(&before(reverse), &after), expected.into());
        }
    }
}
