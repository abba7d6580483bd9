//! `ScanForUpdate`, a scan that locks the rows that it returns.

use std::collections::VecDeque;
use std::fmt;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::Transaction;
use super::call::{TxnCall, txn_call};
use super::candidates::Candidates;
use super::read_options::ReadPurpose;
use super::skip_locked::{SPARE_KEYS, SkipLockedState};
use crate::api::read::scan::{ScanPosition, ScanRecording};
use crate::base::{Error, Key, KeyRange, KvPair, Result, boxed};
use crate::plant;
use crate::txn::buffer::merge::Overlay;
use crate::txn::buffer::{MemBuffer, UndoMark};
use crate::txn::snapshot::ValueRequest;

/// The most rows that `into_vec` locks at once, which bounds the values in one response.
const COLLECTED_ROWS_PER_LOCK: usize = 256;
/// The most rows that `try_next` locks at once. A caller that stops early holds few unneeded locks.
const STREAMED_ROWS_PER_LOCK: usize = 32;

/// A scan that locks the rows that it returns, from [`Transaction::scan_for_update`].
///
/// A pessimistic transaction locks each row before it returns it, with the newest value. An
/// optimistic one returns the rows at the read timestamp that it had when it created the scan, and
/// its commit fails if another transaction has written one of them since its start. Gaps between
/// rows are not locked: other transactions may add rows to the range. In a serializable
/// transaction, that is a conflict.
///
/// A job queue takes the first jobs that no other worker has locked. Workers compete for the
/// first free row, so many workers should take several jobs at once with
/// [`into_vec`](Self::into_vec), or use separate prefixes.
///
/// Take all jobs of a transaction from one scan. A new scan again returns the rows that the
/// transaction has locked, and TiKV steps over those that it has deleted, with a request for each
/// such region.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// # use tikv_core::KeyRange;
/// let txn = client.begin_pessimistic().await?;
/// let mut jobs = txn.scan_for_update(KeyRange::prefix("job/")).skip_locked().limit(1);
/// if let Some(job) = jobs.try_next().await? {
///     println!("working on {}", job.key());
///     txn.delete(job.key().clone()).await?;
/// }
/// txn.commit().await?;
/// # Ok(())
/// # }
/// ```
///
/// If no row is returned, other workers may have locked all remaining jobs: poll again. A job that
/// takes longer than GC keeps versions needs a [`Barrier`](crate::Barrier). Even then, its lock
/// expires after `Config::txn.max_lock_ttl`.
#[must_use = "nothing is read before rows are taken from it"]
pub struct ScanForUpdate {
    txn: Transaction,
    position: ScanPosition,
    /// The number of rows until the limit.
    rows_remaining: usize,
    skip_locked: bool,
    candidates: Candidates,
    /// Locked rows that have not been returned yet.
    locked: VecDeque<KvPair>,
    /// The transaction's writes that `candidates` and `locked` depend on.
    mark: Option<UndoMark>,
    /// Records only the interval in the read set, since its rows are locked.
    recording: Option<ScanRecording>,
}

/// The rows that one call of the scan returns.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RowsWanted {
    Next,
    All,
}

/// The result of a step that locks more rows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LockStep {
    /// The step has tried some keys, even if it has locked no row. More keys may follow.
    TriedKeys,
    /// The range has no more keys.
    EndOfRange,
}

impl ScanForUpdate {
    pub(super) fn new(txn: &Transaction, range: KeyRange) -> Self {
        let read_set = txn.inner.read_set.clone();
        ScanForUpdate {
            txn: txn.clone(),
            recording: read_set.map(|read_set| ScanRecording::new(read_set, range.clone())),
            position: ScanPosition::new(range.clone()),
            rows_remaining: usize::MAX,
            skip_locked: false,
            candidates: Candidates::new(range, false, txn.reader()),
            locked: VecDeque::new(),
            mark: None,
        }
    }

    /// Returns at most `rows` rows. Only those rows are locked, plus any that are deleted during
    /// the scan, or whose insertion fails during it.
    pub fn limit(mut self, rows: usize) -> Self {
        self.rows_remaining = rows;
        self
    }

