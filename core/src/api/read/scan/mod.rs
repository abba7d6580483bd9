//! `Scan`, a stream of rows that fetches each page on demand or ahead of it.
//!
//! | File | Contents |
//! |---|---|
//! | `plan`, `page_size` | the decisions: which requests, and of how many rows |
//! | `timer` | the timeout of its calls |
//! | `rows` | the rows that are fetched and not returned |
//! | `fetcher`, `source` | the requests in flight, and the steps that read one page |
//! | `own_writes` | the merge of a transaction's writes into the pages |
//! | `position`, `recording` | the returned keys, and their record in a serializable transaction |

mod fetcher;
mod own_writes;
mod page_size;
mod plan;
mod position;
mod recording;
mod rows;
mod source;
mod timer;

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use futures_util::FutureExt;

use self::fetcher::{FetchTiming, Fetcher};
pub(crate) use self::own_writes::TxnSource;
use self::plan::ScanPlan;
pub(crate) use self::position::ScanPosition;
pub(crate) use self::recording::ScanRecording;
use self::rows::{Returned, ScanRows};
pub(crate) use self::source::ScanSource;
use self::timer::{PreviousCall, ScanTimer, UNPOLLED};
use crate::base::{Counted, Instant, KeyRange, KvPair, Result};
use crate::call::CallOptions;
use crate::dispatch::{Page, ScanCursor};
use crate::driver::Driver;
use crate::txn::buffer::UndoMark;

/// A scan over the rows of a key range.
///
/// A [`Stream`] of rows; alternatively, call [`try_next`](Scan::try_next),
/// [`next_page`](Scan::next_page) or [`into_vec`](Scan::into_vec). Set options before reading the
/// first row. The stream ends after an error that is not [temporary](crate::Error::is_temporary).
/// After a temporary error the stream continues, so that a loop which skips the error misses no
/// row. So `collect` does not end during an outage: use `try_collect` or `into_vec`.
///
/// After a timeout, the next page has a quarter of the rows, down to one, and later pages grow
/// again. So a caller that continues reaches the end on a slow link too, if one row can arrive in
/// time. `into_vec` and `count` can't be continued.
///
/// A scan returns the rows before a locked one, and waits for the lock only when the caller asks for
/// the next row. But before it returns a transaction's buffered write, it reads the next stored row,
/// and so may wait for that row's lock. A [`sample`](Scan::sample) waits for all locks of a page.
///
/// The stream cannot tell when its consumer stops waiting, so the timeout of its next row runs from
/// the first poll. The timeout restarts only if the stream is next polled more than 100 ms after
/// the deadline. After empty regions, the row may come from a response of up to 100 ms before the
/// last poll. With `select!`, prefer `try_next`.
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
    /// The position after the fetched rows.
    cursor: ScanCursor,
    plan: ScanPlan,
    timer: ScanTimer,
    rows: ScanRows,
    fetcher: Fetcher,
    /// The number of regions that the scan may read at once, if it shares a limit with other scans.
    share: Option<Arc<AtomicU32>>,
    /// Whether the stream has returned an error that would only be repeated.
    has_failed: bool,
    /// Set while a call waits.
    pending: Option<Counted>,
    recording: Option<Box<ScanRecording>>,
}

/// A call of [`Scan::try_next`] or [`Scan::next_page`], until it returns or is dropped.
struct ScanCall<'a> {
    scan: &'a mut Scan,
}

impl Drop for ScanCall<'_> {
    #[inline]
    fn drop(&mut self) {
        let is_slow = self.scan.timer.on_drop(|| self.scan.fetcher.driver.now());
        if let Some(fetch) = &self.scan.fetcher.fetch {
            fetch.waiter.has_waited.store(is_slow, Relaxed);
        }
        self.scan.pending = None;
    }
}

impl Scan {
    pub(crate) fn new(
        driver: Arc<dyn Driver>,
        source: ScanSource,
        range: KeyRange,
        call_options: Arc<CallOptions>,
    ) -> Self {
        let scan = Scan {
            cursor: ScanCursor::new(range, false, false),
            plan: ScanPlan::new(&call_options.config, source.is_repeatable(&call_options)),
            timer: ScanTimer::default(),
            rows: ScanRows::default(),
            fetcher: Fetcher {
                driver,
                source,
                call_options,
                fetch: None,
                parts: [].into(),
                unreturned_error: None,
            },
            share: None,
            has_failed: false,
            pending: None,
            recording: None,
        };
        scan.limit(usize::MAX)
    }

