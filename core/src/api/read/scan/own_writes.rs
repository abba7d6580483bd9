//! Merges a transaction's writes into the pages of its scan, and steps over its deletions.

use std::sync::Arc;

use super::page_size::{saturate, writes_ahead};
use super::plan::{PageFacts, Requests};
use super::recording::{record_hidden, written_keys};
use crate::api::call_errors::CallErrors;
use crate::base::{Instant, Key, KeyRange, Mutex, Result};
use crate::call::Call;
use crate::dispatch::{Page, ScanCursor};
use crate::txn::buffer::merge::{Overlay, merge_writes};
use crate::txn::buffer::{Direction, Entry, Iter, KeyFlags, MemBuffer, UndoMark};
use crate::txn::pessimistic::TxnLocks;
use crate::txn::read_set::ReadRecorder;
use crate::txn::snapshot::{LockedRows, SnapshotReader};

/// Fewer deleted rows than this are read like any others.
const SKIPPED_ROWS_MIN: usize = 8;

/// A snapshot, merged with the writes of a transaction.
pub(crate) struct TxnSource {
    pub(crate) reads: Arc<SnapshotReader>,
    pub(crate) buffer: Arc<Mutex<MemBuffer>>,
    pub(crate) locks: Option<Arc<TxnLocks>>,
    /// The read set, if the transaction is serializable.
    pub(crate) read_set: Option<Arc<Mutex<ReadRecorder>>>,
    pub(crate) errors: Arc<CallErrors>,
    pub(crate) locked_rows: LockedRows,
    /// Whether the scan finds exactly the rows of its version.
    pub(crate) is_exact: bool,
}

/// A page, while it is read and after that.
pub(super) struct Fetched {
    pub(super) page: Page,
    /// The position after the page.
    pub(super) cursor: ScanCursor,
    pub(super) facts: PageFacts,
    /// The writes of the transaction that the page depends on.
    pub(super) mark: Option<UndoMark>,
    /// The rows that are writes of the transaction, if that is serializable.
    pub(super) own_rows: Vec<Key>,
}

impl TxnSource {
    /// Whether later scans of the transaction may use the same version, and find the same rows.
    fn is_reusable(&self) -> bool {
        self.is_exact && self.locked_rows == LockedRows::Wait
    }

    /// Merges the writes into the stored rows from `before` on. Returns the keys of the rows that
    /// lack their values.
    pub(super) fn merge(
        &self,
        before: &ScanCursor,
        to: &mut Fetched,
        requests: &Requests,
        now: Instant,
    ) -> Vec<Key> {
        let (mut buffer, page, facts) = (self.buffer.lock(), &mut to.page, &mut to.facts);
        if buffer.has_deletions()
            && let Some(last) = page.last_key()
        {
            facts.ends_in_deletion = buffer.lookup(&last) == Ok(Overlay::Deleted);
        }
        if let Some(read_set) = &self.read_set {
            record_hidden(read_set, &buffer, page);
        }
        let merged = overlay(&buffer, before, &mut to.cursor, page, requests.wanted);
        if self.read_set.is_some() {
            to.own_rows = written_keys(&buffer, page);
        }
        // An undo since rows were skipped must still be noticed.
        if to.mark.is_some_and(|mark| buffer.is_undone(mark)) {
            return Vec::new();
        }
        to.mark = merged;
        if self.is_reusable() && buffer.has_deletions() {
            let gap = first_gap(before, &to.cursor, page);
            let has_writes = buffer.iter(gap.clone()).next().is_some();
            buffer.add_emptied(self.reads.version(), &gap, has_writes);
        }
        if page.is_empty() && facts.stored > 0 {
            let region = to.cursor.cached_part(self.reads.cluster(), now);
            let next = region.unwrap_or_else(|| to.cursor.rest.clone());
            let ahead = in_order(buffer.iter(next), before.reverse);
            let ahead = ahead.take(writes_ahead(facts.stored));
            facts.deletions_ahead = Some(ahead.filter(Entry::is_delete).count());
        }
        let rows = page.len() * usize::from(requests.keys_first);
        let is_stored = |key: &Key| buffer.lookup(key) == Ok(Overlay::Unknown);
        let keys = (0..rows).filter_map(|index| page.key(index));
        keys.filter(is_stored).collect()
    }

