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

    /// Returns the number of keys and bytes of all writes and locks. A statement's locks may be
    /// counted only later.
    fn measure(&self, with_pending: bool) -> (usize, usize) {
        let counts =
            |it: &locks::Lock| it.kind != LockKind::Written && (with_pending || !it.is_pending);
        let locked = self.locks.iter().filter(|it| counts(it.1)).map(|it| it.0);
        let mut sizes = BTreeMap::from_iter(locked.chain(&self.marks).map(|key| ((0, *key), 0)));
        for (at, (key, value, _)) in self.log.iter().enumerate() {
            let flush = self.flushes.partition_point(|end| *end <= at);
            sizes.insert((flush, *key), value.map_or(0, |it| it.len));
        }
        (
            sizes.len(),
            sizes
                .iter()
                .map(|((_, key), len)| key_len(*key) + len)
                .sum(),
        )
    }

    pub(super) fn totals(&self, cx: &Choices<'_>) -> Outcome {
        let (least, most) = (self.measure(false), self.measure(true));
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
        cx.must(self.has_ended, TransactionEnded);
        cx.must(self.token.is_some(), InvalidArgument);
        cx.must(key_len(key) > KEY_BYTES_MAX, KeyTooLarge);
        cx.must(
            key_len(key) + value.map_or(0, |it| it.len) > ENTRY_BYTES_MAX,
            EntryTooLarge,
        );
        cx.must(
            self.mode == Mode::Pipelined && value == Some(Val::EMPTY),
            EmptyValue,
        );
    }
}

impl Model<'_> {
    pub(super) fn write(&mut self, cx: &Choices<'_>, t: usize, write: &Write) -> Result<(), Kind> {
        let (txn, pairs) = (&self.txns[t], write.pairs());
        let (mode, keys) = (txn.mode, Vec::from_iter(pairs.iter().map(|it| it.0)));
        let is_due = self.setup.flushes_early && txn.unflushed_keys().len() >= FLUSH_KEYS;
        let earlier_failure = txn.failure;
        // A write need not start a flush if it is refused, or if a flush is already running.
        if mode == Mode::Pipelined && is_due && !txn.has_ended {
            let is_certain = !self.is_busy && cx.observed().is_ok();
            if cx.between(is_certain, true) {
                self.send_writes(cx, t);
            }
        }
        let txn = &self.txns[t];
        cx.must(txn.has_ended, TransactionEnded);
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
        } else {
            let mut after = txn.clone();
            after.log.extend(pairs.iter().map(|it| (it.0, it.1, false)));
            let exceeds = |with_pending| after.measure(with_pending).1 > self.setup.max_bytes;
            cx.refuse(
                exceeds(true),
                exceeds(false) && !keys.is_empty(),
                TransactionTooLarge,
            );
        }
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
        txn.log
            .extend(pairs.iter().map(|it| (it.0, it.1, is_checked_later)));
        cx.must(
            txn.opts.has(Opt::MemoryHook { accepts: false }),
            InvalidArgument,
        );
        cx.decide()
    }

    pub(super) fn buffer_put(
        &mut self,
        cx: &Choices<'_>,
        t: usize,
        key: Key,
        value: Val,
    ) -> Result<(), Kind> {
        let txn = &mut self.txns[t];
        txn.check_entry(cx, key, Some(value));
        cx.decide()?;
        txn.log.push((key, Some(value), false));
        let exceeds = |with_pending| txn.measure(with_pending).1 > self.setup.max_bytes;
        cx.refuse(
            txn.mode != Mode::Pipelined && exceeds(true),
            exceeds(false),
            TransactionTooLarge,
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
        cx.must(
            of != t || len.is_none() || self.txns[t].token.is_some(),
            InvalidArgument,
        );
        self.txns[t].check_open(cx)?;
        let len = len.unwrap();
        self.txns[t].log.truncate(len);
        for savepoint in self.savepoints.iter_mut().filter(|it| it.0 == t) {
            savepoint.1.take_if(|later| *later > len);
        }
        let scans = self
            .slots
            .iter_mut()
            .flat_map(|it| [&mut it.scan, &mut it.locking_scan]);
        for scan in scans.flatten().filter(|scan| scan.view.txn == Some(t)) {
            scan.since = scan
                .since
                .map(|(commits, writes)| (commits, writes.min(len)));
        }
        Ok(())
    }

    pub(super) fn flush(&mut self, cx: &Choices<'_>, t: usize) -> Result<(), Kind> {
        self.txns[t].check_open(cx)?;
        if self.txns[t].mode == Mode::Pipelined {
            self.check_queue(cx);
            cx.decide()?;
            // A dropped call may have been waiting for an earlier flush.
            if !(cx.is_dropped && self.is_busy && cx.either()) {
                self.send_writes(cx, t);
            }
        }
        self.txns[t].failure.map_or(Ok(()), Err)
    }

    /// Runs a flush. If it fails, any of its keys may be locked.
    fn send_writes(&mut self, cx: &Choices<'_>, t: usize) {
        let keys = self.txns[t].unflushed_keys();
        if keys.is_empty() || self.txns[t].failure.is_some() {
            return;
        }
        keys.iter().for_each(|key| self.check_prewrite(cx, t, *key));
        for key in keys {
            if !self.txns[t].only_checks(key) {
                self.lock(cx, t, key, LockKind::Written, Owner::Txn);
            }
        }
        self.savepoints
            .iter_mut()
            .filter(|it| it.0 == t)
            .for_each(|it| it.1 = None);
        let txn = &mut self.txns[t];
        txn.flushes.push(txn.log.len());
        txn.failure = cx.decide().err();
        if txn.failure.is_some() {
            txn.doubt();
        }
    }
}
