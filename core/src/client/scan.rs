//! The rows of a range as a stream: the next page is fetched when the last row of the one before
//! has been taken, or ahead of that.

mod page_size;

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use futures_util::future::BoxFuture;

use self::page_size::PageSize;
use super::conflict::Conflict;
use super::runtime::Runtime;
use crate::backoff::budget;
use crate::boxed::boxed;
use crate::call::{Call, Profile};
use crate::cluster::Cluster;
use crate::driver::Driver;
use crate::error::{Error, Result};
use crate::io::Io;
use crate::key::{Key, KeyRange, KvPair};
use crate::per_thread::LocalArc;
use crate::raw::{Raw, RawOptions};
use crate::request::{Page, ScanCursor};
use crate::sync::Mutex;
use crate::time::Instant;
use crate::txn::buffer::merge::merge;
use crate::txn::buffer::{Buffered, Direction, MemBuffer};
use crate::txn::snapshot::SnapshotReader;

/// The rows of a range.
///
/// A [`Stream`] of rows; alternatively, call [`try_next`](Scan::try_next), [`next_page`](Scan::next_page) or
/// [`into_vec`](Scan::into_vec). Set options before reading the first row.
/// The stream ends after an error that is not [temporary](Error::is_temporary).
///
/// ```
/// # async fn example(snapshot: tikv_core::Snapshot) -> tikv_core::Result<()> {
/// # use tikv_core::KeyRange;
/// let orders = KeyRange::prefix("order/");
/// let mut rows = snapshot.scan(orders.clone()).page_size(1_000).prefetch(1);
/// while let Some(row) = rows.try_next().await? {
///     println!("{} is {:?}", row.key(), row.value());
/// }
///
/// let count = snapshot.scan(orders.clone()).count().await?;
/// let last_keys = snapshot.scan(orders).reverse().keys_only().limit(10).into_vec().await?;
/// assert_eq!(last_keys.len() as u64, count.min(10));
/// # Ok(())
/// # }
/// ```
///
/// # Dropping
///
/// Ends the scan; a page request in flight is cancelled.
#[must_use = "a scan reads nothing before rows are taken from it"]
pub struct Scan {
    driver: LocalArc<dyn Driver>,
    source: Source,
    cursor: ScanCursor,
    left: usize,
    page_size: PageSize,
    /// How many pages may be read ahead.
    pages_ahead: usize,
    profile: Arc<Profile>,
    /// The start time of the current call, for its deadline.
    began: Option<Instant>,
    /// Whether all rows are fetched by one call.
    is_one_call: bool,
    /// The rows that are fetched and not yet taken. No page is empty.
    pages: VecDeque<Page>,
    /// How many rows those are.
    buffered: usize,
    fetch: Option<Fetch>,
    /// Why the last prefetch failed. It is not tried again before the rows are needed.
    prefetch_error: Option<Box<Error>>,
    /// Whether the stream has returned an error that would only be repeated.
    has_failed: bool,
}

/// A page request in flight.
struct Fetch {
    /// Whether it was begun before its rows were needed.
    is_prefetch: bool,
    result: BoxFuture<'static, Result<Fetched>>,
}

struct Fetched {
    page: Page,
    /// Where the scan stands after the page.
    cursor: ScanCursor,
    /// How many more rows the transaction's deletions have hidden.
    hidden: usize,
}

/// Where rows come from.
#[derive(Clone)]
pub(super) enum Source {
    /// A snapshot.
    Snapshot(Arc<SnapshotReader>),
    /// A snapshot, under the writes of a transaction.
    Transaction {
        reads: Arc<SnapshotReader>,
        buffer: Arc<Mutex<MemBuffer>>,
        conflict: Conflict,
    },
    /// A pipelined transaction, which cannot scan its own writes.
    Pipelined,
    /// Raw data.
    Raw {
        cluster: Arc<Cluster>,
        options: RawOptions,
    },
}

impl Scan {
    pub(super) fn new(
        driver: LocalArc<dyn Driver>,
        source: Source,
        range: KeyRange,
        profile: Arc<Profile>,
    ) -> Self {
        Scan {
            driver,
            source,
            cursor: ScanCursor::new(range, false, false),
            left: usize::MAX,
            page_size: PageSize::new(profile.config.requests.page_size),
            pages_ahead: 0,
            profile,
            began: None,
            is_one_call: false,
            pages: VecDeque::new(),
            buffered: 0,
            fetch: None,
            prefetch_error: None,
            has_failed: false,
        }
    }

    /// Returns at most `rows` rows.
    pub fn limit(mut self, rows: usize) -> Self {
        self.left = rows;
        self
    }

