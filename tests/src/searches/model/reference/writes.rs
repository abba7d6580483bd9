//! Writes, their limits, savepoints and flushes.

use super::locks::Owner;
use super::*;

impl Txn {
    /// The last write to a key among the first `writes`.
    pub(super) fn own(&self, key: Key, writes: usize) -> Option<Option<Val>> {
        let log = &self.log[..writes.min(self.log.len())];
        log.iter().rfind(|it| it.0 == key).map(|it| it.1)
    }

    pub(super) fn flushed(&self) -> usize {
        self.flushes.last().copied().unwrap_or(0)
    }

    pub(super) fn unflushed_keys(&self) -> BTreeSet<Key> {
        self.log[self.flushed()..].iter().map(|it| it.0).collect()
    }

    /// Returns the number of keys and bytes of the writes, flags and locks, from the flush with the
    /// index `first` on. A statement's locks may be counted only later.
    fn measure(&self, first: usize, with_pending: bool) -> (usize, usize) {
        let counts = |it: &locks::Lock| {
            it.kind != LockKind::Written && !it.is_reset && (with_pending || !it.is_pending)
        };
        let locked = self.locks.iter().filter(|it| counts(it.1)).map(|it| it.0);
        let buffered = locked.chain(&self.marks).chain(self.flags.keys());
        let entries = buffered.map(|key| (self.flushes.len(), *key));
        let entries = entries.chain(self.flushed_keys.iter().copied());
        let mut sizes = BTreeMap::from_iter(entries.map(|entry| (entry, 0)));
        for (at, (key, value, _)) in self.log.iter().enumerate() {
            let flush = self.flushes.partition_point(|end| *end <= at);
            sizes.insert((flush, *key), value.map_or(0, |it| it.len));
        }
        sizes.retain(|(flush, _), _| *flush >= first);
        let bytes = sizes.iter().map(|((_, key), len)| key_len(*key) + len);
        (sizes.len(), bytes.sum())
    }

    pub(super) fn totals(&self, cx: &Choices<'_>) -> Outcome {
        let (least, most) = (self.measure(0, false), self.measure(0, true));
        match *cx.observed() {
            Ok(Reply::Totals(keys, bytes)) if !self.has_ended => Ok(Reply::Totals(
                keys.clamp(least.0, most.0),
                bytes.clamp(least.1, most.1),
            )),
            // The totals are unspecified after the transaction has ended.
            _ => cx.observed().clone(),
        }
    }

    pub(super) fn check_entry(&self, cx: &Choices<'_>, key: Key, value: Option<Val>) {
        cx.must(self.has_ended || self.is_discarded, TransactionEnded);
        cx.must(self.token.is_some(), InvalidArgument);
        cx.must(key_len(key) > self.limits.key, KeyTooLarge);
        cx.must(
            key_len(key) + value.map_or(0, |it| it.len) > self.limits.entry,
            EntryTooLarge,
        );
        cx.must(
            self.mode == Mode::Pipelined && value == Some(Val::EMPTY),
            EmptyValue,
        );
    }
}

