//! Locks: locking reads and scans, statements, and expiry.

use super::*;

#[derive(Clone, Copy, PartialEq)]
pub(super) struct Lock {
    pub(super) kind: LockKind,
    pub(super) owner: Owner,
    pub(super) age: Age,
    /// The length of the history when the lock was acquired.
    pub(super) since: usize,
    /// Whether the lock belongs to a statement or a dropped call that may still be running.
    pub(super) is_pending: bool,
    /// Whether a reset or `DelKeyLocked` has removed the lock from the buffer since the last call
    /// that has locked the key.
    pub(super) is_reset: bool,
    is_primary: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Owner {
    Txn,
    Attempt,
    /// The previous attempt of the statement. The current attempt has not locked the key again.
    Earlier,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Age {
    Fresh,
    /// Another transaction that encounters the lock removes it.
    Expired,
    /// Another transaction may remove the lock, because its primary lock may have expired.
    Doubtful,
    Lost,
}

impl Lock {
    /// A reset may miss the lock of a statement or a running call, which enters the buffer later.
    pub(super) fn reset(&mut self, cx: &Choices<'_>) {
        self.is_reset |= self.owner == Owner::Txn && cx.between(!self.is_pending, true);
    }
}

impl Txn {
    /// The lock that the transaction relies on, even if it is lost.
    pub(super) fn held(&self, key: Key) -> Option<&Lock> {
        self.locks
            .get(&key)
            .filter(|lock| lock.owner != Owner::Earlier)
    }

    pub(super) fn has_lock(&self, wanted: impl Fn(&Lock) -> bool) -> bool {
        self.locks.values().any(wanted)
    }

    pub(super) fn end_statement(&mut self, is_finished: bool) {
        let stays = |it: &Lock| it.owner == Owner::Txn || is_finished && it.owner == Owner::Attempt;
        self.locks.retain(|_, lock| stays(lock));
        self.locks
            .values_mut()
            .for_each(|lock| lock.owner = Owner::Txn);
        (self.statement, self.has_reported) = (None, false);
    }

    pub(super) fn has_locked(&self, cx: &Choices<'_>, key: Key) -> Reply {
        let lock = self.held(key).filter(|_| !self.has_ended);
        // A lock that has passed from the statement to the transaction may count for either.
        Reply::Flag(lock.is_some_and(|it| cx.between(it.owner == Owner::Attempt, it.is_pending)))
    }

    /// After a failed call, marks the previous attempt's locks on its keys as possibly released.
    fn on_result(
        &mut self,
        cx: &Choices<'_>,
        result: Result<(), Kind>,
        is_named: impl Fn(&Key) -> bool,
    ) {
        if result.is_err() && self.mode == Mode::Pessimistic {
            self.end_presumptions(cx, &is_named);
        }
        for (key, lock) in self.locks.iter_mut().filter(|_| result.is_err()) {
            if is_named(key) && lock.owner == Owner::Earlier && lock.age == Age::Fresh {
                lock.age = Age::Doubtful;
            }
        }
    }

    pub(super) fn expire(&mut self) {
        for lock in self.locks.values_mut().filter(|lock| lock.age != Age::Lost) {
            if self.opts.has(Opt::Heartbeats(false)) {
                lock.age = Age::Expired;
            } else if lock.owner == Owner::Earlier {
                lock.age = Age::Doubtful;
            }
        }
    }

    pub(super) fn doubt(&mut self) {
        let kept = self.locks.values_mut().filter(|lock| lock.age != Age::Lost);
        kept.for_each(|lock| lock.age = Age::Doubtful);
    }

    pub(super) fn doubt_pessimistic_locks(&mut self) {
        if self.mode == Mode::Pessimistic {
            self.doubt();
        }
    }

    pub(super) fn locks_expired(&self, cx: &Choices<'_>) -> bool {
        let is_certain = self.has_lock(|it| it.age == Age::Expired && it.owner != Owner::Earlier);
        !self.has_ended && cx.between(is_certain, self.has_lock(|it| it.age != Age::Fresh))
    }

    pub(super) fn settle(&mut self, found: &Settled, all: &mut BTreeSet<(Key, u64, LockKind)>) {
        self.is_locking = false;
        self.locks.retain(|_, _| !self.has_ended);
        for (key, lock) in &mut self.locks {
            let entry = (*key, self.start, lock.kind);
            if lock.age != Age::Fresh && !found.locks.contains(&entry) {
                lock.age = Age::Lost;
            }
            all.extend((lock.age != Age::Lost).then_some(entry));
            lock.is_pending &= self.statement.is_some();
        }
    }
}

impl Model<'_> {
    /// Returns the locks on a key, except the lock of the given transaction. Includes the locks of
    /// transactions that have just ended.
    pub(super) fn holders(
        &self,
        key: Key,
        but: Option<usize>,
    ) -> impl Iterator<Item = (&Txn, &Lock)> {
        let others = self
            .txns
            .iter()
            .enumerate()
            .filter(move |it| Some(it.0) != but);
        let locks = others.filter_map(move |(_, txn)| Some((txn, txn.locks.get(&key)?)));
        locks.filter(|it| it.1.age != Age::Lost)
    }

    /// Whether a lock certainly still exists. The previous call may have removed an expired lock.
    pub(super) fn stays(&self, lock: &Lock) -> bool {
        lock.age == Age::Fresh || !self.is_busy
    }

    /// Returns whether other locks certainly block a transaction on a key, and whether they may.
    pub(super) fn blocked(&self, t: usize, key: Key, is_shared: bool) -> (bool, bool) {
        let fails = self.txns[t].opts.has(Opt::FailOnLocks(true));
        let (mut is_certain, mut is_possible) = (false, false);
        for (holder, lock) in self.holders(key, Some(t)) {
            if !(is_shared && lock.kind == LockKind::Shared) {
                is_certain |=
                    !holder.has_ended && (fails && self.stays(lock) || lock.age == Age::Fresh);
                is_possible |= fails || lock.age != Age::Expired;
            }
        }
        (is_certain, is_possible)
    }

    /// Records the errors that a transaction can get when it locks these keys, or marks them for
    /// its commit.
    pub(super) fn check_lock(&self, cx: &Choices<'_>, t: usize, keys: &[Key], opts: &[LockOpt]) {
        let (txn, is_shared) = (&self.txns[t], opts.contains(&LockOpt::Shared));
        cx.must(txn.has_ended || txn.is_discarded, TransactionEnded);
        cx.must(
            txn.mode == Mode::Pipelined || txn.token.is_some(),
            InvalidArgument,
        );
        cx.must(
            keys.iter().any(|key| key_len(*key) > txn.limits.key),
            KeyTooLarge,
        );
        if txn.mode != Mode::Pessimistic {
            return;
        }
        cx.must(
            txn.opts.has(Opt::FailOnExpiredLocks(true)) && txn.locks_expired(cx),
            Restart,
        );
        self.check_queue(cx);
        let is_long = match opts.iter().find(|it| matches!(it, LockOpt::Wait(_))) {
            Some(wait) => *wait == LockOpt::Wait(Wait::Long),
            None => txn.opts.has(Opt::LockTimeout(Wait::Long)),
        };
        let waits = is_long && !txn.opts.has(Opt::FailOnLocks(true));
        for &key in keys {
            self.check_flags_at_lock(cx, t, key);
            if let Some(lock) = txn.held(key) {
                cx.must(lock.kind == LockKind::Shared && !is_shared, InvalidArgument);
                // If the lock is lost, the read of the value may encounter another transaction's
                // prewrite lock.
                let is_taken = self.holders(key, Some(t)).any(|it| it.0.has_crashed);
                cx.may(is_taken, txn.opts.error_at_lock());
            } else {
                let (is_certain, is_possible) = self.blocked(t, key, is_shared);
                // `LockKeys`: "another transaction held a lock for longer than this call may wait".
                cx.refuse(is_possible, is_certain, Locked);
                // "A call with a timeout keeps trying until the timeout, and then fails."
                cx.may(is_possible && waits, DeadlineExceeded);
                // `Deadlock`: "the lock holder waits for this transaction", here in a dropped call.
                let is_awaited = self.holders(key, Some(t)).any(|it| it.0.is_locking);
                cx.may(is_awaited && !txn.locks.is_empty(), Deadlock);
            }
        }
    }

    /// `max_queued_bytes` refuses only a call that finds earlier work in the queue.
    pub(super) fn check_queue(&self, cx: &Choices<'_>) {
        cx.may(self.setup.has_short_queue && self.is_busy, TooManyRequests);
    }

    pub(super) fn lock(
        &mut self,
        cx: &Choices<'_>,
        t: usize,
        key: Key,
        kind: LockKind,
        owner: Owner,
    ) {
        let (txn, since) = (&mut self.txns[t], self.history.len());
        if txn.mode == Mode::Optimistic && kind != LockKind::Written {
            txn.marks.insert(key);
        } else if let Some(held) = txn.held(key).copied() {
            let owner = if owner == Owner::Txn {
                owner
            } else {
                held.owner
            };
            txn.locks.insert(
                key,
                Lock {
                    owner,
                    is_reset: false,
                    // A dropped call puts an erased lock back into the buffer only when it ends.
                    is_pending: held.is_pending || (held.is_reset && cx.is_dropped),
                    ..held
                },
            );
        } else {
            let is_doubtful = txn.has_lock(|it| it.age != Age::Fresh);
            let age = if is_doubtful {
                Age::Doubtful
            } else {
                Age::Fresh
            };

            let is_pending =
                cx.is_dropped || owner == Owner::Attempt || txn.locks.contains_key(&key);
            let is_primary = !txn.has_lock(|it| it.owner != Owner::Earlier);
            txn.locks.insert(
                key,
                Lock {
                    kind,
                    owner,
                    age,
                    since,
                    is_pending,
                    is_reset: false,
                    is_primary,
                },
            );
        }
        // Once the transaction owns any lock, it also takes over the statement's primary lock.
        for lock in txn.locks.values_mut().filter(|_| owner == Owner::Txn) {
            if lock.is_primary && lock.owner == Owner::Attempt {
                lock.owner = Owner::Txn;
            }
        }
    }

    /// Locks all keys, or none if the call fails. A dropped call may have locked any of them.
    pub(super) fn lock_all(
        &mut self,
        cx: &Choices<'_>,
        t: usize,
        keys: &[Key],
        (kind, owner): (LockKind, Owner),
    ) -> Result<(), Kind> {
        let result = cx.wait();
        self.txns[t].is_locking |= cx.is_dropped;
        self.txns[t].on_result(cx, result, |key| keys.contains(key));
        for &key in &BTreeSet::from_iter(keys.iter().copied()) {
            if cx.between(
                result.is_ok(),
                cx.is_dropped && !self.blocked(t, key, true).0,
            ) {
                self.lock(cx, t, key, kind, owner);
            }
        }
        result
    }

    /// Returns the value of a locked key. If the lock is lost, any later value is possible too.
    pub(super) fn locked_value(&self, cx: &Choices<'_>, t: usize, key: Key) -> Option<Val> {
        let since = self.txns[t]
            .held(key)
            .map_or(self.history.len(), |it| it.since);
        let value = |commits| Some(self.stored(key, u64::MAX, commits)?.0);
        cx.pick((since..=self.history.len()).map(value))
    }

    pub(super) fn get_for_update(&mut self, cx: &Choices<'_>, t: usize, keys: &[Key]) -> Outcome {
        self.check_lock(cx, t, keys, &[]);
        if self.txns[t].mode != Mode::Pessimistic {
            cx.decide()?;
            let read = self.read(cx, self.view_for_update(t), &Read::BatchGet(keys.to_vec()));
            if cx.between(read.is_ok(), cx.is_dropped) {
                self.txns[t].marks.extend(keys);
            }
            return read;
        }
        self.lock_all(cx, t, keys, (LockKind::Exclusive, Owner::Txn))?;
        let own = |key| self.txns[t].own(key, usize::MAX);
        let value = |&key: &Key| own(key).unwrap_or_else(|| self.locked_value(cx, t, key));
        Ok(Reply::Values(keys.iter().map(value).collect()))
    }

    /// Applies `lock_keys`. `at` is the argument of `for_update_ts`, if that option is set.
    pub(super) fn lock_keys(
        &mut self,
        cx: &Choices<'_>,
        t: usize,
        keys: &[Key],
        opts: &[LockOpt],
        at: u64,
    ) -> Outcome {
        let (txn, keys) = (
            &self.txns[t],
            Vec::from_iter(BTreeSet::from_iter(keys.to_vec())),
        );
        let [is_shared, if_exists] =
            [LockOpt::Shared, LockOpt::OnlyIfExists].map(|it| opts.contains(&it));
        let at = opts
            .iter()
            .any(|it| matches!(it, LockOpt::ForUpdateTs(_)))
            .then_some(at);
        let new = Vec::from_iter(keys.iter().copied().filter(|key| txn.held(*key).is_none()));
        // The exclusive lock of an earlier attempt is not weakened, unless a call has released it.
        let stays = |lock: &Lock| cx.between(lock.age == Age::Fresh, true);
        let shares = is_shared && !new.iter().filter_map(|key| txn.locks.get(key)).any(stays);
        for &key in new.iter().filter(|_| is_shared && !shares) {
            let (is_certain, is_possible) = self.blocked(t, key, false);
            cx.refuse(is_possible, is_certain, Locked);
        }
        self.check_lock(cx, t, &keys, opts);
        cx.must(
            txn.mode != Mode::Pessimistic && !opts.is_empty(),
            InvalidArgument,
        );
        cx.must(
            is_shared && if_exists || at.is_some() && at <= txn.inexact_at,
            InvalidArgument,
        );
        // Only a request needs the timestamp, and the lock of an earlier attempt may need none.
        let sends = new.iter().any(|key| !txn.locks.contains_key(key));
        cx.refuse(at == Some(FUTURE), sends, InvalidArgument);
        cx.refuse(
            is_shared && self.setup.version == Version::V8_5_0,
            !new.is_empty(),
            Unsupported,
        );
        let is_first =
            !txn.has_lock(|it| it.kind == LockKind::Exclusive && it.owner != Owner::Earlier);
        let needs_lock = is_shared && !new.is_empty() || if_exists && new.len() > 1;
        cx.refuse(
            is_first && needs_lock,
            txn.locks.is_empty(),
            InvalidArgument,
        );
        let is_outdated = |(read_ts, is_retried)| is_retried && at.is_some_and(|at| at < read_ts);
        cx.refuse(
            txn.statement.is_some_and(is_outdated),
            !new.is_empty(),
            InvalidArgument,
        );
        // In a statement, the call reports a conflict in its result instead of failing.
        let (mut must_report, mut may_report) = (false, false);
        if let Some(read_ts) = at.or(txn.statement.map(|it| it.0)) {
            for &key in &keys {
                let (is_written, has_record) = self.changed(cx, key, read_ts);
                let is_skipped = if_exists && self.newest(key).is_none();
                let is_certain = is_written && new.contains(&key) && !is_skipped;
                // `for_update_ts`: "Keys that the transaction has already locked are not checked".
                let fails = txn.statement.is_none() && new.contains(&key);
                cx.refuse(fails && has_record, is_certain, WriteConflict);
                (must_report, may_report) = (must_report || is_certain, may_report || has_record);
            }
        }
        if let Some((read_ts, _)) = txn.statement.filter(|_| new.len() < keys.len()) {
            may_report |= txn.has_reported
                || txn
                    .locks
                    .keys()
                    .chain(&txn.skipped)
                    .any(|key| self.changed(cx, *key, read_ts).1);
        }
        let is_outdated =
            |key: &Key| txn.check(*key) != Check::None && self.changed(cx, *key, txn.start).1;
        may_report |= keys.iter().any(is_outdated);
        let in_statement = txn.statement.is_some();
        let mut found = Vec::new();
        for &key in keys.iter().filter(|_| txn.mode == Mode::Pessimistic) {
            let (already_locked, exists) =
                (!new.contains(&key), self.locked_value(cx, t, key).is_some());
            let returns = if_exists || opts.contains(&LockOpt::ReturnValues);
            // The result may include the value of a key with a conflict, even if not requested.
            let has_conflict = !already_locked && self.changed(cx, key, txn.start).1;
            let value = cx
                .between(returns, has_conflict)
                .then(|| self.locked_value(cx, t, key))
                .flatten();
            found.push(LockedKey {
                key,
                value,
                exists,
                already_locked,
            });
        }
        let is_skipped = |key: &Key| if_exists && new.contains(key) && self.newest(*key).is_none();
        let (skipped, locked): (Vec<Key>, Vec<Key>) = keys.iter().partition(|key| is_skipped(key));
        self.txns[t].skipped.extend(skipped);
        let how = match shares {
            true => (LockKind::Shared, Owner::Txn),
            false if in_statement && keys.len() == 1 && !is_shared => {
                (LockKind::Exclusive, Owner::Attempt)
            }
            false => (LockKind::Exclusive, Owner::Txn),
        };
        self.lock_all(cx, t, &locked, how)?;
        let reports = in_statement && cx.between(must_report, may_report);
        self.txns[t].has_reported |= reports;
        for key in keys.iter().filter(|_| reports) {
            self.txns[t].waive_check(*key);
        }
        Ok(Reply::Locked(found, reports))
    }

    pub(super) fn take_locked(
        &mut self,
        cx: &Choices<'_>,
        scan: &mut Cursor,
        takes_all: bool,
    ) -> Outcome {
        if scan.left == 0 {
            return Ok(Reply::Rows(Vec::new()));
        }
        self.start(scan);
        let (t, view) = (scan.view.txn.unwrap(), &scan.view);
        let (txn, skips) = (&self.txns[t], scan.opts.contains(&ScanOpt::SkipLocked));
        let is_pessimistic = txn.mode == Mode::Pessimistic;
        cx.must(
            skips && !is_pessimistic || txn.token.is_some(),
            InvalidArgument,
        );
        cx.refuse(
            txn.mode == Mode::Pipelined,
            !scan.rest.is_empty(),
            InvalidArgument,
        );
        txn.check_open(cx)?;
        let (mut rows, mut locked, mut found) = (Vec::new(), Vec::new(), 0);
        // A page may fail at a lock beyond the requested rows.
        if !is_pessimistic || txn.opts.has(Opt::FailOnLocks(true)) {
            self.check_view(cx, view, !scan.rest.is_empty());
            scan.rest
                .iter()
                .for_each(|key| self.check_read(cx, view, *key, false));
        }
        let is_inserted = |key: &&Key| {
            self.holders(**key, Some(t))
                .any(|it| it.1.kind == LockKind::Written)
        };
        scan.inserted.extend(scan.rest.iter().filter(is_inserted));
        for &key in &scan.rest {
            // Except with `skip_locked`, rows up to the limit may be locked before they are needed.
            let is_needed = takes_all || rows.is_empty();
            if found == scan.left || !is_needed && skips {
                break;
            }
            let (values, own) = (self.values(scan, key), self.own(view, key));

            if !is_pessimistic && is_needed && own.is_none() {
                self.check_read(cx, view, key, !self.cached.contains(&(key, view.ts)));
            }
            let may_exist = scan.inserted.contains(&key) || values.iter().any(Option::is_some);
            if !cx.between(!values.contains(&None), may_exist) {
                continue;
            }
            if !is_needed && cx.either() {
                break;
            }
            let (is_certain, is_possible) = self.blocked(t, key, false);
            let may_skip =
                skips && txn.held(key).is_none() && !txn.opts.has(Opt::FailOnLocks(true));
            if may_skip && cx.between(is_certain, is_possible) {
                continue;
            }
            // A row that the scan has locked in advance needs no further check.
            if txn.held(key).is_none() || cx.either() {
                self.check_lock(
                    cx,
                    t,
                    &[key],
                    if skips {
                        &[LockOpt::Wait(Wait::Zero)]
                    } else {
                        &[]
                    },
                );
            }
            let value = own.unwrap_or_else(|| match is_pessimistic {
                true => self.locked_value(cx, t, key),
                false => Some(self.stored(key, view.ts, self.history.len())?.0),
            });
            locked.extend((value.is_some() || cx.either()).then_some(key));
            found += usize::from(value.is_some());
            rows.extend(value.filter(|_| is_needed).map(|value| (key, value)));
        }
        let result = cx.wait();
        self.txns[t].on_result(cx, result, |_| true);
        self.txns[t].is_locking |= cx.is_dropped;
        // After an error, the rows of earlier requests stay locked.
        if result.is_err() && skips {
            locked.retain(|_| cx.either());
        } else if result.is_err() {
            locked.truncate(cx.below(locked.len() + 1));
        }
        for key in locked {
            self.lock(cx, t, key, LockKind::Exclusive, Owner::Txn);
        }
        result?;
        scan.advance(&rows, rows.is_empty());
        Ok(Reply::Rows(rows))
    }

    pub(super) fn retry(&mut self, cx: &Choices<'_>, t: usize) -> Result<(), Kind> {
        self.txns[t].check_open(cx)?;
        if cx.is_dropped && cx.either() {
            return Ok(());
        }
        let txn = &mut self.txns[t];
        (txn.statement, txn.has_reported) = (Some((cx.ts, true)), false);
        txn.locks.retain(|_, lock| lock.owner != Owner::Earlier);
        let of_attempt = txn
            .locks
            .values_mut()
            .filter(|lock| lock.owner == Owner::Attempt);
        of_attempt.for_each(|lock| lock.owner = Owner::Earlier);
        self.timestamp(cx)
    }

    pub(super) fn send_heartbeat(&mut self, cx: &Choices<'_>, t: usize) -> Outcome {
        let txn = &mut self.txns[t];
        txn.check_open(cx)?;
        let is_usable = |it: &Lock| it.owner != Owner::Earlier && it.kind == LockKind::Exclusive;
        let is_certain = txn.has_lock(is_usable) && !txn.has_lock(|it| it.age == Age::Lost);
        let is_possible = txn.mode == Mode::Pessimistic && txn.has_lock(|it| it.age != Age::Lost);
        let is_extended = cx.between(
            is_certain && !cx.is_dropped && !txn.is_locking,
            is_possible || txn.is_locking,
        );
        for lock in txn
            .locks
            .values_mut()
            .filter(|it| it.age != Age::Lost && it.age != Age::Fresh)
        {
            if cx.is_dropped || lock.owner == Owner::Earlier {
                lock.age = Age::Doubtful;
            } else if is_extended {
                lock.age = Age::Fresh;
            }
        }
        Ok(Reply::Flag(is_extended))
    }

    pub(super) fn crash(&mut self, cx: &Choices<'_>, key: Key) {
        let (start, opts) = (cx.ts, Opts(vec![Opt::Heartbeats(false)]));
        self.txns.push(Txn {
            start,
            opts,
            is_managed: true,
            has_crashed: true,
            ..Txn::default()
        });
        self.lock(cx, self.txns.len() - 1, key, LockKind::Written, Owner::Txn);
    }
}
