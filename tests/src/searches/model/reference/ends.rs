//! The begin and the end of a transaction, its options, and the calls that manage one.

use super::locks::{Age, Owner};
use super::*;

pub(super) fn label_of(Begin(mode, opts): &Begin) -> &'static str {
    let has_start = opts.iter().any(|it| matches!(it, Opt::StartTs(_)));
    if has_start || *mode == Mode::Pipelined {
        "begin"
    } else {
        "timestamp"
    }
}

impl Txn {
    /// Chooses the result of a call that needs an open transaction.
    pub(super) fn check_open(&self, cx: &Choices<'_>) -> Result<(), Kind> {
        cx.must(self.has_ended, TransactionEnded);
        cx.decide()
    }

    fn allows(&self, opt: Opt) -> bool {
        let is_pipelined = self.mode == Mode::Pipelined;
        match opt {
            Opt::FlushConcurrency(count) | Opt::ResolveConcurrency(count) => {
                is_pipelined && count > 0
            }
            Opt::WriteThrottle { percent } => is_pipelined && percent < 100,
            Opt::LockTimeout(_) | Opt::FailOnExpiredLocks(true) => self.mode == Mode::Pessimistic,
            Opt::StartTs(_) | Opt::Filter { .. } if self.read_set.is_some() => false,
            Opt::StartTs(at) => at == At::Now && !self.is_managed,
            Opt::ResolveLocks(false) => !is_pipelined && !self.is_managed,
            Opt::FailOnLocks(true) => !self.is_managed,
            Opt::Heartbeats(false) | Opt::Filter { .. } => !is_pipelined,
            Opt::TxnSource => self.flushes.is_empty(),
            Opt::Assertions { level } => {
                self.flushes.is_empty()
                    || self.opts.has(opt)
                    || level == 0 && !self.opts.has_any(opt)
            }
            _ => true,
        }
    }

    pub(super) fn set(&mut self, cx: &Choices<'_>, opt: Opt) -> Result<(), Kind> {
        use Opt::*;
        if let AsyncCommit(_)
        | OnePc(_)
        | CausalConsistency(_)
        | Assertions { .. }
        | ResolveLocks(_)
        | DiskFull
        | TxnSource
        | CommitCheck { .. }
        | Filter { .. }
        | MemoryHook { .. } = opt
        {
            cx.must(!self.allows(opt), InvalidArgument);
            self.check_open(cx)?;
        }
        // The highest bound applies.
        if !(matches!(opt, CommitAfter(_)) && self.opts.has(CommitAfter(At::Future))) {
            self.opts.set(opt);
        }
        Ok(())
    }

    pub(super) fn getters(&self) -> Reply {
        let options = [
            self.opts.has(Opt::CausalConsistency(true)),
            self.opts.has(Opt::DiskFull),
            self.opts.has_any(Opt::CommitAfter(At::Now)),
            self.opts.has_any(Opt::MemoryHook { accepts: true }),
        ];
        Reply::Getters(self.mode, self.start, self.read_ts, options)
    }

    /// Without any lock, a pessimistic transaction is checked like an optimistic one.
    pub(super) fn commits_pessimistically(&self) -> bool {
        self.mode == Mode::Pessimistic && self.has_lock(|it| it.owner != Owner::Earlier)
    }

    /// `MemBuffer::reset`: "if it writes and locks nothing after the reset, its commit only
    /// releases" the locks.
    pub(super) fn only_releases(&self) -> bool {
        self.log.is_empty() && !self.has_lock(|it| it.owner != Owner::Earlier && !it.is_reset)
    }

    fn is_locked(&self, key: Key) -> bool {
        self.held(key).is_some() && !self.only_releases() || self.marks.contains(&key)
    }

    fn is_filtered(&self, key: Key) -> bool {
        key == FILTERED
            && self.opts.has_any(Opt::Filter {
                sees_deletions: true,
            })
    }

