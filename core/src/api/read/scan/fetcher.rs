//! The requests of a scan that are in flight: for its next page, and for the regions after that.
//!
//! Each part is one request for the keys of one cached region. It does not back off: if it fails,
//! the scan reads those keys as usual when it gets there.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;

use super::own_writes::Fetched;
use super::plan::Requests;
use super::source::{Part, PartRows, ScanSource};
use super::timer::UNPOLLED;
use crate::api::runtime::Runtime;
use crate::backoff::budget;
use crate::base::{Error, Instant, Key, Mutex, OnDrop, Result, boxed};
use crate::call::{Call, CallOptions, RowLimit, counted};
use crate::dispatch::ScanCursor;
use crate::driver::{Driver, Io};
use crate::plant;

pub(super) struct Fetcher {
    pub(super) driver: Arc<dyn Driver>,
    pub(super) source: ScanSource,
    pub(super) call_options: Arc<CallOptions>,
    pub(super) fetch: Option<Fetch>,
    /// In the order of the scan.
    pub(super) parts: VecDeque<Part>,
    /// The error of the last prefetch or dropped call. No prefetch follows it.
    pub(super) unreturned_error: Option<Box<Error>>,
}

/// The point at which a page is requested.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FetchTiming {
    /// A call is waiting for the rows.
    OnDemand,
    /// No call needs the rows yet.
    Prefetch,
}

/// A page request in flight.
pub(super) struct Fetch {
    /// Whether it was begun before its rows were needed.
    is_prefetch: bool,
    pub(super) waiter: Arc<FetchWaiter>,
    /// The mutex makes the scan `Sync`.
    result: Mutex<BoxFuture<'static, Result<Fetched>>>,
}

/// The state of the calls that wait for a page request.
#[derive(Default)]
pub(super) struct FetchWaiter {
    /// The request has the deadline of a call that was dropped, and is retried if that passes.
    pub(super) is_abandoned: AtomicBool,
    /// The last call was dropped after a long wait. Only then is a dropped request a timeout.
    pub(super) has_waited: AtomicBool,
    /// The row limit with which the scan continues, once the request has failed.
    row_limit: OnceLock<RowLimit>,
}

impl FetchWaiter {
    /// Whether the request has timed out at the deadline of a dropped call, and is to be retried.
    fn is_retried_timeout(&self, fetched: &Result<Fetched>) -> bool {
        matches!(fetched, Err(Error::DeadlineExceeded(_))) && self.is_abandoned.load(Relaxed)
    }
}

impl Fetcher {
    /// Counts a call that fails although its rows were fetched.
    pub(super) fn count_failure(&self, error: &Error, reverse: bool) {
        let failure = counted!(self.driver, "scan", |io| {
            self.call_options.apply_to(io);
            io.set_variant(reverse);
            Err::<(), _>(error.clone())
        });
        futures_util::FutureExt::now_or_never(failure);
    }

    /// Creates the request for the page at `cursor`. It works on a copy of the cursor, so an error
    /// leaves the scan where it was.
    pub(super) fn start(
        &mut self,
        cursor: &ScanCursor,
        requests: Requests,
        deadline: Option<Instant>,
        timing: FetchTiming,
    ) {
        let is_prefetch = timing == FetchTiming::Prefetch;
        let part = self.take_part_at(cursor);
        let driver = self.driver.clone();
        let call_options = self.call_options.clone();
        let source = self.source.clone();
        let cursor = cursor.clone();
        let is_raw = matches!(source, ScanSource::Raw(..));
        let label = if is_raw { "raw_scan" } else { "scan" };
        let waiter = Arc::<FetchWaiter>::default();
        waiter.has_waited.store(!is_prefetch, Relaxed);
        let shared_waiter = waiter.clone();
        let earlier_error = self.unreturned_error.clone();

        let result = boxed(counted!(driver, label, |io| {
            call_options.apply_to(io);
            io.set_variant(cursor.reverse);
            io.mark_scan();
            let mut call = Call::new(io, &call_options, budget::READ_MS).with_deadline(deadline);
            // Unless a call has waited long for it, a dropped request is no sign of an outage.
            let on_cancel = OnDrop(|| {
                if !shared_waiter.has_waited.load(Relaxed) {
                    io.expect_wait(true);
                }
            });
            let mut row_limit = cursor.row_limit;
            let traced = io.span().map(|span| (span, start_of(&cursor)));
            let fetched = source.page(&mut call, cursor, part, requests).await;
            std::mem::forget(on_cancel);
            if let (Some((span, start)), Ok(fetched)) = (traced, &fetched) {
                span.on_call_rows(&start, source.version(), &mut fetched.page.iter());
            }
            let fetched = fetched.map_err(|error| error.advising(requests.advice()));
            if let Err(error) = &fetched {
                // The call has not seen the timeouts of parts, nor those of reads of values.
                if error.is_wait_for_rows() {
                    row_limit.on_timeout(requests.limit);
                }
                row_limit.adopt(call.row_limit);
                shared_waiter.row_limit.get_or_init(|| row_limit);
            }

            // No call receives these errors, so they are left out of the metrics of calls.
            let is_failed_prefetch = is_prefetch && fetched.is_err();
            if is_failed_prefetch || shared_waiter.is_retried_timeout(&fetched) {
                io.mark_step();
                return fetched;
            }
            match earlier_error {
                Some(cause) if is_unexplained_timeout(io, &fetched) => Err(*cause),
                _ => fetched,
            }
        }));
        self.fetch = Some(Fetch {
            is_prefetch,
            waiter,
            result: Mutex::new(result),
        });
    }