    /// Returns the remaining rows in descending order.
    pub fn reverse(mut self) -> Self {
        if !self.candidates.reverse {
            // Rows that are found and not returned yet are in the wrong order.
            self.position = ScanPosition::new(self.rest());
            self.candidates.restart(self.rest());
            self.locked.clear();
        }
        self.candidates.reverse = true;
        self
    }

    /// Skips rows that another transaction has locked, instead of waiting for them. For pessimistic
    /// transactions. With [`fail_on_locks`](crate::TransactionOptions::fail_on_locks), it skips
    /// nothing and fails at such a row.
    ///
    /// A pessimistic lock counts as held until it is removed or expires, even if its transaction
    /// has ended. [`try_next`](Self::try_next) locks only the row that it returns.
    ///
    /// The scan waits for an async commit for a short time after its prewrite, because its `commit`
    /// may have returned already. If its locks stay longer, its rows are skipped all the same. That
    /// time is 250 ms, and may change.
    pub fn skip_locked(mut self) -> Self {
        self.skip_locked = true;
        self
    }

    /// Returns the next row, or `None` after the last one. A timeout covers the whole call, however
    /// many rows it skips.
    ///
    /// # Errors
    ///
    /// As [`Scan::try_next`](crate::Scan::try_next), and as [`LockKeys`](crate::api::LockKeys).
    /// The call can be retried, and no row is lost.
    ///
    /// # Dropping the future
    ///
    /// As after an error. Rows may already be locked.
    pub async fn try_next(&mut self) -> Result<Option<KvPair>> {
        Ok(self.take(RowsWanted::Next).await?.pop())
    }

    /// Collects all remaining rows. This is one call: a timeout covers all rows. It locks up to 256
    /// rows in one round trip; that number may change.
    ///
    /// ```
    /// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
    /// // Removes the last ten jobs.
    /// let jobs = txn.scan_for_update("job/".."job0").reverse().limit(10).into_vec().await?;
    /// txn.batch_delete(jobs.iter().map(|job| job.key())).await?;
    /// txn.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`try_next`](Self::try_next). The rows of earlier round trips stay locked.
    ///
    /// # Dropping the future
    ///
    /// Rows may stay locked until the transaction ends.
    pub async fn into_vec(mut self) -> Result<Vec<KvPair>> {
        self.take(RowsWanted::All).await
    }

