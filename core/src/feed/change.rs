//! A change, and a batch of them. Plain data.

use crate::base::{Key, Timestamp, Value};

/// The memory of a change or a prewrite beyond its key and values: its share of a half-full node of
/// the map, and the headers of three allocations.
pub(super) const OVERHEAD_BYTES: usize = 384;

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
    /// The commit timestamp. Several transactions can have the same commit timestamp.
    pub commit_ts: Timestamp,
}

/// All changes of a range after the previous checkpoint, up to and including this one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeBatch {
    /// The changes, ordered by commit timestamp, start timestamp and key. The list can be empty.
    pub changes: Vec<Change>,
    /// The timestamp [`after`](crate::WatchRange::after) which a feed resumes, once these changes
    /// are applied. Each checkpoint is above the previous checkpoint. Save the checkpoint together
    /// with the effect of the changes. To convert it, use `as_u64` and `from`, or `to_string` and
    /// `parse`.
    pub checkpoint: Timestamp,
}

/// The identity of a change. The order of the fields is the order of delivery.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ChangeId {
    pub(super) commit_ts: Timestamp,
    pub(super) start_ts: Timestamp,
    pub(super) key: Key,
}

impl ChangeId {
    /// The lowest id with this commit timestamp.
    pub(super) fn first_at(commit_ts: Timestamp) -> Self {
        ChangeId {
            commit_ts,
            start_ts: Timestamp::ZERO,
            key: Key::EMPTY,
        }
    }
}

/// The content of a change or a prewrite.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RowValues {
    pub(super) value: Option<Value>,
    pub(super) old_value: Option<Value>,
}

impl RowValues {
    /// The memory that is counted for the values and their key.
    pub(super) fn bytes(&self, key: &Key) -> usize {
        let len = |value: &Option<Value>| value.as_ref().map_or(0, |value| value.len());
        OVERHEAD_BYTES + key.len() + len(&self.value) + len(&self.old_value)
    }
}