    /// Removes the first part, if the scan has reached its keys.
    fn take_part_at(&mut self, cursor: &ScanCursor) -> Option<Box<Part>> {
        if self.parts.front()?.keys.is_past(cursor) {
            return None;
        }
        self.parts.pop_front().map(Box::new)
    }

    /// Polls the page request. Returns `None` if the page must be fetched again, as after a failed
    /// prefetch: its error may be outdated, and its deadline is earlier than the caller's.
    /// `is_new` is set for the first poll of the request. A failure may lower `row_limit`.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        is_new: bool,
        row_limit: &mut RowLimit,
    ) -> Poll<Result<Option<Fetched>>> {
        let Some(mut fetch) = self.fetch.take() else {
            return Poll::Ready(Ok(None));
        };
        let Poll::Ready(fetched) = fetch.result.get_mut().as_mut().poll(cx) else {
            if is_new && fetch.is_prefetch {
                // Without a task, the unpolled request would keep its `max_in_flight` slot, and
                // count the caller's time as the store's.
                let task =
                    Runtime::new(self.driver.clone()).spawn_scoped(fetch.result.into_inner());
                fetch.result = Mutex::new(boxed(task));
            }
            self.fetch = Some(fetch);
            return Poll::Pending;
        };
        if let Some(lowered) = fetch.waiter.row_limit.get() {
            *row_limit = plant!(ForgetRowLimit => *row_limit, else *lowered);
        }
        if fetch.is_prefetch || fetch.waiter.is_retried_timeout(&fetched) {
            self.unreturned_error = fetched.as_ref().err().cloned().map(Box::new);
            return Poll::Ready(Ok(fetched.ok()));
        }
        self.unreturned_error = None;
        Poll::Ready(fetched.map(Some))
    }

    /// Drops the parts that the scan has passed, and starts as many more as are requested.
    pub(super) fn look_ahead(
        &mut self,
        cursor: &ScanCursor,
        requests: Requests,
        deadline: Option<Instant>,
    ) {
        // Regions have merged, or the scan has skipped deleted rows.
        self.parts.retain(|part| !cursor.is_past(&part.keys));
        if requests.parts == 0 {
            return;
        }
        let Some(cluster) = self.source.cluster() else {
            return;
        };

        let mut next = cursor.clone();
        let limit = requests.part_rows;
        if let Some(last) = self.parts.back() {
            next.advance(&last.keys.rest, None, false);
        }
        let options = Arc::new(self.source.options_of_parts(&self.call_options));
        while self.parts.len() < requests.parts as usize
            && self.parts.iter().map(|part| part.limit).sum::<u32>() + limit <= requests.budget
            && let Some(rest) = next.cached_part(cluster, self.driver.now())
        {
            next.advance(&rest, None, false);
            let mut keys = ScanCursor {
                rest,
                ..cursor.clone()
            };
            keys.keys_only |= requests.keys_first;
            let part = self.spawn_part(keys, limit, options.clone(), deadline);
            self.parts.push_back(part);
        }
    }

    /// Starts a task that reads up to `limit` rows of `keys`.
    fn spawn_part(
        &self,
        keys: ScanCursor,
        limit: u32,
        options: Arc<CallOptions>,
        deadline: Option<Instant>,
    ) -> Part {
        let driver = self.driver.clone();
        let source = self.source.clone();
        let arrived_at = Arc::<OnceLock<_>>::default();
        let arrival = arrived_at.clone();
        let mut cursor = keys.clone();
        let result = boxed(Runtime::new(driver.clone()).spawn_scoped(async move {
            let io = Io::unmeasured(&driver, "scan");
            io.mark_scan();
            let mut call = Call::new(&io, &options, budget::READ_MS).with_deadline(deadline);
            let page = source.read(&mut call, &mut cursor, limit, false).await?;
            arrival.get_or_init(|| io.now());
            Ok(PartRows {
                page,
                after: cursor,
            })
        }));
        Part {
            keys,
            limit,
            deadline,
            arrived_at,
            result: Mutex::new(result),
        }
    }
}

/// The bound at which the scan continues. The end of all keys is the empty key, as in requests.
fn start_of(cursor: &ScanCursor) -> Key {
    if cursor.reverse {
        cursor.rest.end().cloned().unwrap_or_default()
    } else {
        cursor.rest.start().clone()
    }
}

/// Whether the request of `io` has timed out without a cause, or almost at once. Then an earlier
/// request has left no time for it, and the error of that request is the better one to return.
fn is_unexplained_timeout(io: &Io<'_>, fetched: &Result<Fetched>) -> bool {
    let Err(Error::DeadlineExceeded(exceeded)) = fetched else {
        return false;
    };
    exceeded.last.is_none() || io.now().since(io.began()) <= UNPOLLED
}
