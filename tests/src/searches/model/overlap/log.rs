//! The calls of a run, and the locks that the cluster had meanwhile. Times count from its start.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use super::cases::USED_KEYS;
use crate::searches::model::calls::*;

/// A request can wait in TiKV for a second, and then take a lock.
const WAIT_IN_TIKV: Duration = Duration::from_millis(1_100);

/// A time, with a number that orders the events of one instant.
pub(super) type Moment = (Duration, usize);

/// A call that has begun.
pub(super) struct Entry {
    pub(super) task: usize,
    /// The start timestamp of its transaction. `None` for a call of the client.
    pub(super) txn: Option<u64>,
    pub(super) call: Call,
    pub(super) keys: Vec<Key>,
    pub(super) began: Moment,
    /// The time at which its own timeout, or that of its `transact`, expires.
    pub(super) deadline: Option<Duration>,
    /// `None` while it runs, and if its future was dropped.
    pub(super) end: Option<End>,
}

/// The result of a call, and the cluster at that moment.
pub(super) struct End {
    pub(super) at: Moment,
    pub(super) outcome: Outcome,
    pub(super) message: String,
    pub(super) cluster: Settled,
    pub(super) records: Records,
}

pub(super) struct Txn {
    pub(super) mode: Mode,
    pub(super) began: Duration,
    /// The task of its `transact`, if it is an attempt.
    pub(super) task: Option<usize>,
}

#[derive(Default)]
pub(super) struct TaskState {
    pub(super) is_paused: bool,
    pub(super) was_paused: bool,
    pub(super) has_ended: bool,
    /// The time for which it has been polled and has waited without a reason.
    pub(super) blocked: Duration,
}

#[derive(Default)]
pub(super) struct Log {
    pub(super) entries: Vec<Entry>,
    pub(super) tasks: Vec<TaskState>,
    /// The transactions by their start timestamp.
    pub(super) txns: BTreeMap<u64, Txn>,
    /// The first and the last time at which a transaction has had or requested a lock on a key.
    locks: BTreeMap<(Key, u64), (Duration, Duration)>,
    events: usize,
}

impl Entry {
    pub(super) fn outcome(&self) -> Option<&Outcome> {
        self.end.as_ref().map(|end| &end.outcome)
    }

    pub(super) fn is_ok(&self) -> bool {
        self.outcome().is_some_and(Result::is_ok)
    }

    /// Whether it has returned before this moment.
    pub(super) fn precedes(&self, moment: Moment) -> bool {
        self.end.as_ref().is_some_and(|end| end.at < moment)
    }
}

/// The keys that a call reads, locks or writes.
pub(super) fn keys_of(call: &Call) -> Vec<Key> {
    match call {
        Call::Read(_, read) => read.keys().to_vec(),
        Call::Write(write) | Call::ClientWrite(write) => {
            write.pairs().iter().map(|it| it.0).collect()
        }
        Call::Update(key, _) | Call::GetForUpdate(key) => vec![*key],
        Call::BatchGetForUpdate(keys) | Call::LockKeys(keys, _) => keys.clone(),
        Call::Scan(_, range) | Call::ScanForUpdate(range) | Call::DeleteRange(range) => {
            let is_inside = |key: &Key| {
                range
                    .iter()
                    .any(|it| matches!(it, ScanOpt::From(start) if start <= key))
            };
            USED_KEYS.into_iter().filter(is_inside).collect()
        }
        _ => Vec::new(),
    }
}

impl Log {
    pub(super) fn moment(&mut self, now: Duration) -> Moment {
        self.events += 1;
        (now, self.events)
    }

    pub(super) fn note_lock(&mut self, key: Key, txn: u64, now: Duration) {
        self.locks.entry((key, txn)).or_insert((now, now)).1 = now;
    }

