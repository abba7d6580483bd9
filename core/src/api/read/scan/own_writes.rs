//! Merges a transaction's writes into the pages of its scan.

use crate::base::{Key, KeyRange};
use crate::dispatch::{Page, ScanCursor};
use crate::txn::buffer::merge::merge_writes;
use crate::txn::buffer::{Direction, Entry, Iter, KeyFlags, MemBuffer, UndoMark};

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

/// Merges the transaction's buffered writes into a page. Returns a mark of the buffer if there
/// were any.
pub(super) fn overlay(
    buffer: &MemBuffer,
    before: &ScanCursor,
    after: &mut ScanCursor,
    page: &mut Page,
    wanted: usize,
) -> Option<UndoMark> {
    let covered = after.covered_since(before);
    let written =
        in_order(buffer.iter(covered.clone()), before.reverse).filter_map(Entry::to_write);
    let has_writes = buffer.iter(covered.clone()).next().is_some();
    if has_writes {
        let direction = if before.reverse {
            Direction::Reverse
        } else {
            Direction::Forward
        };
        let stored = std::mem::replace(page, Page::owned(Vec::new()));
        *page = Page::owned(
            merge_writes(written, stored, direction)
                .take(wanted)
                .collect(),
        );
    }
    if page.len() >= wanted {
        // Rows may have been left out.
        page.truncate(wanted);
        *after = before.clone();
        after.advance(&covered, page.last_key(), true);
    }
    has_writes.then(|| buffer.undo_mark(&covered))
}

/// The keys that a merged page covered before its first row.
pub(super) fn first_gap(before: &ScanCursor, after: &ScanCursor, page: &Page) -> KeyRange {
    match (page.key(0), before.reverse) {
        (None, _) => after.covered_since(before),
        (Some(first), false) => KeyRange::new(before.rest.start(), Some(first)),
        (Some(first), true) => KeyRange::new(first.next(), before.rest.end().cloned()),
    }
}

/// The cursor after the range of `emptied` that it is in, if there is one.
pub(super) fn skip_emptied(emptied: &[KeyRange], cursor: &ScanCursor) -> Option<ScanCursor> {
    let is_next = |part: &KeyRange| match cursor.reverse {
        true => part.end() == cursor.rest.end(),
        false => part.start() == cursor.rest.start(),
    };
    let mut parts = emptied.iter().map(|range| cursor.part(range));
    let (part, mut after) = (
        parts.find(|part| !part.is_empty() && is_next(part))?,
        cursor.clone(),
    );
    after.advance(&part, None, false);
    // No region has ended.
    after.listing = cursor.listing;
    Some(after)
}

/// The entries of a range, in the order of the scan.
fn in_order<'a>(mut entries: Iter<'a>, reverse: bool) -> impl Iterator<Item = Entry<'a>> {
    std::iter::from_fn(move || {
        if reverse {
            entries.next_back()
        } else {
            entries.next()
        }
    })
}

/// The number of deletions among the next `writes` writes after the cursor.
pub(super) fn deletions_ahead(buffer: &MemBuffer, cursor: &ScanCursor, writes: usize) -> usize {
    let ahead = in_order(buffer.iter(cursor.rest.clone()), cursor.reverse);
    ahead.take(writes).filter(Entry::is_delete).count()
}

/// The stored rows at the start of `part` that the transaction has locked and deleted: the first
/// key, the last, and their number.
pub(super) fn locked_deletions(
    buffer: &MemBuffer,
    part: KeyRange,
    reverse: bool,
) -> Option<(Key, Key, usize)> {
    let ahead = in_order(buffer.iter_with_flags(part), reverse);
    let deleted = ahead.take_while(|it| it.is_delete() && it.flags().is_locked());
    let mut stored = deleted.filter(|it| it.flags().contains(KeyFlags::LOCKED_VALUE_EXISTS));
    let first = stored.next()?;
    let (last, count) = stored.fold((first, 1), |(_, count), entry| (entry, count + 1));
    Some((first.to_key(), last.to_key(), count))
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
