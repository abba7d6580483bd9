//! The deletion of the rows that a transaction sees in a range.

use std::sync::Arc;

use super::call::{TxnCall, txn_call};
use super::writes::store;
use super::{Mode, Transaction};
use crate::base::{Error, Key, KeyRange, Result, boxed};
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
    /// | pessimistic | stays, unless this one has locked it | is locked and deleted |
    ///
    /// "Meanwhile" begins at the [read timestamp](Self::read_timestamp). A serializable transaction
    /// that finds no row and writes nothing else takes effect at its start, without a conflict. A
    /// pessimistic one does not count the rows that another has deleted meanwhile.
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
        let delete = txn_call!(self, "txn_delete_range", |call| call
            .delete_range(range)
            .await);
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
        let mut deletions = self.scan_deletions(range.clone()).await?;
        let rows = match txn.inner.written.locks() {
            Some(locks) => {
                deletions.extend(locks.locked_rows(range).into_iter().map(|key| (key, None)));
                deletions.sort_by(|one, other| one.0.cmp(&other.0));
                deletions.dedup();
                self.lock_and_count(&deletions).await?
            }
            None => deletions.len(),
        };
        store(&mut txn.buffer(), &deletions, None)?;
        txn.check_memory().map(|()| rows as u64)
    }

    /// A deletion for each row at the read timestamp. Stops as soon as they alone are too large.
    async fn scan_deletions(&self, range: KeyRange) -> Result<Vec<KeyWrite>> {
        let (txn, mut options) = (self.txn, self.options.clone());
        Arc::make_mut(&mut options).is_step = true;
        let scan = txn.scan_of(txn.reader(), options, range, LockedRows::Wait);
        let mut scan = scan.recorded().keys_only();
        let (deadline, limit) = (
            self.options.deadline(self.io.began()),
            txn.lock().total_limit(),
        );
        let (mut deletions, mut size) = (Vec::new(), 0);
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
        let buffer = self.txn.lock();
        let has_row = |key: &&Key| match buffer.lookup(key) {
            Ok(Overlay::Unknown) => locked.get(*key).is_some_and(|it| it.exists),
            own => matches!(own, Ok(Overlay::Value(_))),
        };
        Ok(keys.iter().filter(has_row).count())
    }
}
