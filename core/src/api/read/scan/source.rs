//! The sources of a scan's rows, and the steps that fetch one page from them.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::own_writes::{deletions_ahead, first_gap, locked_deletions, overlay, skip_emptied};
use super::page_size::saturate;
use super::plan::{PageFacts, Requests};
use crate::api::call_errors::CallErrors;
use crate::base::{Error, Instant, Key, KeyRange, Mutex, Result, Timestamp, Why, boxed};
use crate::call::{Call, CallOptions};
use crate::cluster::Cluster;
use crate::dispatch::{Page, ScanCursor};
use crate::plant;
use crate::raw::{Raw, RawOptions};
use crate::replica::Isolation;
use crate::txn::buffer::merge::Overlay;
use crate::txn::buffer::{MemBuffer, UndoMark};
use crate::txn::pessimistic::TxnLocks;
use crate::txn::snapshot::{LockedRows, SnapshotReader};

/// Fewer deleted rows than this are read like any others.
const SKIPPED_ROWS_MIN: usize = 32;

/// The source of a scan's rows.
#[derive(Clone)]
pub(crate) enum ScanSource {
    Snapshot(Arc<SnapshotReader>),
    Transaction(TxnSource),
    /// A pipelined transaction, which cannot scan its own writes.
    Pipelined,
    Raw {
        cluster: Arc<Cluster>,
        options: RawOptions,
    },
}

/// A snapshot, merged with the writes of a transaction.
#[derive(Clone)]
pub(crate) struct TxnSource {
    pub(crate) reads: Arc<SnapshotReader>,
    pub(crate) buffer: Arc<Mutex<MemBuffer>>,
    pub(crate) locks: Option<Arc<TxnLocks>>,
    pub(crate) errors: Arc<CallErrors>,
    pub(crate) locked_rows: LockedRows,
}

/// A request for one region ahead of the scan. It runs in a task, until it ends or is dropped.
pub(super) struct Part {
    /// Its keys, all unread.
    pub(super) keys: ScanCursor,
    pub(super) limit: u32,
    pub(super) deadline: Option<Instant>,
    /// The stored rows, and `keys` after them.
    pub(super) result: BoxFuture<'static, Result<(Page, ScanCursor)>>,
}

pub(super) struct Fetched {
    pub(super) page: Page,
    /// The position after the page.
    pub(super) cursor: ScanCursor,
    pub(super) facts: PageFacts,
    /// Set if writes of the transaction were merged into the page.
    pub(super) mark: Option<UndoMark>,
}

impl ScanSource {
    fn reads(&self) -> Option<&SnapshotReader> {
        match self {
            ScanSource::Snapshot(reads) | ScanSource::Transaction(TxnSource { reads, .. }) => {
                Some(reads)
            }
            ScanSource::Raw { .. } | ScanSource::Pipelined => None,
        }
    }

    pub(super) fn txn(&self) -> Option<&TxnSource> {
        match self {
            ScanSource::Transaction(txn) => Some(txn),
            _ => None,
        }
    }

    pub(super) fn cluster(&self) -> Option<&Arc<Cluster>> {
        match self {
            ScanSource::Raw { cluster, .. } => Some(cluster),
            _ => self.reads().map(SnapshotReader::cluster),
        }
    }

    /// Whether the stored rows are the same whenever they are read.
    pub(super) fn is_repeatable(&self, options: &CallOptions) -> bool {
        let is_fixed = self
            .reads()
            .is_some_and(|it| it.version() != Timestamp::MAX);
        is_fixed && options.reads.isolation == Isolation::Snapshot
    }

