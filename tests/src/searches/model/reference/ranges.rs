//! Deletions of ranges.

use super::*;

impl Model<'_> {
    pub(super) fn delete_range(
        &mut self,
        cx: &Choices<'_>,
        t: usize,
        range: &[ScanOpt],
    ) -> Outcome {
        let txn = &self.txns[t];
        cx.must(
            txn.mode == Mode::Pipelined || txn.token.is_some(),
            InvalidArgument,
        );
        txn.check_open(cx)?;
        let view = View {
            ts: txn.read_ts,
            ..self.view_for_update(t)
        };
        let scan = Cursor::new(view, &[range, &[ScanOpt::KeysOnly]].concat());
        let mut keys = self.list_keys(cx, &scan);
        if txn.mode == Mode::Pessimistic && cx.between(self.has_locked_newer_version(t), true) {
            keys.extend(self.newest_keys(cx, t, &scan.rest));
            keys.sort_unstable();
            keys.dedup();
        }
        let size: usize = keys.iter().copied().map(key_len).sum();
        cx.may(size > self.max_bytes(t), TransactionTooLarge);
        let is_gone = |key: Key| {
            txn.mode == Mode::Pessimistic
                && txn.own(key, usize::MAX).is_none()
                && self.locked_value(cx, t, key).is_none()
        };
        let rows = keys.iter().filter(|key| !is_gone(**key)).count();
        let has_locked = txn.mode == Mode::Pessimistic && cx.either();
        let listed = if has_locked { cx.decide() } else { cx.wait() };
        self.record_scan(&scan, &scan, Take::IntoVec, &listed.map(|()| Reply::Done));
        listed?;
        self.write(cx, t, &Write::BatchDelete(keys))?;
        Ok(Reply::Count(rows))
    }

    /// Whether a transaction certainly has a lock on a key that was written after its snapshot.
    fn has_locked_newer_version(&self, t: usize) -> bool {
        let txn = &self.txns[t];
        self.history
            .iter()
            .enumerate()
            .any(|(index, (key, commit_ts, write))| {
                let lock = txn.held(*key).filter(|it| !(it.is_pending && self.is_busy));
                write.is_some()
                    && *commit_ts > txn.read_ts
                    && lock.is_some_and(|it| index < it.since)
            })
    }

    /// Returns the keys that have a stored row now. May include keys whose commit is in flight.
    fn newest_keys(&self, cx: &Choices<'_>, t: usize, keys: &[Key]) -> Vec<Key> {
        let view = self.view_for_update(t);
        if view.opts.has(Opt::FailOnLocks(true)) {
            keys.iter()
                .for_each(|key| self.check_read(cx, &view, *key, false));
        }
        let is_listed = |key: &Key| {
            let is_written = self
                .holders(*key, Some(t))
                .any(|it| it.1.kind == LockKind::Written);
            self.own(&view, *key).is_none() && cx.between(self.newest(*key).is_some(), is_written)
        };
        keys.iter().copied().filter(is_listed).collect()
    }

    /// Returns the keys of the rows in a range, and records the possible errors of reading them.
    fn list_keys(&self, cx: &Choices<'_>, scan: &Cursor) -> Vec<Key> {
        let (view, is_stored) = (&scan.view, |key| self.own(&scan.view, key).is_none());
        self.check_view(
            cx,
            view,
            !scan.rest.is_empty() && scan.rest.iter().all(|key| is_stored(*key)),
        );
        for &key in &scan.rest {
            self.check_read(cx, view, key, is_stored(key));
        }
        let exists = |key: &Key| !self.values(scan, *key).contains(&None);
        scan.rest.iter().copied().filter(exists).collect()
    }

    /// Deletes a range in batches. Their bounds are unspecified, so the call may fail after any row
    /// before the first locked key.
    pub(super) fn delete_in_batches(
        &mut self,
        cx: &Choices<'_>,
        s: usize,
        range: &[ScanOpt],
    ) -> Outcome {
        let scan = Cursor::new(
            View {
                ts: cx.ts,
                ..self.view(s, Source::Client)
            },
            range,
        );
        let keys = self.list_keys(cx, &scan);
        self.txns.push(Txn {
            start: cx.ts,
            ..Txn::default()
        });
        let t = self.txns.len() - 1;
        keys.iter().for_each(|key| self.check_prewrite(cx, t, *key));
        let result = cx.wait();
        let free = keys
            .iter()
            .take_while(|key| !self.blocked(t, **key, false).0)
            .count();
        let deleted = if result.is_ok() {
            keys.len()
        } else {
            cx.below(free + 1)
        };
        for key in &keys[..deleted] {
            self.history
                .push((*key, cx.records.newest[key], Some(None)));
        }
        result.map(|()| Reply::Count(deleted))
    }
}