    /// From the last key to the first.
    pub fn reverse(mut self) -> Self {
        self.cursor.reverse = true;
        self
    }

    /// Without the values, which come back empty.
    pub fn keys_only(mut self) -> Self {
        self.cursor.keys_only = true;
        self
    }

    /// Sets the number of rows per page, up to 65,536. Default: the configured number for the first page
    /// ([`page_size`](crate::config::RequestConfig::page_size)), and twice as many after each full page, up to 16 times as many, unless the rows are large.
    ///
    /// TiKV does not limit the bytes of a page. Set a small number if rows have hundreds of KiB or more.
    pub fn page_size(mut self, rows: u32) -> Self {
        self.page_size.set(rows);
        self
    }

    /// Reads up to `pages` pages ahead in the background, while the caller processes rows. Default 0: a page is fetched
    /// when the last row of the one before has been taken.
    ///
    /// Pages are requested one at a time, when rows are taken, so [`next_page`](Self::next_page) is at most one page ahead.
    /// A page whose prefetch fails is fetched again when its rows are needed: without a timeout, an outage can take twice
    /// as long to be reported. A transaction's writes during the scan may be missing from prefetched pages.
    /// [`into_vec`](Self::into_vec) and [`count`](Self::count) do not prefetch.
    pub fn prefetch(mut self, pages: usize) -> Self {
        self.pages_ahead = pages;
        self
    }

    /// Returns approximately every `step`-th row, for statistics. TiKV restarts the count for each page, and
    /// returns locked rows regardless of the step. Only for scans of snapshots
    /// (client-go: `SetSampleStep`).
    pub fn sample(mut self, step: u32) -> Self {
        self.cursor.sample_step = step;
        self
    }

    /// The range that has not been returned yet. To resume, even in another process, scan it at the same version.
    /// A [`limit`](Self::limit) does not count here.
    ///
    /// To store it, save [`start`](KeyRange::start) and [`end`](KeyRange::end). Do not save
    /// [`wire_end`](KeyRange::wire_end): the empty range of a finished scan would become the range of all keys.
    ///
    /// ```
    /// # use tikv_core::{Result, Snapshot};
    /// # async fn example(snapshot: Snapshot) -> Result<()> {
    /// let mut first = snapshot.scan("a".."z").limit(1_000);
    /// while let Some(row) = first.try_next().await? {
    ///     println!("{row:?}");
    /// }
    /// let rest = snapshot.scan(first.remaining());
    /// # Ok(())
    /// # }
    /// ```
    pub fn remaining(&self) -> KeyRange {
        let rest = &self.cursor.rest;
        let next = self.pages.front().and_then(|page| page.key(0));
        match (next, self.cursor.reverse) {
            (Some(next), false) => KeyRange::new(next, rest.end().cloned()),
            (Some(next), true) => KeyRange::new(rest.start(), Some(next.next())),
            (None, _) if self.cursor.done => KeyRange::new(Key::EMPTY, Some(Key::EMPTY)),
            (None, _) => rest.clone(),
        }
    }

    /// The next row, `None` after the last.
    ///
    /// # Errors
    ///
    /// The region was not available within the budget, or a lock could not be resolved. The scan
    /// keeps its position, and the call can be retried. Retrying does not help if the timestamp is in the future or
    /// below the GC safe point ([`Error::SnapshotTooOld`]), or if the client is closed.
    ///
    /// # Dropping the future
    ///
    /// Loses no row.
    pub async fn try_next(&mut self) -> Result<Option<KvPair>> {
        poll_fn(|cx| self.poll_take(cx, Scan::take_row)).await
    }

    /// The next rows, `None` after the last. This is the fastest way to read many rows: see [`Page`].
    ///
    /// The page has the rows of one response, except those that [`try_next`](Self::try_next) has already returned.
    /// It may have fewer rows than [`page_size`](Self::page_size) although more follow, or more if the transaction has
    /// written keys in its range. A timeout applies to each page.
    ///
    /// # Errors
    ///
    /// As [`try_next`](Self::try_next).
    ///
    /// # Dropping the future
    ///
    /// Loses no row.
    pub async fn next_page(&mut self) -> Result<Option<Page>> {
        poll_fn(|cx| self.poll_take(cx, Scan::take_page)).await
    }

    /// All rows. This is one call: a timeout covers all pages. A [`limit`](Self::limit) of up to four default
    /// pages takes one request for each region, unless the transaction has deleted some of the rows.
    ///
    /// # Errors
    ///
    /// As [`try_next`](Self::try_next).
    ///
    /// # Dropping the future
    ///
    /// Ends the scan.
    pub async fn into_vec(mut self) -> Result<Vec<KvPair>> {
        self.is_one_call = true;
        let mut rows = Vec::new();
        while let Some(page) = self.next_page().await? {
            match rows.is_empty() {
                true => rows = page.into_vec(),
                false => rows.append(&mut page.into_vec()),
            }
        }
        Ok(rows)
    }

