//! Merges a transaction's writes into the pages of its scan, and steps over its deletions.

use std::sync::Arc;

use super::page_size::{saturate, writes_to_inspect};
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
/// The maximum number of sampled scans for one page. If the first ends before the last deletion,
/// the second checks only the deletions that the first has covered.
const SAMPLES_MAX: usize = 2;
/// The rows of a sample: the first deleted row, and the row that follows the deletions.
const SAMPLE_ROWS: u32 = 2;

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

/// The result of a page request. The steps of the request fill it in.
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

/// A step over keys that earlier scans of the transaction have found deleted.
pub(super) struct EmptiedKeys {
    /// The position after those keys.
    pub(super) after: ScanCursor,
    /// The writes of the transaction that the step depends on.
    pub(super) mark: UndoMark,
}

/// A sequence of stored rows that the transaction has locked and deleted.
struct LockedDeletions {
    first: Key,
    last: Key,
    count: usize,
}

impl TxnSource {
    /// Whether later scans of the transaction may use the same version, and find the same rows.
    fn is_reusable(&self) -> bool {
        self.is_exact && self.locked_rows == LockedRows::Wait
    }

    /// Merges the writes into the stored rows from `before` on. Returns the keys of the rows that
    /// lack their values.
    ///
    /// Also updates the read set of a serializable transaction, and records in the buffer which
    /// range has no visible rows, so that later scans can skip it.
    pub(super) fn merge(
        &self,
        before: &ScanCursor,
        fetched: &mut Fetched,
        requests: &Requests,
        now: Instant,
    ) -> Vec<Key> {
        let mut buffer = self.buffer.lock();
        let page = &mut fetched.page;
        let facts = &mut fetched.facts;
        if buffer.has_deletions()
            && let Some(last) = page.last_key()
        {
            facts.ends_in_deletion = buffer.lookup(&last) == Ok(Overlay::Deleted);
        }
        // `record_hidden` needs the rows of TiKV, and `written_keys` the merged ones. So the merge
        // comes between them.
        if let Some(read_set) = &self.read_set {
            record_hidden(read_set, &buffer, page);
        }

        let merged_mark = overlay(
            &buffer,
            before,
            &mut fetched.cursor,
            page,
            requests.wanted_rows,
        );
        if self.read_set.is_some() {
            fetched.own_rows = written_keys(&buffer, page);
        }
        // `skip_deleted` may have set a mark. If those writes were undone since, the mark must
        // stay, so that the scan notices the undo and reads these keys again.
        if fetched.mark.is_some_and(|mark| buffer.is_undone(mark)) {
            return Vec::new();
        }
        fetched.mark = merged_mark;

        if self.is_reusable() && buffer.has_deletions() {
            let gap = first_gap(before, &fetched.cursor, page);
            let has_writes = buffer.iter(gap.clone()).next().is_some();
            buffer.add_emptied(self.reads.version(), &gap, has_writes);
        }
        if page.is_empty() && facts.stored > 0 {
            let deletions = self.deletions_ahead(&buffer, &fetched.cursor, facts.stored, now);
            facts.deletions_ahead = Some(deletions);
        }

        if requests.keys_first {
            unwritten_keys(&buffer, page)
        } else {
            Vec::new()
        }
    }

    /// Counts the buffered deletions that follow a page of `deleted_rows` deleted rows, which has
    /// ended at `cursor`. If the next region is cached, only its keys count.
    fn deletions_ahead(
        &self,
        buffer: &MemBuffer,
        cursor: &ScanCursor,
        deleted_rows: usize,
        now: Instant,
    ) -> usize {
        let region_part = cursor.cached_part(self.reads.cluster(), now);
        let range = region_part.unwrap_or_else(|| cursor.rest.clone());
        let writes = in_order(buffer.iter(range), cursor.reverse);
        writes
            .take(writes_to_inspect(deleted_rows))
            .filter(Entry::is_delete)
            .count()
    }

    /// Lets a scan for update step over the rows that the transaction has locked and deleted, in a
    /// version that it has not scanned yet. They stay in TiKV until the commit, and other
    /// transactions may have added rows between them. A scan whose `sample_step` is the number of
    /// deletions checks for such rows. If it finds none, this advances the cursor past the
    /// deletions. Returns whether the cursor has advanced.
    pub(super) async fn skip_deleted(
        &self,
        call: &mut Call<'_>,
        fetched: &mut Fetched,
    ) -> Result<bool> {
        let reads = &self.reads;
        let now = call.now();
        let reverse = fetched.cursor.reverse;
        // The rows are certain only while they are locked. If a lock was lost unnoticed and its row
        // deleted, this skips one row too many; the commit then fails.
        let are_locks_valid =
            |locks: &TxnLocks| locks.for_update_ts() <= reads.version() && !locks.have_expired(now);
        let are_rows_certain = self.is_exact && self.locks.as_deref().is_some_and(are_locks_valid);
        // This also renews the TTL of the cached region, which the next request needs anyway.
        let mut part = fetched.cursor.cached_part(reads.cluster(), now);
        if !are_rows_certain {
            return Ok(false);
        }

        for _ in 0..SAMPLES_MAX {
            // The mark is taken first, so that an undo after it invalidates the deletions.
            let mark = mark_all_writes(&self.buffer.lock());
            let deleted = part.and_then(|it| locked_deletions(&self.buffer.lock(), it, reverse));
            let Some(LockedDeletions { first, last, count }) = deleted else {
                break;
            };

            let mut after = fetched.cursor.clone();
            after.sample_step = saturate(count);
            let sample = reads.scan_page(call, &mut after, SAMPLE_ROWS, self.locked_rows);
            let page = sample.await?;

            let covered = after.covered_since(&fetched.cursor);
            let is_passed = covered.contains(&last);
            // The sample has every `count`-th row. Any other row between the deletions makes `last`
            // the second sampled row, or ends the sample before `last`.
            let is_complete = is_passed && page.key(0) == Some(first) && page.key(1) != Some(last);
            fetched.facts.has_skipped = Some(is_complete);
            if is_complete {
                after.sample_step = 0;
                fetched.page = page;
                fetched.cursor = after;
                fetched.mark = Some(mark);
                return Ok(true);
            }
            part = (!is_passed).then_some(covered);
        }
        Ok(false)
    }