impl Model<'_> {
    /// The limit of the size of a transaction's buffer.
    pub(super) fn max_bytes(&self, t: usize) -> usize {
        let default = match self.txns[t].mode {
            Mode::Pipelined => usize::MAX,
            _ => self.setup.max_bytes,
        };
        self.txns[t].limits.total.unwrap_or(default)
    }

    /// Records the error of a buffer that is too large with these further writes.
    pub(super) fn check_size(&self, cx: &Choices<'_>, t: usize, pairs: &[(Key, Option<Val>)]) {
        let mut after = self.txns[t].clone();
        pairs.iter().for_each(|it| after.store(it.0, it.1, &[]));
        let exceeds =
            |with_pending| after.measure(after.flushes.len(), with_pending).1 > self.max_bytes(t);
        let is_certain = exceeds(false) && !pairs.is_empty();
        cx.refuse(exceeds(true), is_certain, TransactionTooLarge);
    }

    pub(super) fn write(&mut self, cx: &Choices<'_>, t: usize, write: &Write) -> Result<(), Kind> {
        let (txn, pairs) = (&self.txns[t], write.pairs());
        let (mode, keys) = (txn.mode, Vec::from_iter(pairs.iter().map(|it| it.0)));
        let is_due =
            self.setup.flushes_early && txn.flags.len() >= FLUSH_KEYS && txn.stages.is_empty();
        let earlier_failure = txn.failure;
        // A write need not start a flush if it is refused, or if a flush is already running.
        if mode == Mode::Pipelined && is_due && !txn.has_ended {
            let is_certain = !self.is_busy && cx.observed().is_ok();
            if cx.between(is_certain, true) {
                self.send_writes(cx, t);
                self.txns[t].is_flush_explicit = false;
            }
        }
        let txn = &self.txns[t];
        cx.must(txn.has_ended || txn.is_discarded, TransactionEnded);
        cx.must(txn.token.is_some(), InvalidArgument);
        pairs.iter().for_each(|it| txn.check_entry(cx, it.0, it.1));
        if let Some(kind) = txn.failure {
            cx.refuse(true, earlier_failure.is_some() && !self.is_busy, kind);
        }
        let mut is_checked_later = false;
        if let Write::Insert(key, _) = *write {
            let own = txn.own(key, usize::MAX);
            let is_flushed = own.is_some() && !txn.unflushed_keys().contains(&key);
            cx.refuse(matches!(own, Some(Some(_))), !is_flushed, KeyExists);
            match mode {
                Mode::Pessimistic if own.is_none() => {
                    cx.must(self.locked_value(cx, t, key).is_some(), KeyExists);
                }
                Mode::Pessimistic => {}
                _ => is_checked_later = own != Some(None),
            }
        }
        if mode == Mode::Pipelined {
            self.check_queue(cx);
        }
        self.check_size(cx, t, &pairs);
        if mode == Mode::Pessimistic {
            self.check_lock(cx, t, &keys, &[]);
            let result = self.lock_all(cx, t, &keys, (LockKind::Exclusive, Owner::Txn));
            if result == Err(TransactionTooLarge) && keys.len() == 1 && cx.either() {
                self.lock(cx, t, keys[0], LockKind::Exclusive, Owner::Txn);
            }
            result?;
        }
        // An optimistic write never waits.
        if mode == Mode::Optimistic {
            cx.decide()
        } else {
            cx.wait()
        }?;
        let txn = &mut self.txns[t];
        let presume = is_checked_later.then_some(FlagOp::SetPresumeKeyNotExists);
        for (key, value) in pairs {
            txn.store(key, value, presume.as_slice());
        }
        cx.must(
            txn.opts.has(Opt::MemoryHook { accepts: false }),
            InvalidArgument,
        );
        cx.decide()
    }

    pub(super) fn rollback_to(
        &mut self,
        cx: &Choices<'_>,
        t: usize,
        back: usize,
    ) -> Result<(), Kind> {
        let (of, len) = self.savepoints[self.savepoints.len() - 1 - back];
        self.revert(cx, t, len.filter(|_| of == t))
    }

    pub(super) fn flush(&mut self, cx: &Choices<'_>, t: usize) -> Result<(), Kind> {
        self.txns[t].check_open(cx)?;
        if self.txns[t].mode == Mode::Pipelined {
            self.check_queue(cx);
            if !self.txns[t].stages.is_empty() {
                cx.must(true, InvalidArgument);
                self.txns[t]
                    .failure
                    .into_iter()
                    .for_each(|it| cx.may(true, it));
            }
            cx.decide()?;
            // A dropped call may have been waiting for an earlier flush.
            if !(cx.is_dropped && self.is_busy && cx.either()) {
                self.send_writes(cx, t);
                self.txns[t].is_flush_explicit = true;
            }
        }
        self.txns[t].failure.map_or(Ok(()), Err)
    }

    /// Runs a flush. If it fails, any of its keys may be locked.
    fn send_writes(&mut self, cx: &Choices<'_>, t: usize) {
        if self.txns[t].flags.is_empty() || self.txns[t].failure.is_some() {
            return;
        }
        let txn = &mut self.txns[t];
        txn.check_buffer(cx, true);
        txn.replace_flushed_insertions(cx);
        let (keys, unsent): (Vec<Key>, Vec<Key>) =
            (txn.unflushed_keys().iter()).partition(|key| txn.sent(**key).is_some());
        let mut writes = txn.log.split_off(txn.flushed());
        writes.retain(|it| !unsent.contains(&it.0));
        txn.log.extend(writes);
        keys.iter().for_each(|key| self.check_prewrite(cx, t, *key));
        for key in keys {
            if !self.txns[t].only_checks(key) {
                self.lock(cx, t, key, LockKind::Written, Owner::Txn);
            }
        }
        self.invalidate_savepoints(t, 0);
        let txn = &mut self.txns[t];
        let (index, taken) = (txn.flushes.len(), take(&mut txn.flags));
        txn.flushed_keys
            .extend(taken.into_keys().map(|key| (index, key)));
        txn.marks.clear();
        txn.is_discarded = false;
        txn.flushes.push(txn.log.len());
        txn.failure = cx.decide().err();
        if txn.failure.is_some() {
            txn.doubt();
        }
    }
}
