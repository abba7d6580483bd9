//! The state of an open transaction in TiKV, by mode: nothing, pessimistic locks or flushed writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::call::txn_call;
use super::{Mode, Transaction, TransactionOptions};
use crate::api::shared::Shared;
use crate::backoff::budget;
use crate::base::{Instant, Mutex, Result, boxed};
use crate::call::CallOptions;
use crate::commit::pipelined::{Pipeline, WriteTotals};
use crate::driver::Io;
use crate::txn::buffer::MemBuffer;
use crate::txn::pessimistic::TxnLocks;
use crate::txn::removals::Removals;
use crate::txn::snapshot::SnapshotReader;
use crate::txn::unattended::Abandoned;

pub(super) enum WrittenState {
    /// Nothing: the transaction is optimistic.
    Nothing,
    /// The locks of a pessimistic transaction.
    Locks(Arc<TxnLocks>),
    /// The flushed writes of a pipelined transaction.
    Pipeline(Arc<Pipeline>),
}

/// Removes locks.
type Removal = Box<dyn FnOnce(Io<'static>) -> BoxFuture<'static, ()> + Send>;

impl WrittenState {
    /// Creates the state of a new transaction.
    pub(super) fn begin(
        shared: &Shared,
        options: &TransactionOptions,
        reads: &SnapshotReader,
        buffer: &Arc<Mutex<MemBuffer>>,
        removals: Arc<Removals>,
        began: Instant,
    ) -> Self {
        let (cluster, resolver) = (&shared.cluster, &shared.read_services.resolver);
        let start_ts = reads.version();
        match options.mode {
            Mode::Optimistic => WrittenState::Nothing,
            Mode::Pessimistic => {
                let services = shared.read_services.clone();
                let locks = TxnLocks::new(services, buffer.clone(), removals, start_ts, began);
                WrittenState::Locks(Arc::new(locks))
            }
            Mode::Pipelined => {
                let is_committing = Arc::<AtomicBool>::default();
                reads.ignore_locks_of(start_ts, &is_committing);
                WrittenState::Pipeline(Arc::new(Pipeline {
                    cluster: cluster.clone(),
                    resolver: resolver.clone(),
                    removals,
                    buffer: buffer.clone(),
                    start_ts,
                    began,
                    options: options.pipeline,
                    assertion_level: Mutex::new(options.assertions.into()),
                    generation: AtomicU64::new(0),
                    has_deletions: AtomicBool::new(false),
                    progress: Mutex::default(),
                    key_queues: Arc::default(),
                    abandoned: Abandoned::default(),
                    is_committing,
                }))
            }
        }
    }

    pub(super) fn locks(&self) -> Option<&Arc<TxnLocks>> {
        match self {
            WrittenState::Locks(locks) => Some(locks),
            WrittenState::Nothing | WrittenState::Pipeline(_) => None,
        }
    }

    pub(super) fn pipeline(&self) -> Option<&Arc<Pipeline>> {
        match self {
            WrittenState::Pipeline(pipeline) => Some(pipeline),
            WrittenState::Nothing | WrittenState::Locks(_) => None,
        }
    }

    /// Whether background work refers to the transaction's buffer.
    pub(super) fn is_used_in_background(&self) -> bool {
        match self {
            WrittenState::Nothing => false,
            WrittenState::Locks(locks) => Arc::strong_count(locks) > 1,
            WrittenState::Pipeline(pipeline) => Arc::strong_count(pipeline) > 1,
        }
    }

    /// Ends the transaction. Returns `None` if there are no locks to remove, or a commit or a
    /// rollback already removes them.
    pub(super) fn roll_back(&self, call_options: &Arc<CallOptions>) -> Option<Removal> {
        match self {
            WrittenState::Nothing => None,
            WrittenState::Locks(locks) => Some(Box::new(locks.roll_back(call_options.clone())?)),
            WrittenState::Pipeline(pipeline) => {
                Some(Box::new(pipeline.roll_back(call_options.clone())?))
            }
        }
    }
}

impl Transaction {
    /// Returns whether heartbeats have stopped extending the transaction's locks, so that other
    /// transactions can take its keys (client-go: `LockCtx.LockExpired`).
    ///
    /// They end when it is older than [`max_lock_ttl`](crate::config::TxnConfig::max_lock_ttl),
    /// when one finds the primary lock gone, or when a flush fails. The result is also `true` while
    /// none has succeeded for [`lock_ttl`](crate::config::TxnConfig::lock_ttl), until one does.
    /// This call sends no request, and does not learn of the loss of another lock than the primary.
    /// Only the commit checks all locks.
    ///
    /// A pessimistic transaction can still commit if no other has written or locked its keys; see
    /// [`fail_on_expired_locks`](TransactionOptions::fail_on_expired_locks). A pipelined one fails
    /// once its heartbeats have ended.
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
        match &self.inner.written {
            _ if self.has_ended() => false,
            WrittenState::Nothing => false,
            WrittenState::Locks(locks) => locks.have_expired(now),
            WrittenState::Pipeline(pipeline) => pipeline.locks_expired(now),
        }
    }

    /// Extends the primary lock of a pessimistic transaction to
    /// [`lock_ttl`](crate::config::TxnConfig::lock_ttl) from now. For transactions without
    /// automatic [heartbeats](TransactionOptions::heartbeats) (client-go: `sendTxnHeartBeat`).
    ///
    /// Returns the TTL of the lock, which counts from the start timestamp. `None`: the transaction
    /// has no pessimistic lock, another has removed it, or it is older than
    /// [`max_lock_ttl`](crate::config::TxnConfig::max_lock_ttl).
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

    /// Returns the total time that writes, [`flush`](Self::flush) and the commit have waited for
    /// flushes; zero unless the transaction is pipelined. Waits whose future was dropped do not
    /// count. Keep a clone to read it after the commit (client-go: `FlushWaitMs`).
    pub fn flush_wait(&self) -> Duration {
        let pipeline = self.inner.written.pipeline();
        pipeline.map_or(Duration::ZERO, |pipeline| pipeline.flush_wait())
    }

    /// Returns the number of keys that the transaction writes or locks, including those that it has
    /// [flushed](Self::flush). A key counts once in each flush, and the locks of a statement
    /// count once it is finished (client-go: `Len`).
    pub fn key_count(&self) -> u64 {
        self.totals().keys
    }

    /// Returns the bytes of the keys and values that [`key_count`](Self::key_count) counts
    /// (client-go: `Size`).
    pub fn size(&self) -> u64 {
        self.totals().bytes
    }

    fn totals(&self) -> WriteTotals {
        match self.inner.written.pipeline() {
            Some(pipeline) => pipeline.totals(),
            None => WriteTotals::default().plus(&self.lock()),
        }
    }

    /// Sends the writes of a pipelined transaction to TiKV, and waits until they are locked there.
    ///
    /// Writes flush automatically when the buffer is large; an explicit flush detects conflicts
    /// earlier. In other transaction modes it does nothing. (client-go: `Flush(true)`, `FlushWait`)
    ///
    /// If the future is dropped, a flush that has begun continues.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::TransactionOptions;
    /// let txn = client.begin_with(TransactionOptions::pipelined()).await?;
    /// txn.insert("import/7", "done").await?;
    /// // If the key exists, this fails before any row is loaded.
    /// txn.flush().await?;
    /// txn.put("row/1", "Ada").await?;
    /// txn.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`WriteConflict`](crate::Error::WriteConflict), [`KeyExists`](crate::Error::KeyExists) or
    /// another failure of this or an earlier flush: the transaction cannot be committed.
    /// `InvalidArgument` while a stage of the [buffer](Self::buffer) is open.
    pub async fn flush(&self) -> Result<()> {
        let Some(pipeline) = self.inner.written.pipeline() else {
            return self.check_open();
        };
        let flush = txn_call!(self, "flush", |call| {
            self.check_open()?;
            pipeline.flush_all(call.io, &call.options).await
        });
        boxed(flush).await
    }
}
