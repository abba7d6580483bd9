//! Scans the locks of a range page by page, and resolves them. (client-go: `ResolveLocksForRange`)

use std::collections::VecDeque;
use std::sync::Arc;

use futures_core::Stream;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use tikv_proto::kvrpcpb;

use super::key_error::KeyFailure;
use super::lock::verdict::LockCaller;
use super::lock::{self, TxnLock};
use super::resolver::LockResolver;
use crate::backoff::budget;
use crate::base::error::Advice;
use crate::base::{BackoffKind, Error, Key, KeyRange, OnDrop, Result, Timestamp, boxed};
use crate::call::{Call, KeptRowLimit, RowLimit, counted};
use crate::cluster::{Cluster, LookupKey};
use crate::dispatch::{ClientHandle, PARTS_MAX, RequestKind, ScanCursor, SendOptions, send_to};
use crate::driver::perform::OVERDUE_AFTER;
use crate::routing::CachedRegion;
use crate::telemetry::metrics::TxnMeasure;

/// The maximum number of locks per response (client-go: `GCScanLockLimit`).
const PAGE_SIZE: u32 = 1024;
/// The `limit` for which TiKV returns all locks.
const NO_LIMIT: u32 = 0;

/// A scan of the locks in a range. The timeout of its handle applies to each page.
pub(crate) struct LockScanner {
    handle: ClientHandle,
    resolver: Arc<LockResolver>,
    pub(crate) cursor: ScanCursor,
    /// If set, the locks of transactions that began at or after it are skipped.
    pub(crate) started_before: Option<Timestamp>,
    /// Whether the locks of two-phase commits and pessimistic locks are skipped.
    pub(crate) only_async_commits: bool,
    /// The maximum number of regions that are read at once. The scan begins with one region, and
    /// reads more at once as `regions_passed` grows.
    pub(crate) regions_max: usize,
    /// Whether the caller takes all locks in one call. If so, a page can also hold the locks of
    /// several regions.
    is_one_call: bool,
    /// The number of regions that were read since the locks of a region last completed a page.
    regions_passed: usize,
    /// The locks that were read, but not returned yet.
    buffered: VecDeque<TxnLock>,
}

impl LockScanner {
    pub(crate) fn new(handle: ClientHandle, resolver: Arc<LockResolver>, range: KeyRange) -> Self {
        let slots = handle.call_options.config.stores.max_in_flight;
        LockScanner {
            // Further requests would take the slots of other calls, which then fail.
            regions_max: slots.map_or(PARTS_MAX as usize, |_| 1),
            is_one_call: false,
            regions_passed: 0,
            handle,
            resolver,
            cursor: ScanCursor::new(range, false, true),
            started_before: None,
            only_async_commits: false,
            buffered: VecDeque::new(),
        }
    }

