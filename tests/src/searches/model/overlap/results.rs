//! The values and the locks of successful calls, and the writes that commits have stored.

use std::time::Duration;

use super::cases::{Case, USED_KEYS};
use super::log::{End, Entry, Log, Moment};
use crate::searches::model::calls::*;
use crate::searches::model::cluster::Stored;

const AFTER_ALL: Moment = (Duration::MAX, 0);

/// The value of a key at a timestamp.
fn value_at(stored: &[Stored], key: Key, ts: u64) -> Option<Val> {
    let visible = stored
        .iter()
        .filter(|it| it.key == key && it.commit_ts <= ts);
    visible.max_by_key(|it| it.commit_ts)?.value
}

/// The write of a call to a key.
fn write_of(entry: &Entry, key: Key) -> Option<Option<Val>> {
    match &entry.call {
        Call::Write(write) | Call::ClientWrite(write) => {
            write.pairs().iter().rfind(|it| it.0 == key).map(|it| it.1)
        }
        Call::Update(updated, Decision::Put(value)) if *updated == key => Some(Some(*value)),
        Call::DeleteRange(_) if entry.keys.contains(&key) => Some(None),
        _ => None,
    }
}

/// The value that a reply has for each key that the call has read.
fn values_of(entry: &Entry, reply: &Reply) -> Vec<(Key, Option<Val>)> {
    let keys = entry.keys.iter().copied();
    match (reply, &entry.call) {
        (Reply::Values(values), _) => keys.zip(values.iter().copied()).collect(),
        (Reply::Rows(rows), Call::Take(_)) => {
            let find = |key| (key, rows.iter().find(|it| it.0 == key).map(|it| it.1));
            keys.map(find).collect()
        }
        // A locking scan does not lock the gaps between its rows.
        (Reply::Rows(rows), _) => rows.iter().map(|it| (it.0, Some(it.1))).collect(),
        _ => Vec::new(),
    }
}

impl Log {
    /// The writes of a transaction to a key that can be its last one between two moments. `None`
    /// stands for no write. Overlapping calls "take effect in no particular order".
    fn last_writes(
        &self,
        txn: u64,
        key: Key,
        from: Moment,
        to: Moment,
    ) -> Vec<Option<Option<Val>>> {
        let writes = || self.calls_of(txn).filter(|it| write_of(it, key).is_some());
        // A deletion of a range writes only the keys that it finds.
        let is_certain = |it: &&Entry| {
            it.is_ok() && it.precedes(from) && !matches!(it.call, Call::DeleteRange(_))
        };
        let newest = writes().filter(is_certain).map(|it| it.began).max();
        let is_possible = |it: &&Entry| {
            it.is_ok() && it.began < to && !newest.is_some_and(|newest| it.precedes(newest))
        };
        let possible = writes().filter(is_possible).map(|it| write_of(it, key));
        possible.chain(newest.is_none().then_some(None)).collect()
    }

