//! The buffer over a snapshot.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::merge::*;
use super::*;
use crate::base::{KeyRange, KvPair};

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// A transaction's writes, and the rows of its snapshot.
#[derive(Default)]
struct Store {
    buffer: MemBuffer,
    rows: Rows,
}

impl Store {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        match overlay(self.buffer.get(key).unwrap()) {
            Overlay::Value(value) => Some(value.to_vec()),
            Overlay::Deleted => None,
            Overlay::Unknown => self.rows.get(key).cloned(),
        }
    }

    fn snapshot(&self, range: &KeyRange, direction: Direction) -> Vec<KvPair> {
        let within = self.rows.iter().filter(|(key, _)| range.contains(key));
        let mut rows: Vec<_> = within.map(|(key, value)| KvPair::new(key, value)).collect();
        if direction == Direction::Reverse {
            rows.reverse();
        }
        rows
    }

    fn scan(&self, range: impl Into<KeyRange>, direction: Direction) -> Vec<KvPair> {
        let range = range.into();
        let mut cursor = self.buffer.cursor(range.clone(), direction);
        let buffered = self.buffer.page(&mut cursor, usize::MAX).unwrap();
        let rows = self.snapshot(&range, direction);
        merge(buffered, rows, direction).collect()
    }
}

#[test]
fn a_batch_keeps_its_order_and_reads_a_repeated_key_once() {
    let mut buffer = MemBuffer::new();
    buffer.put(b"a", b"1").unwrap();
    buffer.delete(b"b").unwrap();
    let keys: Vec<Key> = ["c", "a", "b", "d", "c", "b"].map(Key::from).to_vec();
    let (verdicts, to_read) = overlay_batch(&keys, buffer.batch_get(&keys).unwrap());
    use Overlay::{Deleted, Unknown, Value};
    let value = Value(b"1".as_slice().into());
    assert_eq!(
        verdicts,
        [Unknown, value, Deleted, Unknown, Unknown, Deleted]
    );
    assert_eq!(to_read, [Key::from("c"), Key::from("d")]);
}

#[test]
fn key_order_and_deletions_decide_each_merge_step() {
    use MergeStep::*;
    let a = &b"a"[..];
    let b = &b"b"[..];
    let table = [
        (None, None, Finished, Finished),
        (None, Some(a), ShowRow, ShowRow),
        (Some((a, true)), None, DropDeletion, DropDeletion),
        (Some((a, false)), None, ShowBuffered, ShowBuffered),
        (Some((a, true)), Some(a), DropBoth, DropBoth),
        (Some((a, false)), Some(a), ReplaceRow, ReplaceRow),
        (Some((b, true)), Some(a), ShowRow, DropDeletion),
        (Some((b, false)), Some(a), ShowRow, ShowBuffered),
        (Some((a, true)), Some(b), DropDeletion, ShowRow),
        (Some((a, false)), Some(b), ShowBuffered, ShowRow),
    ];
    for (buffered, row, forward, reverse) in table {
        let buffered = buffered.map(|(key, is_deleted)| BufferedKey { key, is_deleted });
        let found = [Direction::Forward, Direction::Reverse].map(|to| judge(buffered, row, to));
        assert_eq!(found, [forward, reverse], "{buffered:?} {row:?}");
    }
}

proptest! {
    #[test]
    fn a_scan_shows_the_overlay_of_two_maps(
        rows in vec((vec(0u8..3, 0..4), 1u8..9), 0..40),
        writes in vec((vec(0u8..3, 0..4), prop::option::of(1u8..9)), 0..40),
        from in vec(0u8..3, 0..3),
        to in prop::option::of(vec(0u8..3, 0..3)),
    ) {
        let mut store = Store::default();
        store.rows.extend(rows.into_iter().map(|(key, value)| (key, vec![value])));
        let mut overlaid = store.rows.clone();
        for (key, value) in writes {
            match value {
                Some(value) => {
                    store.buffer.put(&key, &[value]).unwrap();
                    overlaid.insert(key, vec![value]);
                }
                None => {
                    store.buffer.delete(&key).unwrap();
                    overlaid.remove(&key);
                }
            }
        }
        for (key, value) in &overlaid {
            prop_assert_eq!(store.get(key), Some(value.clone()));
        }
        let range = KeyRange::new(from, to.map(Key::from));
        let within = overlaid.iter().filter(|(key, _)| range.contains(key));
        let mut expected: Vec<_> = within.map(|(key, value)| KvPair::new(key, value)).collect();
        prop_assert_eq!(&store.scan(range.clone(), Direction::Forward), &expected);
        expected.reverse();
        prop_assert_eq!(&store.scan(range, Direction::Reverse), &expected);
    }
}
