//! Reads a page of a scan, and decides what happens at its locked rows. (client-go: `Scanner`)

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tikv_proto::kvrpcpb;

use super::services::{FRESH_COMMIT_BACKOFF, LockRetry};
use super::values::ValueRequest;
use super::{EncounteredLocks, SnapshotReader, locks_of};
use crate::base::{Key, KvPair, Result, Timestamp, Why, boxed};
use crate::call::Call;
use crate::dispatch::{Page, RequestKind, ScanCursor, concurrency, response_to, send_to};
use crate::driver::perform::OVERDUE_AFTER;
use crate::routing::CachedRegion;
use crate::task::until;
use crate::txn::lock::TxnLock;
use crate::txn::lock::verdict::{LockCaller, ReadScope};
use crate::wire::{Command, Response};

/// The maximum number of retries of a page because of its locks, with [`LockedRows::ReturnKeys`].
const LOCK_CHECKS_MAX: u32 = 16;
/// The maximum number of transactions whose locks in a page are checked concurrently.
const LOCK_CHECK_CONCURRENCY: usize = 32;

/// The handling of scanned rows that another transaction is committing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockedRows {
    /// Waits until the rows can be read.
    Wait,
    /// Waits only if the first row is locked, and ends the page before any other row that would
    /// need a wait. For callers that may stop before they reach that row.
    WaitForFirst,
    /// Bypasses locks where possible, and returns the keys of the other rows, whether they have a
    /// value or not. For callers that lock the rows next.
    ReturnKeys,
}

impl SnapshotReader {
    /// Reads at most `limit` rows of a scan, and moves the cursor past them. A page may be empty
    /// although the scan is not done.
    ///
    /// After an error, the cursor may have moved past rows that were not returned.
    pub(crate) async fn scan_page(
        &self,
        call: &mut Call<'_>,
        cursor: &mut ScanCursor,
        limit: u32,
        locked_rows: LockedRows,
    ) -> Result<Page> {
        self.check(call)?;
        self.check_reached(call).await?;
        self.shared.prepare_safe_point(call, self.version);

        let mut met = EncounteredLocks::default();
        let mut retries = PageRetries::default();
        call.keep_rows_encoded();
        call.row_limit = cursor.row_limit;

        while limit > 0
            && let Some(position) = cursor.lookup_key()
        {
            let request =
                |region: &CachedRegion| self.scan_request(cursor, region, limit, &retries);
            let mut options = self.prepare_options(&mut met, RequestKind::Scan, limit);
            options.is_divisible = true;
            let sent = send_to(&self.shared.cluster, call, position, &options, request).await;
            let (region, reply) = sent?;
            let mut requested = call.rows_requested;

            let verdict = self.judge_scan(reply, cursor, locked_rows, &retries)?;
            let (mut page, mut locked) = match verdict {
                ScanVerdict::Accept { page, locked } => (page, locked),
                ScanVerdict::OmitEndKey => {
                    retries.omits_end_key = true;
                    continue;
                }
                ScanVerdict::ResolveLocks(locks) => {
                    self.resolve_locks_or_back_off(call, &mut met, locks, ReadScope::ManyKeys)
                        .await?;
                    continue;
                }
                ScanVerdict::CheckRowLocks { page, locks } => {
                    retries.lock_checks += 1;
                    if boxed(self.may_bypass_locks(call, &mut met, locks)).await? {
                        continue;
                    }
                    (page, Vec::new())
                }
            };

            self.check_safe_point(call, call.ended_at()).await?;
            cursor.row_limit = call.row_limit;
            if locked_rows == LockedRows::WaitForFirst
                && !locked.is_empty()
                && let Some(blocked) = boxed(self.first_blocked(call, &mut met, &locked)).await?
            {
                // The page counts as a full one, so the scan continues after its last row.
                let rows = locked[blocked].index;
                page.truncate(rows);
                locked.truncate(blocked);
                requested = rows as u32;
            }
            cursor.accept(&page, region.range(), requested)?;
            if locked_rows != LockedRows::ReturnKeys && !locked.is_empty() {
                let keys = locked.into_iter().map(|row| row.key).collect();
                // The batch get meets the same locks, and resolves them together.
                page = boxed(self.read_values(call, page, keys)).await?;
            }
            return Ok(page);
        }
        Ok(Page::owned(Vec::new()))
    }

