//! The keys with which client-go tests its two trees. The index here has other nodes, so these
//! tests assert what a caller sees.

use super::*;

/// The sizes of the nodes of client-go's radix tree.
const CAPACITIES: [usize; 4] = [4, 16, 48, 256];

/// A buffer in which each of these keys is its own value. Checks all of them after each write.
#[track_caller]
fn holding(keys: &[impl AsRef<[u8]>]) -> MemBuffer {
    let mut buffer = MemBuffer::new();
    for (index, key) in keys.iter().enumerate() {
        buffer.put(key.as_ref(), key.as_ref()).unwrap();
        for key in keys[..=index].iter().map(AsRef::as_ref) {
            assert_eq!(buffer.get_ref(key).unwrap(), Some(key));
        }
    }
    buffer
}

/// Checks that a range has exactly these keys from either end, each as its own value and with a
/// handle to both.
#[track_caller]
fn check_range(
    buffer: &MemBuffer,
    range: impl Into<crate::base::KeyRange>,
    keys: &[impl AsRef<[u8]>],
) {
    let iter = buffer.iter(range);
    let own_value = |key: &[u8]| (key.to_vec(), key.to_vec());
    let expected: Vec<Pair> = keys.iter().map(|key| own_value(key.as_ref())).collect();
    check_both_ways(iter.clone().map(pair), &expected);
    let mut ended = iter.clone();
    ended.by_ref().for_each(drop);
    assert!(ended.next().is_none() && ended.next_back().is_none());
    let by_handle = |entry: Entry<'_>| {
        let key = buffer.key_by_handle(entry.handle()).unwrap();
        let value = buffer.value_by_handle(entry.handle()).unwrap();
        (key.to_vec(), value.to_vec())
    };
    check_both_ways(iter.map(by_handle), &expected);
}

fn one_byte_keys(count: usize) -> Vec<[u8; 1]> {
    (0..=u8::MAX).take(count).map(|byte| [byte]).collect()
}

/// `count` times `byte`, then `tail`.
fn run_of(byte: u8, count: usize, tail: &[u8]) -> Vec<u8> {
    [&vec![byte; count], tail].concat()
}

fn first_from(buffer: &MemBuffer, key: u8) -> Option<&[u8]> {
    buffer.iter(vec![key]..).next().map(|entry| entry.key())
}

/// (client-go: `TestSimple`)
#[test]
fn simple() {
    let mut buffer = MemBuffer::new();
    for key in one_byte_keys(256) {
        assert_eq!(buffer.get_ref(&key).unwrap(), None);
        buffer.put(&key, &key).unwrap();
        assert_eq!(buffer.get_ref(&key).unwrap(), Some(&key[..]));
    }
}

/// (client-go: `TestSubNode`)
#[test]
fn sub_node() {
    let keys = ["a", "aa", "aaa"];
    check_range(&holding(&keys), .., &keys);
}

/// (client-go: `TestBenchKey`)
#[test]
fn bench_key() {
    let keys: Vec<_> = (0..100_000).map(|i| ten_digits(i).into_bytes()).collect();
    let mut buffer = MemBuffer::new();
    for key in &keys {
        buffer.put(key, key).unwrap();
    }
    for key in &keys {
        assert_eq!(buffer.get_ref(key).unwrap(), Some(&key[..]));
    }
}

/// (client-go: `TestLeafWithCommonPrefix`)
#[test]
fn leaf_with_common_prefix() {
    let keys = [[1_u8, 1, 1], [1, 1, 2]];
    check_range(&holding(&keys), .., &keys);
}

/// (client-go: `TestLongPrefix1`)
#[test]
fn long_prefix_1() {
    let first = b"mDBs\0\0\0\0\0\xFA\0\0\0\0\0\0\0hDB:1\0\0\0\0\xFB";
    let second = b"mDBs\0\0\0\0\0\xFA\0\0\0\0\0\0\0iDB:1\0\0\0\0\xFB";
    let mut buffer = holding(&[first, second]);
    buffer.put(second, &[3]).unwrap();
    assert_eq!(buffer.get_ref(first).unwrap(), Some(&first[..]));
    assert_eq!(buffer.get_ref(second).unwrap(), Some(&[3][..]));
}

/// (client-go: `TestLongPrefix2`)
#[test]
fn long_prefix_2() {
    let prefix: &[u8] = b"\0a\0\0\0\0\0\0\0\xF8\0\0\0\0\0\0\0";
    let long = |last| [prefix, b"l\x7F", &run_of(0xFF, 6, &[last])].concat();
    let short = || [prefix, b"L"].concat();
    let buffer = holding(&[long(255), long(254), long(253), short(), long(252), short()]);
    let sorted = [short(), long(252), long(253), long(254), long(255)];
    check_range(&buffer, .., &sorted);
}

/// (client-go: `TestSearchPrefixMisatch`)
#[test]
fn search_prefix_mismatch() {
    let buffer = holding(&[run_of(1, 5, &[1]), run_of(1, 5, &[2])]);
    assert_eq!(buffer.get(&[1, 1, 1, 3, 1, 1]).unwrap(), None);
}

/// (client-go: `TestSearchOptimisticMismatch`)
#[test]
fn search_optimistic_mismatch() {
    let buffer = holding(&[run_of(0, 22, &[1]), run_of(0, 22, &[2])]);
    assert_eq!(buffer.get(&run_of(0, 21, &[1, 1])).unwrap(), None);
}

