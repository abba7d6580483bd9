//! The sources of a scan's rows, and the steps that fetch one page from them.

use std::sync::Arc;

use super::look_ahead::{Part, without_retries};
use super::own_writes::{first_gap, overlay};
use crate::api::call_errors::CallErrors;
use crate::backoff::budget;
use crate::base::{Error, Mutex, Result, Timestamp, Why, boxed};
use crate::call::{Call, CallOptions};
use crate::cluster::Cluster;
use crate::dispatch::{Page, ScanCursor};
use crate::plant;
use crate::raw::{Raw, RawOptions};
use crate::replica::Isolation;
use crate::txn::buffer::{MemBuffer, UndoMark};
use crate::txn::snapshot::{LockedRows, SnapshotReader};

/// The source of a scan's rows.
#[derive(Clone)]
pub(crate) enum ScanSource {
    /// A snapshot.
    Snapshot(Arc<SnapshotReader>),
    /// A snapshot, merged with the writes of a transaction.
    Transaction {
        reads: Arc<SnapshotReader>,
        buffer: Arc<Mutex<MemBuffer>>,
        errors: Arc<CallErrors>,
        locked_rows: LockedRows,
    },
    /// A pipelined transaction, which cannot scan its own writes.
    Pipelined,
    /// Raw data.
    Raw {
        cluster: Arc<Cluster>,
        options: RawOptions,
    },
}

pub(super) struct Fetched {
    pub(super) page: Page,
    /// The position after the page.
    pub(super) cursor: ScanCursor,
    /// The number of rows from TiKV.
    pub(super) stored_rows: usize,
    /// Their size.
    pub(super) stored_bytes: usize,
    /// Set if writes of the transaction were merged into the page.
    pub(super) mark: Option<UndoMark>,
}

impl ScanSource {
    pub(super) fn cluster(&self) -> Option<&Arc<Cluster>> {
        match self {
            ScanSource::Snapshot(reads) | ScanSource::Transaction { reads, .. } => {
                Some(reads.cluster())
            }
            ScanSource::Raw { cluster, .. } => Some(cluster),
            ScanSource::Pipelined => None,
        }
    }

    /// Whether the transaction has undone a write from before the mark.
    pub(super) fn is_undone(&self, mark: UndoMark) -> bool {
        matches!(self, ScanSource::Transaction { buffer, .. } if buffer.lock().is_undone(mark))
    }

    /// Whether the stored rows are the same whenever they are read.
    pub(super) fn is_fixed(&self, options: &CallOptions) -> bool {
        match self {
            ScanSource::Snapshot(reads) | ScanSource::Transaction { reads, .. } => {
                reads.version() != Timestamp::MAX && options.reads.isolation == Isolation::Snapshot
            }
            ScanSource::Raw { .. } | ScanSource::Pipelined => false,
        }
    }

    /// The buffer and the version of a transaction's scan that finds the same stored rows each
    /// time.
    pub(super) fn repeatable(
        &self,
        options: &CallOptions,
    ) -> Option<(&Mutex<MemBuffer>, Timestamp)> {
        let is_exact = options.reads.isolation == Isolation::Snapshot && !options.reads.stale_read;
        match self {
            ScanSource::Transaction {
                reads,
                buffer,
                locked_rows: LockedRows::Wait,
                ..
            } if is_exact => Some((buffer, reads.version())),
            _ => None,
        }
    }

    /// Fetches the next page: the rows of `part` or at most `limit` rows from TiKV, and `wanted` in
    /// total.
    pub(super) async fn page(
        &self,
        call: &mut Call<'_>,
        mut cursor: ScanCursor,
        part: Option<Box<Part>>,
        limit: u32,
        wanted: usize,
    ) -> Result<Fetched> {
        let before = matches!(self, ScanSource::Transaction { .. }).then(|| cursor.clone());
        let mut page = match part.is_some() || cursor.listing.is_due() {
            true => boxed(self.later_page(call, &mut cursor, part, limit)).await,
            false => self.stored_page(call, &mut cursor, limit).await,
        };
        if let ScanSource::Transaction { errors, .. } = self {
            page = errors.note(page);
        }
        let (mut page, mut mark) = (page?, None);
        let (stored_rows, stored_bytes) = (page.len(), page.size());
        if let (ScanSource::Transaction { buffer, .. }, Some(before)) = (self, before) {
            let version = self.repeatable(call.options()).map(|(_, version)| version);
            let mut buffer = buffer.lock();
            (page, mark) = overlay(&buffer, &before, &mut cursor, page, wanted);
            if let Some(version) = version.filter(|_| buffer.has_deletions()) {
                let gap = first_gap(&before, &cursor, &page);
                let has_writes = buffer.iter(gap.clone()).next().is_some();
                buffer.add_emptied(version, &gap, has_writes);
            }
        }
        if cursor.keys_only {
            page.clear_values();
        }
        Ok(Fetched {
            page,
            cursor,
            stored_rows,
            stored_bytes,
            mark,
        })
    }

    /// As [`stored_page`](Self::stored_page), for a scan that has passed some regions.
    async fn later_page(
        &self,
        call: &mut Call<'_>,
        cursor: &mut ScanCursor,
        part: Option<Box<Part>>,
        mut limit: u32,
    ) -> Result<Page> {
        if let Some(part) = part {
            let result = match part.deadline == call.deadline() {
                // Its own error names the cause.
                true => part.result.await,
                false => call.wait(Why::Response, part.result).await?,
            };
            match result {
                Ok((page, after)) => {
                    pass_part(cursor, &part.keys, &after, &page);
                    return Ok(page);
                }
                Err(error) if call.check(&error).is_ok() => limit = limit.min(part.limit),
                Err(error @ Error::DeadlineExceeded(_)) => return Err(error),
                Err(error) => call.check(&error)?,
            }
        } else if let Some((cluster, position)) = self.cluster().zip(cursor.lookup_key())
            && cluster.regions.is_unknown(position, call.now())
            && !cluster.background.is_closed()
        {
            let options = without_retries(call.options());
            let once = Call::new(call.io(), &options, budget::LOCATE_MS);
            let mut once = once.with_deadline(call.deadline());
            let (listing, regions) = (&mut cursor.listing, &cluster.regions);
            let listed = regions.list_ahead(&mut once, listing, &cursor.rest, cursor.reverse);
            listed.await;
        }
        self.stored_page(call, cursor, limit).await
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
            ScanSource::Transaction { .. } | ScanSource::Raw { .. } if cursor.sample_step > 0 => {
                return Err(Error::invalid_argument(
                    "only scans of snapshots can be sampled",
                ));
            }
            ScanSource::Raw { cluster, options } => {
                let raw = Raw { cluster, options };
                return raw.scan_page(call, cursor, limit).await;
            }
            ScanSource::Snapshot(reads) => (reads, LockedRows::Wait),
            ScanSource::Transaction {
                reads, locked_rows, ..
            } => (reads, *locked_rows),
        };
        reads.scan_page(call, cursor, limit, locked_rows).await
    }
}

/// Moves the scan's cursor past the `page` of a part, whose request has moved from `before` to
/// `after`. It may have stopped before the end of the part.
fn pass_part(cursor: &mut ScanCursor, before: &ScanCursor, after: &ScanCursor, page: &Page) {
    plant!(LookAheadSkipsRest => cursor.advance(&before.rest, None, false));
    let is_full = after.listing.ended == before.listing.ended;
    cursor.advance(&after.covered_since(before), page.last_key(), is_full);
}