    /// Lets a scan for update step over the rows that the transaction has locked and deleted, in a
    /// version that it has not scanned yet. They stay in TiKV until the commit, and other
    /// transactions may have added rows between them. A scan whose `sample_step` is the number of
    /// deletions checks for such rows. Returns whether there are none, and the cursor has advanced.
    pub(super) async fn skip_deleted(&self, call: &mut Call<'_>, to: &mut Fetched) -> Result<bool> {
        // The rows are certain only while they are locked. If a lock was lost unnoticed and its row
        // deleted, this passes one row too many; the commit then fails.
        let (reads, now, reverse) = (&self.reads, call.now(), to.cursor.reverse);
        let has_rows =
            |it: &TxnLocks| it.for_update_ts() <= reads.version() && !it.have_expired(now);
        let has_rows = self.is_exact && self.locks.as_deref().is_some_and(has_rows);
        let mut part = to.cursor.cached_part(reads.cluster(), now);
        // The first sample shows which deletions are distant, and the second leaves them out.
        for _ in 0..2 {
            let mark = any_write(&self.buffer.lock());
            let deleted = part.and_then(|it| locked_deletions(&self.buffer.lock(), it, reverse));
            let Some((first, last, count)) = deleted.filter(|_| has_rows) else {
                break;
            };
            let mut after = to.cursor.clone();
            after.sample_step = saturate(count);
            let sample = reads.scan_page(call, &mut after, 2, self.locked_rows);
            let page = sample.await?;
            let covered = after.covered_since(&to.cursor);
            let is_passed = covered.contains(&last);
            let is_complete = is_passed && page.key(0) == Some(first) && page.key(1) != Some(last);
            to.facts.has_skipped = Some(is_complete);
            if is_complete {
                after.sample_step = 0;
                (to.page, to.cursor, to.mark) = (page, after, Some(mark));
                return Ok(true);
            }
            part = (!is_passed).then_some(covered);
        }
        Ok(false)
    }

    /// The cursor after the keys that earlier scans of the transaction have found deleted, if it is
    /// at such keys. Also returns the writes that this depends on.
    pub(super) fn skip_emptied(&self, cursor: &ScanCursor) -> Option<(ScanCursor, UndoMark)> {
        let buffer = self.is_reusable().then(|| self.buffer.lock())?;
        let is_next = |part: &KeyRange| match cursor.reverse {
            true => part.end() == cursor.rest.end(),
            false => part.start() == cursor.rest.start(),
        };
        let emptied = buffer.emptied(self.reads.version()).iter();
        let mut parts = emptied.map(|range| cursor.part(range));
        let part = parts.find(|part| !part.is_empty() && is_next(part))?;
        let mut after = cursor.clone();
        after.advance(&part, None, false);
        // No region has ended.
        after.listing = cursor.listing;
        Some((after, any_write(&buffer)))
    }
}

/// A mark that each undo affects. An exact one would visit all the deletions.
fn any_write(buffer: &MemBuffer) -> UndoMark {
    buffer.undo_mark(&KeyRange::empty()).with_later_writes()
}

/// Merges the buffered writes into a page. Returns a mark of the buffer if there were any.
fn overlay(
    buffer: &MemBuffer,
    before: &ScanCursor,
    after: &mut ScanCursor,
    page: &mut Page,
    wanted: usize,
) -> Option<UndoMark> {
    let covered = after.covered_since(before);
    let has_writes = buffer.iter(covered.clone()).next().is_some();
    if has_writes {
        let written = in_order(buffer.iter(covered.clone()), before.reverse);
        let direction = [Direction::Forward, Direction::Reverse][usize::from(before.reverse)];
        let stored = std::mem::replace(page, Page::owned(Vec::new()));
        let merged = merge_writes(written.filter_map(Entry::to_write), stored, direction);
        *page = Page::owned(merged.take(wanted).collect());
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
fn first_gap(before: &ScanCursor, after: &ScanCursor, page: &Page) -> KeyRange {
    match (page.key(0), before.reverse) {
        (None, _) => after.covered_since(before),
        (Some(first), false) => KeyRange::new(before.rest.start(), Some(first)),
        (Some(first), true) => KeyRange::new(first.next(), before.rest.end().cloned()),
    }
}

/// The entries in the order of the scan.
fn in_order(mut entries: Iter<'_>, reverse: bool) -> impl Iterator<Item = Entry<'_>> {
    let next = [Iter::next, Iter::next_back][usize::from(reverse)];
    std::iter::from_fn(move || next(&mut entries))
}

/// The stored rows at the start of `part` that the transaction has locked and deleted, if there are
/// many: the first key, the last, and their number.
fn locked_deletions(own: &MemBuffer, part: KeyRange, reverse: bool) -> Option<(Key, Key, usize)> {
    let is_stored = |it: &Entry<'_>| it.flags().contains(KeyFlags::LOCKED_VALUE_EXISTS);
    let ahead = in_order(own.iter_with_flags(part), reverse);
    let rows = ahead.filter(|it| is_stored(it) || it.to_write().is_some());
    let deleted = rows.take_while(|it| it.is_delete() && it.flags().is_locked());
    let mut stored = deleted.filter(is_stored);
    let first = stored.next()?;
    let (last, count) = stored.fold((first, 1), |(_, count), entry| (entry, count + 1));
    (count >= SKIPPED_ROWS_MIN).then(|| (first.to_key(), last.to_key(), count))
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
