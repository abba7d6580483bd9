//! The committed changes that a feed holds, in commit order, until the application takes them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::planted;
use crate::base::{Error, Key, Timestamp, Value};
use crate::plant;

/// The memory of a change or a prewrite beyond its key and values: its share of a half-full node of
/// the map, and the headers of three allocations.
const OVERHEAD_BYTES: usize = 384;
/// A batch ends with the commit timestamp that takes it to this size. The feed fills its memory
/// again while the application has the batch, so a large one would double the bound.
const BATCH_BYTES: usize = 4 << 20;

/// One committed write to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The key.
    pub key: Key,
    /// The new value; `None` for a deletion, also of a key that did not exist.
    pub value: Option<Value>,
    /// The value before the change. `None` without [`old_values`](crate::WatchRange::old_values),
    /// if the key did not exist, **or if its value was empty**: TiKV reports these alike.
    pub old_value: Option<Value>,
    /// The start timestamp, which identifies the transaction.
    pub start_ts: Timestamp,
    /// The commit timestamp. Several transactions can share one.
    pub commit_ts: Timestamp,
}

/// All changes of a range after the previous checkpoint, up to and including this one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeBatch {
    /// The changes, ordered by commit timestamp, start timestamp and key. It can be empty.
    pub changes: Vec<Change>,
    /// The timestamp [`after`](crate::WatchRange::after) which a feed resumes, once these changes
    /// are applied. It is above the previous one. Save it together with the effect of the changes:
    /// with `as_u64` and `from`, or `to_string` and `parse`.
    pub checkpoint: Timestamp,
}

/// The commit timestamp, the start timestamp and the key of a change.
pub(super) type ChangeId = (Timestamp, Timestamp, Key);

/// The content of a change or a prewrite.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RowValues {
    pub(super) value: Option<Value>,
    pub(super) old_value: Option<Value>,
}

impl RowValues {
    /// The memory that is counted for them and their key.
    pub(super) fn bytes(&self, key: &Key) -> usize {
        let len = |value: &Option<Value>| value.as_ref().map_or(0, |value| value.len());
        OVERHEAD_BYTES + key.len() + len(&self.value) + len(&self.old_value)
    }
}

/// The changes after the application's checkpoint. Always: `taken` ≤ `complete` ≤ `horizon`.
#[derive(Debug)]
pub(super) struct HeldChanges {
    changes: BTreeMap<ChangeId, RowValues>,
    /// The memory of `changes`.
    bytes: usize,
    /// The memory of the prewrites of all registrations, which count against the same limit.
    pub(super) prewrite_bytes: usize,
    pub(super) max_bytes: usize,
    /// The checkpoint of the last batch.
    taken: Timestamp,
    /// All changes up to it are here, or were taken.
    complete: Timestamp,
    /// No change above it is kept.
    horizon: Timestamp,
    /// Whether changes that must stay take more than half of the limit. No prewrite is then kept,
    /// since each would soon need memory to be freed.
    pub(super) is_crowded: bool,
    /// A commit timestamp whose changes alone exceed `max_bytes`.
    too_large: Option<Timestamp>,
}

impl HeldChanges {
    pub(super) fn new(start: Timestamp, max_bytes: usize) -> Self {
        HeldChanges {
            changes: BTreeMap::new(),
            bytes: 0,
            prewrite_bytes: 0,
            max_bytes,
            taken: start,
            complete: start,
            horizon: Timestamp::MAX,
            is_crowded: false,
            too_large: None,
        }
    }

    pub(super) fn taken(&self) -> Timestamp {
        self.taken
    }

    pub(super) fn complete(&self) -> Timestamp {
        self.complete
    }

