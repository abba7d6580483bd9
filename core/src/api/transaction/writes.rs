//! The steps that the writes of a transaction share. A call's writes are buffered together or not
//! at all.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::call::{TxnCall, txn_call};
use super::{Mode, Transaction};
use crate::base::{Error, Key, Result, boxed};
use crate::commit::pipelined::Pipeline;
use crate::txn::buffer::merge::Overlay;
use crate::txn::buffer::{FlagOp, KeyWrite, MemBuffer, collect_batch};

impl Transaction {
    /// Buffers writes. With `is_insert`, there is one, whose key must not exist.
    pub(in crate::api) async fn write(&self, writes: &[KeyWrite], is_insert: bool) -> Result<()> {
        if self.mode() != Mode::Optimistic {
            return self.send_write(writes, is_insert).await;
        }
        let below = is_insert.then_some(Overlay::Unknown);
        let stored = store(&mut self.buffer(), writes, below);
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

    fn send_write<'a>(&'a self, writes: &'a [KeyWrite], insert: bool) -> BoxFuture<'a, Result<()>> {
        let pipeline = self.inner.written.pipeline();
        let label = pipeline.map_or("lock_keys", |_| "pipelined_write");
        boxed(txn_call!(self, label, |call| {
            self.check_open()?;
            match pipeline {
                Some(pipeline) => call.write_pipelined(pipeline, writes, insert).await?,
                None => boxed(call.lock_and_write(writes, insert)).await?,
            }
            self.check_memory()
        }))
    }

    /// Calls the memory hook, if there is one.
    fn check_memory(&self) -> Result<()> {
        let Some(hook) = self.inner.options.lock().hooks.memory.clone() else {
            return Ok(());
        };
        let memory = match self.inner.written.pipeline() {
            Some(pipeline) => pipeline.memory(),
            None => self.lock().memory(),
        };
        hook(memory)
    }
}

impl TxnCall<'_> {
    async fn lock_and_write(&self, writes: &[KeyWrite], is_insert: bool) -> Result<()> {
        let must_not_exist = {
            let buffer = self.txn.buffer();
            buffer.check_writes(writes)?;
            is_insert && is_unwritten(&buffer, writes, Overlay::Unknown)?
        };
        let keys: Vec<Key> = writes.iter().map(|(key, _)| key.clone()).collect();
        let mut options = self.txn.permanent_locks();
        options.must_not_exist = must_not_exist;
        self.lock(&keys, options).await?;
        // The lock has shown that the key has no stored value, or the transaction has deleted it.
        let below = is_insert.then_some(Overlay::Deleted);
        store(&mut self.txn.buffer(), writes, below)
    }

    async fn write_pipelined(
        &self,
        pipeline: &Arc<Pipeline>,
        writes: &[KeyWrite],
        is_insert: bool,
    ) -> Result<()> {
        pipeline.flush_if_needed(self.io, &self.options).await?;
        loop {
            let generation = pipeline.generation();
            let flushed = match writes {
                // TiKV detects a flushed value itself, but ignores a flushed deletion.
                [(key, _)] if is_insert && pipeline.has_deletions() => self.own_write(key).await?,
                _ => Overlay::Unknown,
            };
            let mut buffer = self.txn.buffer();
            // Otherwise concurrent writes may have been flushed.
            if !is_insert || pipeline.generation() == generation {
                return store(&mut buffer, writes, is_insert.then_some(flushed));
            }
        }
    }
}

/// Stores writes. For an insertion, `below` is the transaction's write that the buffer lacks.
fn store(buffer: &mut MemBuffer, writes: &[KeyWrite], below: Option<Overlay>) -> Result<()> {
    buffer.check_open()?;
    match below.map_or(Ok(false), |below| is_unwritten(buffer, writes, below))? {
        // TiKV checks that when it receives the write.
        true => buffer.write_all(writes, &[FlagOp::SetPresumeKeyNotExists]),
        false => buffer.write_all(writes, &[]),
    }
}

/// Whether a stored value would refuse an insertion. It doesn't if the transaction has deleted it.
/// Fails if the transaction has written a value.
fn is_unwritten(buffer: &MemBuffer, insertion: &[KeyWrite], below: Overlay) -> Result<bool> {
    let key = &insertion[0].0;
    match buffer.lookup(key)?.or(below) {
        Overlay::Value(_) => Err(Error::KeyExists { key: key.clone() }),
        own => Ok(own == Overlay::Unknown),
    }
}
