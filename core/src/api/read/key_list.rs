//! The keys of a batch get, copied into one buffer. Keeping an allocation for each would cost more
//! than the copy.

use std::ops::Range;

use bytes::Bytes;

use crate::base::key::common_prefix_len;
use crate::base::{Key, Result};
use crate::call::Call;
use crate::txn::snapshot::{ReadValue, SnapshotReader, ValueRequest};

/// Keys in the caller's order.
pub(crate) struct KeyList {
    bytes: Bytes,
    /// The position of each key in `bytes`.
    spans: Vec<Range<usize>>,
}

impl<K: AsRef<[u8]>> FromIterator<K> for KeyList {
    fn from_iter<I: IntoIterator<Item = K>>(keys: I) -> Self {
        let keys = keys.into_iter();
        let mut bytes = Vec::new();
        let mut spans = Vec::with_capacity(keys.size_hint().0);
        for key in keys {
            let start = bytes.len();
            bytes.extend_from_slice(key.as_ref());
            spans.push(start..bytes.len());
        }
        KeyList {
            bytes: bytes.into(),
            spans,
        }
    }
}

/// A key while the list is sorted.
struct SortedKey {
    /// The eight bytes after the prefix that all keys share, big-endian. Most comparisons need no
    /// more.
    head: u64,
    /// Its index in the list.
    index: usize,
}

impl KeyList {
    /// Reads the values of the keys, in their order.
    pub(crate) async fn read(
        self,
        reads: &SnapshotReader,
        call: &mut Call<'_>,
        wanted: ValueRequest,
    ) -> Result<Vec<Option<ReadValue>>> {
        let (distinct, indexes) = self.into_distinct();
        let found = reads.batch_get(call, &distinct, wanted).await?;
        Ok(in_caller_order(found, indexes))
    }

    /// Returns the sorted, deduplicated keys, and each input key's index among them.
    pub(crate) fn into_distinct(self) -> (Vec<Key>, Vec<usize>) {
        let mut indexes = vec![0; self.spans.len()];
        let mut distinct = Vec::with_capacity(self.spans.len());
        let is_same = |a: &SortedKey, b: &SortedKey| {
            a.head == b.head && self.key(a.index) == self.key(b.index)
        };
        for same in self.sorted().chunk_by(is_same) {
            for entry in same {
                indexes[entry.index] = distinct.len();
            }
            distinct.push(self.bytes.slice(self.spans[same[0].index].clone()).into());
        }
        (distinct, indexes)
    }

    fn sorted(&self) -> Vec<SortedKey> {
        let keys = (0..self.spans.len()).map(|index| self.key(index));
        let prefix = keys.reduce(|a, b| &a[..common_prefix_len(a, b)]);
        let entry = |index| SortedKey {
            head: head_of(&self.key(index)[prefix.map_or(0, <[u8]>::len)..]),
            index,
        };
        let mut entries: Vec<SortedKey> = (0..self.spans.len()).map(entry).collect();
        entries.sort_unstable_by_key(|entry| entry.head);
        for same_head in entries.chunk_by_mut(|a, b| a.head == b.head) {
            same_head.sort_unstable_by_key(|entry| self.key(entry.index));
        }
        entries
    }

    fn key(&self, index: usize) -> &[u8] {
        &self.bytes[self.spans[index].clone()]
    }
}

/// Turns the values of the distinct keys into one for each input key. See
/// [`KeyList::into_distinct`].
pub(crate) fn in_caller_order<T: Clone>(
    mut values: Vec<Option<T>>,
    indexes: Vec<usize>,
) -> Vec<Option<T>> {
    let has_duplicates = values.len() < indexes.len();
    let mut ordered = Vec::with_capacity(indexes.len());
    for index in indexes {
        let value = if has_duplicates {
            values[index].clone()
        } else {
            values[index].take()
        };
        ordered.push(value);
    }
    ordered
}

/// The first eight bytes, padded with zeros.
fn head_of(bytes: &[u8]) -> u64 {
    match bytes.first_chunk() {
        Some(head) => u64::from_be_bytes(*head),
        None => bytes
            .iter()
            .rfold(0, |head, byte| (head >> 8) | (u64::from(*byte) << 56)),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Suffix bytes are 0 or 1, which produces duplicates, equal heads, and keys that differ
        /// only by trailing zeros.
        #[test]
        fn each_input_key_has_its_index_among_the_sorted_distinct_keys(prefix in vec(any::<u8>(), 0..20), tails in vec(vec(0..2u8, 0..12), 0..60)) {
            let keys: Vec<Key> = tails.iter().map(|tail| [&prefix[..], tail].concat().into()).collect();
            let (distinct, indexes) = KeyList::from_iter(&keys).into_distinct();
            prop_assert!(distinct.iter().eq(BTreeSet::from_iter(&keys)));
            prop_assert!(indexes.iter().map(|index| &distinct[*index]).eq(&keys));
        }
    }
}