    /// Whether another transaction has had or requested a lock on a key between these times.
    pub(super) fn is_contended(
        &self,
        key: Key,
        own: Option<u64>,
        from: Duration,
        to: Duration,
    ) -> bool {
        self.locks.iter().any(|((locked, txn), (first, last))| {
            *locked == key && Some(*txn) != own && *first <= to && from <= *last + WAIT_IN_TIKV
        })
    }

    /// Whether two transactions have had or requested a lock on one key at the same time.
    pub(super) fn has_contention(&self) -> bool {
        self.locks.iter().any(|(one, (first, _))| {
            let mut others = self
                .locks
                .iter()
                .filter(|it| it.0.0 == one.0 && it.0 != one);
            others.any(|(_, (from, to))| from <= first && first <= to)
        })
    }

    /// The name of a call without its arguments, and the mode of its transaction.
    pub(super) fn name_of(&self, entry: &Entry) -> String {
        let call = format!("{:?}", entry.call);
        let name = call.split(['(', ' ']).next().unwrap_or_default();
        match entry.txn {
            Some(txn) => format!("{name} ({:?})", self.txns[&txn].mode),
            None => name.to_owned(),
        }
    }

    pub(super) fn calls_of(&self, txn: u64) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |it| it.txn == Some(txn))
    }

    /// The call of the `transact` that a task runs.
    pub(super) fn transact_of(&self, task: usize) -> Option<&Entry> {
        let is_transact = |it: &&Entry| it.task == task && matches!(it.call, Call::Attempt(_));
        self.entries.iter().find(is_transact)
    }

    /// Whether a transaction is open. It "ends when one of them begins to commit or roll back, when
    /// its attempt of `transact` ends", and at the timeout of that `transact`.
    pub(super) fn is_open(&self, txn: u64, at: Moment) -> bool {
        match self.txns[&txn].task.and_then(|task| self.transact_of(task)) {
            Some(transact) => !transact.precedes(at) && Some(at.0) < transact.deadline,
            None => !self.calls_of(txn).any(|it| {
                matches!(it.call, Call::Commit { .. } | Call::Rollback { .. }) && it.began < at
            }),
        }
    }

    /// Whether a transaction has begun a statement before this moment.
    pub(super) fn has_statement(&self, txn: u64, at: Moment) -> bool {
        self.calls_of(txn)
            .any(|it| it.call == Call::FairLocking && it.began < at)
    }

    /// The errors and the situations of interest that have occurred.
    pub(super) fn situations(&self) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        for entry in &self.entries {
            let Some(end) = &entry.end else { continue };
            let is_lock =
                |it: &Entry| matches!(it.call, Call::GetForUpdate(_) | Call::LockKeys(..));
            let is_inside = |it: &Entry| entry.began < it.began && it.began < end.at;
            let has_waited = end.at.0 - entry.began.0 > Duration::from_millis(100);
            let mut siblings = entry.txn.into_iter().flat_map(|txn| self.calls_of(txn));
            found.insert(match &end.outcome {
                Err(kind) => format!("{kind:?}"),
                Ok(_) if self.tasks[entry.task].was_paused => "a paused call has succeeded".into(),
                Ok(_) if !is_lock(entry) => continue,
                Ok(_) if siblings.any(|it| is_lock(it) && is_inside(it)) => {
                    "lock calls have overlapped".into()
                }
                Ok(_) if has_waited => "a lock wait has succeeded".into(),
                Ok(_) => continue,
            });
        }
        found
    }
}

impl fmt::Display for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for entry in &self.entries {
            let Entry {
                task, call, began, ..
            } = entry;
            let txn = entry
                .txn
                .map(|txn| format!(" in {txn}"))
                .unwrap_or_default();
            write!(f, "{:?} task {task}{txn}: {call:?}", began.0)?;
            match &entry.end {
                Some(end) => writeln!(
                    f,
                    " -> {:?} at {:?} {:.200}",
                    end.outcome, end.at.0, end.message
                ),
                None => writeln!(f, " has not returned"),
            }?;
        }
        Ok(())
    }
}
