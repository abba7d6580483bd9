//! Plain reads and scans.

use super::*;

/// The data that a read sees: a snapshot, overlaid with the writes of a transaction.
#[derive(Clone, PartialEq)]
pub(super) struct View {
    pub(super) ts: u64,
    pub(super) opts: Opts,
    pub(super) txn: Option<usize>,
}

#[derive(Clone, PartialEq)]
pub(super) struct Cursor {
    pub(super) view: View,
    pub(super) opts: Vec<ScanOpt>,
    /// The keys after the last returned row, in the order of the scan.
    pub(super) rest: Vec<Key>,
    pub(super) left: usize,
    /// The lengths of the history and of the log at the scan's first call. The scan may miss later
    /// entries.
    pub(super) since: Option<(usize, usize)>,
    /// The keys that other transactions were committing during a call. A locking scan may try to
    /// lock them.
    pub(super) inserted: BTreeSet<Key>,
    /// Whether the request of a dropped call may have failed at a lock. The next call reports that.
    may_have_met_lock: bool,
    has_failed: bool,
}

impl Cursor {
    pub(super) fn new(view: View, opts: &[ScanOpt]) -> Self {
        let (mut rest, mut left) = (KEYS.to_vec(), usize::MAX);
        for opt in opts {
            match *opt {
                ScanOpt::From(start) => rest.retain(|key| *key >= start),
                ScanOpt::Before(end) => rest.retain(|key| *key < end),
                ScanOpt::Limit(rows) => left = rows,
                ScanOpt::Reverse => rest.reverse(),
                _ => {}
            }
        }
        Cursor {
            view,
            opts: opts.to_vec(),
            rest,
            left,
            since: None,
            inserted: BTreeSet::new(),
            may_have_met_lock: false,
            has_failed: false,
        }
    }

    /// Whether the scan is read as a stream, which has ended with an error.
    pub(super) fn has_stopped(&self, how: Take) -> bool {
        how == Take::Stream && self.has_failed
    }

    /// Advances past the last of `rows`. An exhausted scan stays exhausted.
    pub(super) fn advance(&mut self, rows: &[(Key, Val)], is_exhausted: bool) {
        let last = rows
            .last()
            .and_then(|row| self.rest.iter().position(|key| *key == row.0));
        self.rest.drain(..last.map_or(0, |at| at + 1));
        self.left = if is_exhausted {
            0
        } else {
            self.left - rows.len()
        };
    }
}

impl Opts {
    fn is_inexact(&self) -> bool {
        self.has(Opt::StaleRead(true)) || self.has(Opt::Isolation(Isolation::ReadCommitted))
    }

    /// Returns the error of a read or a commit that is blocked by a lock that is not released.
    pub(super) fn error_at_lock(&self) -> Kind {
        match self.has(Opt::FailOnLocks(true)) || self.has(Opt::Retries(false)) {
            true => Locked,
            false => DeadlineExceeded,
        }
    }
}