    /// Returns the next lock, or `None` after the last. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<TxnLock>> {
        let mut before = self.started_before;
        while self.buffered.is_empty() && !self.cursor.done {
            before = Some(self.read_page(before).await?);
        }
        Ok(self.buffered.pop_front())
    }

    /// Returns all remaining locks.
    pub(crate) async fn collect(mut self) -> Result<Vec<TxnLock>> {
        self.is_one_call = true;
        let mut locks = Vec::new();
        let advise = |error: Error| error.advising(Advice::FewerRows);
        while let Some(lock) = self.next().await.map_err(advise)? {
            locks.push(lock);
        }
        Ok(locks)
    }

    /// Reads the next regions, and stops after the first region that has locks. With `is_one_call`,
    /// it stops only once it has a full page of locks. The responses of the regions after that are
    /// dropped, since they would be outdated when a later call returns their locks.
    ///
    /// Reads the locks of transactions that began `before` a timestamp. PD's time replaces that
    /// timestamp if it is `None` or in the future. Returns the timestamp that was used.
    fn read_page(&mut self, before: Option<Timestamp>) -> BoxFuture<'_, Result<Timestamp>> {
        boxed(counted!(self.handle, "scan_locks", READ_MS, |call| {
            let cluster = &self.handle.cluster;
            let before = granted_bound(cluster, call, before).await?;
            let max_version = before.as_u64().saturating_sub(1);

            self.cursor.list_ahead(cluster, call).await;
            let kept_limit = &self.resolver.page_limit;
            let regions = self.regions_passed.clamp(1, self.regions_max);
            let mut reads = read_ahead(
                cluster,
                call,
                &mut self.cursor,
                kept_limit,
                regions,
                max_version,
            );

            while let Some(page) = next_read(&mut self.cursor, kept_limit, call, &mut reads).await?
            {
                // The previous region has changed, so this page does not continue the scan.
                if page.part.start() != self.cursor.rest.start() {
                    break;
                }
                let is_full = page.resume_after.is_some();
                let before = self.cursor.clone();
                self.cursor.advance(&page.part, page.resume_after, is_full);
                self.cursor.row_limit = page.row_limit;
                kept_limit.on_page(&self.cursor.covered_since(&before), is_full);

                let has_locks = !page.locks.is_empty();
                let is_wanted = |lock: &TxnLock| lock.use_async_commit || !self.only_async_commits;
                let locks = page.locks.into_iter().flat_map(TxnLock::expand);
                self.buffered.extend(locks.filter(is_wanted));

                let has_room =
                    self.is_one_call && !is_full && self.buffered.len() < PAGE_SIZE as usize;
                if has_locks && !has_room {
                    self.regions_passed = 0;
                    break;
                }
                self.regions_passed += 1;
            }
            Ok(before)
        }))
    }

    /// Resolves the remaining locks, page by page, and returns their number.
    pub(crate) async fn resolve_all(mut self, rolls_back_open: bool) -> Result<u64> {
        let handle = self.handle.clone();
        self.handle = handle.for_steps();
        self.is_one_call = true;
        let run = counted!(handle, "resolve_locks", UNLIMITED, |_| {
            let mut count = 0;
            while let Some(locks) = self.next_page().await? {
                count += self.resolve(locks, rolls_back_open).await?.len() as u64;
            }
            Ok(count)
        });
        run.await
    }

    /// Returns the next locks, or `None` after the last.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<TxnLock>>> {
        let first = self.next().await?;
        Ok(first.map(|first| {
            std::iter::once(first)
                .chain(self.buffered.drain(..))
                .collect()
        }))
    }

    /// Resolves a page of locks, and returns those that it has removed.
    pub(crate) async fn resolve(
        &self,
        mut locks: Vec<TxnLock>,
        rolls_back_open: bool,
    ) -> Result<Vec<TxnLock>> {
        let io = self.handle.begin_step("resolve_locks")?;
        let mut call = Call::new(&io, &self.handle.call_options, budget::GC_RESOLVE_MS);
        call.note(TxnMeasure::Resolver("batch_resolve"));
        let caller = if rolls_back_open {
            // A lock without a TTL counts as expired.
            for lock in &mut locks {
                lock.ttl_ms = 0;
            }
            LockCaller::RollBackOpen
        } else {
            locks = self.resolver.without_open(&mut call, locks).await?;
            LockCaller::Inspector
        };
        let cleared = self.resolver.wait_until_cleared(&mut call, caller, &locks);
        cleared.await?;
        Ok(locks)
    }
}

/// One page of the locks of a region.
struct LockPage {
    /// The region's part of the scanned range.
    part: KeyRange,
    locks: Vec<kvrpcpb::LockInfo>,
    /// The last key, if more locks may follow in the region.
    resume_after: Option<Key>,
    /// The limit of the next page.
    row_limit: RowLimit,
}

/// Returns the bound for the start timestamps of a scan: `wanted`, but at most PD's time. TiKV
/// crashes if it is sent a timestamp that PD has not granted yet.
async fn granted_bound(
    cluster: &Cluster,
    call: &mut Call<'_>,
    wanted: Option<Timestamp>,
) -> Result<Timestamp> {
    if let Some(wanted) = wanted
        && cluster.oracle.has_reached(wanted.previous())
    {
        return Ok(wanted);
    }
    let now = cluster.oracle.timestamp(call).await?;
    Ok(wanted.map_or(now, |wanted| wanted.min(now)))
}

/// Returns the reads of up to `regions` regions from `cursor` on, in key order. The first region
/// that is not cached is the last one, since its end is not known.
///
/// After a timeout, a region is read alone: the responses of others would delay it.
fn read_ahead<'a, 'c>(
    cluster: &'a Arc<Cluster>,
    call: &Call<'c>,
    cursor: &mut ScanCursor,
    kept_limit: &KeptRowLimit,
    regions: usize,
    max_version: u64,
) -> FuturesOrdered<impl Future<Output = Result<LockPage>> + use<'a, 'c>> {
    let mut reads = FuturesOrdered::new();
    let mut ahead = cursor.clone();
    while reads.len() < regions && !ahead.done {
        let part = ahead.cached_part(cluster, call.now());
        let mut part_call = call.split();
        part_call.row_limit = cursor.row_limit;
        part_call
            .row_limit
            .adopt(kept_limit.of_keys(part.as_ref().unwrap_or(&ahead.rest)));
        let is_limited = part_call.row_limit.rows() < PAGE_SIZE;
        if reads.is_empty() {
            cursor.row_limit = part_call.row_limit;
        } else if is_limited {
            break;
        }

        reads.push_back(read_region(
            cluster,
            part_call,
            ahead.rest.clone(),
            max_version,
        ));
        let Some(part) = part.filter(|_| !is_limited) else {
            break;
        };
        ahead.advance(&part, None, false);
    }
    reads
}

