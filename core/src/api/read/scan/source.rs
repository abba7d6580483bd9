//! The sources of a scan's rows, and the steps that fetch one page from them.

use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;

use super::own_writes::{Fetched, TxnSource};
use super::plan::{PageFacts, Requests};
use crate::base::{Error, Instant, Mutex, Result, Timestamp, Why, boxed};
use crate::call::{Call, CallOptions};
use crate::cluster::Cluster;
use crate::dispatch::{Page, ScanCursor};
use crate::plant;
use crate::raw::{Raw, RawOptions};
use crate::replica::Isolation;
use crate::txn::snapshot::{LockedRows, SnapshotReader};

/// The source of a scan's rows.
#[derive(Clone)]
pub(crate) enum ScanSource {
    Snapshot(Arc<SnapshotReader>),
    Transaction(Arc<TxnSource>),
    /// A transaction that may not scan, with the reason.
    Refused(&'static str),
    Raw(Arc<Cluster>, RawOptions),
}

/// A request for one region ahead of the scan. It runs in a task, until it ends or is dropped.
pub(super) struct Part {
    /// A cursor at the start of the part's keys. The request advances a copy of it.
    pub(super) keys: ScanCursor,
    pub(super) limit: u32,
    pub(super) deadline: Option<Instant>,
    pub(super) arrived_at: Arc<OnceLock<Instant>>,
    pub(super) result: Mutex<BoxFuture<'static, Result<PartRows>>>,
}

/// The result of the request of a [`Part`].
pub(super) struct PartRows {
    /// The stored rows.
    pub(super) page: Page,
    /// The position in the part after those rows.
    pub(super) after: ScanCursor,
}

impl ScanSource {
    fn reads(&self) -> Option<&SnapshotReader> {
        match self {
            ScanSource::Snapshot(reads) => Some(reads),
            _ => self.txn().map(|txn| &*txn.reads),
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
            ScanSource::Raw(cluster, _) => Some(cluster),
            _ => self.reads().map(SnapshotReader::cluster),
        }
    }

    /// The timestamp of its reads; `None` for raw keys.
    pub(super) fn version(&self) -> Option<Timestamp> {
        self.reads().map(SnapshotReader::version)
    }

    /// Whether the stored rows are the same whenever they are read.
    pub(super) fn is_repeatable(&self, options: &CallOptions) -> bool {
        let version = self.version().unwrap_or(Timestamp::MAX);
        version != Timestamp::MAX && options.reads.isolation == Isolation::Snapshot
    }

    /// The options of a part's request, which does not back off.
    ///
    /// A part fails at a lock, unless its scan passes locks without a wait.
    pub(super) fn options_of_parts(&self, scan_options: &CallOptions) -> CallOptions {
        let mut options = scan_options.for_one_attempt();
        let passes_locks =
            matches!(self.txn(), Some(it) if it.locked_rows == LockedRows::ReturnKeys);
        options.fails_on_locks = scan_options.fails_on_locks || !passes_locks;
        options
    }

    /// Fetches the next page: the rows of `part`, or else those of `requests`.
    pub(super) async fn page(
        &self,
        call: &mut Call<'_>,
        cursor: ScanCursor,
        part: Option<Box<Part>>,
        mut requests: Requests,
    ) -> Result<Fetched> {
        let regions_before = cursor.listing.ended;
        let keys_only = cursor.keys_only;
        let pending_merge = self.txn().map(|txn| (txn, cursor.clone()));
        let mut fetched = Fetched {
            page: Page::owned(Vec::new()),
            cursor,
            facts: PageFacts::default(),
            mark: None,
            own_rows: Vec::new(),
        };

        // If the part has read only keys, its values have to be read afterwards.
        requests.keys_first |= !keys_only && part.as_ref().is_some_and(|it| it.keys.keys_only);
        fetched.cursor.keys_only |= requests.keys_first;
        if part.is_some() || fetched.cursor.listing.is_due() || requests.skips_deletions {
            boxed(self.later_page(call, &mut fetched, part, &requests)).await?;
        } else {
            let limit = requests.limit;
            fetched.page = self
                .read(call, &mut fetched.cursor, limit, requests.is_one_call)
                .await?;
        }
        fetched.cursor.keys_only = keys_only;
        fetched.facts.requested = requests.limit;
        fetched.facts.stored = fetched.page.len();
        fetched.facts.bytes = fetched.page.size();

        if let Some((txn, before)) = pending_merge {
            let keys = txn.merge(&before, &mut fetched, &requests, call.now());
            if !keys.is_empty() {
                fetched.page = boxed(txn.reads.read_values(call, fetched.page, keys)).await?;
            }
        }
        if keys_only {
            fetched.page.clear_values();
        }
        fetched.facts.visible = fetched.page.len();
        fetched.facts.ends_region = fetched.cursor.listing.ended > regions_before;
        Ok(fetched)
    }