impl Model<'_> {
    pub(super) fn view(&self, s: usize, source: Source) -> View {
        match (source, self.slots[s].txn) {
            (Source::Txn, Some(t)) => View {
                ts: self.txns[t].read_ts,
                opts: self.txns[t].opts.clone(),
                txn: Some(t),
            },
            (Source::Client, _) => View {
                ts: u64::MAX,
                opts: Opts::default(),
                txn: None,
            },
            _ => self.slots[s].snapshot.clone().unwrap(),
        }
    }

    /// Returns the view of a locking read, which ignores the read options.
    pub(super) fn view_for_update(&self, t: usize) -> View {
        let (txn, mut opts) = (&self.txns[t], self.txns[t].opts.clone());
        opts.0
            .retain(|it| matches!(it, Opt::FailOnLocks(_) | Opt::Retries(_)));
        let ts = if txn.mode == Mode::Pessimistic {
            u64::MAX
        } else {
            txn.read_ts
        };
        View {
            ts,
            opts,
            txn: Some(t),
        }
    }

    /// The value at `ts` with its commit timestamp, after the first `commits` of the history.
    pub(super) fn stored(&self, key: Key, ts: u64, commits: usize) -> Option<(Val, u64)> {
        let all = self.history[..commits].iter();
        let visible = all.filter(|it| it.0 == key && it.1 <= ts && it.2.is_some());
        visible
            .max_by_key(|it| it.1)
            .and_then(|it| Some((it.2??, it.1)))
    }

    pub(super) fn newest(&self, key: Key) -> Option<Val> {
        Some(self.stored(key, u64::MAX, self.history.len())?.0)
    }

    /// Whether a key was written after `ts`, and whether it has any record since. `for_update_ts`:
    /// "TiKV also counts a commit that has only locked the key as a write, and in rare cases a
    /// commit that has failed".
    pub(super) fn changed(&self, cx: &Choices<'_>, key: Key, ts: u64) -> (bool, bool) {
        let mut later = self.history.iter().filter(|it| it.0 == key && it.1 > ts);
        let has_record = later.clone().count() > 0 || cx.records.rollbacks.get(&key) > Some(&ts);
        (later.any(|it| it.2.is_some()), has_record)
    }

    pub(super) fn own(&self, view: &View, key: Key) -> Option<Option<Val>> {
        view.txn.and_then(|t| self.txns[t].own(key, usize::MAX))
    }

    /// Every value that a scan may find for a key.
    pub(super) fn values(&self, scan: &Cursor, key: Key) -> Vec<Option<Val>> {
        let (view, now) = (&scan.view, self.history.len());
        let writes = view.txn.map_or(0, |t| self.txns[t].log.len());
        let (commits, seen) = scan.since.unwrap_or((now, writes));
        let is_fixed = view.ts != u64::MAX && !view.opts.is_inexact();
        let mut values = Vec::new();
        for seen in seen..=writes {
            match view.txn.and_then(|t| self.txns[t].own(key, seen)) {
                Some(own) => values.push(own),
                None => values.extend(
                    (if is_fixed {
                        now
                    } else {
                        commits.min(self.visible(view))
                    }..=now)
                        .map(|commits| Some(self.stored(key, view.ts, commits)?.0)),
                ),
            }
        }
        values
    }

    /// The commits that a read certainly sees. `ReadCommitted` ignores locks, also committed ones.
    fn visible(&self, view: &View) -> usize {
        match view.opts.has(Opt::Isolation(Isolation::ReadCommitted)) {
            true => self.settled,
            false => self.history.len(),
        }
    }

    pub(super) fn note_read(&mut self, view: &View) {
        if let Some(t) = view
            .txn
            .filter(|&t| self.txns[t].mode != Mode::Pipelined && self.txns[t].read_set.is_none())
        {
            let at = view.opts.is_inexact().then_some(view.ts);
            self.txns[t].inexact_at = self.txns[t].inexact_at.max(at);
        }
    }

    /// Records the possible errors of reading a view. A call that sends no request may succeed
    /// anyway.
    pub(super) fn check_view(&self, cx: &Choices<'_>, view: &View, sends: bool) {
        let has = |opt| view.opts.has(opt);
        let is_stale = has(Opt::StaleRead(true));
        let chooses = view.opts.has_any(Opt::Replicas(Replicas::Leader))
            && !has(Opt::Replicas(Replicas::Leader));
        let uses_replicas =
            chooses || is_stale || has(Opt::BusyThreshold) || has(Opt::AttemptTimeout(true));
        let is_invalid = view.ts == FUTURE
            || is_stale && (view.ts == u64::MAX || chooses && !has(Opt::Replicas(Replicas::Mixed)))
            || (has(Opt::Labels) || has(Opt::Stores)) && !uses_replicas
            || has(Opt::Isolation(Isolation::ReadCommittedCheck)) && uses_replicas;
        cx.refuse(is_invalid, sends, InvalidArgument);
        if let Some(txn) = view
            .txn
            .map(|t| &self.txns[t])
            .filter(|it| it.mode == Mode::Pipelined)
        {
            cx.refuse(view.opts.is_inexact(), sends, InvalidArgument);
            cx.must(txn.has_ended, TransactionEnded);
            txn.failure.into_iter().for_each(|kind| cx.may(true, kind));
        }
    }

    /// Records the errors with which a serializable transaction refuses a read, even a cached one.
    fn check_recorded(&self, cx: &Choices<'_>, view: &View, is_certain: bool) {
        if let Some(set) = view.txn.and_then(|t| self.txns[t].read_set.as_ref()) {
            cx.refuse(view.opts.is_inexact(), is_certain, InvalidArgument);
            cx.refuse(set.is_sealed, is_certain, TransactionEnded);
        }
    }

    /// Records the possible errors of reading the stored value of a key.
    pub(super) fn check_read(&self, cx: &Choices<'_>, view: &View, key: Key, sends: bool) {
        let checks = view.opts.has(Opt::Isolation(Isolation::ReadCommittedCheck));
        let (is_written, has_record) = self.changed(cx, key, view.ts);
        cx.refuse(checks && has_record, sends && is_written, WriteConflict);
        for (holder, lock) in self
            .holders(key, None)
            .filter(|it| it.1.kind == LockKind::Written)
        {
            // Readers can bypass the locks of a running transaction. So can a get of the newest
            // value, if the lock is the primary one.
            let is_certain = sends && holder.has_crashed && view.ts != u64::MAX && self.stays(lock);
            let error = view.opts.error_at_lock();
            if checks {
                cx.refuse(true, is_certain, WriteConflict);
            } else if holder.start <= view.ts
                && !view.opts.has(Opt::Isolation(Isolation::ReadCommitted))
            {
                let blocks = holder.has_crashed && lock.age == locks::Age::Fresh;
                cx.refuse(
                    blocks || view.opts.has(Opt::FailOnLocks(true)),
                    is_certain,
                    error,
                );
                cx.may(holder.has_ended && error == Locked, Locked);
            }
        }
    }

    pub(super) fn read(&mut self, cx: &Choices<'_>, view: View, read: &Read) -> Outcome {
        let is_discarded = view.txn.is_some_and(|t| self.txns[t].is_discarded);
        cx.must(is_discarded, TransactionEnded);
        let mut stored = read.keys().to_vec();
        stored.retain(|key| self.own(&view, *key).is_none());
        let with_ts = matches!(
            read,
            Read::GetWithCommitTs(_) | Read::BatchGetWithCommitTs(_)
        );
        let is_old = self.setup.version == Version::V8_5_0;
        let is_new = |key: &Key| !self.cached.contains(&(*key, view.ts));
        cx.refuse(with_ts && is_old, stored.iter().any(is_new), Unsupported);
        self.check_view(cx, &view, stored.iter().any(is_new));
        stored
            .iter()
            .for_each(|key| self.check_read(cx, &view, *key, is_new(key)));
        if !stored.is_empty() {
            self.note_read(&view);
            self.check_recorded(cx, &view, true);
        }
        let result = cx.wait();
        if result.is_ok() {
            let detail = if with_ts {
                Detail::Version
            } else {
                Detail::Value
            };
            self.record(&view, &stored, detail, true);
        }
        // A batch that fails may have read some of its keys.
        if view.ts < FUTURE && (result.is_ok() || stored.len() > 1) {
            self.cached.extend(stored.iter().map(|key| (*key, view.ts)));
        }
        result?;
        let find = |key: &Key| match self.own(&view, *key) {
            Some(own) => own.map(|value| (value, None)),
            None => {
                let commits = [self.visible(&view), self.history.len()];
                let found = cx.pick(commits.map(|commits| self.stored(*key, view.ts, commits)));
                found.map(|(value, ts)| (value, Some(ts)))
            }
        };
        let mut found = read.keys().iter().map(find);
        Ok(match read {
            Read::KeyExists(_) => Reply::Flag(found.any(|it| it.is_some())),
            _ if with_ts => Reply::Versions(found.collect()),
            _ => Reply::Values(found.map(|it| Some(it?.0)).collect()),
        })
    }

    /// Records the state at the first call of a scan. Returns whether this is the first call.
    pub(super) fn start(&self, scan: &mut Cursor) -> bool {
        let writes = scan.view.txn.map_or(0, |t| self.txns[t].log.len());
        let is_first = scan.since.is_none();
        scan.since.get_or_insert((self.history.len(), writes));
        is_first
    }

    pub(super) fn take(&self, cx: &Choices<'_>, scan: &mut Cursor, how: Take) -> Outcome {
        let is_first = self.start(scan);
        let (view, samples) = (&scan.view, scan.opts.contains(&ScanOpt::Sample));
        let has_stopped = scan.has_stopped(how);
        let (mut rows, mut is_needed) = (Vec::new(), true);
        self.check_recorded(
            cx,
            view,
            scan.left > 0 && !has_stopped && !scan.rest.is_empty(),
        );
        if scan.left > 0 && !has_stopped && cx.between(!scan.rest.is_empty(), true) {
            // The scan needs no request for a range in which the transaction has deleted every row.
            let deletes = scan
                .rest
                .iter()
                .any(|key| self.own(view, *key) == Some(None));
            self.check_view(cx, view, !deletes && is_first);
            let is_pipelined = view
                .txn
                .is_some_and(|t| self.txns[t].mode == Mode::Pipelined);
            cx.must(is_pipelined, InvalidArgument);
            cx.refuse(samples && view.txn.is_some(), !deletes, InvalidArgument);
            for &key in &scan.rest {
                // A page may fail at a lock beyond the requested rows, or may have been read before
                // the conflicting write.
                let is_checked = view.opts.has(Opt::Isolation(Isolation::ReadCommittedCheck));
                let sends = is_needed && (is_first || !is_checked) && !samples;
                self.check_read(cx, view, key, sends && self.own(view, key).is_none());
                let value = is_needed.then(|| cx.pick(self.values(scan, key))).flatten();
                if let Some(value) = value.filter(|_| !samples || cx.either()) {
                    let is_hidden = scan.opts.contains(&ScanOpt::KeysOnly);
                    rows.push((key, if is_hidden { Val::EMPTY } else { value }));
                    let takes_all = matches!(how, Take::IntoVec | Take::Count);
                    is_needed =
                        rows.len() < scan.left && cx.between(takes_all, how == Take::NextPage);
                }
            }
        }
        cx.may(scan.may_have_met_lock, Locked);
        let result = cx.wait();
        let is_written = |key: &Key| {
            self.holders(*key, None)
                .any(|it| it.1.kind == LockKind::Written)
        };
        let may_meet_lock = view.opts.error_at_lock() == Locked && scan.rest.iter().any(is_written);
        scan.may_have_met_lock =
            result == Err(Dropped) && (scan.may_have_met_lock || may_meet_lock);
        let is_final = !matches!(result, Ok(()) | Err(Locked | DeadlineExceeded));
        scan.has_failed |= how == Take::Stream && is_final;
        result?;
        scan.advance(&rows, rows.is_empty() && !has_stopped);
        Ok(if how == Take::Count {
            Reply::Count(rows.len())
        } else {
            Reply::Rows(rows)
        })
    }

    /// Returns the keys of the remaining range, which may begin at any key up to the next row.
    pub(super) fn remaining(&self, cx: &Choices<'_>, scan: &Cursor) -> Reply {
        let samples = scan.opts.contains(&ScanOpt::Sample);
        let may_pass = |key: &&Key| samples || self.values(scan, **key).contains(&None);
        let gap = scan.rest.iter().take_while(may_pass).count();
        let mut keys = scan.rest[scan.since.map_or(0, |_| cx.below(gap + 1))..].to_vec();
        keys.sort_unstable();
        Reply::Keys(keys)
    }
}
