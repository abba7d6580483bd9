//! A union of key ranges.

use std::collections::BTreeMap;

use crate::base::{Key, KeyRange};

/// Ranges that neither overlap nor touch.
#[derive(Debug, Default)]
pub(super) struct ScannedRanges {
    /// The end of each by its start; `None` for the end of all keys.
    ends: BTreeMap<Key, Option<Key>>,
    key_bytes: usize,
}

impl ScannedRanges {
    /// Adds a range that is not empty.
    pub(super) fn insert(&mut self, mut start: Key, mut end: Option<Key>) {
        while let Some((other_start, other_end)) = self.remove_touching(&start, end.as_ref()) {
            self.key_bytes -= key_bytes(&other_start, other_end.as_ref());
            start = start.min(other_start);
            end = end.zip(other_end).map(|(end, other)| end.max(other));
        }
        self.key_bytes += key_bytes(&start, end.as_ref());
        self.ends.insert(start, end);
    }

    /// Removes the last range that overlaps or touches the given one.
    fn remove_touching(&mut self, start: &Key, end: Option<&Key>) -> Option<(Key, Option<Key>)> {
        let (other, other_end) = match end {
            Some(end) => self.ends.range::<Key, _>(..=end).next_back()?,
            None => self.ends.last_key_value()?,
        };
        if other_end.as_ref().is_some_and(|end| end < start) {
            return None;
        }
        let other = other.clone();
        self.ends.remove_entry(&other)
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn key_bytes(&self) -> usize {
        self.key_bytes
    }

    /// The range that contains `key`.
    pub(super) fn around(&self, key: &Key) -> Option<KeyRange> {
        let (start, end) = self.ends.range::<Key, _>(..=key).next_back()?;
        end.as_ref()
            .is_none_or(|end| key < end)
            .then(|| KeyRange::new(start, end.clone()))
    }

    /// The ranges in ascending order.
    pub(super) fn into_ranges(self) -> impl Iterator<Item = KeyRange> {
        self.ends
            .into_iter()
            .map(|(start, end)| KeyRange::new(start, end))
    }
}

fn key_bytes(start: &Key, end: Option<&Key>) -> usize {
    start.len() + end.map_or(0, |end| end.len())
}