    /// Reads the stored rows for a scan that has passed some regions or deletions.
    async fn later_page(
        &self,
        call: &mut Call<'_>,
        fetched: &mut Fetched,
        part: Option<Box<Part>>,
        requests: &Requests,
    ) -> Result<()> {
        let mut limit = requests.limit;
        if let Some(part) = part {
            let result = if part.deadline == call.deadline() {
                // The part times out by itself, and its error names the cause.
                part.result.into_inner().await
            } else {
                let waited = call.wait(Why::Response, part.result.into_inner()).await;
                waited.map_err(|error| match self.cluster() {
                    Some(cluster) => {
                        error.or_last(|| cluster.no_response_at(part.keys.lookup_key()))
                    }
                    None => error,
                })?
            };
            match result {
                Ok(PartRows { page, after }) => {
                    pass_part(&mut fetched.cursor, &part.keys, &after, &page);
                    fetched.page = page;
                    return Ok(());
                }
                // While the call has time left, it reads the keys of a failed part itself.
                Err(error) if call.check(&error).is_ok() => limit = limit.min(part.limit),
                // The deadline has passed. Any other error becomes the cause of a timeout.
                Err(error @ Error::DeadlineExceeded(_)) => return Err(error),
                Err(error) => call.check(&error)?,
            }
        } else if let Some(cluster) = self.cluster() {
            fetched.cursor.list_ahead(cluster, call).await;
            if requests.skips_deletions
                && let Some(txn) = self.txn()
                && txn.locked_rows == LockedRows::ReturnKeys
            {
                let has_skipped = txn.skip_deleted(call, fetched).await?;
                if has_skipped {
                    return Ok(());
                }
            }
        }
        fetched.page = self
            .read(call, &mut fetched.cursor, limit, requests.is_one_call)
            .await?;
        Ok(())
    }

    /// Reads at most `limit` rows from TiKV, and moves the cursor past them.
    pub(super) async fn read(
        &self,
        call: &mut Call<'_>,
        cursor: &mut ScanCursor,
        limit: u32,
        is_one_call: bool,
    ) -> Result<Page> {
        let (reads, mut locked_rows) = match self {
            ScanSource::Refused(reason) => return Err(Error::invalid_argument(*reason)),
            ScanSource::Transaction(_) | ScanSource::Raw(..) if cursor.sample_step > 0 => {
                return Err(Error::invalid_argument(
                    "only scans of snapshots can be sampled",
                ));
            }
            ScanSource::Raw(cluster, options) => {
                let raw = Raw { cluster, options };
                return raw.scan_page(call, cursor, limit).await;
            }
            ScanSource::Snapshot(reads) => (reads, LockedRows::Wait),
            ScanSource::Transaction(txn) => (&txn.reads, txn.locked_rows),
        };
        // TiKV counts the rows of a sample from the start of each page, so a page that ended before
        // a lock would be followed by every row up to it.
        if locked_rows == LockedRows::Wait && !is_one_call && cursor.sample_step <= 1 {
            locked_rows = LockedRows::WaitForFirst;
        }
        reads.scan_page(call, cursor, limit, locked_rows).await
    }
}

/// Moves the scan's cursor past the `page` of a part, whose request has moved from `before` to
/// `after`. It may have stopped before the end of the part.
fn pass_part(cursor: &mut ScanCursor, before: &ScanCursor, after: &ScanCursor, page: &Page) {
    plant!(LookAheadSkipsRest => cursor.advance(&before.rest, None, false));
    let is_full = after.listing.ended == before.listing.ended;
    cursor.advance(&after.covered_since(before), page.last_key(), is_full);
    cursor.row_limit.on_response();
}
