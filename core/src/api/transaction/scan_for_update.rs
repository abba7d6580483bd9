//! `ScanForUpdate`, a scan that locks the rows that it returns.

use std::collections::VecDeque;
use std::fmt;

use futures_util::future::BoxFuture;

use super::Transaction;
use crate::api::read::scan::{Scan, ScanPosition};
use crate::base::{Error, Instant, Key, KeyRange, KvPair, Result, boxed};
use crate::plant;
use crate::txn::buffer::merge::Overlay;
use crate::txn::buffer::{MemBuffer, UndoMark};

/// The most rows that one call locks, so that a caller that stops early holds few unneeded locks.
const ROWS_PER_CALL: usize = 32;

/// A scan that locks the rows that it returns, from [`Transaction::scan_for_update`].
///
/// A pessimistic transaction locks each row before it returns it, with the newest value. An
/// optimistic one returns the rows at its start timestamp, and its commit fails if another
/// transaction has written one of them since. Gaps between rows are not locked: other transactions
/// may add rows to the range.
///
/// A job queue takes the first jobs that no other worker has locked. Each worker tries the rows
/// that the others hold, so many workers should take several jobs at once, or use separate
/// prefixes.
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
    left: usize,
    reverse: bool,
    skip_locked: bool,
    /// Created for the first row, at the newest version.
    scan: Option<Scan>,
    /// The last key of `scan`; `None` once it has ended.
    scanned: Option<Key>,
    /// Keys that may have a row, and are not locked.
    found: VecDeque<Key>,
    /// Locked rows that have not been returned yet.
    locked: VecDeque<KvPair>,
    /// The transaction's writes that `found` and `locked` depend on.
    mark: Option<UndoMark>,
}

impl Transaction {
    /// Returns a scan that locks its rows, for example for job queues. See [`ScanForUpdate`].
    pub fn scan_for_update(&self, range: impl Into<KeyRange>) -> ScanForUpdate {
        ScanForUpdate {
            txn: self.clone(),
            position: ScanPosition::new(range.into()),
            left: usize::MAX,
            reverse: false,
            skip_locked: false,
            scan: None,
            scanned: None,
            found: VecDeque::new(),
            locked: VecDeque::new(),
            mark: None,
        }
    }
}

impl ScanForUpdate {
    /// Returns at most `rows` rows. Only those rows are locked, plus any that are deleted during
    /// the scan, or whose insertion fails during it.
    pub fn limit(mut self, rows: usize) -> Self {
        self.left = rows;
        self
    }

    /// Returns the rows in descending order.
    pub fn reverse(mut self) -> Self {
        self.reverse = true;
        self
    }

    /// Skips rows that another transaction has locked, instead of waiting for them. For pessimistic
    /// transactions.
    ///
    /// The scan waits for an async commit up to 250 ms after its prewrite. If its locks stay
    /// longer, its rows are skipped, even if its `commit` has returned.
    pub fn skip_locked(mut self) -> Self {
        self.skip_locked = true;
        self
    }

    /// Returns the next row, or `None` after the last one. A timeout covers the whole call, however
    /// many rows it skips.
    ///
    /// # Errors
    ///
    /// As [`Scan::try_next`], and as [`LockKeys`](crate::api::LockKeys). The call can be retried,
    /// and no row is lost.
    ///
    /// # Dropping the future
    ///
    /// As after an error. Rows may already be locked.
    pub async fn try_next(&mut self) -> Result<Option<KvPair>> {
        self.next(self.txn.deadline()).await
    }

    /// Collects all remaining rows. This is one call: a timeout covers all rows.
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
    /// As [`try_next`](Self::try_next).
    ///
    /// # Dropping the future
    ///
    /// Rows may stay locked until the transaction ends.
    pub async fn into_vec(mut self) -> Result<Vec<KvPair>> {
        let (mut rows, deadline) = (Vec::new(), self.txn.deadline());
        while let Some(row) = self.next(deadline).await? {
            rows.push(row);
        }
        Ok(rows)
    }