    /// Adds the returned rows to the transaction's read set, if the transaction is serializable.
    pub(crate) fn recorded(mut self) -> Self {
        if let Some(txn) = self.fetcher.source.txn()
            && let Some(read_set) = &txn.read_set
        {
            let recording = ScanRecording::new(read_set.clone(), self.cursor.rest.clone());
            self.recording = Some(Box::new(recording));
        }
        self
    }

    /// Hides the errors of a new scan from `transact`, which would retry after a conflict.
    pub(crate) fn with_handled_errors(mut self) -> Self {
        if let ScanSource::Transaction(txn) = &mut self.fetcher.source
            && let Some(txn) = Arc::get_mut(txn)
        {
            txn.errors = Arc::default();
        }
        self
    }

    /// Makes the first requests small, because the caller will probably stop after `rows` rows.
    pub(crate) fn expecting(mut self, rows: usize) -> Self {
        self.plan.expected_rows = rows;
        self
    }

    /// Limits the regions that it reads at once to a number that may grow while it runs.
    pub(crate) fn sharing(mut self, share: Arc<AtomicU32>) -> Self {
        self.share = Some(share);
        self
    }

    /// Applies the timeout to each request, instead of all requests up to the next row.
    pub(crate) fn timed_by_request(mut self) -> Self {
        self.timer.is_by_request = true;
        self
    }

    /// Returns at most `rows` rows.
    pub fn limit(mut self, rows: usize) -> Self {
        self.rows.remaining_limit = rows;
        self.plan.page_size.set_scan_limit(rows);
        self
    }

    /// Returns the [remaining](Self::remaining) rows in descending key order.
    #[doc(alias = "IterReverse")]
    pub fn reverse(mut self) -> Self {
        if !self.cursor.reverse {
            // Rows that are fetched and not returned yet are in the wrong order.
            self.restart(self.remaining());
            self.cursor.reverse = true;
        }
        self
    }

    /// Fetches only the keys. The values of the rows are empty.
    pub fn keys_only(mut self) -> Self {
        self.cursor.keys_only = true;
        self.plan.keys_only = true;
        self
    }

    /// Sets the number of rows per page, up to 65,536.
    ///
    /// By default pages are sized by bytes: see
    /// [`PageSizing`](crate::config::PageSizing).
    ///
    /// TiKV does not limit the bytes of a page. Set a small number if rows of hundreds of KiB
    /// follow many small ones. That also limits [reading ahead](Self::prefetch). A gRPC message
    /// cannot exceed 4 GiB, and a page that is sized automatically shrinks only after
    /// [`try_next`](Self::try_next) has returned an error.
    pub fn page_size(mut self, rows: u32) -> Self {
        self.plan.page_size.set_fixed(rows);
        self
    }

    /// Reads up to `pages` pages ahead in the background, while the caller processes rows. By
    /// default a page is fetched when the last row of the previous page has been taken.
    ///
    /// If `pages` is not 0, the scan also reads up to 16 small regions at once. With a
    /// [`limit`](Self::limit) of 256 or less, it does so only after the first eight regions.
    /// Reading several regions at once is the default in [`into_vec`](Self::into_vec),
    /// [`count`](Self::count) and scans of a fixed snapshot, unless [`page_size`](Self::page_size)
    /// or `stores.max_in_flight` is set. In other scans (raw, read-committed, or at
    /// `Timestamp::MAX`), rows that are read ahead miss later writes. After empty regions any scan
    /// reads ahead, unless `pages` is 0, or unset while `max_in_flight` is set. An error in a
    /// region that the scan does not reach is not reported. These numbers may change.
    ///
    /// Pages are requested one at a time, when rows are taken, so [`next_page`](Self::next_page) is
    /// at most one page ahead. A page whose prefetch fails is fetched again when its rows are
    /// needed: without a timeout, an outage can take twice as long to be reported. A transaction's
    /// writes during the scan may be missing from prefetched pages. [`into_vec`](Self::into_vec)
    /// and [`count`](Self::count) do not prefetch.
    pub fn prefetch(mut self, pages: usize) -> Self {
        self.plan.pages_ahead = Some(pages);
        self
    }

