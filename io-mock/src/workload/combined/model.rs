//! The model of one transaction: what it has written, locked and seen. No I/O.
//!
//! A read of the transaction's own write is decided here. What it has seen of stored data is kept
//! for [`verify`](super::verify), since the ground truth is complete only at the end of the run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use tikv_core::{Key, KvPair, Mode, Timestamp, Value};

use super::mix::{KEYS, key};
use crate::check::{CheckResult, Violation};

/// A transaction.
#[derive(Debug)]
pub(super) struct Model {
    pub(super) start_ts: Timestamp,
    pub(super) mode: Mode,
    /// Its writes after each change. A call that runs beside others may see any state between its
    /// beginning and its end.
    states: Vec<Writes>,
    /// Its observations of stored data.
    pub(super) reads: Vec<Read>,
    /// Keys that no other transaction may write between this timestamp and the commit.
    pub(super) locks: Vec<(Key, Timestamp)>,
    /// Its commit timestamp has to be above this one.
    pub(super) commit_after: Timestamp,
    pub(super) outcome: Outcome,
}

/// The writes of a transaction at one time.
#[derive(Clone, Debug, Default)]
pub(super) struct Writes {
    /// `None` is a deletion.
    pub(super) values: BTreeMap<Key, Option<Value>>,
    /// Keys of which the commit checks that they had no value.
    pub(super) inserted: BTreeSet<Key>,
    /// A key that is inserted over an own value, so that the commit has to fail.
    pub(super) duplicate: Option<Key>,
}

/// A state of the writes of a transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mark(usize);

/// The result of a call for one key.
#[derive(Clone, Debug)]
pub(super) struct Read {
    pub(super) call: &'static str,
    pub(super) key: Key,
    pub(super) seen: Seen,
    pub(super) version: Version,
}

/// The content of a key.
#[derive(Clone, Debug)]
pub(super) enum Seen {
    Value(Option<Value>),
    Exists(bool),
}

/// The version of a key that a read has to return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    /// The version at this timestamp.
    At(Timestamp),
    /// The version at the start timestamp, or an older one.
    Older,
    /// The version at the start timestamp, or a newer one.
    Newer,
    /// The newest, under a pessimistic lock: if the transaction commits, the last one before that.
    Locked,
}

/// The outcome of a transaction, as the application knows it.
#[derive(Clone, Debug)]
pub(super) enum Outcome {
    /// It was not asked to commit, `transact` has begun another attempt, or the commit has failed.
    NotCommitted,
    /// It is not committed, and `transact` has returned an error that the body drew from its reads:
    /// those under locks, and this last one.
    Rejected(Option<Read>),
    /// The commit was dropped, or is undetermined.
    Unknown,
    /// `transact` does not return the timestamp.
    Committed(Option<Timestamp>),
}

impl Seen {
    pub(super) fn value(value: Option<Bytes>) -> Self {
        Seen::Value(value.map(Value::from))
    }

    pub(super) fn matches(&self, value: Option<&Value>) -> bool {
        match self {
            Seen::Value(seen) => seen.as_ref() == value,
            Seen::Exists(exists) => *exists == value.is_some(),
        }
    }
}

impl Read {
    pub(super) fn new(call: &'static str, key: &Key, seen: Seen, version: Version) -> Self {
        Read {
            call,
            key: key.clone(),
            seen,
            version,
        }
    }
}

