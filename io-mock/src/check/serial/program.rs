//! The calls of one transaction with their results, and their execution on a map.

use std::collections::{BTreeMap, BTreeSet};

use tikv_core::{Key, KeyRange, Value};

use crate::history::Query;

/// All rows of a database.
pub(super) type Rows = BTreeMap<Key, Value>;

/// A call that has succeeded.
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    /// The limit of a range is the number of rows that the caller has asked for.
    Read {
        query: Query,
        keys_only: bool,
        rows: Vec<(Key, Value)>,
    },
    /// `None` is a deletion.
    Write(Key, Option<Value>),
    Insert(Key, Value),
    DeleteRange {
        range: KeyRange,
        count: u64,
        /// If so, the count omits the rows that others have deleted since the snapshot.
        is_pessimistic: bool,
        /// The keys that it has deleted, if its locks were newer than its snapshot. They may then
        /// include newer rows.
        deleted: Vec<Key>,
    },
    Savepoint,
    /// A rollback to the last savepoint.
    Undo,
}

impl Operation {
    /// Whether its result may depend on the stored row of a key.
    pub(super) fn reads(&self, key: &Key) -> bool {
        match self {
            Operation::Read {
                query: Query::Keys(keys),
                ..
            } => keys.contains(key),
            Operation::Read {
                query:
                    Query::Range {
                        range,
                        limit,
                        reverse,
                    },
                rows,
                ..
            } => {
                let is_reached = |(last, _): &(Key, _)| key == last || (key > last) == *reverse;
                range.contains(key) && (rows.len() < *limit || rows.last().is_some_and(is_reached))
            }
            Operation::Insert(inserted, _) => inserted == key,
            Operation::DeleteRange { range, .. } => range.contains(key),
            Operation::Write(..) | Operation::Savepoint | Operation::Undo => false,
        }
    }
}

/// The effect of a transaction's calls.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Effect {
    pub(super) writes: BTreeMap<Key, Option<Value>>,
    /// The keys that must have no stored row.
    pub(super) inserted: BTreeSet<Key>,
}

impl Effect {
    /// Executes calls on `stored`. The error describes the first one with another result.
    pub(super) fn of(operations: &[Operation], stored: &Rows) -> Result<Effect, String> {
        let (mut effect, mut saved) = (Effect::default(), Effect::default());
        for operation in operations {
            let mut visible = stored.clone();
            effect.apply(&mut visible);
            match operation {
                Operation::Read {
                    query,
                    keys_only,
                    rows,
                } => {
                    let mut expected = select(visible, query);
                    if *keys_only {
                        expected.iter_mut().for_each(|row| row.1 = Value::default());
                    }
                    if expected != *rows {
                        return Err(format!("{operation:?} should return {expected:?}"));
                    }
                }
                Operation::Write(key, value) => {
                    _ = effect.writes.insert(key.clone(), value.clone())
                }
                Operation::Insert(key, value) => {
                    if effect
                        .writes
                        .insert(key.clone(), Some(value.clone()))
                        .is_none()
                    {
                        effect.inserted.insert(key.clone());
                    }
                }
                Operation::DeleteRange {
                    range,
                    count,
                    is_pessimistic,
                    deleted,
                } => {
                    visible.retain(|key, _| range.contains(key));
                    visible.extend(deleted.iter().map(|key| (key.clone(), Value::default())));
                    let rows = visible.len() as u64;
                    if *count > rows || (*count < rows && !is_pessimistic) {
                        return Err(format!("{operation:?} should delete {visible:?}"));
                    }
                    effect
                        .writes
                        .extend(visible.into_keys().map(|key| (key, None)));
                }
                Operation::Savepoint => saved = effect.clone(),
                Operation::Undo => effect = saved.clone(),
            }
        }
        Ok(effect)
    }

    pub(super) fn apply(&self, rows: &mut Rows) {
        for (key, value) in self.writes.clone() {
            match value {
                Some(value) => rows.insert(key, value),
                None => rows.remove(&key),
            };
        }
    }
}

fn select(mut rows: Rows, query: &Query) -> Vec<(Key, Value)> {
    match query {
        Query::Keys(keys) => {
            let row = |key: &Key| Some((key.clone(), rows.get(key)?.clone()));
            keys.iter().filter_map(row).collect()
        }
        Query::Range {
            range,
            limit,
            reverse,
        } => {
            rows.retain(|key, _| range.contains(key));
            match reverse {
                true => rows.into_iter().rev().take(*limit).collect(),
                false => rows.into_iter().take(*limit).collect(),
            }
        }
    }
}