    /// Boxed, so that it is compiled once.
    fn next(&mut self, deadline: Option<Instant>) -> BoxFuture<'_, Result<Option<KvPair>>> {
        boxed(async move {
            let mut is_exhausted = false;
            while self.left > 0 {
                let is_restarted = self.restart_if_undone();
                if let Some(row) = self.take_locked()? {
                    return Ok(Some(row));
                }
                if is_exhausted && !is_restarted {
                    // A finished scan stays finished.
                    self.left = 0;
                    break;
                }
                // Concurrent calls may write the rows that are read below, and undo those writes.
                let now = self.txn.buffer().undo_mark(&KeyRange::empty());
                self.mark = Some(now.with_later_writes());
                if self.found.is_empty() {
                    self.find(deadline).await?;
                }
                is_exhausted = self.found.is_empty();
                match self.skip_locked {
                    _ if is_exhausted => {}
                    true => self.lock_first_unlocked(deadline).await?,
                    false => self.lock_all(deadline).await?,
                }
            }
            Ok(None)
        })
    }

    /// Discards the rows that were read ahead if they may contain writes that were undone since.
    /// Returns whether it did.
    fn restart_if_undone(&mut self) -> bool {
        let Some(mark) = self.mark else {
            return false;
        };
        let buffer = self.txn.buffer();
        if is_outdated(&buffer, mark) {
            (self.scan, self.mark) = (None, None);
            self.found.clear();
            self.locked.clear();
            return true;
        }
        if mark.has_later_writes() {
            self.mark = Some(buffer.undo_mark(&self.read_ahead()));
        }
        false
    }

    /// The range that `scan` has covered, and that is not returned yet.
    fn read_ahead(&self) -> KeyRange {
        let rest = self.position.rest(self.reverse);
        match (&self.scanned, self.reverse) {
            (None, _) => rest,
            (Some(key), true) => KeyRange::new(key, rest.end().cloned()),
            (Some(key), false) => KeyRange::new(rest.start(), Some(key.next())),
        }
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
            self.left -= 1;
            self.position.last = Some(key.clone());
            return Ok(Some(KvPair::new(key, value)));
        }
        Ok(None)
    }

    /// Reads the next keys.
    async fn find(&mut self, deadline: Option<Instant>) -> Result<()> {
        if self.skip_locked && !self.txn.is_pessimistic() {
            return Err(Error::invalid_argument(
                "`skip_locked` has an effect in pessimistic transactions only",
            ));
        }
        if self.scan.is_none() {
            let txn = self.txn.with_deadline(deadline);
            let scan = txn.scan_newest(self.position.rest(self.reverse)).await?;
            let scan = scan.keys_only();
            self.scan = Some(if self.reverse { scan.reverse() } else { scan });
        }
        while let Some(scan) = &mut self.scan
            && self.found.len() < self.left.min(ROWS_PER_CALL)
        {
            let row = scan.next_until(deadline).await?;
            self.scanned = row.map(|row| row.into_parts().0);
            let Some(key) = &self.scanned else { break };
            self.found.push_back(key.clone());
        }
        Ok(())
    }

    /// Locks all keys that were found, and keeps those that have a row.
    async fn lock_all(&mut self, deadline: Option<Instant>) -> Result<()> {
        let txn = self.txn.with_deadline(deadline);
        let keys: Vec<Key> = self.found.iter().cloned().collect();
        let values = txn.batch_get_for_update(keys).await?;
        for (key, value) in self.found.drain(..).zip(values) {
            self.locked
                .extend(value.map(|value| KvPair::new(key, value)));
        }
        Ok(())
    }

    /// Locks the first row that no other transaction has locked.
    async fn lock_first_unlocked(&mut self, deadline: Option<Instant>) -> Result<()> {
        let txn = self.txn.with_deadline(deadline);
        while let Some(key) = self.found.front().cloned() {
            let own = txn.buffer().lookup(&key)?;
            let locking = txn.lock_permanently([&key]).no_wait();
            let locked = match own {
                // It is locked already, unless it was written through `buffer()`.
                Overlay::Value(value) => locking.await.map(|_| Some(value)),
                Overlay::Deleted => Ok(None),
                Overlay::Unknown => {
                    let locked = locking.only_if_exists().await;
                    locked.map(|locked| locked.into_value(&key))
                }
            };
            let value = match locked {
                Err(Error::Locked(_)) => None,
                locked => locked?,
            };
            self.found.pop_front();
            if let Some(value) = value {
                self.locked.push_back(KvPair::new(key, value));
                return Ok(());
            }
        }
        Ok(())
    }
}

/// Whether rows that were read ahead at `mark` may contain writes that were undone since.
fn is_outdated(buffer: &MemBuffer, mark: UndoMark) -> bool {
    plant!(LockScanKeepsOwnWrites => false);
    buffer.is_undone(mark)
}

impl fmt::Debug for ScanForUpdate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScanForUpdate")
            .field("range", &self.position.rest(self.reverse))
            .field("limit", &self.left)
            .field("reverse", &self.reverse)
            .field("skip_locked", &self.skip_locked)
            .finish_non_exhaustive()
    }
}
