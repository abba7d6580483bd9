//! The calls of a transaction that take locks or keep them alive.

use std::time::Duration;

use bytes::Bytes;

use super::Transaction;
use super::call::txn_call;
use super::fair_locking::FairLocking;
use super::lock_keys::LockKeys;
use super::read_options::ReadPurpose;
use super::reads::value;
use super::scan_for_update::ScanForUpdate;
use super::written::WrittenState;
use crate::backoff::budget;
use crate::base::{Key, KeyRange, Result, boxed};
use crate::txn::snapshot::ValueRequest;

/// # Locks
impl Transaction {
    /// Reads a key and protects it against concurrent writes, like `SELECT FOR UPDATE`.
    ///
    /// A pessimistic transaction locks the key, and reads its newest version in the same request.
    /// An optimistic one reads at its read timestamp, and its commit fails if another transaction
    /// has written the key since its start. Both read from the leader, whatever the read options.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get), and as [`LockKeys`].
    ///
    /// # Dropping the future
    ///
    /// Keys may stay locked until the transaction ends.
    pub async fn get_for_update(&self, key: impl Into<Key>) -> Result<Option<Bytes>> {
        let key = key.into();
        if self.is_pessimistic() {
            Ok(self.lock_and_read(vec![key]).await?.pop().flatten())
        } else {
            let reading = self.read(key, ReadPurpose::ForUpdate, ValueRequest::Value);
            Ok(reading.await?.map(value))
        }
    }

    /// Reads many keys like [`get_for_update`](Self::get_for_update), in the order of `keys`, which
    /// may contain duplicates.
    ///
    /// ```
    /// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
    /// let seats = txn.batch_get_for_update(["seat/1", "seat/2"]).await?;
    /// if seats.iter().all(Option::is_none) {
    ///     txn.batch_put([("seat/1", "Ada"), ("seat/2", "Ada")]).await?;
    /// }
    /// txn.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`get_for_update`](Self::get_for_update); if one key fails, the whole call fails.
    ///
    /// # Dropping the future
    ///
    /// Keys may stay locked until the transaction ends.
    pub async fn batch_get_for_update<K: Into<Key>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Bytes>>> {
        let keys: Vec<Key> = keys.into_iter().map(Into::into).collect();
        if self.is_pessimistic() {
            self.lock_and_read(keys).await
        } else {
            self.read_many(keys, ReadPurpose::ForUpdate, ValueRequest::Value, value)
                .await
        }
    }

    /// Locks keys without writing them. In an optimistic transaction, the commit fails if another
    /// transaction writes one. See [`LockKeys`] for the options. (client-go: `LockKeys`)
    pub fn lock_keys<K: Into<Key>>(&self, keys: impl IntoIterator<Item = K>) -> LockKeys {
        LockKeys::new(self, keys.into_iter().map(Into::into).collect())
    }

    /// Returns a scan that locks its rows, for example for job queues. See [`ScanForUpdate`].
    pub fn scan_for_update(&self, range: impl Into<KeyRange>) -> ScanForUpdate {
        ScanForUpdate::new(self, range.into())
    }

    /// Begins a statement that keeps its locks when it is retried.
    ///
    /// Only one statement can run at a time. [Finish](FairLocking::finish) or drop it before the
    /// commit: while it holds locks, the commit fails and the transaction is rolled back.
    /// (client-go: `StartAggressiveLocking`)
    ///
    /// # Errors
    ///
    /// The transaction is not pessimistic, or has ended, or another statement is running. Or
    /// [`next_gen`](crate::ProtocolConfig::next_gen) is on: such clusters have no fair locking.
    #[doc(alias = "StartAggressiveLocking")]
    pub fn fair_locking(&self) -> Result<FairLocking> {
        FairLocking::begin(self)
    }

    /// Returns whether heartbeats have stopped extending the transaction's locks, so that other
    /// transactions can take its keys (client-go: `LockCtx.LockExpired`).
    ///
    /// Heartbeats end when the transaction is older than
    /// [`max_lock_ttl`](crate::config::TxnConfig::max_lock_ttl) (`max_pipelined_lock_ttl` if it is
    /// pipelined), when a heartbeat finds the primary lock gone, or when a flush fails. The result
    /// is also `true` while no heartbeat has succeeded for
    /// [`lock_ttl`](crate::config::TxnConfig::lock_ttl), until one does. This call sends no
    /// request, and does not learn of the loss of another lock than the primary. Only the commit
    /// checks all locks.
    ///
    /// A pessimistic transaction can still commit if no other has written or locked its keys; see
    /// [`fail_on_expired_locks`](super::TransactionOptions::fail_on_expired_locks). A pipelined
    /// one fails once its heartbeats have ended.
    /// The result is `false` for a transaction that has no locks, or has ended.
    ///
    /// ```
    /// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
    /// if txn.locks_expired() {
    ///     // More work would probably be lost.
    ///     txn.rollback().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn locks_expired(&self) -> bool {
        let now = self.inner.driver.now();
        if self.has_ended() {
            return false;
        }
        match &self.inner.written {
            WrittenState::Nothing => false,
            WrittenState::Locks(locks) => locks.have_expired(now),
            WrittenState::Pipeline(pipeline) => pipeline.locks_expired(now),
        }
    }

    /// Extends the primary lock of a pessimistic transaction to
    /// [`lock_ttl`](crate::config::TxnConfig::lock_ttl) from now. For transactions without
    /// automatic [heartbeats](super::TransactionOptions::heartbeats)
    /// (client-go: `sendTxnHeartBeat`).
    ///
    /// Returns the TTL of the lock, which counts from the start timestamp. `None`: the transaction
    /// has no pessimistic lock, another transaction has removed the lock, or this transaction is
    /// older than [`max_lock_ttl`](crate::config::TxnConfig::max_lock_ttl).
    ///
    /// # Errors
    ///
    /// The transaction has ended, or PD or the region of the lock is unavailable.
    ///
    /// # Dropping the future
    ///
    /// The lock may still be extended.
    pub async fn send_heartbeat(&self) -> Result<Option<Duration>> {
        let Some(locks) = self.inner.written.locks() else {
            return self.check_open().map(|()| None);
        };
        let heartbeat = txn_call!(self, "heartbeat", |call| {
            self.check_open()?;
            locks.send_heartbeat(&call.step(budget::HEARTBEAT_MS)).await
        });
        boxed(heartbeat).await
    }
}
