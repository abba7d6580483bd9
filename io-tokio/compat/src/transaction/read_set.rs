//! The keys and ranges that a transaction has read without a lock. No I/O, and no values: the
//! snapshot of the transaction still has those.

use std::collections::{BTreeMap, BTreeSet};

use tikv::buffer::MemBuffer;
use tikv::{Key, KeyRange};

/// The bytes that an entry counts beside its keys.
const ENTRY_BYTES: usize = 112;

/// The part of a row that a read returns.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Detail {
    Existence,
    Value,
}

/// All that a transaction has learnt about keys that it has not locked.
#[derive(Clone, Debug, Default)]
pub(super) struct Reads {
    pub(super) values: ReadSet,
    pub(super) existence: ReadSet,
    /// The keys of refused insertions. They had a value then, though maybe not in the snapshot.
    pub(super) duplicates: ReadSet,
}

impl Reads {
    pub(super) fn with_detail(&mut self, detail: Detail) -> &mut ReadSet {
        match detail {
            Detail::Existence => &mut self.existence,
            Detail::Value => &mut self.values,
        }
    }

    /// The approximate size of the keys and ranges. It grows with each read of something new.
    pub(super) fn added_bytes(&self) -> usize {
        self.values.added_bytes + self.existence.added_bytes + self.duplicates.added_bytes
    }
}

/// The reads of one kind.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadSet {
    keys: BTreeSet<Key>,
    /// By their starts. They neither overlap nor touch.
    ranges: BTreeMap<Key, KeyRange>,
    /// The keys in those ranges for which scans have returned only the transaction's own writes.
    hidden: BTreeSet<Key>,
    added_bytes: usize,
}

impl ReadSet {
    pub(super) fn add_key(&mut self, key: &Key, own_writes: &MemBuffer) {
        let is_own = own_writes.entry(key).is_some_and(|it| it.has_value());
        if !is_own && self.keys.insert(key.clone()) {
            self.added_bytes += ENTRY_BYTES + key.len();
        }
    }

    pub(super) fn add_range(&mut self, range: KeyRange, own_writes: &MemBuffer) {
        // In the other parts, an earlier scan may have returned a key before it was written.
        for part in self.merge(range) {
            self.added_bytes += ENTRY_BYTES + part.start().len() + part.wire_end().len();
            self.hidden
                .extend(own_writes.iter(part).map(|it| it.to_key()));
        }
    }

    /// Merges a range with those that it touches. Returns its parts that are new.
    fn merge(&mut self, range: KeyRange) -> Vec<KeyRange> {
        if range.is_empty() {
            return Vec::new();
        }
        let reaches = |range: &KeyRange, key: &Key| range.end().is_none_or(|end| end >= key);
        let start = match self.ranges.range(..=range.start()).next_back() {
            Some((start, before)) if reaches(before, range.start()) => start.clone(),
            _ => range.start().clone(),
        };
        let later = self.ranges.range(&start..).map(|(_, known)| known);
        let touched = later.take_while(|known| reaches(&range, known.start()));
        let mut new_parts = Vec::new();
        // The end of the last known range. `None` is no end.
        let mut known_until = Some(start.clone());
        for known in Vec::from_iter(touched.cloned()) {
            let gap_end = Some(known.start().clone());
            new_parts.extend(known_until.map(|from| KeyRange::new(from, gap_end)));
            known_until = known.end().cloned();
            self.ranges.remove(known.start());
        }
        let end = range.end().cloned();
        new_parts.extend(
            known_until
                .iter()
                .map(|from| KeyRange::new(from, end.clone())),
        );
        new_parts.retain(|part| !part.is_empty());
        let end = known_until.zip(end).map(|(known, new)| known.max(new));
        self.ranges.insert(start.clone(), KeyRange::new(start, end));
        new_parts
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.iter()
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.ranges.values()
    }

    pub(super) fn is_hidden(&self, key: &Key) -> bool {
        self.hidden.contains(key)
    }
}