    /// Takes the next row, or all rows, in one call.
    fn take(&mut self, rows_wanted: RowsWanted) -> BoxFuture<'_, Result<Vec<KvPair>>> {
        let txn = self.txn.clone();
        boxed(txn_call!(txn, "scan_for_update", |call| {
            let mut rows = Vec::new();
            let mut is_exhausted = false;
            let mut skipping = SkipLockedState::default();
            while self.rows_remaining > 0 && (rows_wanted == RowsWanted::All || rows.is_empty()) {
                txn.check_may_lock()?;
                let has_restarted = self.restart_if_undone();
                if has_restarted {
                    is_exhausted = false;
                }
                if let Some(row) = self.take_locked()? {
                    self.record_through(Some(row.key()))?;
                    rows.push(row);
                } else if is_exhausted {
                    self.record_through(None)?;
                    // A finished scan stays finished.
                    self.rows_remaining = 0;
                } else {
                    // Concurrent calls may write the rows that are read, and undo those writes.
                    let mark = txn.buffer().undo_mark(&KeyRange::empty());
                    self.mark = Some(mark.with_later_writes());
                    let step = self.lock_more(call, &mut skipping, rows_wanted).await?;
                    is_exhausted = step == LockStep::EndOfRange;
                }
            }
            Ok(rows)
        }))
    }

    /// Extends the interval in the read set through `last`, or to the end of the range.
    fn record_through(&mut self, last: Option<&Key>) -> Result<()> {
        match &mut self.recording {
            Some(recording) => recording.advance(last.cloned(), self.candidates.reverse, |_| ()),
            None => Ok(()),
        }
    }

    /// Discards the rows that were read ahead if they may contain writes that were undone since.
    /// Returns whether it did.
    fn restart_if_undone(&mut self) -> bool {
        let Some(mark) = self.mark else {
            return false;
        };
        let buffer = self.txn.buffer();
        if is_outdated(&buffer, mark) {
            self.mark = None;
            self.candidates.restart(self.rest());
            self.locked.clear();
            return true;
        }
        // The mark of a read covers any later write. Once the read has ended, it is narrowed to the
        // writes in the range that was scanned.
        if mark.has_later_writes() {
            self.mark = Some(buffer.undo_mark(&self.candidates.scanned(self.rest())));
        }
        false
    }

    /// The part of the range that is not returned yet.
    fn rest(&self) -> KeyRange {
        self.position.rest(self.candidates.reverse)
    }

    /// Takes the next row that is already locked.
    fn take_locked(&mut self) -> Result<Option<KvPair>> {
        while let Some(row) = self.locked.pop_front() {
            let (key, value) = row.into_parts();
            // The transaction may have written the row since it was locked.
            let value = match self.txn.buffer().lookup(&key)? {
                Overlay::Value(own) => own,
                Overlay::Deleted => continue,
                Overlay::Unknown => value,
            };
            self.rows_remaining -= 1;
            self.position.last = Some(key.clone());
            return Ok(Some(KvPair::new(key, value)));
        }
        Ok(None)
    }

    /// Tries to lock the next rows, and appends the rows that it has locked to `self.locked`.
    async fn lock_more(
        &mut self,
        call: &mut TxnCall<'_>,
        skipping: &mut SkipLockedState,
        rows_wanted: RowsWanted,
    ) -> Result<LockStep> {
        let locks = call.txn.inner.written.locks();
        if self.skip_locked && locks.is_none() {
            return Err(Error::invalid_argument(
                "`skip_locked` has an effect in pessimistic transactions only: \
                 use `begin_pessimistic`, or `transact_with(TransactionOptions::pessimistic(), ..)`",
            ));
        }

        let count = self
            .rows_remaining
            .min(rows_per_lock(rows_wanted, self.skip_locked));
        let skips = self.skip_locked && !call.options.fails_on_locks;
        let expected = if skips {
            count + SPARE_KEYS
        } else {
            self.rows_remaining
        };
        let candidates = &mut self.candidates;
        candidates.fill(call, count, expected).await?;
        if candidates.keys.is_empty() {
            return Ok(LockStep::EndOfRange);
        }

        let rows = match locks {
            Some(locks) if skips => skipping.round(call, locks, candidates, count).await?,
            _ => lock_candidates(call, candidates, count).await?,
        };
        self.locked.extend(rows);
        Ok(LockStep::TriedKeys)
    }
}

/// The most rows that are locked at once.
fn rows_per_lock(rows_wanted: RowsWanted, skip_locked: bool) -> usize {
    if rows_wanted == RowsWanted::All {
        COLLECTED_ROWS_PER_LOCK
    } else if skip_locked {
        // Other workers would skip a row that this caller never takes.
        1
    } else {
        STREAMED_ROWS_PER_LOCK
    }
}

/// Locks the first `count` keys, and removes them from `candidates`. Returns the rows that exist.
async fn lock_candidates(
    call: &mut TxnCall<'_>,
    candidates: &mut Candidates,
    count: usize,
) -> Result<Vec<KvPair>> {
    let keys: Vec<Key> = candidates.keys.iter().take(count).cloned().collect();
    let txn = call.txn;
    let values = if txn.is_pessimistic() {
        call.lock_and_read(&keys, txn.permanent_locks()).await?
    } else {
        let reads = Some(candidates.reads.clone());
        let read = call.read_many(&keys, ReadPurpose::ForUpdate, reads, ValueRequest::Value);
        Vec::from_iter(read.await?.into_iter().map(|it| Some(it?.value)))
    };
    let row = |(key, value): (Key, Option<Bytes>)| Some(KvPair::new(key, value?));
    let rows = candidates.keys.drain(..values.len()).zip(values);
    Ok(rows.filter_map(row).collect())
}

/// Whether rows that were read ahead at `mark` may contain writes that were undone since.
fn is_outdated(buffer: &MemBuffer, mark: UndoMark) -> bool {
    plant!(LockScanKeepsOwnWrites => false);
    buffer.is_undone(mark)
}

impl fmt::Debug for ScanForUpdate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScanForUpdate")
            .field("range", &self.rest())
            .field("limit", &self.rows_remaining)
            .field("reverse", &self.candidates.reverse)
            .field("skip_locked", &self.skip_locked)
            .finish_non_exhaustive()
    }
}
