//! The writes of a transaction. A call's writes are buffered together or not at all.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::call::{TxnCall, txn_call};
use super::{Mode, Transaction};
use crate::base::{Error, Key, Result, Value, boxed};
use crate::commit::pipelined::Pipeline;
use crate::txn::buffer::merge::Overlay;
use crate::txn::buffer::{FlagOp, KeyWrite, MemBuffer, collect_batch};

/// The condition that a write puts on its keys.
#[derive(Clone, Copy)]
pub(in crate::api) enum WriteIntent {
    /// Puts or deletes keys, whether or not they exist.
    Overwrite,
    /// Puts one key, which must not exist.
    Insert,
}

impl WriteIntent {
    fn is_insert(self) -> bool {
        matches!(self, WriteIntent::Insert)
    }
}

/// # Writes
impl Transaction {
    /// Writes a value. A pessimistic transaction locks the key first, which costs no request if it
    /// is already locked (client-go: `Set`).
    ///
    /// The value may be empty, unless the transaction is pipelined. Point reads of client-go report
    /// a key with an empty value as missing.
    ///
    /// # Errors
    ///
    /// The value is too large; the transaction is too large, or has ended. If the transaction is
    /// pessimistic, the call can fail as [`LockKeys`](crate::LockKeys) does, and then writes
    /// nothing. If the transaction is pipelined, the call may wait for a flush, and returns the
    /// error of an earlier flush, as [`flush`](Self::flush); an empty value is
    /// [`Error::EmptyValue`].
    ///
    /// # Dropping the future
    ///
    /// The key may be locked until the transaction ends.
    #[doc(alias = "Set")]
    pub async fn put(&self, key: impl Into<Key>, value: impl Into<Value>) -> Result<()> {
        self.write(&[(key.into(), Some(value.into()))], WriteIntent::Overwrite)
            .await
    }

    /// Writes a value for a key that must not exist yet.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put); [`Error::KeyExists`] if the key exists. This call returns it if the
    /// transaction is pessimistic or wrote the key itself; otherwise the commit does. A pipelined
    /// transaction may return it from any later call, and cannot be committed after that.
    ///
    /// # Dropping the future
    ///
    /// As [`put`](Self::put).
    pub async fn insert(&self, key: impl Into<Key>, value: impl Into<Value>) -> Result<()> {
        self.write(&[(key.into(), Some(value.into()))], WriteIntent::Insert)
            .await
    }

    /// Deletes a key, whether or not it exists. A pessimistic transaction locks it first
    /// (client-go: `Delete`).
    ///
    /// # Errors
    ///
    /// The transaction is too large, or has ended. If it is pessimistic or pipelined, as
    /// [`put`](Self::put).
    ///
    /// # Dropping the future
    ///
    /// As [`put`](Self::put).
    pub async fn delete(&self, key: impl Into<Key>) -> Result<()> {
        self.write(&[(key.into(), None)], WriteIntent::Overwrite)
            .await
    }

    /// Writes many values. A pessimistic transaction first locks all keys, in a request per region.
    /// The requests run concurrently, so two transactions with the same keys can deadlock.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put). After an error none of the values is written, unless the error comes
    /// from a [`memory_hook`](super::TransactionOptions::memory_hook). A batch far above
    /// `txn.max_bytes` is not read to its end, and the error has the size of the part that was
    /// read.
    ///
    /// # Dropping the future
    ///
    /// As [`put`](Self::put).
    pub async fn batch_put<K: Into<Key>, V: Into<Value>>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Result<()> {
        let write = |(key, value): (K, V)| (key.into(), Some(value.into()));
        let writes = self.collect_batch(pairs.into_iter().map(write))?;
        self.write(&writes, WriteIntent::Overwrite).await
    }

    /// Deletes many keys. A pessimistic transaction first locks all keys, in a request per region.
    ///
    /// # Errors
    ///
    /// As [`delete`](Self::delete). After an error no key is deleted, as for
    /// [`batch_put`](Self::batch_put).
    ///
    /// # Dropping the future
    ///
    /// As [`put`](Self::put).
    pub async fn batch_delete<K: Into<Key>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<()> {
        let writes = self.collect_batch(keys.into_iter().map(|key| (key.into(), None)))?;
        self.write(&writes, WriteIntent::Overwrite).await
    }
}

impl Transaction {
    /// Buffers writes. An insertion must have exactly one write.
    pub(in crate::api) async fn write(
        &self,
        writes: &[KeyWrite],
        intent: WriteIntent,
    ) -> Result<()> {
        if self.mode() != Mode::Optimistic {
            return self.send_write(writes, intent).await;
        }
        let earlier = intent.is_insert().then_some(Overlay::Unknown);
        let stored = store(&mut self.buffer(), writes, earlier);
        let result = stored.and_then(|()| self.check_memory());
        self.errors().note(&result, false);
        result
    }

