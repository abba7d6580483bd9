//! The methods of `MemBuffer`: writes without locks, undos, limits and the reset.

use super::*;

/// The size limits of a buffer, in bytes.
#[derive(Clone, PartialEq)]
pub(super) struct Limits {
    pub(super) key: usize,
    pub(super) entry: usize,
    /// `None` until the caller sets it.
    pub(super) total: Option<usize>,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            key: KEY_BYTES_MAX,
            entry: ENTRY_BYTES_MAX,
            total: None,
        }
    }
}

impl Txn {
    /// Records the errors of a commit or a flush for a buffer that it can't send.
    pub(super) fn check_buffer(&self, cx: &Choices<'_>, is_flush: bool) {
        let has_nothing_left = is_flush && self.flags.is_empty();
        cx.refuse(self.is_discarded, !has_nothing_left, TransactionEnded);
        cx.must(self.has_shared_mark(), InvalidArgument);
        // A pipelined transaction "cannot lock a key without writing it".
        let is_unwritten = |key: &Key| self.buffered(*key).is_none() || self.only_checks(*key);
        cx.must(
            is_flush && self.marks.iter().any(is_unwritten),
            InvalidArgument,
        );
    }
}

impl Model<'_> {
    pub(super) fn change_buffer(
        &mut self,
        cx: &Choices<'_>,
        t: usize,
        call: &BufferCall,
    ) -> Result<(), Kind> {
        let txn = &mut self.txns[t];
        match call {
            BufferCall::Put(key, value) => self.store(cx, t, (*key, Some(*value)), &[])?,
            BufferCall::PutWithFlags(key, value, ops) | BufferCall::PutShared(key, value, ops) => {
                self.store(cx, t, (*key, Some(*value)), ops)?;
            }
            BufferCall::Delete(key) => self.store(cx, t, (*key, None), &[])?,
            BufferCall::DeleteWithFlags(key, ops) => self.store(cx, t, (*key, None), ops)?,
            BufferCall::TryPut(key, value) => self.try_store(cx, t, (*key, Some(*value)))?,
            BufferCall::TryDelete(key) => self.try_store(cx, t, (*key, None))?,
            BufferCall::Insert(key, value) => {
                let own = txn.buffered(*key);
                cx.must(matches!(own, Some(Some(_))), KeyExists);
                let presume = own.is_none().then_some(FlagOp::SetPresumeKeyNotExists);
                let again = txn
                    .only_checks(*key)
                    .then_some(FlagOp::SetPresumeKeyNotExists);
                self.store(cx, t, (*key, Some(*value)), presume.or(again).as_slice())?;
            }
            BufferCall::UpdateFlags(key, ops) => {
                cx.must(txn.is_discarded, TransactionEnded);
                cx.must(key_len(*key) > txn.limits.key, KeyTooLarge);
                cx.decide()?;
                // "It changes nothing once the transaction has ended or is committing."
                if !txn.has_ended {
                    txn.update_flags(*key, ops);
                    txn.erase_lock(cx, *key, ops);
                }
            }
            BufferCall::Staging => txn.stages.push(txn.log.len()),
            BufferCall::Release(0) | BufferCall::Cleanup(0) | BufferCall::Seal => {}
            BufferCall::Release(depth) => {
                cx.must(*depth != txn.stages.len(), InvalidArgument);
                cx.decide()?;
                txn.stages.pop();
            }
            BufferCall::Cleanup(depth) if *depth > txn.stages.len() => {}
            BufferCall::Cleanup(depth) => {
                cx.must(
                    *depth < txn.stages.len() || txn.token.is_some(),
                    InvalidArgument,
                );
                txn.check_open(cx)?;
                let start = txn.stages.pop().unwrap();
                if !txn.is_discarded {
                    self.undo(cx, t, start);
                }
            }
            BufferCall::Checkpoint => txn.checkpoint = Some(Some(txn.log.len())),
            BufferCall::RevertTo => {
                if let Some(len) = txn.checkpoint {
                    self.revert(cx, t, len)?;
                }
            }
            BufferCall::Reset => self.reset(cx, t),
            BufferCall::DiscardValues => txn.is_discarded = true,
            BufferCall::SetLimits { entry, total } => {
                let limit = |bytes| if bytes == 0 { usize::MAX } else { bytes };
                (txn.limits.entry, txn.limits.total) = (limit(*entry), Some(limit(*total)));
            }
            BufferCall::SetKeyLimit(bytes) => txn.limits.key = *bytes,
        }
        Ok(())
    }

    /// "After `TransactionTooLarge` the write **is** stored."
    fn store(
        &mut self,
        cx: &Choices<'_>,
        t: usize,
        (key, value): (Key, Option<Val>),
        ops: &[FlagOp],
    ) -> Result<(), Kind> {
        self.txns[t].check_entry(cx, key, value);
        cx.decide()?;
        self.check_size(cx, t, &[(key, value)]);
        self.txns[t].store(key, value, ops);
        self.txns[t].erase_lock(cx, key, ops);
        cx.decide()
    }

    fn try_store(
        &mut self,
        cx: &Choices<'_>,
        t: usize,
        (key, value): (Key, Option<Val>),
    ) -> Result<(), Kind> {
        self.txns[t].check_entry(cx, key, value);
        self.check_size(cx, t, &[(key, value)]);
        cx.decide()?;
        self.txns[t].store(key, value, &[]);
        Ok(())
    }

    /// Reverts to a savepoint or a checkpoint. `len` is its length of the log, if it is valid.
    pub(super) fn revert(
        &mut self,
        cx: &Choices<'_>,
        t: usize,
        len: Option<usize>,
    ) -> Result<(), Kind> {
        let txn = &self.txns[t];
        let is_before_stage = len < txn.stages.last().copied();
        cx.must(
            len.is_none() || is_before_stage || txn.token.is_some(),
            InvalidArgument,
        );
        cx.must(txn.is_discarded, TransactionEnded);
        txn.check_open(cx)?;
        self.undo(cx, t, len.unwrap());
        Ok(())
    }

    /// Undoes all but the first `len` writes.
    fn undo(&mut self, cx: &Choices<'_>, t: usize, len: usize) {
        self.txns[t].undo_writes(cx, len);
        self.invalidate_savepoints(t, len + 1);
        let scans = self
            .slots
            .iter_mut()
            .flat_map(|it| [&mut it.scan, &mut it.locking_scan]);
        for scan in scans.flatten().filter(|scan| scan.view.txn == Some(t)) {
            scan.since = scan
                .since
                .map(|(commits, writes)| (commits, writes.min(len)));
        }
    }

    /// Invalidates the savepoints and the checkpoint that have at least `len` writes.
    pub(super) fn invalidate_savepoints(&mut self, t: usize, len: usize) {
        let savepoints = self.savepoints.iter_mut().filter(|it| it.0 == t);
        for position in savepoints
            .map(|it| &mut it.1)
            .chain(&mut self.txns[t].checkpoint)
        {
            position.take_if(|it| *it >= len);
        }
    }

    /// "A pessimistic transaction keeps its locks". A reset "does nothing once the transaction has
    /// ended or is committing".
    fn reset(&mut self, cx: &Choices<'_>, t: usize) {
        let txn = &mut self.txns[t];
        if txn.has_ended {
            return;
        }
        // "Only right after a call of `flush` is there nothing to clear".
        let keeps_all = txn.is_flush_explicit && txn.flags.is_empty();
        txn.is_partial |= !txn.flushes.is_empty() && !keeps_all;
        let flushed = txn.flushed();
        txn.log.truncate(flushed);
        txn.flags.clear();
        txn.marks.clear();
        txn.stages.clear();
        txn.is_discarded = false;
        let is_pessimistic = txn.mode == Mode::Pessimistic;
        for lock in txn.locks.values_mut().filter(|_| is_pessimistic) {
            lock.reset(cx);
        }
        self.undo(cx, t, flushed);
        self.invalidate_savepoints(t, 0);
    }
}
