//! `Scan`, a stream of rows that fetches each page on demand or ahead of it. `page_size` sizes the
//! requests, `source` sends them, `look_ahead` reads several regions at once, and `own_writes`
//! merges a transaction's writes into the pages.

mod look_ahead;
mod own_writes;
mod page_size;
mod source;

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use futures_util::future::BoxFuture;

use self::look_ahead::{LookAhead, RegionSizes};
pub(crate) use self::own_writes::ScanPosition;
use self::own_writes::{Rewind, deletions_ahead, skip_emptied};
use self::page_size::PageSize;
use self::source::Fetched;
pub(crate) use self::source::ScanSource;
use crate::api::runtime::Runtime;
use crate::backoff::budget;
use crate::base::{Counted, Error, Instant, Key, KeyRange, KvPair, Result, boxed};
use crate::call::{Call, CallOptions};
use crate::dispatch::{Page, ScanCursor};
use crate::driver::{Driver, Io};
use crate::txn::buffer::UndoMark;

/// A stream that is polled this long after its deadline was not being awaited.
const UNPOLLED: Duration = Duration::from_millis(100);

/// A scan over the rows of a key range.
///
/// A [`Stream`] of rows; alternatively, call [`try_next`](Scan::try_next),
/// [`next_page`](Scan::next_page) or [`into_vec`](Scan::into_vec). Set options before reading the
/// first row. The stream ends after an error that is not [temporary](Error::is_temporary).
///
/// The stream cannot tell when its consumer stops waiting, so the timeout of its next row runs from
/// the first poll. It starts again only if the stream is next polled more than 100 ms after the
/// deadline. With `select!`, prefer `try_next`.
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
/// Ends the scan; its requests in flight are cancelled.
#[must_use = "a scan reads nothing before rows are taken from it"]
pub struct Scan {
    driver: Arc<dyn Driver>,
    source: ScanSource,
    cursor: ScanCursor,
    left: usize,
    page_size: PageSize,
    /// The maximum number of prefetched pages, if the caller has set it.
    pages_ahead: Option<usize>,
    region_sizes: RegionSizes,
    look_ahead: Option<Box<LookAhead>>,
    call_options: Arc<CallOptions>,
    /// The start time of the current call, for its deadline.
    began: Option<Instant>,
    /// The time that dropped calls have waited for the next row.
    dropped_wait: Duration,
    /// The deadline of the call that the current one is part of.
    until: Option<Instant>,
    /// Whether all rows are fetched by one call.
    is_one_call: bool,
    /// The rows that are fetched and not yet taken. No page is empty.
    pages: VecDeque<Page>,
    /// The number of rows in `pages`.
    buffered: usize,
    fetch: Option<Fetch>,
    /// The error of the last prefetch, which is not retried before the rows are needed.
    prefetch_error: Option<Box<Error>>,
    /// Whether the stream has returned an error that would only be repeated.
    has_failed: bool,
    /// Whether the stream has restarted the timeout of the next row.
    is_resumed: bool,
    /// Set while the stream's next row is pending.
    pending: Option<Counted>,
    /// Set once a page had writes of the transaction.
    rewind: Option<Box<Rewind>>,
}

/// A call of [`Scan::try_next`] or [`Scan::next_page`], until it returns or is dropped.
struct ScanCall<'a> {
    scan: &'a mut Scan,
    _pending: Option<Counted>,
}

impl<'a> ScanCall<'a> {
    #[inline]
    fn new(scan: &'a mut Scan) -> Self {
        let _pending = scan.call_options.enter();
        ScanCall { scan, _pending }
    }
}

impl Drop for ScanCall<'_> {
    #[inline]
    fn drop(&mut self) {
        if let Some(began) = self.scan.began {
            self.scan.dropped_wait += self.scan.driver.now().since(began);
        }
    }
}