impl fmt::Display for Read {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` found {:?} ", self.call, self.key)?;
        match &self.seen {
            Seen::Value(Some(value)) => write!(f, "with {value:?}"),
            Seen::Exists(true) => f.write_str("with a value"),
            Seen::Value(None) | Seen::Exists(false) => f.write_str("without a value"),
        }
    }
}

impl Model {
    pub(super) fn new(start_ts: Timestamp, mode: Mode) -> Self {
        Model {
            start_ts,
            mode,
            states: vec![Writes::default()],
            reads: Vec::new(),
            locks: Vec::new(),
            commit_after: Timestamp::ZERO,

            outcome: Outcome::NotCommitted,
        }
    }

    /// The present state.
    pub(super) fn mark(&self) -> Mark {
        Mark(self.states.len() - 1)
    }

    pub(super) fn writes(&self) -> &Writes {
        &self.states[self.mark().0]
    }

    fn change(&mut self, change: impl FnOnce(&mut Writes)) {
        let mut writes = self.writes().clone();
        change(&mut writes);
        self.states.push(writes);
    }

    /// Writes values, or deletions, at once.
    pub(super) fn write(&mut self, values: impl IntoIterator<Item = (Key, Option<Value>)>) {
        self.change(|writes| writes.values.extend(values));
    }

    /// Inserts a value without a pessimistic lock, so TiKV checks the key later.
    pub(super) fn insert_unlocked(&mut self, key: Key, value: Value) {
        let own = self.writes().values.get(&key).cloned();
        self.change(|writes| {
            match own {
                None => _ = writes.inserted.insert(key.clone()),
                Some(Some(_)) => writes.duplicate = Some(key.clone()),
                Some(None) => {}
            }
            writes.values.insert(key, Some(value));
        });
    }

    /// Goes back to an earlier state. Keys stay locked.
    pub(super) fn undo(&mut self, to: Mark) {
        self.states.push(self.states[to.0].clone());
    }

    /// Notes a read that sees the transaction's own writes, by a call that began in the state
    /// `since`.
    ///
    /// # Errors
    ///
    /// The key had an own write during the whole call, and the read returned something else.
    pub(super) fn saw(&mut self, since: Mark, read: Read) -> CheckResult {
        let own = || {
            let states = self.states[since.0..].iter();
            states.map(|writes| writes.values.get(&read.key))
        };
        if own().flatten().any(|own| read.seen.matches(own.as_ref())) {
            return Ok(());
        }
        if own().any(|own| own.is_none()) {
            self.reads.push(read);
            return Ok(());
        }
        let written = self.writes().values.get(&read.key).cloned().flatten();
        Err(self.violation(
            "own write not read",
            format!("{read}, after the transaction had written {written:?}"),
        ))
    }

    /// Notes the rows of a scan of all keys that began after the last write.
    ///
    /// # Errors
    ///
    /// They do not have a write of the transaction.
    pub(super) fn saw_all(&mut self, call: &'static str, rows: &[KvPair]) -> CheckResult {
        (0..KEYS).map(key).try_for_each(|key| {
            let row = rows.iter().find(|row| *row.key() == key);
            let seen = Seen::value(row.map(|row| row.value().clone()));
            let read = Read::new(call, &key, seen, Version::At(self.start_ts));
            self.saw(self.mark(), read)
        })
    }

    /// Whether a key had no own write at any time since this state.
    pub(super) fn is_unwritten(&self, since: Mark, key: &Key) -> bool {
        let mut states = self.states[since.0..].iter();
        states.all(|writes| !writes.values.contains_key(key))
    }

    pub(super) fn violation(&self, rule: &'static str, what: impl fmt::Display) -> Violation {
        let (mode, start_ts) = (self.mode, self.start_ts);
        Violation::new(rule, format!("transaction {start_ts} ({mode:?}): {what}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_may_return_any_value_that_its_key_had_during_the_call() {
        let mut model = Model::new(10.into(), Mode::Optimistic);
        let unwritten = model.mark();
        model.write([("k".into(), Some("".into()))]);
        let empty = model.mark();
        model.write([("k".into(), None)]);
        let deleted = model.mark();
        let mut saw = |since, value: Option<&str>| {
            let read = Read {
                call: "get",
                key: "k".into(),
                seen: Seen::Value(value.map(Value::from)),
                version: Version::At(10.into()),
            };
            let is_possible = model.saw(since, read).is_ok();
            (is_possible, model.reads.pop().is_some())
        };
        assert_eq!(saw(deleted, None), (true, false));
        assert_eq!(saw(deleted, Some("")), (false, false));
        assert_eq!(saw(empty, Some("")), (true, false));
        assert_eq!(saw(empty, Some("stored")), (false, false));
        assert_eq!(saw(unwritten, Some("stored")), (true, true));
    }
}