    /// Collects a batch until it is too large. The buffer is not locked while the iterator runs.
    pub(super) fn collect_batch(
        &self,
        batch: impl Iterator<Item = KeyWrite>,
    ) -> Result<Vec<KeyWrite>> {
        collect_batch(batch, |writes| {
            let checked = self.buffer().check_batch_start(writes);
            self.errors().note(&checked, false);
            checked
        })
    }

    fn send_write<'a>(
        &'a self,
        writes: &'a [KeyWrite],
        intent: WriteIntent,
    ) -> BoxFuture<'a, Result<()>> {
        let pipeline = self.inner.written.pipeline();
        let label = match pipeline {
            Some(_) => "pipelined_write",
            None => "lock_keys",
        };
        boxed(txn_call!(self, label, |call| {
            self.check_open()?;
            match pipeline {
                Some(pipeline) => call.write_pipelined(pipeline, writes, intent).await?,
                None => boxed(call.lock_and_write(writes, intent)).await?,
            }
            self.check_memory()
        }))
    }

    /// Calls the memory hook, if there is one.
    pub(super) fn check_memory(&self) -> Result<()> {
        let Some(hook) = self.inner.options.lock().hooks.memory.clone() else {
            return Ok(());
        };
        let memory = match self.inner.written.pipeline() {
            Some(pipeline) => pipeline.memory(),
            None => self.lock_buffer().memory(),
        };
        hook(memory)
    }
}

impl TxnCall<'_> {
    async fn lock_and_write(&self, writes: &[KeyWrite], intent: WriteIntent) -> Result<()> {
        let must_not_exist = {
            let buffer = self.txn.buffer();
            buffer.check_writes(writes)?;
            intent.is_insert() && needs_absence_check(&buffer, writes, Overlay::Unknown)?
        };

        let keys: Vec<Key> = writes.iter().map(|(key, _)| key.clone()).collect();
        let mut options = self.txn.permanent_locks();
        options.must_not_exist = must_not_exist;
        self.lock(&keys, options).await?;

        // The lock has shown that the key has no stored value, or the transaction has deleted it.
        let earlier = intent.is_insert().then_some(Overlay::Deleted);
        store(&mut self.txn.buffer(), writes, earlier)
    }

    async fn write_pipelined(
        &self,
        pipeline: &Arc<Pipeline>,
        writes: &[KeyWrite],
        intent: WriteIntent,
    ) -> Result<()> {
        pipeline.flush_if_needed(self.io, &self.options).await?;
        loop {
            let generation = pipeline.generation();
            let flushed = match writes {
                // TiKV detects a flushed value itself, but ignores a flushed deletion.
                [(key, _)] if intent.is_insert() && pipeline.has_deletions() => {
                    self.own_write(key).await?
                }
                _ => Overlay::Unknown,
            };
            let mut buffer = self.txn.buffer();
            // If a flush has begun meanwhile, an insertion repeats the lookup: the flush may have
            // moved a concurrent write of the same key out of the buffer.
            if !intent.is_insert() || pipeline.generation() == generation {
                return store(&mut buffer, writes, intent.is_insert().then_some(flushed));
            }
        }
    }
}

/// Stores writes in the buffer.
///
/// `earlier` is `Some` only for an insertion. It is the state of the key if the buffer has no write
/// to it: a flushed write, `Deleted` if the key is known to have no value, or else `Unknown`.
pub(super) fn store(
    buffer: &mut MemBuffer,
    writes: &[KeyWrite],
    earlier: Option<Overlay>,
) -> Result<()> {
    buffer.check_open()?;
    let must_not_exist = match earlier {
        Some(earlier) => needs_absence_check(buffer, writes, earlier)?,
        None => false,
    };
    if must_not_exist {
        // TiKV checks that the key has no value when it receives the write.
        buffer.write_all(writes, &[FlagOp::SetPresumeKeyNotExists])
    } else {
        buffer.write_all(writes, &[])
    }
}

/// Whether the transaction has not written the inserted key, so that TiKV must check for a stored
/// value. Returns `false` if the transaction has deleted the key, and fails if it has written a
/// value.
fn needs_absence_check(
    buffer: &MemBuffer,
    insertion: &[KeyWrite],
    earlier: Overlay,
) -> Result<bool> {
    let (key, _) = &insertion[0];
    match buffer.lookup(key)?.or(earlier) {
        Overlay::Value(_) => Err(Error::KeyExists { key: key.clone() }),
        own => Ok(own == Overlay::Unknown),
    }
}