    /// The write of a key that the commit sends.
    pub(super) fn sent(&self, key: Key) -> Option<Option<Val>> {
        // `NEWLY_INSERTED`: "deleting it leaves a lock or nothing".
        if self.flags(key).is_new && self.buffered(key) == Some(None) && !self.only_checks(key) {
            return None;
        }
        let is_due = self.is_locked(key) || self.unflushed_keys().contains(&key);
        self.own(key, usize::MAX)
            .filter(|_| is_due && !self.is_filtered(key))
    }

    /// The record that the commit leaves on a key: a write, or `Some(None)` for a lock.
    pub(super) fn version(&self, key: Key) -> Option<Option<Option<Val>>> {
        let write = self.sent(key);
        if write.is_some() && self.only_checks(key) {
            // A pessimistic commit checks a key with a lock.
            let is_locked = self.is_locked(key) || self.commits_pessimistically();
            return is_locked.then(|| self.own(key, self.flushed()));
        }
        (self.is_locked(key) || write.is_some()).then_some(write)
    }

    /// Whether the commit only checks that the key is absent, because it was inserted and deleted.
    pub(super) fn only_checks(&self, key: Key) -> bool {
        self.flags(key).presumes_absent() && self.buffered(key) == Some(None)
    }
}

impl Model<'_> {
    pub(super) fn timestamp(&mut self, cx: &Choices<'_>) -> Result<(), Kind> {
        cx.wait()?;
        let is_old = cx.ts <= self.issued || cx.ts < self.acknowledged;
        cx.must(is_old, Broken("a new timestamp is above all earlier ones"));
        self.issued = cx.ts;
        cx.decide()
    }

    pub(super) fn begin(
        &mut self,
        cx: &Choices<'_>,
        begin: &Begin,
        is_managed: bool,
    ) -> Result<usize, Kind> {
        let is_serializable = begin.0 == Mode::Serializable;
        let mut txn = Txn {
            mode: if is_serializable {
                Mode::Optimistic
            } else {
                begin.0
            },
            read_set: is_serializable.then(ReadSet::default),
            start: cx.ts,
            read_ts: cx.ts,
            is_managed,
            ..Txn::default()
        };
        begin.1.iter().for_each(|opt| txn.opts.set(*opt));
        cx.must(!begin.1.iter().all(|opt| txn.allows(*opt)), InvalidArgument);
        cx.must(
            txn.mode == Mode::Pipelined && self.setup.version == Version::V8_5_0,
            Unsupported,
        );
        cx.wait()?;
        if !txn.opts.has(Opt::StartTs(At::Now)) {
            self.timestamp(cx)?;
        }
        self.txns.push(txn);
        Ok(self.txns.len() - 1)
    }

    /// Records the errors that a commit or a flush can get for a key.
    pub(super) fn check_prewrite(&self, cx: &Choices<'_>, t: usize, key: Key) {
        let txn = &self.txns[t];
        self.check_flags_at_prewrite(cx, t, key);
        let is_pessimistic = txn.commits_pessimistically();
        let (_, has_record) = self.changed(cx, key, txn.start);
        let is_certain = match txn.held(key) {
            Some(lock) if lock.age != Age::Lost => return,
            Some(lock) => {
                // `Restart`: "the transaction has lost its locks". The cluster lacks this one.
                cx.may(true, Restart);
                self.history[lock.since..]
                    .iter()
                    .any(|it| it.0 == key && it.2.is_some())
            }
            None => {
                !is_pessimistic
                    && self
                        .history
                        .iter()
                        .any(|it| it.0 == key && it.1 > txn.start)
            }
        };
        // `Transaction::buffer`: "A pessimistic transaction does not detect conflicts on keys that
        // are written here and not locked", unless a flag asks for a check.
        let is_checked = !is_pessimistic || txn.held(key).is_some();
        cx.refuse(has_record && is_checked, is_certain, WriteConflict);
        let (is_certain, is_possible) = self.blocked(t, key, false);
        // A pessimistic transaction that writes a key without a lock can roll back the lock holder.
        let is_certain = is_certain && (!is_pessimistic || txn.held(key).is_some());
        let error = if txn.opts.has(Opt::CommitLockTimeout) {
            Locked
        } else {
            txn.opts.error_at_lock()
        };
        for (holder, _) in self.holders(key, Some(t)) {
            // `commit`: "A commit that waits for another transaction's lock can fail with a
            // retryable error". Each of these errors needs the lock of a holder.
            let resolves = !txn.opts.has(Opt::ResolveLocks(false));
            let is_conflict = !resolves || holder.start > txn.start;
            cx.refuse(
                is_conflict,
                is_certain || !resolves && !holder.has_ended,
                WriteConflict,
            );
            let waits = is_possible && (!is_conflict || is_pessimistic);
            cx.refuse(waits, is_certain, error);
            // The deadline may pass while a request that could commit is in flight.
            cx.may(waits && error == DeadlineExceeded, Undetermined);
            cx.may(is_pessimistic, Restart);
        }
    }

    pub(super) fn commit(&mut self, cx: &Choices<'_>, t: usize) -> Outcome {
        self.txns[t].has_ended = true;
        self.txns[t].replace_flushed_insertions(cx);
        if let Some(set) = &mut self.txns[t].read_set {
            set.is_sealed = true;
        }
        let txn = &self.txns[t];
        let is_flushed = !txn.flushes.is_empty();
        // A dropped `commit`: "if it is still waiting for a lock call, a flush or a local latch,
        // the transaction is rolled back".
        cx.may(cx.is_dropped && (self.is_busy || is_flushed), Dropped);
        cx.must(
            txn.has_lock(|it| it.owner == Owner::Attempt),
            InvalidArgument,
        );
        cx.may(
            txn.statement.is_some() && txn.has_lock(|it| it.is_pending),
            InvalidArgument,
        );
        txn.failure.into_iter().for_each(|kind| cx.must(true, kind));
        txn.check_buffer(cx, is_flushed);
        // `MemBuffer::reset`: "if a flush has begun, even an automatic one, its commit fails".
        cx.must(txn.is_partial, InvalidArgument);
        let (mut versions, mut has_checks) = (Vec::new(), false);
        for key in KEYS {
            let (is_locked, write) = (txn.is_locked(key), txn.sent(key));
            if write.is_some() || is_locked {
                self.check_prewrite(cx, t, key);
            }
            let is_shared = txn.held(key).is_some_and(|it| it.kind == LockKind::Shared);
            cx.must(is_shared && write.is_some(), InvalidArgument);
            let is_check = write.is_some() && txn.only_checks(key);
            has_checks |= is_check && txn.version(key).is_none();
            versions.extend(txn.version(key).map(|it| (key, it)));
        }
        let locked = Vec::from_iter(versions.iter().map(|it| it.0));
        let validates = self.validate(cx, t, &locked);
        // `commit_token`: "If the primary key changes all the same, through ... the buffer's flags
        // or a write filter, the commit fails as invalid."
        let is_other = txn.token.is_some_and(|it| it != locked.first().copied());
        cx.refuse(
            is_other,
            !txn.commits_pessimistically() && !locked.is_empty(),
            InvalidArgument,
        );
        cx.must(txn.is_aborted && !locked.is_empty(), WriteConflict);
        let (writes, has) = (!versions.is_empty(), |opt| txn.opts.has(opt));
        if writes || has_checks {
            cx.must(
                txn.inexact_at.is_some() && txn.mode != Mode::Pessimistic,
                InvalidArgument,
            );
            cx.refuse(
                has(Opt::CommitCheck { accepts: false }),
                writes,
                InvalidArgument,
            );
            cx.refuse(has(Opt::CommitAfter(At::Future)), writes, CommitTsLag);
            self.check_queue(cx);
        }
        // `commit_token`: "has written other keys without locking them or asking for a check".
        let is_unlocked = |key: &Key| {
            let has_check = txn.check(*key) != Check::None || txn.flags(*key).presumes_absent();
            txn.commits_pessimistically() && txn.held(*key).is_none() && !has_check
        };
        let is_excluded = validates || txn.token.is_some() && locked.iter().any(is_unlocked);
        let is_plain = writes
            && !is_excluded
            && !is_flushed
            && !has_checks
            && !txn.has_lock(|it| it.kind == LockKind::Shared);
        let is_async = is_plain && !has(Opt::AsyncCommit(false));
        let may_be_one = is_plain && !has(Opt::OnePc(false));
        let is_causal = has(Opt::CausalConsistency(true)) && txn.read_ts == txn.start;
        let (start, result) = (txn.start, cx.decide());
        let is_pessimistic = txn.commits_pessimistically();
        for (key, _) in &versions {
            if is_pessimistic && self.txns[t].held(*key).is_none() {
                let holders = self.txns.iter_mut().filter(|it| it.locks.contains_key(key));
                holders.for_each(Txn::doubt);
            }
            self.txns[t].locks.remove(key);
            self.lock(cx, t, *key, LockKind::Written, Owner::Txn);
        }
        result?;
        if !writes {
            return Ok(Reply::Committed(None, Protocol::TwoPhase));
        }
        // If the commit record is missing, the next comparison of the data reports the lost commit.
        let ts = cx.records.commits.get(&start).copied().unwrap_or(u64::MAX);
        let is_old = ts <= if is_causal { start } else { self.issued };
        cx.must(is_old, Broken("a commit is above the timestamps before it"));
        cx.decide()?;
        self.history
            .extend(versions.iter().map(|it| (it.0, ts, it.1)));
        self.txns[t].commit_ts = Some(ts);
        if !cx.is_dropped {
            self.acknowledged = self.acknowledged.max(ts);
        }
        let protocol = match cx.between(may_be_one && versions.len() == 1, may_be_one) {
            true => Protocol::OnePhase,
            false if is_async => Protocol::Async,
            false => Protocol::TwoPhase,
        };
        Ok(Reply::Committed(Some(ts), protocol))
    }

    /// Commits as a step of another call, and counts the commit in the metrics.
    fn commit_counted(&mut self, cx: &Choices<'_>, t: usize, is_dropped: bool) -> Outcome {
        let outcome = self.commit(cx, t);
        let outcome = if is_dropped { Err(Dropped) } else { outcome };
        self.count("commit", &outcome);
        outcome
    }

    /// A write of the client, in a transaction of its own.
    pub(super) fn write_alone(&mut self, cx: &Choices<'_>, write: &Write) -> Outcome {
        if write.pairs().is_empty() {
            return Ok(Reply::Committed(None, Protocol::TwoPhase));
        }
        let t = self.begin_alone(cx)?;
        self.write(cx, t, write)?;
        self.commit_counted(cx, t, cx.is_dropped)
    }

    /// A read of the newest value and a write, in a transaction of their own.
    pub(super) fn update(&mut self, cx: &Choices<'_>, key: Key, decision: Decision) -> Outcome {
        let t = self.begin_alone(cx)?;
        let view = View {
            ts: cx.ts,
            opts: Opts::default(),
            txn: Some(t),
        };
        self.check_read(cx, &view, key, true);
        let read = if cx.either() { cx.wait() } else { cx.decide() };
        self.count("get", &read);
        read?;
        let previous = self.newest(key);
        let value = match decision {
            Decision::Put(value) => self
                .write(cx, t, &Write::Put(key, value))
                .map(|()| Some(value)),
            Decision::Delete => self.write(cx, t, &Write::Delete(key)).map(|()| None),
            Decision::Keep => Ok(previous),
            Decision::Fail => Err(InvalidArgument),
        };
        let values = [previous, value?];
        let committed = self.commit_counted(cx, t, cx.is_dropped)?;
        Ok(Reply::Updated(values, Box::new(committed)))
    }

    /// Begins the transaction of a call of the client.
    fn begin_alone(&mut self, cx: &Choices<'_>) -> Result<usize, Kind> {
        let begun = if cx.is_dropped && cx.either() {
            Err(Dropped)
        } else {
            Ok(())
        };
        self.count("timestamp", &begun);
        begun?;
        self.txns.push(Txn {
            start: cx.ts,
            read_ts: cx.ts,
            ..Txn::default()
        });
        Ok(self.txns.len() - 1)
    }

    pub(super) fn attempt(
        &mut self,
        cx: &Choices<'_>,
        s: usize,
        begin: &Begin,
    ) -> Result<(), Kind> {
        let begun = self.begin(cx, begin, true);
        // `transact` may refuse the options before it begins an attempt.
        if begun != Err(InvalidArgument) || cx.either() {
            self.count(label_of(begin), &begun);
        }
        if begun.is_err() {
            self.count("transact", &begun);
        }
        let t = begun?;
        self.txns[t].is_retry = self.slots[s].txn.is_some_and(|it| self.txns[it].is_retried);
        self.drop_handle(s, Handle::All);
        self.slots[s].txn = Some(t);
        Ok(())
    }

    /// Whether `transact` may have run this attempt only to see if it still needs a locked key, and
    /// it does. The call then goes on waiting for the lock, without a commit.
    fn needs_awaited_key(&self, t: usize) -> bool {
        let txn = &self.txns[t];
        let is_awaited =
            |key| (txn.sent(key).is_some() || txn.is_locked(key)) && self.blocked(t, key, false).1;
        txn.is_retry
            && !matches!(txn.mode, Mode::Pessimistic | Mode::Pipelined)
            && KEYS.into_iter().any(is_awaited)
    }

    pub(super) fn end_attempt(
        &mut self,
        cx: &Choices<'_>,
        t: usize,
        error: Option<Kind>,
    ) -> Result<(), Kind> {
        let is_retryable = |error| matches!(error, Some(WriteConflict | Restart));
        // The future may also be dropped during the backoff, or while the next attempt begins.
        let is_dropped_now = cx.is_dropped && cx.either();
        let mut result = error.map_or(Ok(()), Err);
        if error.is_none() && self.needs_awaited_key(t) && cx.either() {
            result = Err(WriteConflict);
        } else if error.is_none() {
            result = self.commit_counted(cx, t, is_dropped_now).map(drop);
        } else if self.txns[t].mode == Mode::Pessimistic && !is_retryable(error) {
            // `transact` checks its locks before it returns the error. After a timeout, that check
            // has no time left.
            let (txn, is_late) = (&self.txns[t], error == Some(DeadlineExceeded));
            cx.refuse(
                txn.statement.is_some(),
                txn.has_lock(|it| it.owner == Owner::Attempt),
                InvalidArgument,
            );
            cx.may(is_late, DeadlineExceeded);
            match if is_dropped_now {
                Err(Dropped)
            } else {
                cx.decide()
            } {
                Err(DeadlineExceeded) => self.counts.push(("rollback", "timeout")),
                checked => self.count("rollback", &checked),
            }
        }
        self.txns[t].has_ended = true;
        if cx.is_dropped {
            if is_retryable(result.err()) && cx.either() {
                let begin = Begin(self.txns[t].mode, Vec::new());
                self.count(label_of(&begin), &Err::<(), _>(Dropped));
            }
            result = Err(Dropped);
        } else if is_retryable(result.err()) {
            // An optimistic call on several regions now locks its keys. It tries up to two lock
            // orders. Each takes a timestamp, and may fail before the closure runs.
            if !matches!(self.txns[t].mode, Mode::Pessimistic | Mode::Pipelined) {
                for _ in 0..cx.below(3) {
                    self.count("timestamp", &Ok::<_, Kind>(()));
                }
            }
            self.txns[t].is_retried = true;
            return Err(Retried);
        }
        // An error that no request has caused may count as the closure's own.
        let is_own = error == Some(KeyExists) && !cx.is_dropped && cx.either();
        self.count("transact", &if is_own { Err(Own) } else { result });
        result
    }
}
