//! Tests of the buffer as a whole. `model` compares with a map that copies itself, the others
//! carry over client-go's.

// client-go's tests use the forms in which an empty value is a deletion.
#![allow(deprecated)]

mod growth;
mod iterators;
mod key_shapes;
mod memdb;
mod model;
mod random;
mod snapshots;
mod stages;
mod unions;

use super::FlagOp::*;
use super::*;

/// `i` as a key of four bytes.
fn n(i: u32) -> [u8; 4] {
    i.to_be_bytes()
}

/// Opens a stage and writes `i + base` to each key `i` of a range.
fn fill(buffer: &mut MemBuffer, keys: std::ops::Range<u32>, base: u32) -> StageHandle {
    let stage = buffer.staging();
    for i in keys {
        buffer.put(&n(i), &n(i + base)).unwrap();
    }
    stage
}

/// A buffer that holds `i` for each `i` below `count`.
fn filled(count: u32) -> MemBuffer {
    let mut buffer = MemBuffer::new();
    let stage = fill(&mut buffer, 0..count, 0);
    buffer.release(stage).unwrap();
    buffer
}

type Pair = (Vec<u8>, Vec<u8>);

fn pair(entry: Entry<'_>) -> Pair {
    (entry.key().to_vec(), entry.value().unwrap().to_vec())
}

fn pairs(page: Vec<Buffered>) -> impl Iterator<Item = Pair> {
    page.into_iter()
        .map(|got| (got.key.to_vec(), got.value.to_vec()))
}

/// Checks that an iterator yields exactly these items, from either end.
#[track_caller]
fn check_both_ways<T: PartialEq + fmt::Debug>(
    iter: impl DoubleEndedIterator<Item = T> + Clone,
    expected: &[T],
) {
    assert_eq!(iter.clone().collect::<Vec<_>>(), expected);
    let mut backwards: Vec<T> = iter.rev().collect();
    backwards.reverse();
    assert_eq!(backwards, expected);
}

/// Checks that the buffer holds exactly the keys below `count`, each with its `value`.
fn check_pairs(buffer: &MemBuffer, count: u32, value: impl Fn(u32) -> u32) {
    let expected = |i| (n(i).to_vec(), n(value(i)).to_vec());
    let expected: Vec<Pair> = (0..count).map(expected).collect();
    for (key, value) in &expected {
        assert_eq!(buffer.get(key).unwrap().unwrap(), value);
    }
    check_both_ways(buffer.iter(..).map(pair), &expected);
}

/// Checks that an iterator yields exactly these keys, from either end.
fn check_keys(iter: Iter<'_>, expected: impl Iterator<Item = u32>) {
    let expected: Vec<_> = expected.map(|i| n(i).to_vec()).collect();
    check_both_ways(iter.map(|entry| entry.key().to_vec()), &expected);
}

fn keys<'a>(iter: impl Iterator<Item = Entry<'a>>) -> Vec<&'a [u8]> {
    iter.map(|entry| entry.key()).collect()
}

fn ten_digits(i: u32) -> String {
    format!("{i:010}")
}