    /// Returns approximately every `step`-th row, for statistics. TiKV restarts the count for each
    /// page, and returns locked rows regardless of the step. If the scan is not from a snapshot, it
    /// fails as invalid (client-go: `SetSampleStep`).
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
        if let Some(recording) = &self.recording {
            // A scan that resumed at the next fetched row would leave a gap in the read set.
            return recording.rest.clone();
        }
        self.undone_range()
            .unwrap_or_else(|| self.rows.remaining(&self.cursor))
    }

    /// Returns the next row, or `None` after the last one.
    ///
    /// # Errors
    ///
    /// The region was unavailable until the timeout or the end of the backoff budget, or a lock
    /// could not be resolved. The scan keeps its position, and the call can be retried. Retrying
    /// does not help if the timestamp is in the future or below the GC safe point
    /// ([`SnapshotTooOld`](crate::Error::SnapshotTooOld)), or if the client is closed.
    ///
    /// # Dropping the future
    ///
    /// Loses no row. The next call has a new timeout, unless dropped calls have together waited
    /// that long for the row: a loop around `select!` still detects an outage.
    pub async fn try_next(&mut self) -> Result<Option<KvPair>> {
        self.begin_call();
        let call = ScanCall { scan: self };
        poll_fn(|cx| call.scan.poll_take(cx, ScanRows::take_row)).await
    }

    /// Starts a new timeout, even if the last call was dropped.
    #[inline]
    fn begin_call(&mut self) {
        let previous = self.timer.on_call(self.fetcher.call_options.timeout);
        if let PreviousCall::Dropped { retries_request } = previous
            && let Some(fetch) = &self.fetcher.fetch
        {
            fetch.waiter.is_abandoned.store(retries_request, Relaxed);
        }
    }

    /// Returns the next page of rows, or `None` after the last one. This is the fastest way to read
    /// many rows: see [`Page`].
    ///
    /// The page has the rows of one response, except those that [`try_next`](Self::try_next) has
    /// already returned. It may have fewer rows than [`page_size`](Self::page_size) although more
    /// follow, or more if the transaction has written keys in its range. A timeout applies to each
    /// page, together with the empty regions before it. After a timeout, the next call continues
    /// behind the regions that were read.
    ///
    /// # Errors
    ///
    /// As [`try_next`](Self::try_next).
    ///
    /// # Dropping the future
    ///
    /// Loses no row.
    pub async fn next_page(&mut self) -> Result<Option<Page>> {
        if !self.plan.is_one_call {
            self.begin_call();
        }
        let call = ScanCall { scan: self };
        poll_fn(|cx| call.scan.poll_take(cx, ScanRows::take_page)).await
    }

    /// As [`next_page`](Self::next_page), as part of a call that has this deadline.
    pub(crate) async fn next_page_until(&mut self, until: Option<Instant>) -> Result<Option<Page>> {
        self.timer.until = until;
        self.next_page().await
    }

    /// The next page, if it was requested ahead and has arrived.
    pub(crate) fn arrived_page(&mut self, until: Option<Instant>) -> Option<Result<Page>> {
        self.fetcher.parts.front()?;
        self.next_page_until(until).now_or_never()?.transpose()
    }

    /// Collects all rows. This is one call: a timeout covers all pages.
    ///
    /// A [`limit`](Self::limit) of up to four default pages takes one request for each region,
    /// unless the transaction has deleted some of the rows, or they follow empty regions. That
    /// number may change.
    ///
    /// # Errors
    ///
    /// As [`try_next`](Self::try_next).
    ///
    /// # Dropping the future
    ///
    /// Ends the scan.
    pub async fn into_vec(mut self) -> Result<Vec<KvPair>> {
        self = self.in_one_call();
        let mut rows = Vec::new();
        while let Some(page) = self.next_page().await? {
            if rows.is_empty() {
                rows = page.into_vec();
            } else {
                rows.append(&mut page.into_vec());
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
        self = self.keys_only().in_one_call();
        let mut rows = 0;
        while let Some(page) = self.next_page().await? {
            rows += page.len() as u64;
        }
        Ok(rows)
    }

    /// Makes all further pages part of one call, so that one timeout covers them.
    pub(crate) fn in_one_call(mut self) -> Self {
        self.begin_call();
        if !self.plan.keeps_parts() {
            self.fetcher.parts.clear();
        }
        self.plan.is_one_call = true;
        self
    }

    /// Waits until there are rows or the scan has ended, and takes some.
    #[inline]
    fn poll_take<T: Returned>(
        &mut self,
        cx: &mut Context<'_>,
        take: impl FnOnce(&mut ScanRows) -> Option<T>,
    ) -> Poll<Result<Option<T>>> {
        if self.rows.remaining_limit == 0 {
            return Poll::Ready(Ok(None));
        }
        loop {
            if self.rows.rewind.is_some() {
                self.rewind_if_undone();
            }
            if self.rows.buffered > 0 || self.cursor.done {
                break;
            }
            let is_first_wait = self.timer.on_wait(|| self.fetcher.driver.now());
            if is_first_wait && !self.plan.keeps_parts() {
                self.fetcher.parts.clear();
            }
            self.pending = self.fetcher.call_options.enter();
            ready!(self.poll_fetch(cx, FetchTiming::OnDemand))?;
        }
        if !self.plan.is_one_call {
            self.timer.on_result();
        }

        let taken = take(&mut self.rows);
        if self.recording.is_some() {
            self.record(taken.as_ref().map(T::to_page))?;
        }
        if taken.is_none() {
            // A finished scan stays finished.
            self.rows.rewind = None;
        }

        let wants_more = self
            .plan
            .wants_prefetch(self.rows.buffered, self.rows.remaining_limit);
        if wants_more && !self.cursor.done && self.fetcher.unreturned_error.is_none() {
            // A prefetch returns no error, so the rows just taken are not lost.
            let _ = self.poll_fetch(cx, FetchTiming::Prefetch);
        }
        Poll::Ready(Ok(taken))
    }

    /// Adds rows to the read set, or for `None` the rest of the range.
    fn record(&mut self, rows: Option<Page>) -> Result<()> {
        let Some(recording) = &mut self.recording else {
            return Ok(());
        };
        // A finished scan stays finished, also after the commit.
        if recording.rest.is_empty() {
            return Ok(());
        }
        let rows = rows.unwrap_or_else(|| Page::owned(Vec::new()));
        let recorded = recording.add_rows(&rows, &self.cursor, self.rows.remaining_limit);
        if let Err(error) = &recorded {
            // Otherwise the next call could report the end of a limited scan, instead of the error.
            self.rows.remaining_limit += rows.len();
            self.fetcher.count_failure(error, self.cursor.reverse);
        }
        recorded
    }

    /// The range that is not returned yet, if the transaction has undone writes that were merged
    /// into the fetched rows.
    fn undone_range(&self) -> Option<KeyRange> {
        let rewind = self.rows.rewind.as_deref()?;
        let txn = self.fetcher.source.txn()?;
        let is_undone = txn.buffer.lock().is_undone(rewind.mark);
        is_undone.then(|| rewind.position.rest(self.cursor.reverse))
    }

    fn rewind_if_undone(&mut self) {
        if let Some(rest) = self.undone_range() {
            self.restart(rest);
            // Another undo may follow soon, so keep the pages small.
            self.plan.page_size.on_error();
        }
    }

    /// Discards all rows that were fetched, and continues with this range.
    fn restart(&mut self, rest: KeyRange) {
        self.rows.clear();
        if let Some(recording) = &mut self.recording {
            recording.own_rows.clear();
        }
        self.fetcher.fetch = None;
        self.fetcher.parts = [].into();
        self.cursor.done = rest.is_empty();
        self.cursor.rest = rest;
    }

    /// Moves the scan past keys whose rows depend on the writes of `mark`.
    fn advance(&mut self, to: ScanCursor, mark: Option<UndoMark>) {
        // If an earlier undo still needs a rewind, its mark must not be replaced.
        if let Some(mark) = mark
            && self.undone_range().is_none()
        {
            self.rows.depend_on(mark, &self.cursor);
        }
        self.cursor = to;
    }

    /// Fetches a page, or passes keys that need no request.
    fn poll_fetch(&mut self, cx: &mut Context<'_>, timing: FetchTiming) -> Poll<Result<()>> {
        let wanted_rows = self.rows.wanted_rows();
        let is_new = self.fetcher.fetch.is_none();
        if is_new {
            let txn = self.fetcher.source.txn();
            if let Some(skip) = txn.and_then(|txn| txn.emptied_keys_at(&self.cursor)) {
                self.advance(skip.after, Some(skip.mark));
                return Poll::Ready(Ok(()));
            }
            self.start_fetch(wanted_rows, timing);
        }

        let fetcher = &mut self.fetcher;
        let fetched = ready!(fetcher.poll(cx, is_new, &mut self.cursor.row_limit));
        if let Some(txn) = fetcher.source.txn()
            && !matches!(fetched, Ok(None))
        {
            txn.errors.note(&fetched, true);
        }
        if fetched.is_err() || fetcher.unreturned_error.is_some() {
            self.plan.page_size.on_error();
        }
        if fetched.is_err() {
            self.timer.on_result();
        }

        if let Some(fetched) = fetched? {
            self.advance(fetched.cursor, fetched.mark);
            self.plan.on_page(fetched.facts, wanted_rows);
            if let Some(recording) = &mut self.recording {
                recording.on_fetched(&fetched.page, fetched.own_rows, &self.cursor);
            }
            self.rows.push(fetched.page);
        }
        Poll::Ready(Ok(()))
    }

    /// Creates the request for the next page, and starts those for the regions ahead.
    fn start_fetch(&mut self, wanted_rows: usize, timing: FetchTiming) {
        let fetcher = &mut self.fetcher;
        let now = fetcher.driver.now();
        let deadline = self.timer.on_request(&fetcher.call_options, now);
        let parts_deadline = if self.plan.is_one_call {
            deadline
        } else {
            // Later calls may take the parts, so each has a whole timeout.
            fetcher.call_options.deadline(now).or(deadline)
        };

        let mut requests = self.plan.next(wanted_rows, self.cursor.row_limit);
        match self.share.as_ref().map(|share| share.load(Relaxed)) {
            Some(0 | 1) => requests.parts = 0,
            Some(share) => requests.parts = requests.parts.min(share),
            None => {}
        }
        // `start` takes the first part if it covers the cursor, so the parts are started first.
        fetcher.look_ahead(&self.cursor, requests, parts_deadline);
        fetcher.start(&self.cursor, requests, deadline, timing);
    }

    /// Discards the parts if one of them arrived so long ago that it may miss recent writes.
    #[inline]
    fn discard_stale_parts(&mut self) {
        let fetcher = &self.fetcher;
        let mut arrivals = fetcher
            .parts
            .iter()
            .filter_map(|part| part.arrived_at.get());
        let is_stale = |arrived_at: &Instant| fetcher.driver.now().since(*arrived_at) > UNPOLLED;
        if !self.plan.keeps_parts() && arrivals.any(is_stale) {
            self.fetcher.parts = [].into();
            // A slow store also makes parts this old, and would do so again, so the scan stops
            // reading ahead.
            self.plan.pages_ahead = Some(0);
        }
    }
}

impl Stream for Scan {
    type Item = Result<KvPair>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<KvPair>>> {
        let scan = &mut *self;
        if scan.has_failed {
            return Poll::Ready(None);
        }

        scan.discard_stale_parts();
        let is_new_call = scan.timer.on_poll(|| scan.fetcher.driver.now());
        if is_new_call {
            scan.begin_call();
        }

        let row = ready!(scan.poll_take(cx, ScanRows::take_row)).transpose();
        scan.timer.is_resumed = false;
        scan.pending = None;
        scan.has_failed = matches!(&row, Some(Err(error)) if !error.is_temporary());
        Poll::Ready(row)
    }
}

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Scan({:?} left)", self.cursor.rest)
    }
}
