//! The requests of a scan that are in flight: for its next page, and for the regions after that.
//!
//! Each part is one request for the keys of one cached region. It resolves no lock and does not
//! back off: if it fails, the scan reads those keys as usual when it gets there.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;

use super::plan::Requests;
use super::source::{Fetched, Part, ScanSource};
use crate::api::runtime::Runtime;
use crate::backoff::budget;
use crate::base::{Error, Instant, Result, boxed};
use crate::call::{Call, CallOptions, counted};
use crate::dispatch::ScanCursor;
use crate::driver::{Driver, Io};

pub(super) struct Fetcher {
    pub(super) driver: Arc<dyn Driver>,
    pub(super) source: ScanSource,
    pub(super) call_options: Arc<CallOptions>,
    pub(super) fetch: Option<Fetch>,
    /// In the order of the scan.
    pub(super) parts: VecDeque<Part>,
    /// The error of the last prefetch, which is not retried before the rows are needed.
    pub(super) prefetch_error: Option<Box<Error>>,
}

/// A page request in flight.
pub(super) struct Fetch {
    /// Whether it was begun before its rows were needed.
    is_prefetch: bool,
    /// Whether it has the deadline of an earlier call, which was dropped, and is retried if that
    /// deadline passes.
    pub(super) is_abandoned: bool,
    result: BoxFuture<'static, Result<Fetched>>,
}

/// The end of a [`Fetch`].
pub(super) enum FetchEnd {
    Page(Fetched),
    /// The scan fetches the page again.
    Retry {
        has_failed: bool,
    },
    /// The caller receives the error.
    Failed(Error),
}

impl Fetcher {
    /// Creates the request for the page at `cursor`, with `wanted` rows at most. It works on a copy
    /// of the cursor, so an error leaves the scan where it was.
    pub(super) fn start(
        &mut self,
        cursor: &ScanCursor,
        requests: Requests,
        wanted: usize,
        deadline: Option<Instant>,
        is_prefetch: bool,
    ) {
        let is_next = self
            .parts
            .front()
            .is_some_and(|it| !it.keys.is_past(cursor));
        let part = is_next
            .then(|| self.parts.pop_front().map(Box::new))
            .flatten();
        let (driver, call_options) = (self.driver.clone(), self.call_options.clone());
        let (source, cursor) = (self.source.clone(), cursor.clone());
        let is_raw = matches!(source, ScanSource::Raw { .. });
        let result = boxed(counted!(
            driver,
            if is_raw { "raw_scan" } else { "scan" },
            |io| {
                call_options.apply_to(io);
                io.set_variant(cursor.reverse);
                let mut call =
                    Call::new(io, &call_options, budget::READ_MS).with_deadline(deadline);
                let fetched = source.page(&mut call, cursor, part, requests, wanted).await;
                // No call receives the error of a prefetch.
                if is_prefetch && fetched.is_err() {
                    io.mark_step();
                }
                fetched
            }
        ));
        self.fetch = Some(Fetch {
            is_prefetch,
            is_abandoned: false,
            result,
        });
    }

    /// Polls the page request. A failed prefetch is retried: its error may be outdated, and its
    /// deadline is earlier than the caller's.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, is_new: bool) -> Poll<FetchEnd> {
        let Some(mut fetch) = self.fetch.take() else {
            return Poll::Ready(FetchEnd::Retry { has_failed: false });
        };
        let Poll::Ready(fetched) = fetch.result.as_mut().poll(cx) else {
            if is_new && fetch.is_prefetch {
                // Without a task it would keep its `max_in_flight` slot, and count the caller's
                // time as the store's.
                fetch.result = boxed(Runtime::new(self.driver.clone()).spawn_scoped(fetch.result));
            }
            self.fetch = Some(fetch);
            return Poll::Pending;
        };
        Poll::Ready(match fetched {
            Ok(fetched) => {
                self.prefetch_error = None;
                FetchEnd::Page(fetched)
            }
            Err(Error::DeadlineExceeded(_)) if fetch.is_abandoned => {
                FetchEnd::Retry { has_failed: false }
            }
            Err(error) if fetch.is_prefetch => {
                self.prefetch_error = Some(Box::new(error));
                FetchEnd::Retry { has_failed: true }
            }
            Err(error) => {
                // If the prefetch left no time for another attempt, its error is the cause.
                let has_no_cause =
                    matches!(&error, Error::DeadlineExceeded(it) if it.last.is_none());
                let earlier = self.prefetch_error.take().filter(|_| has_no_cause);
                FetchEnd::Failed(earlier.map_or(error, |it| *it))
            }
        })
    }

    /// Drops the parts that `cursor` has passed, and starts as many more as are requested.
    pub(super) fn look_ahead(
        &mut self,
        cursor: &ScanCursor,
        requests: Requests,
        deadline: Option<Instant>,
    ) {
        // Regions have merged, or the scan has skipped deleted rows.
        self.parts.retain(|part| !cursor.is_past(&part.keys));
        let Some(cluster) = self.source.cluster().filter(|_| requests.parts > 0) else {
            return;
        };
        let mut next = cursor.clone();
        if let Some(last) = self.parts.back() {
            next.advance(&last.keys.rest, None, false);
        }
        let (limit, once) = (
            requests.part_rows,
            Arc::new(self.call_options.for_one_attempt()),
        );
        while self.parts.len() < requests.parts as usize
            && self.parts.iter().map(|part| part.limit).sum::<u32>() + limit <= requests.budget
            && let Some(rest) = next.cached_part(cluster, self.driver.now())
        {
            next.advance(&rest, None, false);
            let keys = ScanCursor {
                rest,
                ..cursor.clone()
            };
            let (driver, source) = (self.driver.clone(), self.source.clone());
            let (call_options, mut cursor) = (once.clone(), keys.clone());
            let result = boxed(Runtime::new(driver.clone()).spawn_scoped(async move {
                let io = Io::unmeasured(&driver, "scan");
                let mut call =
                    Call::new(&io, &call_options, budget::READ_MS).with_deadline(deadline);
                let page = source.stored_page(&mut call, &mut cursor, limit).await?;
                Ok((page, cursor))
            }));
            self.parts.push_back(Part {
                keys,
                limit,
                deadline,
                result,
            });
        }
    }
}