/// Waits for the page at the cursor. If that takes too long, the next page has fewer locks.
async fn next_read(
    cursor: &mut ScanCursor,
    kept_limit: &KeptRowLimit,
    call: &Call<'_>,
    reads: &mut (impl Stream<Item = Result<LockPage>> + Unpin),
) -> Result<Option<LockPage>> {
    let rows = PAGE_SIZE.min(cursor.row_limit.rows());
    let mut lower_limit = || {
        cursor.row_limit.on_timeout(rows);
        kept_limit.keep(&cursor.rest, cursor.row_limit);
    };
    // A caller may also limit its time by dropping the future.
    let on_drop = OnDrop(|| {
        if call.now().since(call.io().began()) >= OVERDUE_AFTER {
            lower_limit();
        }
    });
    let read = reads.next().await.transpose();
    std::mem::forget(on_drop);

    if read.as_ref().is_err_and(Error::is_wait_for_rows) {
        lower_limit();
    }
    let advice = if rows > 1 {
        Advice::RepeatLockScan
    } else {
        Advice::LongerTimeout
    };
    read.map_err(|error| error.advising(advice))
}

/// Reads a page from the first region of a range.
async fn read_region(
    cluster: &Arc<Cluster>,
    mut call: Call<'_>,
    range: KeyRange,
    max_version: u64,
) -> Result<LockPage> {
    let call = &mut call;
    let (region, mut locks) = read_locks(cluster, call, &range, max_version, PAGE_SIZE).await?;
    // TiKV counts each transaction that shares a lock.
    let holders = locks.iter().map(|lock| lock.shared_lock_infos.len().max(1));
    let is_full = holders.sum::<usize>() >= call.rows_requested as usize;

    let mut resume_after = None;
    if is_full && let Some(last) = locks.last() {
        let key = Key::from(last.key.clone());
        if !last.shared_lock_infos.is_empty() {
            // The page may lack some holders of this shared lock, so it is read again as a whole.
            locks.pop();
            let only_key = KeyRange::new(key.clone(), Some(key.next()));
            let (_, complete) = read_locks(cluster, call, &only_key, max_version, NO_LIMIT).await?;
            locks.extend(complete);
        }
        resume_after = Some(key);
    }

    remove_repeated(&mut locks);
    Ok(LockPage {
        part: range.intersect(region.range()),
        locks,
        resume_after,
        row_limit: call.row_limit,
    })
}

/// Keeps one lock for each key and transaction.
///
/// Some stores list a key twice while they move its pessimistic lock from memory to disk. If the
/// transaction has prewritten the key meanwhile, that lock is the one to resolve.
fn remove_repeated(locks: &mut Vec<kvrpcpb::LockInfo>) {
    locks.dedup_by(|next, kept| {
        let is_repeated = next.key == kept.key && next.lock_version == kept.lock_version;
        if is_repeated && kept.lock_type() == kvrpcpb::Op::PessimisticLock {
            std::mem::swap(next, kept);
        }
        is_repeated
    });
}

/// Reads at most `limit` locks from the first region of a range.
async fn read_locks(
    cluster: &Arc<Cluster>,
    call: &mut Call<'_>,
    range: &KeyRange,
    max_version: u64,
    limit: u32,
) -> Result<(Arc<CachedRegion>, Vec<kvrpcpb::LockInfo>)> {
    let request = |region: &CachedRegion| {
        let (start_key, end_key) = range.intersect(region.range()).wire_bounds(false);
        kvrpcpb::ScanLockRequest {
            max_version,
            start_key,
            end_key,
            limit,
            ..Default::default()
        }
    };
    let options = SendOptions {
        is_divisible: limit != NO_LIMIT,
        ..SendOptions::new(RequestKind::Scan)
    };
    loop {
        let start = LookupKey::At(range.start());
        let sent = send_to(cluster, call, start, &options, request);
        let (region, reply) = sent.await?;
        match reply.error.map(|error| KeyFailure::from(*error)) {
            None => return Ok((region, reply.locks)),
            // The lock of a commit that TiKV is about to write, which is only in memory so far. The
            // locks of later commits are above `max_version`, so the retries end.
            Some(KeyFailure::Locked(locks)) => {
                let cause = lock::locked(&locks);
                call.back_off(BackoffKind::TxnLockFast, cause).await?;
            }
            Some(failure) => return Err(failure.into_error()),
        }
    }
}
