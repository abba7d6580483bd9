//! What an open transaction has written to TiKV, by its mode.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::{Mode, Transaction, TransactionOptions};
use crate::api::shared::Shared;
use crate::base::boxed::boxed;
use crate::base::error::{Error, Result};
use crate::base::key::Key;
use crate::base::sync::Mutex;
use crate::base::time::Instant;
use crate::call::CallOptions;
use crate::commit::pipelined::Pipeline;
use crate::driver::io::Io;
use crate::txn::buffer::merge::{Overlay, overlay_of_flushed};
use crate::txn::buffer::{FlagOp, MemBuffer};
use crate::txn::pessimistic::TxnLocks;
use crate::txn::snapshot::SnapshotReader;
use crate::txn::unattended::Abandoned;

pub(super) enum WrittenState {
    /// Nothing: the transaction is optimistic.
    Nothing,
    /// The locks of a pessimistic transaction.
    Locks(Arc<TxnLocks>),
    /// What a pipelined transaction has flushed.
    Pipeline(Arc<Pipeline>),
}

/// Removes locks.
type Removal = Box<dyn FnOnce(Io<'static>) -> BoxFuture<'static, ()> + Send>;

impl WrittenState {
    /// That of a transaction that begins.
    pub(super) fn begin(
        shared: &Shared,
        options: &TransactionOptions,
        reads: &SnapshotReader,
        buffer: &Arc<Mutex<MemBuffer>>,
        began: Instant,
    ) -> Self {
        let (cluster, resolver) = (&shared.cluster, &shared.resolver);
        let start_ts = reads.version();
        match options.mode {
            Mode::Optimistic => WrittenState::Nothing,
            Mode::Pessimistic => {
                let locks = TxnLocks::new(
                    cluster.clone(),
                    resolver.clone(),
                    buffer.clone(),
                    start_ts,
                    began,
                );
                WrittenState::Locks(Arc::new(locks))
            }
            Mode::Pipelined => {
                reads.ignore_locks_of(start_ts);
                WrittenState::Pipeline(Arc::new(Pipeline {
                    cluster: cluster.clone(),
                    resolver: resolver.clone(),
                    buffer: buffer.clone(),
                    start_ts,
                    began,
                    options: options.pipeline,
                    assertion_level: options.assertions.into(),
                    generation: AtomicU64::new(0),
                    has_deletions: AtomicBool::new(false),
                    progress: Mutex::default(),
                    key_queues: Arc::default(),
                    abandoned: Abandoned::default(),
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

    /// Ends the transaction. `None`: there is nothing to remove, or a commit or a rollback does that.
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
    /// What this transaction has written to a key.
    pub(super) async fn own_write(&self, key: &Key) -> Result<Overlay> {
        let buffered = self.lock().lookup(key)?;
        match self.inner.written.pipeline() {
            Some(_) if buffered == Overlay::Unknown => {
                let own = boxed(self.own_writes(std::slice::from_ref(key))).await?;
                Ok(own.into_iter().next().unwrap_or(Overlay::Unknown))
            }
            _ => Ok(buffered),
        }
    }

    /// As [`own_write`](Self::own_write), for many keys.
    pub(super) async fn own_writes(&self, keys: &[Key]) -> Result<Vec<Overlay>> {
        let buffered = self.buffered(keys)?;
        let Some(pipeline) = self.inner.written.pipeline() else {
            return Ok(buffered);
        };
        let (io, call_options) = (Io::unmeasured(&self.inner.driver, "get"), self.options());
        let _pending = call_options.enter();
        let flushed = boxed(pipeline.read(&io, &call_options, keys)).await;
        let flushed = self.inner.errors.note(flushed)?;
        let both = buffered
            .into_iter()
            .zip(flushed.into_iter().map(overlay_of_flushed));
        Ok(both
            .map(|(buffered, flushed)| newest(buffered, flushed))
            .collect())
    }

    /// What the buffer has of these keys.
    pub(super) fn buffered(&self, keys: &[Key]) -> Result<Vec<Overlay>> {
        let buffer = self.lock();
        keys.iter().map(|key| buffer.lookup(key)).collect()
    }

    /// Sends the writes of a pipelined transaction to TiKV now, and waits until they are locked there. Writes do
    /// this by themselves when the buffer is large; an earlier flush shows conflicts earlier. In other transactions it
    /// does nothing. (client-go: `Flush(true)`, `FlushWait`)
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
    /// [`Error::WriteConflict`], [`Error::KeyExists`] or another failure of this or an earlier flush: the transaction
    /// cannot be committed. [`Error::InvalidArgument`] while a stage of the [buffer](Self::buffer) is open.
    pub async fn flush(&self) -> Result<()> {
        self.check_open()?;
        let Some(pipeline) = self.inner.written.pipeline() else {
            return Ok(());
        };
        let (io, call_options) = (Io::new(&self.inner.driver, "flush"), self.options());
        let _pending = call_options.enter();
        let flushed = boxed(pipeline.flush_all(&io, &call_options)).await;
        self.inner.errors.note(flushed)
    }

    /// Flushes the writes of a pipelined transaction if there are enough.
    pub(super) async fn flush_if_needed(&self) -> Result<()> {
        let Some(pipeline) = self.inner.written.pipeline() else {
            return Ok(());
        };
        let (io, call_options) = (Io::unmeasured(&self.inner.driver, "flush"), self.options());
        let _pending = call_options.enter();
        let flushed = boxed(pipeline.flush_if_needed(&io, &call_options)).await;
        self.inner.errors.note(flushed)
    }

    /// Writes a value for a key that must not have one, which TiKV checks when it is sent.
    pub(super) async fn insert_unlocked(&self, key: &Key, value: &Bytes) -> Result<()> {
        self.flush_if_needed().await?;
        loop {
            let generation = self.generation();
            let flushed = match self.inner.written.pipeline() {
                // Of a value that was flushed TiKV knows. A deletion it would not take into account.
                Some(pipeline) if pipeline.has_deletions() => self.own_write(key).await?,
                _ => Overlay::Unknown,
            };
            let mut buffer = self.lock();
            self.check_open()?;
            if self.generation() != generation {
                // What was written meanwhile may have been flushed.
                continue;
            }
            match newest(buffer.lookup(key)?, flushed) {
                Overlay::Value(_) => return Err(Error::KeyExists { key: key.clone() }),
                // Whatever the cluster has of the key, this transaction has deleted it.
                Overlay::Deleted => buffer.try_put_shared(key, value, &[])?,
                Overlay::Unknown => {
                    buffer.try_put_shared(key, value, &[FlagOp::SetPresumeKeyNotExists])?;
                }
            }
            drop(buffer);
            return self.check_memory();
        }
    }
}

fn newest(buffered: Overlay, flushed: Overlay) -> Overlay {
    match buffered {
        Overlay::Unknown => flushed,
        written => written,
    }
}