    /// The keys at `cursor` that earlier scans of the transaction have found deleted, if any.
    pub(super) fn emptied_keys_at(&self, cursor: &ScanCursor) -> Option<EmptiedKeys> {
        if !self.is_reusable() {
            return None;
        }
        let buffer = self.buffer.lock();
        let is_next = |part: &KeyRange| {
            if cursor.reverse {
                part.end() == cursor.rest.end()
            } else {
                part.start() == cursor.rest.start()
            }
        };
        let emptied = buffer.emptied(self.reads.version()).iter();
        let mut parts = emptied.map(|range| cursor.part(range));
        let part = parts.find(|part| !part.is_empty() && is_next(part))?;

        let mut after = cursor.clone();
        after.advance(&part, None, false);
        // `advance` has counted the end of a region, but the scan has only skipped keys.
        after.listing = cursor.listing;
        Some(EmptiedKeys {
            after,
            mark: mark_all_writes(&buffer),
        })
    }
}

/// A mark that any undo invalidates. Computing an exact mark would visit all the deletions.
fn mark_all_writes(buffer: &MemBuffer) -> UndoMark {
    buffer.undo_mark(&KeyRange::empty()).with_later_writes()
}

/// Merges the buffered writes into a page. Returns a mark of the buffer if there were any.
///
/// A full page is cut to `wanted_rows`, and the cursor `after` then moves back to its last row.
fn overlay(
    buffer: &MemBuffer,
    before: &ScanCursor,
    after: &mut ScanCursor,
    page: &mut Page,
    wanted_rows: usize,
) -> Option<UndoMark> {
    let covered = after.covered_since(before);
    let has_writes = buffer.iter(covered.clone()).next().is_some();
    if has_writes {
        let written = in_order(buffer.iter(covered.clone()), before.reverse);
        let direction = if before.reverse {
            Direction::Reverse
        } else {
            Direction::Forward
        };
        let stored = std::mem::replace(page, Page::owned(Vec::new()));
        let merged = merge_writes(written.filter_map(Entry::to_write), stored, direction);
        *page = Page::owned(merged.take(wanted_rows).collect());
    }
    if page.len() >= wanted_rows {
        // Rows may have been left out, so the next request must begin after the last kept one.
        page.truncate(wanted_rows);
        *after = before.clone();
        after.advance(&covered, page.last_key(), true);
    }
    has_writes.then(|| buffer.undo_mark(&covered))
}

/// The keys of a page that the transaction has not written, so that their values are in TiKV.
fn unwritten_keys(buffer: &MemBuffer, page: &Page) -> Vec<Key> {
    let keys = (0..page.len()).filter_map(|index| page.key(index));
    keys.filter(|key| buffer.lookup(key) == Ok(Overlay::Unknown))
        .collect()
}

/// The keys that a merged page covered before its first row.
fn first_gap(before: &ScanCursor, after: &ScanCursor, page: &Page) -> KeyRange {
    match page.key(0) {
        None => after.covered_since(before),
        Some(first) if before.reverse => KeyRange::new(first.next(), before.rest.end().cloned()),
        Some(first) => KeyRange::new(before.rest.start(), Some(first)),
    }
}

/// The entries in the order of the scan.
fn in_order(mut entries: Iter<'_>, reverse: bool) -> impl Iterator<Item = Entry<'_>> {
    std::iter::from_fn(move || {
        if reverse {
            entries.next_back()
        } else {
            entries.next()
        }
    })
}

/// The stored rows at the start of `part` that the transaction has locked and deleted, if there are
/// at least [`SKIPPED_ROWS_MIN`].
fn locked_deletions(buffer: &MemBuffer, part: KeyRange, reverse: bool) -> Option<LockedDeletions> {
    let is_stored = |it: &Entry<'_>| it.flags().contains(KeyFlags::LOCKED_VALUE_EXISTS);
    let ahead = in_order(buffer.iter_with_flags(part), reverse);
    let rows = ahead.filter(|it| is_stored(it) || it.to_write().is_some());
    let deleted = rows.take_while(|it| it.is_delete() && it.flags().is_locked());
    let mut stored = deleted.filter(is_stored);
    let first = stored.next()?;
    let (last, count) = stored.fold((first, 1), |(_, count), entry| (entry, count + 1));
    (count >= SKIPPED_ROWS_MIN).then(|| LockedDeletions {
        first: first.to_key(),
        last: last.to_key(),
        count,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_covers_the_range_between_the_cursors_before_and_after_it() {
        let before = |reverse| ScanCursor::new(KeyRange::from("b".."y"), reverse, false);
        for (reverse, rest, done, expected) in [
            (false, "m".."y", false, "b".."m"),
            (true, "b".."m", false, "m".."y"),
            (false, "y".."y", true, "b".."y"),
        ] {
            let mut after = before(reverse);
            after.rest = rest.into();
            after.done = done;
            assert_eq!(after.covered_since(&before(reverse)), expected.into());
        }
    }
}