    /// Decides whether the response to a scan request is accepted, or why it may need a retry.
    fn judge_scan(
        &self,
        reply: Response,
        cursor: &ScanCursor,
        locked_rows: LockedRows,
        retries: &PageRetries,
    ) -> Result<ScanVerdict> {
        if let Response::ScanPage(rows) = reply {
            return Ok(ScanVerdict::Accept {
                page: Page::encoded(rows),
                locked: Vec::new(),
            });
        }

        let reply = response_to::<kvrpcpb::ScanRequest>(reply)?;
        if let Some(error) = reply.error {
            if !retries.omits_end_key && !error.abort.is_empty() && self.may_omit_end(cursor) {
                return Ok(ScanVerdict::OmitEndKey);
            }
            return Ok(ScanVerdict::ResolveLocks(locks_of(*error)?));
        }

        let (page, locked) = rows_of(reply.pairs)?;
        if locked_rows == LockedRows::ReturnKeys
            && !locked.is_empty()
            && retries.lock_checks < LOCK_CHECKS_MAX
        {
            let locks = locked.into_iter().flat_map(|row| row.locks).collect();
            return Ok(ScanVerdict::CheckRowLocks { page, locks });
        }
        Ok(ScanVerdict::Accept { page, locked })
    }

    /// Whether a scan that TiKV has rejected may be retried without its end key.
    ///
    /// A region that was split by raw data may end at a key that no request can name, and TiKV
    /// rejects the next key. Only then does a scan omit its end key: without one, TiKV checks the
    /// whole store's in-memory locks.
    fn may_omit_end(&self, cursor: &ScanCursor) -> bool {
        !cursor.reverse && self.shared.cluster.regions.codec().keyspace().is_none()
    }

    fn scan_request(
        &self,
        cursor: &ScanCursor,
        region: &CachedRegion,
        limit: u32,
        retries: &PageRetries,
    ) -> Command {
        let part = cursor.part(region.range());
        let (start_key, mut end_key) = part.wire_bounds(cursor.reverse);
        if retries.omits_end_key && part.end() == region.range().end() {
            end_key = Bytes::new();
        }
        Command::Scan(kvrpcpb::ScanRequest {
            start_key,
            end_key,
            limit,
            version: self.version.as_u64(),
            key_only: cursor.keys_only,
            reverse: cursor.reverse,
            sample_step: cursor.sample_step,
            ..Default::default()
        })
    }

    /// Checks the locks of a page for [`LockedRows::ReturnKeys`]. Returns whether another request
    /// may bypass some of them. Records the resolved transactions in `met`, and may back off for a
    /// recent async commit.
    async fn may_bypass_locks(
        &self,
        call: &mut Call<'_>,
        met: &mut EncounteredLocks,
        locks: Vec<TxnLock>,
    ) -> Result<bool> {
        let is_awaited =
            |it: &TxnLock| it.use_async_commit && self.shared.awaits(call.io(), it.min_commit_ts);
        let may_wait = locks.iter().any(is_awaited);
        let mut can_bypass_more = false;
        let decide = |resolved| {
            can_bypass_more = self.record_resolution(met, resolved);
            if may_wait && !can_bypass_more {
                LockRetry::AfterBackoff {
                    cap: Some(FRESH_COMMIT_BACKOFF),
                }
            } else {
                LockRetry::Now
            }
        };
        let caller = LockCaller::Reader {
            ts: self.version,
            scope: ReadScope::ManyKeys,
        };
        self.shared
            .resolve_locks(call, caller, locks, decide)
            .await?;
        Ok(can_bypass_more || may_wait)
    }

