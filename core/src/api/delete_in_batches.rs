//! The deletion of a range that is too large for one transaction.

use super::read::scan::Scan;
use super::transaction::WriteIntent;
use super::transaction_client::TransactionClient;
use crate::base::{Error, KeyRange, Result, boxed};
use crate::dispatch::Page;
use crate::txn::buffer::KeyWrite;

/// The most rows of a batch.
const BATCH_ROWS: u32 = 1024;
/// The most bytes of a batch's keys. The TTL of locks grows with the size of a commit, so after a
/// crash the locks of a larger batch would block other transactions for longer.
const BATCH_BYTES: usize = 256 * 1024;

/// # Deleting a large range
impl TransactionClient {
    /// Deletes the rows of a range in many small transactions, and returns their number. **This is
    /// not atomic**, unlike [`Transaction::delete_range`](crate::Transaction::delete_range):
    /// readers can see a part of the range deleted, and an error leaves it so.
    ///
    /// It deletes each key that has a row when the call begins, in ascending order, even if the row
    /// has changed since. Rows that are inserted later may stay. Older snapshots still see the
    /// rows, and change feeds report each deletion. The call reads only keys, and has one batch in
    /// memory: up to 1,024 keys of one region. That number may change.
    ///
    /// After each batch, `on_progress` gets the number of rows that are deleted so far, and the
    /// range that is left. That number includes rows that others have deleted since the call began.
    /// If the call fails after it has passed further keys without rows, `on_progress` is called
    /// once more.
    ///
    /// The client's timeout applies to each batch and each read, so any number of regions may be
    /// empty. The call works while TiKV's disks are almost full, unless
    /// [`with_disk_full`](Self::with_disk_full) forbids that.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::KeyRange;
    /// let logs = KeyRange::prefix("log/2025/");
    /// client.delete_range_in_batches(logs, |rows, _rest| println!("{rows} deleted")).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`Scan::try_next`] and [`batch_put`](Self::batch_put). To continue, also after an
    /// [undetermined](Error::is_undetermined) batch, call it with the range that is left. The
    /// whole range works too, but TiKV then has to step over the deleted rows.
    ///
    /// # Dropping the future
    ///
    /// The batch that is being committed continues, and no other begins.
    pub async fn delete_range_in_batches(
        &self,
        range: impl Into<KeyRange>,
        mut on_progress: impl FnMut(u64, &KeyRange),
    ) -> Result<u64> {
        let mut reported = range.into();
        let mut deletion = BatchedDeletion {
            client: self.for_deletions(),
            rest: reported.clone(),
            scan: None,
            pending: Vec::new(),
            deleted_rows: 0,
        };
        loop {
            let batch_result = boxed(deletion.next_batch()).await;
            if matches!(batch_result, Ok(DeletionStep::NoRowsLeft)) {
                return Ok(deletion.deleted_rows);
            }
            // Progress is reported before an error is returned, so that the caller can resume.
            if deletion.rest != reported {
                reported = deletion.rest.clone();
                on_progress(deletion.deleted_rows, &reported);
            }
            batch_result?;
        }
    }
}

/// The progress of one call.
struct BatchedDeletion {
    client: TransactionClient,
    rest: KeyRange,
    /// One snapshot lists all keys, so that the call ends however fast others insert rows.
    scan: Option<Box<Scan>>,
    /// The deletions that are listed, but not committed.
    pending: Vec<KeyWrite>,
    deleted_rows: u64,
}

/// The outcome of an attempt to delete the next batch.
enum DeletionStep {
    Deleted,
    NoRowsLeft,
}

impl BatchedDeletion {
    /// Deletes the next batch, if any row is left.
    async fn next_batch(&mut self) -> Result<DeletionStep> {
        if self.pending.is_empty() {
            let rows = self.next_page().await?.into_iter().flatten();
            self.pending = rows.map(|row| (row.into_parts().0, None)).collect();
        }
        let Some((first, _)) = self.pending.first() else {
            return Ok(DeletionStep::NoRowsLeft);
        };
        self.rest = KeyRange::new(first, self.rest.end().cloned());
        let max_bytes = BATCH_BYTES.min(self.client.handle.call_options.config.txn.max_bytes);
        let len = batch_len(&self.pending, max_bytes);
        let batch: Vec<_> = self.pending.drain(..len).collect();
        self.commit(&batch).await?;
        Ok(DeletionStep::Deleted)
    }

    /// Lists the next keys. Takes a new snapshot if GC has passed the current one.
    async fn next_page(&mut self) -> Result<Option<Page>> {
        loop {
            let is_continued = self.scan.is_some();
            let scan = match &mut self.scan {
                Some(scan) => scan,
                None => {
                    let scan = self.client.snapshot().await?.scan(self.rest.clone());
                    let scan = scan.keys_only().page_size(BATCH_ROWS).timed_by_request();
                    self.scan.insert(Box::new(scan))
                }
            };
            let error = match scan.next_page().await {
                Ok(page) => return Ok(page),
                Err(error) => error,
            };
            let before = std::mem::replace(&mut self.rest, scan.remaining());
            let has_advanced = is_continued || self.rest != before;
            match error {
                // A long deletion neither holds GC back nor fails because of it. But if a new
                // snapshot has made no progress, another one could repeat that for ever.
                Error::SnapshotTooOld { .. } if has_advanced => self.scan = None,
                error => return Err(error),
            }
        }
    }

    async fn commit(&mut self, batch: &[KeyWrite]) -> Result<()> {
        self.client
            .write_blindly("delete_batch", batch, WriteIntent::Overwrite)
            .await?;
        self.deleted_rows += batch.len() as u64;
        if let Some((last, _)) = batch.last() {
            self.rest = KeyRange::new(last.next(), self.rest.end().cloned());
        }
        Ok(())
    }
}

/// The number of deletions that fit into a batch, but at least one.
fn batch_len(deletions: &[KeyWrite], max_bytes: usize) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for (key, _) in deletions {
        bytes += key.len();
        if bytes > max_bytes {
            break;
        }
        count += 1;
    }
    count.max(1)
}
