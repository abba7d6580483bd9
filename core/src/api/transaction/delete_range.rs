//! The deletion of the rows that a transaction sees in a range.

use std::sync::Arc;

use super::call::{TxnCall, txn_call};
use super::candidates::scan_rows_to_lock;
use super::writes::store;
use super::{Mode, Transaction};
use crate::api::read::scan::Scan;
use crate::base::{Error, Key, KeyRange, Result, boxed};
use crate::call::CallOptions;
use crate::replica::Isolation;
use crate::txn::buffer::KeyWrite;
use crate::txn::buffer::merge::Overlay;
use crate::txn::snapshot::LockedRows;

/// # Deleting a range
impl Transaction {
    /// Deletes all rows that the transaction sees in a range, and returns their number.
    ///
    /// It reads only the keys, from the leaders, and deletes them like
    /// [`batch_delete`](Self::batch_delete). So older snapshots still see the rows, and change
    /// feeds report each deletion. The transaction's own writes in the range are deleted too.
    ///
    /// | mode | a row that another transaction inserts meanwhile | a row that it changes |
    /// |---|---|---|
    /// | optimistic | stays | the commit conflicts |
    /// | serializable | the commit conflicts | the commit conflicts |
    /// | pessimistic | may stay, unless a lock orders the two | is locked and deleted |
    ///
    /// "Meanwhile" begins at the [read timestamp](Self::read_timestamp). A serializable transaction
    /// that finds no row and writes nothing else takes effect at its start, without a conflict.
    ///
    /// If a pessimistic transaction has taken locks before this call, it also deletes the rows that
    /// their earlier holders have inserted. So no row stays if all writers of the range **first
    /// lock one common key**. If the range has changed meanwhile, that takes a timestamp and two
    /// more scans. Rows that another transaction has deleted are not counted, and later reads of
    /// this one do not return them.
    ///
    /// ```
    /// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
    /// # use tikv_core::KeyRange;
    /// let items = txn.delete_range(KeyRange::prefix("cart/7/")).await?;
    /// txn.put("order/7/items", items.to_string()).await?;
    /// txn.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`Scan::try_next`](crate::Scan::try_next) and [`batch_delete`](Self::batch_delete): after
    /// an error no row is deleted, unless it is that of a
    /// [`memory_hook`](super::TransactionOptions::memory_hook). A timeout covers the whole call.
    ///
    /// - [`Error::TransactionTooLarge`]: the keys exceed `txn.max_bytes`. The commit of a
    ///   serializable transaction also fails if they exceed `txn.read_set_max_bytes`. Use
    ///   [`delete_range_in_batches`](crate::TransactionClient::delete_range_in_batches);
    /// - [`Error::InvalidArgument`] in a pipelined transaction, which can't scan its own writes.
    ///
    /// # Dropping the future
    ///
    /// No row is deleted. Rows may stay locked until the transaction ends.
    pub async fn delete_range(&self, range: impl Into<KeyRange>) -> Result<u64> {
        let range = range.into();
        let delete = txn_call!(self, "txn_delete_range", |call| {
            call.delete_range(range).await
        });
        boxed(delete).await
    }
}

impl TxnCall<'_> {
    async fn delete_range(&self, range: KeyRange) -> Result<u64> {
        let txn = self.txn;
        txn.buffer().check_open()?;
        if txn.mode() == Mode::Pipelined {
            return Err(Error::invalid_argument(
                "a pipelined transaction can't delete a range, since it can't scan its own writes; \
                 delete the keys that a scan of `snapshot()` returns",
            ));
        }

        let deletions = if txn.for_update_timestamp() > txn.read_timestamp() {
            boxed(self.newest_deletions(range)).await?
        } else {
            self.scan_deletions(self.visible_rows(range)).await?
        };
        let rows = if txn.is_pessimistic() {
            self.lock_and_count(&deletions).await?
        } else {
            deletions.len()
        };
        store(&mut txn.buffer(), &deletions, None)?;
        txn.check_memory().map(|()| rows as u64)
    }

    /// The deletions of a transaction whose locks are newer than its snapshot. They cover the
    /// newest rows, and those of the snapshot, which its later reads would otherwise return.
    async fn newest_deletions(&self, range: KeyRange) -> Result<Vec<KeyWrite>> {
        // One scan is enough, unless a write conflict shows that the range has changed.
        match self
            .scan_deletions(self.unchanged_rows(range.clone()))
            .await
        {
            Err(Error::WriteConflict(_)) => {}
            result => return result,
        }

        let mut deletions = self
            .scan_deletions(self.visible_rows(range.clone()))
            .await?;
        let newest = scan_rows_to_lock(self, self.txn.reader(), range).await?;
        deletions.extend(self.scan_deletions(newest).await?);
        deletions.sort_by(|(one, _), (other, _)| one.cmp(other));
        deletions.dedup();
        Ok(deletions)
    }

    /// The rows at the read timestamp.
    fn visible_rows(&self, range: KeyRange) -> Scan {
        let txn = self.txn;
        let options = Arc::new(self.options_of_steps());
        txn.scan_with_reader(txn.reader(), options, range, LockedRows::Wait)
            .recorded()
    }

    /// The rows at the read timestamp. The scan fails with a write conflict if the range has a
    /// newer version or is being written.
    fn unchanged_rows(&self, range: KeyRange) -> Scan {
        let txn = self.txn;
        let mut options = self.options_of_steps();
        options.set_reads(|reads| reads.isolation = Isolation::ReadCommittedCheck);
        // The transaction's reader would bypass the locks of later commits that it has met.
        let reads = Arc::new(txn.inner.shared.reads(txn.read_timestamp()));
        let scan = txn.scan_with_reader(reads, Arc::new(options), range, LockedRows::Wait);
        scan.with_handled_errors().in_one_call()
    }

    fn options_of_steps(&self) -> CallOptions {
        let mut options = CallOptions::clone(&self.options);
        options.is_step = true;
        options
    }

    /// A deletion for each row of a scan. Stops as soon as they alone are too large.
    async fn scan_deletions(&self, scan: Scan) -> Result<Vec<KeyWrite>> {
        let mut scan = scan.keys_only();
        let deadline = self.options.deadline(self.io.began());
        let limit = self.txn.lock_buffer().total_limit();

        let mut deletions = Vec::new();
        let mut size = 0;
        while let Some(page) = scan.next_page_until(deadline).await? {
            size += page.iter().map(|(key, _)| key.len()).sum::<usize>();
            if size > limit {
                return Err(Error::TransactionTooLarge { size, limit });
            }
            deletions.extend(page.into_iter().map(|row| (row.into_parts().0, None)));
        }
        Ok(deletions)
    }

    /// Locks the keys of deletions, and returns the number of those that still have a row.
    async fn lock_and_count(&self, deletions: &[KeyWrite]) -> Result<usize> {
        self.txn.buffer().check_writes(deletions)?;
        let keys: Vec<Key> = deletions.iter().map(|(key, _)| key.clone()).collect();
        let locked = self.lock(&keys, self.txn.permanent_locks()).await?;
        let buffer = self.txn.lock_buffer();
        let has_row = |key: &&Key| match buffer.lookup(key) {
            Ok(Overlay::Unknown) => locked.get(*key).is_some_and(|it| it.exists),
            own => matches!(own, Ok(Overlay::Value(_))),
        };
        Ok(keys.iter().filter(has_row).count())
    }
}
