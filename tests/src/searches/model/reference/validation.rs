//! The reads of serializable transactions, and their validation.

use super::*;

/// The part of a stored row that a read has returned.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Detail {
    Presence,
    Value,
    Version,
}

#[derive(Clone, Default, PartialEq)]
pub(super) struct ReadSet {
    /// The keys read, each with whether it is certainly recorded. A failed call may have recorded
    /// only some of its keys.
    keys: BTreeSet<(Key, Detail, bool)>,
    /// Whether a scan may have recorded a range, and whether one certainly has.
    scans: (bool, bool),
    /// Whether the commit has begun.
    pub(super) is_sealed: bool,
}

impl Model<'_> {
    /// Records the keys of a read, if its transaction is serializable.
    pub(super) fn record(&mut self, view: &View, keys: &[Key], detail: Detail, is_certain: bool) {
        if let Some(set) = view.txn.and_then(|t| self.txns[t].read_set.as_mut()) {
            set.keys
                .extend(keys.iter().map(|key| (*key, detail, is_certain)));
        }
    }

    /// Records the keys that a call of a scan has passed. `before` is its cursor before the call.
    pub(super) fn record_scan(
        &mut self,
        before: &Cursor,
        after: &Cursor,
        how: Take,
        outcome: &Outcome,
    ) {
        let Some(t) = before
            .view
            .txn
            .filter(|_| before.left > 0 && !before.has_stopped(how))
        else {
            return;
        };
        let takes_all = matches!(how, Take::IntoVec | Take::Count);
        let is_at_end = after.rest == before.rest || takes_all && after.left > 0;
        let passed = before.rest.len() - if is_at_end { 0 } else { after.rest.len() };
        let detail = match how == Take::Count || before.opts.contains(&ScanOpt::KeysOnly) {
            true => Detail::Presence,
            false => Detail::Value,
        };
        for key in &before.rest[..passed] {
            let is_stored = self.own(&before.view, *key).is_none();
            self.record(&before.view, &[*key], detail, outcome.is_ok() && is_stored);
        }
        if let Some(set) = &mut self.txns[t].read_set {
            set.scans = (true, set.scans.1 || outcome.is_ok() && passed > 0);
        }
    }

    /// Records the possible errors of the validation, given the keys that the commit locks. Returns
    /// whether the commit runs a validation.
    pub(super) fn validate(&self, cx: &Choices<'_>, t: usize, locked: &[Key]) -> bool {
        let txn = &self.txns[t];
        let Some(set) = txn.read_set.as_ref().filter(|_| !locked.is_empty()) else {
            return false;
        };
        let (mut is_possible, mut is_needed) = set.scans;
        for &(key, detail, is_certain) in set.keys.iter().filter(|it| !locked.contains(&it.0)) {
            let [then, now] =
                [txn.start, u64::MAX].map(|ts| self.stored(key, ts, self.history.len()));
            let has_changed = match detail {
                Detail::Presence => then.is_some() != now.is_some(),
                Detail::Value => then.map(|it| it.0) != now.map(|it| it.0),
                Detail::Version => then != now,
            };
            cx.refuse(has_changed, is_certain, WriteConflict);
            self.check_validation_locks(cx, t, key, is_certain);
            (is_possible, is_needed) = (true, is_needed || is_certain);
        }
        cx.between(is_needed, is_possible)
    }

    /// Records the errors that locks cause in a validation. It bypasses or resolves locks as a read
    /// does, and waits only for an older lock holder.
    fn check_validation_locks(&self, cx: &Choices<'_>, t: usize, key: Key, is_read: bool) {
        let (txn, has) = (&self.txns[t], |opt| self.txns[t].opts.has(opt));
        for (holder, lock) in self
            .holders(key, Some(t))
            .filter(|it| it.1.kind == LockKind::Written)
        {
            let blocks = holder.has_crashed && lock.age == locks::Age::Fresh;
            let error = match () {
                () if has(Opt::ResolveLocks(false)) => WriteConflict,
                () if has(Opt::FailOnLocks(true)) => Locked,
                () if !blocks && !holder.has_ended => continue,
                () if holder.start > txn.start => WriteConflict,
                () if has(Opt::CommitLockTimeout) => Locked,
                () => txn.opts.error_at_lock(),
            };
            cx.refuse(true, is_read && blocks, error);
        }
    }
}