    /// How many rows there are. Fetches keys alone. This is one call, as [`into_vec`](Self::into_vec).
    ///
    /// # Errors
    ///
    /// As [`try_next`](Self::try_next).
    ///
    /// # Dropping the future
    ///
    /// Ends the scan.
    pub async fn count(mut self) -> Result<u64> {
        self.is_one_call = true;
        self.cursor.keys_only = true;
        let mut rows = 0;
        while let Some(page) = self.next_page().await? {
            rows += page.len() as u64;
        }
        Ok(rows)
    }

    /// Waits until there are rows or the scan has ended, and takes some.
    #[inline]
    fn poll_take<T>(
        &mut self,
        cx: &mut Context<'_>,
        take: impl FnOnce(&mut Self) -> Option<T>,
    ) -> Poll<Result<Option<T>>> {
        if self.left == 0 {
            return Poll::Ready(Ok(None));
        }
        while self.buffered == 0 && !self.cursor.done {
            self.began.get_or_insert_with(|| self.driver.now());
            ready!(self.poll_fetch(cx, false))?;
        }
        let taken = take(self);
        if self.wants_prefetch() {
            // A prefetch returns no error, so the rows just taken are not lost.
            let _ = self.poll_fetch(cx, true);
        }
        Poll::Ready(Ok(taken))
    }

    #[inline]
    fn take_row(&mut self) -> Option<KvPair> {
        let page = self.pages.front_mut()?;
        let row = page.pop_front();
        if page.is_empty() {
            self.pages.pop_front();
        }
        self.buffered -= 1;
        self.left -= 1;
        row
    }

    fn take_page(&mut self) -> Option<Page> {
        if self.pages.front()?.len() > self.left {
            // The limit was lowered after the page was fetched.
            let rows = (0..self.left).map_while(|_| self.take_row());
            return Some(Page::owned(rows.collect()));
        }
        let page = self.pages.pop_front()?;
        self.buffered -= page.len();
        self.left -= page.len();
        Some(page)
    }

    /// The request for the next page. It works on a copy of the cursor, so an error leaves the scan where it was.
    fn next_fetch(&self) -> BoxFuture<'static, Result<Fetched>> {
        let began = self.began.unwrap_or_else(|| self.driver.now());
        let deadline = self.profile.deadline(began);
        let left = self.left.saturating_sub(self.buffered);
        let limit = self.page_size.limit(left, self.is_one_call);
        let (driver, profile) = (self.driver.clone(), self.profile.clone());
        let (source, cursor) = (self.source.clone(), self.cursor.clone());
        boxed(async move {
            let io = Io::new(&driver, source.call());
            let mut call = Call::new(&io, &profile, budget::READ_MS).with_deadline(deadline);
            source.page(&mut call, cursor, limit, left).await
        })
    }

    /// Whether to fetch the next page before it is needed. `into_vec` and `count` gain nothing from that.
    fn wants_prefetch(&self) -> bool {
        let rows = self.page_size.rows() as usize;
        self.pages_ahead > 0
            && self.buffered < self.pages_ahead.saturating_mul(rows).min(self.left)
            && !(self.cursor.done || self.prefetch_error.is_some() || self.is_one_call)
    }

    /// Fetches a page. A failed prefetch is repeated: its error may be outdated, and its deadline is earlier than the
    /// caller's.
    fn poll_fetch(&mut self, cx: &mut Context<'_>, is_prefetch: bool) -> Poll<Result<()>> {
        let is_new = self.fetch.is_none();
        let mut fetch = self.fetch.take().unwrap_or_else(|| Fetch {
            is_prefetch,
            result: self.next_fetch(),
        });
        let Poll::Ready(fetched) = fetch.result.as_mut().poll(cx) else {
            if is_new && is_prefetch {
                // Without a task it would keep its `max_in_flight` slot, and count the caller's time as the store's.
                let runtime = Runtime::new(Arc::clone(&self.driver));
                fetch.result = boxed(runtime.spawn_scoped(fetch.result));
            }
            self.fetch = Some(fetch);
            return Poll::Pending;
        };
        match fetched {
            Ok(Fetched {
                page,
                cursor,
                hidden,
            }) => {
                self.cursor = cursor;
                self.prefetch_error = None;
                self.page_size.on_page(page.len(), page.size());
                self.page_size.on_hidden(hidden);
                self.buffered += page.len();
                self.pages.extend((!page.is_empty()).then_some(page));
            }
            Err(error) if fetch.is_prefetch => {
                self.page_size.on_error();
                self.prefetch_error = Some(Box::new(error));
            }
            Err(error) => {
                self.page_size.on_error();
                self.began = None;
                // The prefetch knows the cause if it has left no time for another attempt.
                let has_no_cause =
                    matches!(&error, Error::DeadlineExceeded(it) if it.last.is_none());
                let earlier = self.prefetch_error.take();
                return Poll::Ready(Err(earlier
                    .filter(|_| has_no_cause)
                    .map_or(error, |it| *it)));
            }
        }
        if self.buffered > 0 && !self.is_one_call {
            self.began = None;
        }
        Poll::Ready(Ok(()))
    }
}