/// A page request in flight.
struct Fetch {
    /// Whether it was begun before its rows were needed.
    is_prefetch: bool,
    /// Whether it has the deadline of an earlier call, which was dropped, and is retried if that
    /// deadline passes.
    is_abandoned: bool,
    result: BoxFuture<'static, Result<Fetched>>,
}

impl Scan {
    pub(crate) fn new(
        driver: Arc<dyn Driver>,
        source: ScanSource,
        range: KeyRange,
        call_options: Arc<CallOptions>,
    ) -> Self {
        Scan {
            driver,
            source,
            cursor: ScanCursor::new(range, false, false),
            left: usize::MAX,
            page_size: PageSize::new(call_options.config.requests.page_size),
            pages_ahead: None,
            region_sizes: RegionSizes::default(),
            look_ahead: None,
            call_options,
            began: None,
            dropped_wait: Duration::ZERO,
            until: None,
            is_one_call: false,
            pages: VecDeque::new(),
            buffered: 0,
            fetch: None,
            prefetch_error: None,
            has_failed: false,
            is_resumed: false,
            pending: None,
            rewind: None,
        }
    }

    /// Returns at most `rows` rows.
    pub fn limit(mut self, rows: usize) -> Self {
        self.left = rows;
        self.page_size.set_limit(rows);
        self
    }

    /// Returns the rows in descending key order.
    pub fn reverse(mut self) -> Self {
        self.cursor.reverse = true;
        self.look_ahead = None;
        self
    }

    /// Fetches only the keys. The values of the rows are empty.
    pub fn keys_only(mut self) -> Self {
        self.cursor.keys_only = true;
        self
    }

    /// Sets the number of rows per page, up to 65,536.
    ///
    /// By default pages are sized by bytes: see
    /// [`page_size`](crate::config::RequestConfig::page_size).
    ///
    /// TiKV does not limit the bytes of a page. Set a small number if rows of hundreds of KiB
    /// follow many small ones. Regions are then read one at a time, unless
    /// [`prefetch`](Self::prefetch) is set.
    pub fn page_size(mut self, rows: u32) -> Self {
        self.page_size.set(rows);
        self
    }

    /// Reads up to `pages` pages ahead in the background, while the caller processes rows. By
    /// default a page is fetched when the last row of the previous page has been taken.
    ///
    /// Any value but 0 also reads up to 16 small regions at once, unless the [`limit`](Self::limit)
    /// is 256 or less. That is the default in [`into_vec`](Self::into_vec), [`count`](Self::count)
    /// and scans of a fixed snapshot, unless [`page_size`](Self::page_size) or
    /// `stores.max_in_flight` is set. In other scans (raw, read-committed, or at `Timestamp::MAX`),
    /// rows that are read ahead miss later writes.
    ///
    /// Pages are requested one at a time, when rows are taken, so [`next_page`](Self::next_page) is
    /// at most one page ahead. A page whose prefetch fails is fetched again when its rows are
    /// needed: without a timeout, an outage can take twice as long to be reported. A transaction's
    /// writes during the scan may be missing from prefetched pages. [`into_vec`](Self::into_vec)
    /// and [`count`](Self::count) do not prefetch.
    pub fn prefetch(mut self, pages: usize) -> Self {
        self.pages_ahead = Some(pages);
        self
    }

    /// Returns approximately every `step`-th row, for statistics. TiKV restarts the count for each
    /// page, and returns locked rows regardless of the step. Only for scans of snapshots
    /// (client-go: `SetSampleStep`).
    pub fn sample(mut self, step: u32) -> Self {
        self.cursor.sample_step = step;
        self
    }