    /// Fetches the next page: the rows of `part` or those of `requests` from TiKV, and `wanted` in
    /// total.
    pub(super) async fn page(
        &self,
        call: &mut Call<'_>,
        mut cursor: ScanCursor,
        part: Option<Box<Part>>,
        requests: Requests,
        wanted: usize,
    ) -> Result<Fetched> {
        let (before, ended) = (self.txn().map(|_| cursor.clone()), cursor.listing.ended);
        let keys_only = cursor.keys_only;
        cursor.keys_only |= requests.keys_first;
        let (page, mark) =
            match part.is_some() || cursor.listing.is_due() || requests.skips_deletions {
                true => boxed(self.later_page(call, &mut cursor, part, requests)).await?,
                false => (
                    self.stored_page(call, &mut cursor, requests.limit).await?,
                    None,
                ),
            };
        cursor.keys_only = keys_only;
        let facts = PageFacts {
            stored: page.len(),
            bytes: page.size(),
            ..PageFacts::default()
        };
        let mut fetched = Fetched {
            page,
            cursor,
            facts,
            mark,
        };
        if let Some((txn, before)) = self.txn().zip(before) {
            let keys = txn.merge(
                call.options(),
                &before,
                &mut fetched,
                wanted,
                requests.keys_first,
            );
            if !keys.is_empty() {
                fetched.page = boxed(txn.reads.read_values(call, fetched.page, keys)).await?;
            }
        }
        if keys_only {
            fetched.page.clear_values();
        }
        fetched.facts.visible = fetched.page.len();
        fetched.facts.ends_region = fetched.cursor.listing.ended > ended;
        Ok(fetched)
    }

    /// As [`stored_page`](Self::stored_page), for a scan that has passed some regions or deletions.
    /// Also returns the writes because of which rows were left out.
    async fn later_page(
        &self,
        call: &mut Call<'_>,
        cursor: &mut ScanCursor,
        part: Option<Box<Part>>,
        requests: Requests,
    ) -> Result<(Page, Option<UndoMark>)> {
        let mut limit = requests.limit;
        if let Some(part) = part {
            let result = match part.deadline == call.deadline() {
                // Its own error names the cause.
                true => part.result.await,
                false => call.wait(Why::Response, part.result).await?,
            };
            match result {
                Ok((page, after)) => {
                    pass_part(cursor, &part.keys, &after, &page);
                    return Ok((page, None));
                }
                Err(error) if call.check(&error).is_ok() => limit = limit.min(part.limit),
                Err(error @ Error::DeadlineExceeded(_)) => return Err(error),
                Err(error) => call.check(&error)?,
            }
        } else if let Some(cluster) = self.cluster() {
            cursor.list_ahead(cluster, call).await;
            if let Some(txn) = self.txn().filter(|_| requests.skips_deletions)
                && let Some((page, mark)) = txn.skip_locked_deletions(call, cursor).await?
            {
                return Ok((page, Some(mark)));
            }
        }
        Ok((self.stored_page(call, cursor, limit).await?, None))
    }

    /// Reads at most `limit` rows from TiKV, and moves the cursor past them.
    pub(super) async fn stored_page(
        &self,
        call: &mut Call<'_>,
        cursor: &mut ScanCursor,
        limit: u32,
    ) -> Result<Page> {
        let (reads, locked_rows) = match self {
            ScanSource::Pipelined => {
                return Err(Error::invalid_argument(
                    "a pipelined transaction cannot scan its own writes; `snapshot()` scans the data without them",
                ));
            }
            ScanSource::Transaction(_) | ScanSource::Raw { .. } if cursor.sample_step > 0 => {
                return Err(Error::invalid_argument(
                    "only scans of snapshots can be sampled",
                ));
            }
            ScanSource::Raw { cluster, options } => {
                let raw = Raw { cluster, options };
                return raw.scan_page(call, cursor, limit).await;
            }
            ScanSource::Snapshot(reads) => (reads, LockedRows::Wait),
            ScanSource::Transaction(txn) => (&txn.reads, txn.locked_rows),
        };
        reads.scan_page(call, cursor, limit, locked_rows).await
    }
}

impl TxnSource {
    /// Whether the scan finds exactly the rows of its version.
    fn is_exact(options: &CallOptions) -> bool {
        options.reads.isolation == Isolation::Snapshot && !options.reads.stale_read
    }

    /// The version, if later scans of the transaction may use it too, and find the same rows.
    fn shared_version(&self, options: &CallOptions) -> Option<Timestamp> {
        let is_shared = self.locked_rows == LockedRows::Wait && Self::is_exact(options);
        is_shared.then(|| self.reads.version())
    }

