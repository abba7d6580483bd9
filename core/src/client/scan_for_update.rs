//! Reads rows of a range in order to change them.

use std::collections::VecDeque;
use std::fmt;

use futures_util::future::BoxFuture;

use super::scan::Scan;
use super::transaction::Transaction;
use crate::boxed::boxed;
use crate::error::{Error, Result};
use crate::key::{Key, KeyRange, KvPair};
use crate::txn::buffer::merge::{Overlay, overlay};

/// How many rows are locked by one call, so that a caller who stops early has not locked many in vain.
const ROWS_PER_CALL: usize = 32;

/// The rows of a range, which the transaction is about to change, from [`Transaction::scan_for_update`].
///
/// A pessimistic transaction locks each row before it returns it, with the newest value. An optimistic one
/// returns the rows as of its start, and its commit fails if another transaction has written one of them since.
/// Gaps between rows are not locked: other transactions may add rows to the range.
///
/// A job queue takes the first jobs that nobody else is working on. Each worker tries the rows that the others hold,
/// so many workers should take several jobs at once, or use separate prefixes.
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
/// Without rows, all remaining jobs may be locked: poll again. A job that takes longer than GC keeps versions needs
/// a [`Barrier`](crate::Barrier). Even then, its lock expires after `Config::txn.max_lock_ttl`.
#[must_use = "nothing is read before rows are taken from it"]
pub struct ScanForUpdate {
    txn: Transaction,
    range: KeyRange,
    left: usize,
    reverse: bool,
    skip_locked: bool,
    /// Begins with the first row, at the newest version.
    scan: Option<Scan>,
    /// Rows that were read and are not locked.
    found: VecDeque<KvPair>,
    /// Rows to be returned.
    locked: VecDeque<KvPair>,
}

impl ScanForUpdate {
    pub(super) fn new(txn: Transaction, range: KeyRange) -> Self {
        ScanForUpdate {
            txn,
            range,
            left: usize::MAX,
            reverse: false,
            skip_locked: false,
            scan: None,
            found: VecDeque::new(),
            locked: VecDeque::new(),
        }
    }

    /// Returns no more rows than this. Only those rows are locked, plus any deleted during the scan.
    pub fn limit(mut self, rows: usize) -> Self {
        self.left = rows;
        self
    }

    /// Returns the rows in descending order.
    pub fn reverse(mut self) -> Self {
        self.reverse = true;
        self
    }

    /// Leaves out rows that another transaction has locked, instead of waiting for it. For pessimistic
    /// transactions.
    pub fn skip_locked(mut self) -> Self {
        self.skip_locked = true;
        self
    }

    /// The next row; `None` after the last one.
    ///
    /// # Errors
    ///
    /// As [`Scan::try_next`], and as [`LockKeys`](super::LockKeys). The call may be made again, and no row is
    /// left out.
    ///
    /// # Dropping the future
    ///
    /// As after an error. Rows may be locked already.
    pub async fn try_next(&mut self) -> Result<Option<KvPair>> {
        self.next().await
    }

    /// All rows that are left.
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
        let mut rows = Vec::new();
        while let Some(row) = self.next().await? {
            rows.push(row);
        }
        Ok(rows)
    }

    /// Boxed, so that it is compiled once.
    fn next(&mut self) -> BoxFuture<'_, Result<Option<KvPair>>> {
        boxed(async move {
            if self.left == 0 {
                return Ok(None);
            }
            loop {
                while let Some(row) = self.locked.pop_front() {
                    let (key, value) = row.into_parts();
                    // The transaction may have written the row since it was locked.
                    let value = match overlay(self.txn.buffer().get(&key)?) {
                        Overlay::Value(own) => own,
                        Overlay::Deleted => continue,
                        Overlay::Unknown => value,
                    };
                    self.left -= 1;
                    return Ok(Some(KvPair::new(key, value)));
                }
                if self.found.is_empty() {
                    self.find().await?;
                }
                if self.found.is_empty() {
                    return Ok(None);
                }
                match self.skip_locked {
                    true => self.lock_free().await?,
                    false => self.lock_all().await?,
                }
            }
        })
    }

    /// Reads the next rows.
    async fn find(&mut self) -> Result<()> {
        if self.skip_locked && !self.txn.is_pessimistic() {
            return Err(Error::invalid_argument(
                "`skip_locked` has an effect in pessimistic transactions only",
            ));
        }
        if self.scan.is_none() {
            let scan = self.txn.scan_newest(self.range.clone()).await?;
            self.scan = Some(if self.reverse { scan.reverse() } else { scan });
        }
        while let Some(scan) = &mut self.scan
            && self.found.len() < self.left.min(ROWS_PER_CALL)
            && let Some(row) = scan.try_next().await?
        {
            self.found.push_back(row);
        }
        Ok(())
    }

    /// Locks all rows that were found, and keeps those that are still there.
    async fn lock_all(&mut self) -> Result<()> {
        let keys: Vec<Key> = self.found.iter().map(|row| row.key().clone()).collect();
        let values = self.txn.batch_get_for_update(keys).await?;
        for (row, value) in self.found.drain(..).zip(values) {
            let row = value.map(|value| KvPair::new(row.into_parts().0, value));
            self.locked.extend(row);
        }
        Ok(())
    }

    /// Locks the first row that nobody has locked.
    async fn lock_free(&mut self) -> Result<()> {
        while let Some(row) = self.found.front() {
            let key = row.key().clone();
            let own = self.txn.buffer().get(&key)?;
            let value = match overlay(own) {
                // It is locked already, unless it was written through `buffer()`.
                Overlay::Value(value) => match self.txn.lock_permanently([&key]).no_wait().await {
                    Ok(_) => Some(value),
                    Err(Error::Locked(_)) => None,
                    Err(error) => return Err(error),
                },
                Overlay::Deleted => None,
                Overlay::Unknown => {
                    let locking = self.txn.lock_permanently([&key]).no_wait().only_if_exists();
                    match locking.await {
                        Ok(locked) => locked.into_value(&key),
                        Err(Error::Locked(_)) => None,
                        Err(error) => return Err(error),
                    }
                }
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

impl fmt::Debug for ScanForUpdate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScanForUpdate")
            .field("range", &self.range)
            .field("limit", &self.left)
            .field("reverse", &self.reverse)
            .field("skip_locked", &self.skip_locked)
            .finish_non_exhaustive()
    }
}