/// The third key shortens the prefix that the first two share. (client-go: `TestExpansion`)
#[test]
fn expansion() {
    let tails: [&[u8]; 3] = [&[1, 1, 1, 1], &[1, 1, 1, 2], &[1, 255, 2]];
    let keys = tails.map(|tail| run_of(0, 20, tail));
    for count in 1..=3 {
        check_range(&holding(&keys[..count]), .., &keys[..count]);
    }
}

/// (client-go: `TestIterateNodeCapacity`)
#[test]
fn iterate_node_capacity() {
    for keys in CAPACITIES.map(one_byte_keys) {
        let buffer = holding(&keys);
        let (below, above) = keys.split_at(keys.len() / 2);
        check_range(&buffer, .., &keys);
        check_range(&buffer, above[0].., above);
        check_range(&buffer, ..above[0], below);
    }
}

/// (client-go: `TestIterSeekLeaf`)
#[test]
fn iter_seek_leaf() {
    for keys in CAPACITIES.map(one_byte_keys) {
        let buffer = holding(&keys);
        for key in &keys {
            assert_eq!(first_from(&buffer, key[0]), Some(&key[..]));
        }
    }
}

/// (client-go: `TestSeekInExistNode`)
#[test]
fn seek_in_exist_node() {
    for count in [4, 16, 48, 49] {
        let keys: Vec<[u8; 1]> = (0..count).map(|i| [2 * i]).collect();
        let buffer = holding(&keys);
        for key in &keys[1..] {
            assert_eq!(first_from(&buffer, key[0] - 1), Some(&key[..]));
        }
    }
}

/// (client-go: `TestSeekToIdx`)
#[test]
fn seek_to_idx() {
    let buffer = holding(&[[10_u8]]);
    assert_eq!(first_from(&buffer, 1), Some(&[10][..]));
    assert_eq!(first_from(&buffer, 11), None);
}

/// (client-go: `TestMultiLevelIterate`)
#[test]
fn multi_level_iterate() {
    let keys: Vec<_> = (1..=20).map(|len| vec![0_u8; len]).collect();
    check_range(&holding(&keys), .., &keys);
}

/// (client-go: `TestSeekMeetLeaf`)
#[test]
fn seek_meet_leaf() {
    check_range(&holding(&[[1_u8]]), vec![1]..vec![1, 1], &[[1_u8]]);
    check_range(&holding(&[[1_u8], [2]]), vec![1, 1]..vec![2, 2], &[[2_u8]]);
    let keys = [[1_u8, 1]];
    check_range(&holding(&keys), vec![1, 0, 0]..vec![1, 2, 0], &keys);
}

/// (client-go: `TestSeekPrefixMismatch`)
#[test]
fn seek_prefix_mismatch() {
    let keys = [(1, 10, 1), (1, 10, 2), (2, 30, 3), (2, 30, 4)];
    let keys = keys.map(|(byte, count, last)| run_of(byte, count, &[last]));
    let range = run_of(1, 9, &[0])..run_of(2, 29, &[3]);
    check_range(&holding(&keys), range, &keys);
}

/// (client-go: `TestIterSeekNoResult`)
#[test]
fn iter_seek_no_result() {
    for count in [0, 5, 17, 49] {
        let keys: Vec<[u8; 2]> = (0..count).chain([100, 200]).map(|i| [1, i]).collect();
        check_range(&holding(&keys), vec![1, 100, 1]..vec![1, 200], &keys[..0]);
    }
}

/// (client-go: `TestEmptyDB`)
#[test]
fn empty_db() {
    let buffer = MemBuffer::new();
    assert_eq!(buffer.get(&[0]).unwrap(), None);
    check_range(&buffer, .., &[""; 0]);
    assert_eq!(first_from(&buffer, 0xFF), None);
}

/// (client-go: `TestConcurrentSnapshotIterNoRace`)
#[test]
fn concurrent_snapshot_iter_no_race() {
    for count in [4, 16, 48] {
        let keys: Vec<[u8; 2]> = (0..count).map(|i| [0, i]).collect();
        let expected: Vec<_> = keys.iter().map(|key| (&key[..], &key[..])).collect();
        let mut buffer = holding(&keys);
        let _open = buffer.staging();
        let first = buffer.snapshot();
        buffer.put(&[0, count], &[0, count]).unwrap();
        std::thread::scope(|threads| {
            for _ in 0..16 {
                threads.spawn(|| {
                    for snapshot in [&first, &buffer.snapshot()] {
                        check_both_ways(buffer.iter_at(snapshot, ..).unwrap(), &expected);
                    }
                });
            }
        });
    }
}

/// Values near the limit of 128 MiB. (client-go: `TestBigValue`)
#[test]
fn big_value() {
    let len_of = |buffer: &MemBuffer, key: &[u8]| buffer.get_ref(key).unwrap().map(<[u8]>::len);
    let zeros = vec![0; (128 << 20) + 1];
    let mut buffer = MemBuffer::new();
    buffer.put(b"a", &zeros[..80 << 20]).unwrap();
    let checkpoint = buffer.checkpoint();
    buffer.put(b"b", &zeros[..127 << 20]).unwrap();
    assert_eq!(len_of(&buffer, b"b"), Some(127 << 20));
    buffer.revert_to(checkpoint).unwrap();
    assert_eq!(len_of(&buffer, b"a"), Some(80 << 20));
    assert_eq!(len_of(&buffer, b"b"), None);
    // client-go panics.
    let refused = buffer.put(b"c", &zeros);
    assert!(matches!(refused, Err(Error::EntryTooLarge { .. })));
}