    /// Checks the reply of a call. Returns the rule that it breaks.
    pub(super) fn check_reply(
        &self,
        case: &Case,
        stored: &[Stored],
        (entry, end, reply): (&Entry, &End, &Reply),
    ) -> Result<(), &'static str> {
        let Some(txn) = entry.txn else {
            return check_call_of_client(case, stored, entry, reply);
        };
        let is_locking = self.txns[&txn].mode == Mode::Pessimistic
            && !matches!(entry.call, Call::Read(..) | Call::Take(_));
        // The locks are released when the transaction ends, and its reply may be older than that.
        if is_locking && !self.is_open(txn, end.at) {
            return Ok(());
        }
        let values = values_of(entry, reply);
        for &(key, value) in &values {
            let newest = end
                .cluster
                .data
                .iter()
                .find(|it| it.0 == key)
                .map(|it| it.1);
            let below = if is_locking {
                newest
            } else {
                value_at(stored, key, txn)
            };
            let allowed = self.last_writes(txn, key, entry.began, end.at);
            if allowed.iter().all(|own| own.unwrap_or(below) != value) {
                return Err("a read returns the transaction's own write, or else the stored value");
            }
        }
        let locked = match entry.call {
            _ if !is_locking => Vec::new(),
            Call::LockKeys(..) if self.has_statement(txn, end.at) => Vec::new(),
            Call::Write(_) | Call::LockKeys(..) => entry.keys.clone(),
            _ => values.iter().map(|it| it.0).collect(),
        };
        for key in locked {
            if !end.cluster.locks.contains(&(key, txn, LockKind::Exclusive)) {
                return Err("a successful lock call has its locks");
            }
            if let (Call::LockKeys(_, opts), Reply::Locked(found, _)) = (&entry.call, reply) {
                let found = found
                    .iter()
                    .find(|it| it.key == key)
                    .ok_or("each key has a result")?;
                let newest = end.records.newest.get(&key).copied().unwrap_or(0);
                if opts.contains(&LockOpt::ReturnValues)
                    && found.value != value_at(stored, key, newest)
                {
                    return Err("a lock call returns the newest value");
                }
                let is_newer =
                    |it: &Stored| it.key == key && (txn..=newest).contains(&it.commit_ts);
                let is_checked =
                    opts.contains(&LockOpt::ForUpdateTs(At::Start)) && !found.already_locked;
                if is_checked && stored.iter().any(is_newer) {
                    return Err("`for_update_ts` reports a newer write");
                }
            }
        }
        Ok(())
    }

    /// Checks that a transaction has stored all of its writes or none, as its commit has reported.
    pub(super) fn check_commit(&self, stored: &[Stored], txn: u64) -> Result<(), &'static str> {
        let commit = match self.txns[&txn].task {
            Some(task) => {
                let later = self.txns.range(txn + 1..).any(|it| it.1.task == Some(task));
                self.transact_of(task).filter(|_| !later)
            }
            None => {
                let ends =
                    |it: &&Entry| matches!(it.call, Call::Commit { .. } | Call::Rollback { .. });
                let first = self.calls_of(txn).find(ends);
                first.filter(|it| matches!(it.call, Call::Commit { .. }))
            }
        };
        let has_stored = stored.iter().any(|it| it.start_ts == txn);
        let is_committed = commit.is_some_and(|it| match it.outcome() {
            None | Some(Err(Kind::Undetermined)) => has_stored,
            Some(outcome) => outcome.is_ok(),
        });
        if !is_committed {
            return match has_stored {
                true => Err("a transaction that has not committed stores nothing"),
                false => Ok(()),
            };
        }
        for key in USED_KEYS {
            let found = stored.iter().find(|it| it.key == key && it.start_ts == txn);
            let allowed = self.last_writes(txn, key, AFTER_ALL, AFTER_ALL);
            if !allowed.contains(&found.map(|it| it.value)) {
                return Err("a commit stores the last successful write of each key");
            }
        }
        Ok(())
    }
}

/// Checks that a call of the client has stored its write, on top of the value that it has read.
fn check_call_of_client(
    case: &Case,
    stored: &[Stored],
    entry: &Entry,
    reply: &Reply,
) -> Result<(), &'static str> {
    if !entry.call.commits_alone() {
        return Ok(());
    }
    let (key, ts) = (entry.keys[0], commit_ts(&Ok(reply.clone())));
    let found = stored
        .iter()
        .find(|it| it.key == key && Some(it.commit_ts) == ts);
    let found = found.ok_or("a write of the client has a commit")?;
    // Only the last value of a group is stored.
    if case.setup.has_group_commit {
        return Ok(());
    }
    let before = value_at(stored, key, found.commit_ts - 1);
    let copies = stored.iter().filter(|it| it.value == found.value).count();
    match reply {
        _ if write_of(entry, key) != Some(found.value) || copies > 1 => {
            Err("a write of the client is stored once")
        }
        Reply::Updated([previous, _], _) if *previous != before => Err("an update is not lost"),
        _ => Ok(()),
    }
}

/// Checks that a write of the client that has certainly failed is not stored.
pub(super) fn check_failed_write(
    stored: &[Stored],
    entry: &Entry,
    error: Kind,
) -> Result<(), &'static str> {
    let is_its_write = |it: &Stored| write_of(entry, it.key) == Some(it.value);
    match entry.call.commits_alone()
        && error != Kind::Undetermined
        && stored.iter().any(is_its_write)
    {
        true => Err("a write of the client that has failed stores nothing"),
        false => Ok(()),
    }
}