    /// Merges the writes into a page from `before` on. If it `lacks_values`, returns the keys of
    /// the stored rows that remain.
    fn merge(
        &self,
        options: &CallOptions,
        before: &ScanCursor,
        fetched: &mut Fetched,
        wanted: usize,
        lacks_values: bool,
    ) -> Vec<Key> {
        let Fetched {
            page,
            cursor,
            facts,
            mark,
        } = fetched;
        let mut buffer = self.buffer.lock();
        let last = buffer.has_deletions().then(|| page.last_key()).flatten();
        facts.ends_in_deletion =
            last.is_some_and(|key| buffer.lookup(&key) == Ok(Overlay::Deleted));
        let is_current = !mark.is_some_and(|mark| buffer.is_undone(mark));
        let merged = overlay(&buffer, before, cursor, page, wanted);
        // An undo since rows were left out must still be noticed.
        *mark = merged.filter(|_| is_current).or(*mark);
        if let Some(version) = self
            .shared_version(options)
            .filter(|_| is_current && buffer.has_deletions())
        {
            let gap = first_gap(before, cursor, page);
            let has_writes = buffer.iter(gap.clone()).next().is_some();
            buffer.add_emptied(version, &gap, has_writes);
        }
        let keys =
            (0..if lacks_values { page.len() } else { 0 }).filter_map(|index| page.key(index));
        keys.filter(|key| buffer.lookup(key) == Ok(Overlay::Unknown))
            .collect()
    }

    /// Steps over the rows at the cursor that the transaction has locked and deleted, also in a
    /// version that it has not scanned yet. They stay in TiKV until the commit, and other
    /// transactions may have added rows between them. So a sampled scan requests the first row and
    /// the one after as many as are deleted. `None`: that has not shown that there are no others.
    async fn skip_locked_deletions(
        &self,
        call: &mut Call<'_>,
        cursor: &mut ScanCursor,
    ) -> Result<Option<(Page, UndoMark)>> {
        let (Some(locks), Some(part)) = (
            &self.locks,
            cursor.cached_part(self.reads.cluster(), call.now()),
        ) else {
            return Ok(None);
        };
        let (deleted, mark) = {
            let buffer = self.buffer.lock();
            (
                locked_deletions(&buffer, part, cursor.reverse),
                any_write(&buffer),
            )
        };
        // The version must have the rows that the locks have found.
        let has_rows =
            locks.for_update_ts() <= self.reads.version() && Self::is_exact(call.options());
        let Some((first, last, count)) = deleted.filter(|it| has_rows && it.2 >= SKIPPED_ROWS_MIN)
        else {
            return Ok(None);
        };
        let mut after = ScanCursor {
            sample_step: saturate(count),
            ..cursor.clone()
        };
        let page = self
            .reads
            .scan_page(call, &mut after, 2, self.locked_rows)
            .await?;
        if !has_only(&page, &after.covered_since(cursor), first, last) {
            return Ok(None);
        }
        *cursor = ScanCursor {
            sample_step: 0,
            ..after
        };
        Ok(Some((page, mark)))
    }

    /// Moves a cursor over keys that earlier scans of the transaction have found deleted, if it is
    /// at such keys. Also returns the writes that this depends on.
    pub(super) fn skip_emptied(
        &self,
        options: &CallOptions,
        cursor: &ScanCursor,
    ) -> Option<(ScanCursor, UndoMark)> {
        let buffer = self.buffer.lock();
        let after = skip_emptied(buffer.emptied(self.shared_version(options)?), cursor)?;
        Some((after, any_write(&buffer)))
    }

    pub(super) fn deletions_ahead(&self, cursor: &ScanCursor, writes: usize) -> usize {
        deletions_ahead(&self.buffer.lock(), cursor, writes)
    }
}

/// A mark that each undo affects. An exact one would visit all the deletions.
fn any_write(buffer: &MemBuffer) -> UndoMark {
    buffer.undo_mark(&KeyRange::empty()).with_later_writes()
}

/// Whether a sampled page shows that the `covered` keys have no row before its second but the
/// deleted ones, from `first` to `last`.
fn has_only(page: &Page, covered: &KeyRange, first: Key, last: Key) -> bool {
    page.key(0) == Some(first) && covered.contains(&last) && page.key(1) != Some(last)
}

/// Moves the scan's cursor past the `page` of a part, whose request has moved from `before` to
/// `after`. It may have stopped before the end of the part.
fn pass_part(cursor: &mut ScanCursor, before: &ScanCursor, after: &ScanCursor, page: &Page) {
    plant!(LookAheadSkipsRest => cursor.advance(&before.rest, None, false));
    let is_full = after.listing.ended == before.listing.ended;
    cursor.advance(&after.covered_since(before), page.last_key(), is_full);
}