    pub(super) fn horizon(&self) -> Timestamp {
        self.horizon
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// The memory that counts against `max_bytes`.
    pub(super) fn total_bytes(&self) -> usize {
        self.bytes + self.prewrite_bytes
    }

    pub(super) fn is_over_limit(&self) -> bool {
        self.total_bytes() > self.max_bytes
    }

    /// The bytes to free, so that half of the limit is free.
    pub(super) fn excess(&self) -> usize {
        self.total_bytes().saturating_sub(self.max_bytes / 2)
    }

    /// Holds a change above `complete`, unless it is above the horizon. A new registration repeats
    /// changes, which replace themselves.
    pub(super) fn hold(&mut self, id: ChangeId, values: RowValues) {
        plant!(planted::second_copy(&id, &self.changes).map(|id| self.hold(id, values.clone())));
        if id.0 > self.horizon {
            return;
        }
        self.bytes += values.bytes(&id.2);
        match self.changes.entry(id) {
            Entry::Vacant(entry) => drop(entry.insert(values)),
            Entry::Occupied(mut entry) => self.bytes -= entry.insert(values).bytes(&entry.key().2),
        }
    }

    /// Gives up the changes from `commit_ts` on, which is above `complete`, until the next pass.
    pub(super) fn exclude_from(&mut self, commit_ts: Timestamp) {
        self.horizon = self.horizon.min(commit_ts.previous());
        while let Some(last) = self.changes.last_entry()
            && last.key().0 > self.horizon
        {
            let ((_, _, key), values) = last.remove_entry();
            self.bytes -= values.bytes(&key);
        }
    }

    /// Lowers the horizon until half of the limit is free. The lowest incomplete commit timestamp
    /// stays if it fits the limit, so that each pass delivers one.
    pub(super) fn shrink(&mut self) {
        let incomplete = (self.complete.next(), Timestamp::ZERO, Key::EMPTY)..;
        if let Some((&(lowest, ..), _)) = self.changes.range(incomplete).next() {
            self.shrink_to(lowest);
        }
        self.is_crowded |= self.excess() > 0;
    }

    fn shrink_to(&mut self, lowest: Timestamp) {
        while self.excess() > 0
            && let Some((&(highest, ..), _)) = self.changes.last_key_value()
            && highest > lowest
        {
            self.exclude_from(highest);
        }
        if self.is_over_limit() {
            let before = self.bytes;
            self.exclude_from(lowest);
            if before - self.bytes > self.max_bytes {
                self.too_large = Some(lowest);
            }
        }
    }

    /// Records that all pieces are resolved up to `resolved`. Returns whether that is progress.
    pub(super) fn advance(&mut self, resolved: Timestamp) -> bool {
        let before = self.complete;
        self.complete = before.max(resolved.min(self.horizon));
        self.complete > before
    }

    /// Begins a pass, after `complete` has reached the horizon.
    pub(super) fn lift_horizon(&mut self) {
        (self.horizon, self.is_crowded) = (Timestamp::MAX, false);
    }

    /// The error if the changes right after `complete` can't be delivered.
    pub(super) fn too_large(&self) -> Option<Error> {
        let commit_ts = self.too_large.filter(|ts| ts.previous() == self.complete)?;
        let limit = self.max_bytes;
        Some(Error::ChangesTooLarge { commit_ts, limit })
    }

    /// Removes the next batch, if the checkpoint can rise.
    pub(super) fn take(&mut self) -> Option<ChangeBatch> {
        if self.taken == self.complete {
            return None;
        }
        let (mut changes, mut checkpoint, before) = (Vec::new(), self.complete, self.bytes);
        while let Some(first) = self.changes.first_entry()
            && first.key().0 <= checkpoint
        {
            let ((commit_ts, start_ts, key), values) = first.remove_entry();
            self.bytes -= values.bytes(&key);
            if before - self.bytes >= BATCH_BYTES {
                checkpoint = commit_ts;
            }
            changes.push(Change {
                key,
                value: values.value,
                old_value: values.old_value,
                start_ts,
                commit_ts,
            });
        }
        self.taken = checkpoint;
        self.is_crowded &= self.excess() > 0;
        Some(ChangeBatch {
            changes,
            checkpoint,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size of each change.
    const UNIT: usize = 1 << 20;

    fn held(max_units: usize, commits: &[u64]) -> HeldChanges {
        let mut held = HeldChanges::new(10.into(), max_units * UNIT);
        for (index, commit_ts) in commits.iter().enumerate() {
            let values = RowValues {
                value: Some(vec![0; UNIT - OVERHEAD_BYTES - 1].into()),
                old_value: None,
            };
            held.hold(
                ((*commit_ts).into(), 1.into(), [index as u8].into()),
                values,
            );
        }
        held
    }

    /// The commit timestamps and the checkpoint of each batch.
    fn batches(held: &mut HeldChanges) -> Vec<(Vec<u64>, u64)> {
        let summary = |batch: ChangeBatch| {
            let commits = batch.changes.iter().map(|it| it.commit_ts.as_u64());
            (commits.collect(), batch.checkpoint.as_u64())
        };
        std::iter::from_fn(|| held.take()).map(summary).collect()
    }

    #[test]
    fn a_batch_ends_at_its_size_but_not_inside_a_commit_timestamp() {
        let mut held = held(99, &[16, 11, 12, 13, 14, 14, 15, 21]);
        assert_eq!(batches(&mut held), []);
        held.advance(20.into());
        let expected = [(vec![11, 12, 13, 14, 14], 14), (vec![15, 16], 20)];
        assert_eq!(batches(&mut held), expected);
        assert_eq!(held.total_bytes(), UNIT);
    }

    #[test]
    fn shrinking_drops_whole_commit_timestamps_from_the_top() {
        for (commits, complete, horizon, units_left, too_large) in [
            (&[11, 12, 13, 14, 15][..], 10, 12, 2, false),
            (&[11, 13, 13, 14, 15], 10, 12, 1, false),
            // The lowest one stays while it fits.
            (&[12, 12, 12, 12, 15], 10, 14, 4, false),
            (&[12, 12, 12, 12, 12], 10, 11, 0, true),
            // Complete changes always stay.
            (&[11, 11, 11, 14, 15], 11, 14, 4, false),
            (&[11, 11, 11, 14, 14], 11, 13, 3, false),
        ] {
            let mut held = held(4, commits);
            held.advance(complete.into());
            held.shrink();
            let found = (held.horizon().as_u64(), held.total_bytes() / UNIT);
            assert_eq!(found, (horizon, units_left), "{commits:?}");
            assert_eq!(held.too_large(), None, "earlier changes may still come");
            held.advance(99.into());
            assert_eq!(held.too_large().is_some(), too_large, "{commits:?}");
        }
    }
}