    /// Returns the index in `locked` of the row before which the page ends, for
    /// [`LockedRows::WaitForFirst`].
    ///
    /// Most locks need no wait, and ending the page at one would transfer the later rows twice. So
    /// the transactions of all locks are checked at once. That needs other stores, so a check that
    /// fails or takes long counts as a wait. The time for the checks runs from the end of the first
    /// row's, which the caller needs anyway.
    async fn first_blocked(
        &self,
        call: &Call<'_>,
        met: &mut EncounteredLocks,
        locked: &[LockedRow],
    ) -> Result<Option<usize>> {
        let first_row = locked.first().filter(|row| row.index == 0);
        let awaited = first_row.and_then(|row| Some(row.locks.first()?.txn));
        let transactions = by_transaction(locked);
        let mut blocking = BTreeSet::from_iter(transactions.iter().map(|(txn, _)| *txn));
        blocking.retain(|txn| Some(*txn) != awaited);
        if blocking.is_empty() {
            return Ok(None);
        }

        let caller = LockCaller::Reader {
            ts: self.version,
            scope: ReadScope::ManyKeys,
        };
        let check = |(txn, locks)| {
            let mut call = call.split();
            let resolver = &self.shared.resolver;
            async move { (txn, resolver.resolve(&mut call, caller, locks).await) }
        };
        let checks = Vec::from_iter(transactions.into_iter().map(check));
        let at_once = concurrency(call.config(), LOCK_CHECK_CONCURRENCY);
        let mut checks = stream::iter(checks).buffer_unordered(at_once);
        let end_of_checks = || {
            let now = call.now();
            let time_left = call.deadline().map_or(Duration::MAX, |end| end.since(now));
            now + OVERDUE_AFTER.min(time_left / 4)
        };

        let mut end = awaited.is_none().then(end_of_checks);
        while let Ok(Some((txn, checked))) =
            until(call.io(), end, Why::Response, checks.next()).await
        {
            if Some(txn) == awaited {
                self.record_resolution(met, checked?);
                end = Some(end_of_checks());
            } else if let Ok(resolved) = checked {
                if resolved.live.is_empty() {
                    blocking.remove(&txn);
                }
                self.record_resolution(met, resolved);
            }
        }

        let is_blocking = |lock: &TxnLock| blocking.contains(&lock.txn);
        let ends_page = |row: &LockedRow| row.index > 0 && row.locks.iter().any(is_blocking);
        Ok(locked.iter().position(ends_page))
    }

    /// Reads the values of some rows of a page, and removes those that have none.
    pub(crate) async fn read_values(
        &self,
        call: &mut Call<'_>,
        page: Page,
        mut keys: Vec<Key>,
    ) -> Result<Page> {
        keys.sort();
        let mut values = self.batch_get(call, &keys, ValueRequest::Value).await?;
        let move_value_into = |row: KvPair| {
            let Ok(index) = keys.binary_search(row.key()) else {
                return Some(row);
            };
            let read = values[index].take()?;
            let (key, _) = row.into_parts();
            Some(KvPair::new(key, read.value))
        };
        // Collected in place: a loop would allocate a second vector.
        let rows = page.into_iter().filter_map(move_value_into);
        Ok(Page::owned(rows.collect()))
    }
}

/// The next step after the response to a scan request.
enum ScanVerdict {
    /// The page needs no retry. The values of the `locked` rows are missing from it.
    Accept { page: Page, locked: Vec<LockedRow> },
    /// TiKV may have rejected the end key: retry without that key.
    OmitEndKey,
    /// Locks have blocked the whole request: resolve them, then retry.
    ResolveLocks(Vec<TxnLock>),
    /// Some rows are locked: retry if a request may bypass their locks, or else accept the page.
    CheckRowLocks { page: Page, locks: Vec<TxnLock> },
}

/// The state of one page across its requests.
#[derive(Default)]
struct PageRetries {
    /// Whether a request that reaches the end of its region has no end key.
    omits_end_key: bool,
    /// The number of times that the locks of rows were checked.
    lock_checks: u32,
}

/// The key of a row, and the locks on it.
struct LockedRow {
    /// The index of the row in its page.
    index: usize,
    key: Key,
    locks: Vec<TxnLock>,
}

/// The locks of each transaction, in the order of the first row that it has locked.
fn by_transaction(locked: &[LockedRow]) -> Vec<(Timestamp, Vec<TxnLock>)> {
    let mut indexes = BTreeMap::new();
    let mut transactions = Vec::new();
    for lock in locked.iter().flat_map(|row| &row.locks) {
        let index = *indexes.entry(lock.txn).or_insert_with(|| {
            transactions.push((lock.txn, Vec::new()));
            transactions.len() - 1
        });
        transactions[index].1.push(lock.clone());
    }
    transactions
}

/// The rows of a page, and those among them that are locked.
fn rows_of(mut pairs: Vec<kvrpcpb::KvPair>) -> Result<(Page, Vec<LockedRow>)> {
    let mut locked = Vec::new();
    for (index, pair) in pairs.iter_mut().enumerate() {
        if let Some(error) = pair.error.take() {
            let locks = locks_of(*error)?;
            if pair.key.is_empty()
                && let Some(lock) = locks.first()
            {
                pair.key = lock.key.as_bytes().clone();
            }
            locked.push(LockedRow {
                index,
                key: pair.key.clone().into(),
                locks,
            });
        }
    }
    // Collected in place.
    let rows = pairs
        .into_iter()
        .map(|pair| KvPair::new(pair.key, pair.value));
    Ok((Page::owned(rows.collect()), locked))
}
