//! The read set of a serializable transaction: the stored rows and the ranges that its reads have
//! returned. The commit reads them again at its timestamp, and fails at a difference.
//!
//! All reads are of one version, so two records of a key never contradict each other, and the more
//! detailed one is kept. Nothing is removed: a read counts even if the writes after it are undone.
//!
//! | file | holds |
//! |---|---|
//! | `mod` | the record, and its size limit |
//! | `ranges` | the union of the scanned intervals |
//! | `plan` | the reads that validate it, and the comparison of their results; no I/O |

mod plan;
mod ranges;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;

pub(crate) use self::plan::{ExpectedRange, ExpectedRow, ValidationPlan};
use self::ranges::ScannedRanges;
use super::snapshot::{ReadValue, ValueRequest};
use super::unattended::copy_key;
use crate::base::{Error, Key, KeyRange, Result, Timestamp};
use crate::plant;

/// The bytes that a row or a range counts beside its keys and its value.
const ENTRY_BYTES: usize = 80;

/// The state of a stored key, as far as the transaction has read it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Observed {
    /// It has a row, which a write of the transaction has hidden from a scan. Any state is valid.
    Hidden,
    Absent,
    /// It has a row, of which only the key was read.
    Present,
    /// The commit timestamp is zero unless it was read.
    Value(Bytes, Timestamp),
}

impl Observed {
    /// The result of a point read.
    pub(crate) fn of_read(found: Option<&ReadValue>, wanted: ValueRequest) -> Self {
        plant!(OmitAbsentKeys => found.map_or(Observed::Hidden, |it| Self::of_value(&it.value)));
        match (found, wanted) {
            (None, _) => Observed::Absent,
            (Some(it), ValueRequest::Value) => Self::of_value(&it.value),
            (Some(it), ValueRequest::CommitTs) => {
                Observed::Value(Bytes::copy_from_slice(&it.value), it.commit_ts)
            }
        }
    }

    /// Copies the value, since a slice would keep its whole response in memory.
    pub(crate) fn of_value(value: &[u8]) -> Self {
        Observed::Value(Bytes::copy_from_slice(value), Timestamp::ZERO)
    }

    /// Whether a key is still in this state, if a read has `found` this value and commit timestamp.
    fn matches(&self, found: Option<(&[u8], Timestamp)>) -> bool {
        match (self, found) {
            (Observed::Hidden, _) | (Observed::Absent, None) | (Observed::Present, Some(_)) => true,
            (Observed::Value(value, commit_ts), Some((found_value, found_ts))) => {
                value == found_value && (commit_ts.is_zero() || *commit_ts == found_ts)
            }
            (Observed::Absent, Some(_)) | (Observed::Present | Observed::Value(..), None) => false,
        }
    }

    /// The rank by which the more detailed of two records is chosen.
    fn detail(&self) -> u8 {
        match self {
            Observed::Hidden => 0,
            Observed::Absent | Observed::Present => 1,
            Observed::Value(_, Timestamp::ZERO) => 2,
            Observed::Value(..) => 3,
        }
    }

    fn value_len(&self) -> usize {
        match self {
            Observed::Value(value, _) => value.len(),
            Observed::Hidden | Observed::Absent | Observed::Present => 0,
        }
    }
}

/// The results of a transaction's reads.
#[derive(Debug, Default)]
pub(crate) struct ReadSet {
    rows: BTreeMap<Bytes, Observed>,
    /// Every stored row in these ranges is in `rows`, unless the transaction has locked it.
    ranges: ScannedRanges,
    row_bytes: usize,
}

impl ReadSet {
    pub(crate) fn add_row(&mut self, key: &[u8], observed: Observed) {
        match self.rows.get_mut(key) {
            Some(recorded) if recorded.detail() >= observed.detail() => {}
            Some(recorded) => {
                self.row_bytes = self.row_bytes - recorded.value_len() + observed.value_len();
                *recorded = observed;
            }
            None => {
                self.row_bytes += ENTRY_BYTES + key.len() + observed.value_len();
                self.rows.insert(key.to_vec().into(), observed);
            }
        }
    }

    /// Adds an interval whose stored rows have all been added.
    pub(crate) fn add_range(&mut self, range: &KeyRange) {
        plant!(RereadOnlyRows => return);
        if !range.is_empty() {
            self.ranges
                .insert(copy_key(range.start()), range.end().map(copy_key));
        }
    }

    fn size(&self) -> usize {
        self.row_bytes + self.ranges.key_bytes() + self.ranges.len() * ENTRY_BYTES
    }
}

/// Collects the read set of an open transaction.
#[derive(Debug)]
pub(crate) struct ReadRecorder {
    /// The error is that of a commit with mutations: the set was too large, or is sealed.
    set: Result<ReadSet>,
    max_bytes: usize,
}

impl ReadRecorder {
    pub(crate) fn new(max_bytes: usize) -> Self {
        let set = Ok(ReadSet::default());
        ReadRecorder { set, max_bytes }
    }

    /// Records the result of a read before it is returned. A set above the limit is dropped, and
    /// reads continue: a transaction that writes nothing does not need it.
    ///
    /// # Errors
    ///
    /// The commit has begun, and would not validate the read.
    pub(crate) fn record(&mut self, add: impl FnOnce(&mut ReadSet)) -> Result<()> {
        match &mut self.set {
            Ok(set) => {
                add(set);
                let size = set.size();
                let limit = self.max_bytes;
                if size > limit {
                    self.set = Err(Error::TransactionTooLarge { size, limit });
                }
                Ok(())
            }
            Err(Error::TransactionEnded) => Err(Error::TransactionEnded),
            Err(_) => Ok(()),
        }
    }

    /// The scanned ranges whose result these sorted writes change. Each write is a key, and
    /// whether the key is deleted.
    pub(crate) fn ranges_changed_by(
        &self,
        writes: impl Iterator<Item = (Key, bool)>,
    ) -> Vec<KeyRange> {
        let mut changed = Vec::<KeyRange>::new();
        if let Ok(set) = &self.set
            && set.ranges.len() > 0
        {
            for (key, is_deleted) in writes {
                if changed.last().is_some_and(|last| last.contains(&key)) {
                    continue;
                }
                // A new value does not change the result of a scan that has read only the key.
                if is_deleted || set.rows.get(&key[..]) != Some(&Observed::Present) {
                    changed.extend(set.ranges.around(&key));
                }
            }
        }
        changed
    }

    /// Takes the set for the commit, and refuses later reads. Fails if it was too large.
    pub(crate) fn seal(&mut self) -> Result<ReadSet> {
        std::mem::replace(&mut self.set, Err(Error::TransactionEnded))
    }
}