impl Source {
    /// The name of the call that reads a page.
    fn call(&self) -> &'static str {
        match self {
            Source::Raw { .. } => "raw_scan",
            Source::Pipelined | Source::Snapshot(_) | Source::Transaction { .. } => "scan",
        }
    }

    /// The next rows: at most `limit` from TiKV, and `wanted` in all.
    async fn page(
        &self,
        call: &mut Call<'_>,
        mut cursor: ScanCursor,
        limit: u32,
        wanted: usize,
    ) -> Result<Fetched> {
        let mut hidden = 0;
        let mut page = match self {
            Source::Pipelined => {
                return Err(Error::invalid_argument(
                    "a pipelined transaction cannot scan its own writes; `snapshot()` scans the data without them",
                ));
            }
            Source::Transaction { .. } | Source::Raw { .. } if cursor.sample_step > 0 => {
                return Err(Error::invalid_argument(
                    "only scans of snapshots can be sampled",
                ));
            }
            Source::Snapshot(reads) => reads.scan_page(call, &mut cursor, limit).await?,
            Source::Raw { cluster, options } => {
                Raw { cluster, options }
                    .scan_page(call, &mut cursor, limit)
                    .await?
            }
            Source::Transaction {
                reads,
                buffer,
                conflict,
            } => {
                let before = cursor.clone();
                let page = conflict.note(reads.scan_page(call, &mut cursor, limit).await)?;
                let fetched = page.len();
                let visible = overlay(buffer, &before, &mut cursor, page, wanted);
                hidden = fetched.saturating_sub(visible.len());
                visible
            }
        };
        if cursor.keys_only {
            page.clear_values();
        }
        Ok(Fetched {
            page,
            cursor,
            hidden,
        })
    }
}

/// Merges the transaction's buffered writes into a page.
fn overlay(
    buffer: &Mutex<MemBuffer>,
    before: &ScanCursor,
    after: &mut ScanCursor,
    mut page: Page,
    wanted: usize,
) -> Page {
    let (buffer, covered) = (buffer.lock(), covered(before, after));
    let written = buffer.iter(covered.clone()).filter_map(|entry| {
        Some(Buffered {
            key: entry.to_key(),
            value: entry.to_value()?,
        })
    });
    if buffer.iter(covered.clone()).next().is_some() {
        page = Page::owned(match before.reverse {
            true => merge(written.rev(), page, Direction::Reverse)
                .take(wanted)
                .collect(),
            false => merge(written, page, Direction::Forward)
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
    page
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

/// Nothing in a scan is ever pinned in place: the one future in it is boxed.
impl Unpin for Scan {}

impl Stream for Scan {
    type Item = Result<KvPair>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<KvPair>>> {
        if self.has_failed {
            return Poll::Ready(None);
        }
        let row = ready!(self.poll_take(cx, Scan::take_row)).transpose();
        self.has_failed = matches!(&row, Some(Err(error)) if !error.is_temporary());
        Poll::Ready(row)
    }
}

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Scan({:?} left)", self.cursor.rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_covers_what_it_took_off_the_rest() {
        let before = |reverse| ScanCursor::new(KeyRange::from("b".."y"), reverse, false);
        let after = |rest: KeyRange, reverse, done| ScanCursor {
            rest,
            done,
            ..before(reverse)
        };
        for (reverse, rest, done, expected) in [
            (
                false,
                KeyRange::from("m".."y"),
                false,
                KeyRange::from("b".."m"),
            ),
            (
                true,
                KeyRange::from("b".."m"),
                false,
                KeyRange::from("m".."y"),
            ),
            (
                false,
                KeyRange::from("y".."y"),
                true,
                KeyRange::from("b".."y"),
            ),
        ] {
            assert_eq!(
                covered(&before(reverse), &after(rest, reverse, done)),
                expected
            );
        }
    }
}