    /// Returns the range that has not been returned yet. To resume, even in another process, scan
    /// it at the same version. A [`limit`](Self::limit) does not affect it.
    ///
    /// To store it, save [`start`](KeyRange::start) and [`end`](KeyRange::end). Do not save
    /// [`wire_end`](KeyRange::wire_end): the empty range of a finished scan would become the range
    /// of all keys.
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
        if let Some(rewind) = &self.rewind
            && self.source.is_undone(rewind.mark)
        {
            return rewind.position.rest(self.cursor.reverse);
        }
        let rest = &self.cursor.rest;
        let next = self.pages.front().and_then(|page| page.key(0));
        match (next, self.cursor.reverse) {
            (Some(next), false) => KeyRange::new(next, rest.end().cloned()),
            (Some(next), true) => KeyRange::new(rest.start(), Some(next.next())),
            (None, _) if self.cursor.done => KeyRange::new(Key::EMPTY, Some(Key::EMPTY)),
            (None, _) => rest.clone(),
        }
    }

    /// Returns the next row, or `None` after the last one.
    ///
    /// # Errors
    ///
    /// The region was unavailable until the backoff budget ran out, or a lock could not be
    /// resolved. The scan keeps its position, and the call can be retried. Retrying does not help
    /// if the timestamp is in the future or below the GC safe point ([`Error::SnapshotTooOld`]), or
    /// if the client is closed.
    ///
    /// # Dropping the future
    ///
    /// Loses no row. The next call has a new timeout, unless dropped calls have together waited
    /// that long for the row: a loop around `select!` still detects an outage.
    pub async fn try_next(&mut self) -> Result<Option<KvPair>> {
        self.begin_call();
        let call = ScanCall::new(self);
        poll_fn(|cx| call.scan.poll_take(cx, Scan::take_row)).await
    }

    /// As [`try_next`](Self::try_next), as part of a call that has this deadline.
    pub(crate) async fn next_until(&mut self, until: Option<Instant>) -> Result<Option<KvPair>> {
        self.until = until;
        self.try_next().await
    }

    /// Starts a new timeout, even if the last call was dropped.
    #[inline]
    fn begin_call(&mut self) {
        if self.began.take().is_none() {
            self.dropped_wait = Duration::ZERO;
        } else if let Some(fetch) = &mut self.fetch {
            let timeout = self.call_options.timeout;
            fetch.is_abandoned = timeout.is_some_and(|limit| self.dropped_wait < limit);
        }
    }

    /// Returns the next page of rows, or `None` after the last one. This is the fastest way to read
    /// many rows: see [`Page`].
    ///
    /// The page has the rows of one response, except those that [`try_next`](Self::try_next) has
    /// already returned. It may have fewer rows than [`page_size`](Self::page_size) although more
    /// follow, or more if the transaction has written keys in its range. A timeout applies to each
    /// page.
    ///
    /// # Errors
    ///
    /// As [`try_next`](Self::try_next).
    ///
    /// # Dropping the future
    ///
    /// Loses no row.
    pub async fn next_page(&mut self) -> Result<Option<Page>> {
        if !self.is_one_call {
            self.begin_call();
        }
        let call = ScanCall::new(self);
        poll_fn(|cx| call.scan.poll_take(cx, Scan::take_page)).await
    }

    /// Whether rows have been fetched and not taken.
    pub(crate) fn has_buffered_rows(&self) -> bool {
        self.buffered > 0
    }

    /// Collects all rows. This is one call: a timeout covers all pages.
    ///
    /// A [`limit`](Self::limit) of up to four default pages takes one request for each region,
    /// unless the transaction has deleted some of the rows.
    ///
    /// # Errors
    ///
    /// As [`try_next`](Self::try_next).
    ///
    /// # Dropping the future
    ///
    /// Ends the scan.
    pub async fn into_vec(mut self) -> Result<Vec<KvPair>> {
        self.begin_call();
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

    /// Counts the rows, fetching only their keys. This is one call, like
    /// [`into_vec`](Self::into_vec).
    ///
    /// # Errors
    ///
    /// As [`try_next`](Self::try_next).
    ///
    /// # Dropping the future
    ///
    /// Ends the scan.
    pub async fn count(mut self) -> Result<u64> {
        self.begin_call();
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
        loop {
            if self.rewind.is_some() {
                self.rewind_if_undone();
            }
            if self.buffered > 0 || self.cursor.done {
                break;
            }
            self.began.get_or_insert_with(|| self.driver.now());
            ready!(self.poll_fetch(cx, false))?;
        }
        if !self.is_one_call {
            self.began = None;
        }
        let taken = take(self);
        if taken.is_none() {
            // A finished scan stays finished.
            self.rewind = None;
        }
        if self.wants_prefetch() {
            // A prefetch returns no error, so the rows just taken are not lost.
            let _ = self.poll_fetch(cx, true);
        }
        Poll::Ready(Ok(taken))
    }

    /// Discards the fetched rows if the transaction has undone writes that were merged into them.
    fn rewind_if_undone(&mut self) {
        let is_undone = |rewind: &mut Box<Rewind>| self.source.is_undone(rewind.mark);
        if let Some(rewind) = self.rewind.take_if(is_undone) {
            self.pages.clear();
            (self.buffered, self.fetch, self.look_ahead) = (0, None, None);
            self.cursor.rest = rewind.position.rest(self.cursor.reverse);
            self.cursor.done = self.cursor.rest.is_empty();
            // Another undo may follow soon, so keep the pages small.
            self.page_size.on_error();
        }
    }

    /// Records that the next page has writes of the transaction.
    fn watch_undos(&mut self, mark: UndoMark) {
        match &mut self.rewind {
            // An undo that came first is still to be handled.
            Some(rewind) if self.source.is_undone(rewind.mark) => {}
            Some(rewind) => rewind.mark = rewind.mark.and(mark),
            None => {
                let position = ScanPosition::new(self.remaining());
                self.rewind = Some(Box::new(Rewind { mark, position }));
            }
        }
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
        if let (Some(rewind), Some(row)) = (&mut self.rewind, &row) {
            rewind.position.last = Some(row.key().clone());
        }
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
        if let Some(rewind) = &mut self.rewind {
            rewind.position.last = page.last_key();
        }
        Some(page)
    }

    /// Creates the request for the next page. It works on a copy of the cursor, so an error leaves
    /// the scan where it was.
    fn next_fetch(&mut self) -> BoxFuture<'static, Result<Fetched>> {
        let began = self.began.unwrap_or_else(|| self.driver.now());
        let deadline = self.until.or_else(|| self.call_options.deadline(began));
        let left = self.left.saturating_sub(self.buffered);
        let limit = self
            .page_size
            .limit(left, self.is_one_call, self.cursor.keys_only);
        let part = self.next_part(deadline).map(Box::new);
        let (driver, call_options) = (self.driver.clone(), self.call_options.clone());
        let (source, cursor) = (self.source.clone(), self.cursor.clone());
        boxed(async move {
            let is_raw = matches!(source, ScanSource::Raw { .. });
            let io = Io::new(&driver, if is_raw { "raw_scan" } else { "scan" });
            let io = io.with_variant(cursor.reverse);
            let io = io.uncounted_if(call_options.is_step);
            let mut call = Call::new(&io, &call_options, budget::READ_MS).with_deadline(deadline);
            io.end(source.page(&mut call, cursor, part, limit, left).await)
        })
    }

    /// Whether to fetch the next page before it is needed. `into_vec` and `count` gain nothing from
    /// that.
    fn wants_prefetch(&self) -> bool {
        let rows = || self.page_size.rows(self.cursor.keys_only) as usize;
        let has_room = |pages: usize| self.buffered < pages.saturating_mul(rows()).min(self.left);
        self.pages_ahead.is_some_and(has_room)
            && !(self.cursor.done || self.prefetch_error.is_some() || self.is_one_call)
    }

    /// Fetches a page. A failed prefetch is retried: its error may be outdated, and its deadline is
    /// earlier than the caller's.
    fn poll_fetch(&mut self, cx: &mut Context<'_>, is_prefetch: bool) -> Poll<Result<()>> {
        let is_new = self.fetch.is_none();
        if is_new && self.skip_deleted_rows() {
            return Poll::Ready(Ok(()));
        }
        let mut fetch = self.fetch.take().unwrap_or_else(|| Fetch {
            is_prefetch,
            is_abandoned: false,
            result: self.next_fetch(),
        });
        let Poll::Ready(fetched) = fetch.result.as_mut().poll(cx) else {
            if is_new && is_prefetch {
                // Without a task it would keep its `max_in_flight` slot, and count the caller's
                // time as the store's.
                let runtime = Runtime::new(self.driver.clone());
                fetch.result = boxed(runtime.spawn_scoped(fetch.result));
            }
            self.fetch = Some(fetch);
            return Poll::Pending;
        };
        match fetched {
            Ok(fetched) => self.add_page(fetched),
            Err(Error::DeadlineExceeded(_)) if fetch.is_abandoned => {}
            Err(error) if fetch.is_prefetch => {
                self.page_size.on_error();
                self.prefetch_error = Some(Box::new(error));
            }
            Err(error) => {
                self.page_size.on_error();
                self.began = None;
                // If the prefetch left no time for another attempt, its error is the cause.
                let has_no_cause =
                    matches!(&error, Error::DeadlineExceeded(it) if it.last.is_none());
                let earlier = self.prefetch_error.take().filter(|_| has_no_cause);
                return Poll::Ready(Err(earlier.map_or(error, |it| *it)));
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Steps over keys that earlier scans of the transaction have found deleted. Returns whether
    /// it did.
    fn skip_deleted_rows(&mut self) -> bool {
        let Some((buffer, version)) = self.source.repeatable(&self.call_options) else {
            return false;
        };
        let buffer = buffer.lock();
        let emptied = buffer.emptied(version);
        if emptied.is_empty() {
            return false;
        }
        let mut cursor = self.cursor.clone();
        if !skip_emptied(emptied, &mut cursor) {
            return false;
        }
        // An exact mark would visit all the deletions.
        let mark = buffer.undo_mark(&KeyRange::empty()).with_later_writes();
        drop(buffer);
        self.watch_undos(mark);
        self.cursor = cursor;
        true
    }

    fn add_page(&mut self, fetched: Fetched) {
        if let Some(mark) = fetched.mark {
            self.watch_undos(mark);
        }
        let (page, stored) = (fetched.page, fetched.stored_rows);
        let ends_region = fetched.cursor.listing.ended > self.cursor.listing.ended;
        self.cursor = fetched.cursor;
        self.prefetch_error = None;
        self.page_size.on_page(stored, fetched.stored_bytes);
        self.page_size.on_hidden(stored.saturating_sub(page.len()));
        if let ScanSource::Transaction { buffer, .. } = &self.source
            && page.is_empty()
            && stored > 0
        {
            let deletions = |writes| deletions_ahead(&buffer.lock(), &self.cursor, writes);
            self.page_size.on_all_hidden(stored, deletions);
        }
        let budget = self.rows_ahead();
        self.region_sizes.on_page(stored, ends_region, budget);
        self.buffered += page.len();
        self.pages.extend((!page.is_empty()).then_some(page));
    }
}

impl Stream for Scan {
    type Item = Result<KvPair>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<KvPair>>> {
        if self.has_failed {
            return Poll::Ready(None);
        }
        // A stream cannot see that its consumer has stopped waiting. Restart the timeout once per
        // row, so that the wait has a bound.
        let deadline = self
            .began
            .and_then(|began| self.call_options.deadline(began));
        if !self.is_resumed && deadline.is_some_and(|at| self.driver.now().since(at) > UNPOLLED) {
            self.is_resumed = true;
            self.begin_call();
        }
        let Poll::Ready(row) = self.poll_take(cx, Scan::take_row) else {
            self.pending = self.call_options.enter();
            return Poll::Pending;
        };
        (self.is_resumed, self.pending) = (false, None);
        let row = row.transpose();
        self.has_failed = matches!(&row, Some(Err(error)) if !error.is_temporary());
        Poll::Ready(row)
    }
}

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Scan({:?} left)", self.cursor.rest)
    }
}
