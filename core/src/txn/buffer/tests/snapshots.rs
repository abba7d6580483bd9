//! The view from before the first stage, and cursors.

use super::*;

/// All pages of a cursor, with a call of `between` after each.
fn drain(
    buffer: &mut MemBuffer,
    cursor: &mut Cursor,
    size: usize,
    mut between: impl FnMut(&mut MemBuffer),
) -> Vec<Pair> {
    let mut all = Vec::new();
    while !cursor.is_finished() {
        all.extend(pairs(buffer.page(cursor, size).unwrap()));
        between(buffer);
    }
    assert_eq!(buffer.page(cursor, size).unwrap(), [], "an end stays one");
    all
}

/// Snapshots of a buffer without stage are gone after the next write; one from before a stage
/// shows the same whatever the stage does.
#[test]
fn snapshot_get_iter() {
    let mut buffer = MemBuffer::new();
    let check = |buffer: &MemBuffer, snapshot: &BufferSnapshot, value: u8| {
        let value = &[value][..];
        assert_eq!(buffer.get_at(snapshot, &[0]).unwrap().unwrap(), value);
        let expected = [(&[0][..], value), (&[1], value)];
        check_both_ways(buffer.iter_at(snapshot, ..).unwrap(), &expected);
    };
    for i in 0..=50 {
        buffer.put(&[0], &[i]).unwrap();
        buffer.put(&[1], &[i]).unwrap();
        let snapshot = buffer.snapshot();
        check(&buffer, &snapshot, i);
        buffer.put(&[1], &[i]).unwrap();
        assert!(!buffer.is_valid(&snapshot));
        assert!(buffer.get_at(&snapshot, &[0]).is_err());
        assert!(buffer.iter_at(&snapshot, ..).is_err());
        let mut cursor = buffer.cursor_at(&snapshot, .., Direction::Forward);
        assert!(buffer.page(&mut cursor, 1).is_err());
    }
    let before = buffer.snapshot();
    let stage = buffer.staging();
    assert_eq!(before, buffer.snapshot());
    let mut snapshots = vec![before];
    for i in 51..100 {
        buffer.put(&[0], &[i]).unwrap();
        buffer.put(&[1], &[i]).unwrap();
        buffer.delete(&[2]).unwrap();
        snapshots.push(buffer.snapshot());
        for snapshot in &snapshots {
            check(&buffer, snapshot, 50);
            assert_eq!(buffer.get_at(snapshot, &[2]).unwrap(), None);
        }
    }
    buffer.release(stage).unwrap();
    assert!(!buffer.is_valid(&before));

    buffer.reset();
    assert!(!buffer.is_valid(&before));
    buffer
        .update_flags(&[255], &[SetPresumeKeyNotExists])
        .unwrap();
    for i in 1..50 {
        buffer.put(&[2 * i], &[2 * i]).unwrap();
    }
    let stage = buffer.staging();
    for i in 0..100 {
        buffer.put(&[i], &[2 * i]).unwrap();
    }
    let snapshot = buffer.snapshot();
    for (key, value) in [(2, Some(&[2][..])), (1, None), (254, None), (255, None)] {
        assert_eq!(buffer.get_at(&snapshot, &[key]).unwrap().as_deref(), value);
    }
    let even: Vec<[u8; 1]> = (1..50).map(|i| [2 * i]).collect();
    let expected: Vec<_> = even.iter().map(|key| (&key[..], &key[..])).collect();
    check_both_ways(buffer.iter_at(&snapshot, ..).unwrap(), &expected);
    buffer.release(stage).unwrap();
}

#[test]
fn closing_the_outermost_stage_or_a_reset_invalidates_a_snapshot() {
    type Act = fn(&mut MemBuffer);
    // With one stage open: whether the snapshot survives.
    let table: [(&str, bool, Act); 8] = [
        ("a write", true, |b| b.put(b"a", b"2").unwrap()),
        ("flags", true, |b| b.update_flags(b"a", &[]).unwrap()),
        ("a stage", true, |b| {
            let stage = b.staging();
            b.put(b"b", b"2").unwrap();
            b.cleanup(stage).unwrap();
            let stage = b.staging();
            b.release(stage).unwrap();
        }),
        ("a checkpoint", true, |b| {
            let checkpoint = b.checkpoint();
            b.put(b"b", b"2").unwrap();
            b.revert_to(checkpoint).unwrap();
        }),
        ("a seal", true, MemBuffer::seal),
        ("release", false, |b| {
            b.release(StageHandle::at_depth(1)).unwrap()
        }),
        ("cleanup", false, |b| {
            b.cleanup(StageHandle::at_depth(1)).unwrap()
        }),
        ("reset", false, MemBuffer::reset),
    ];
    for (what, survives, act) in table {
        let mut buffer = MemBuffer::new();
        buffer.put(b"a", b"1").unwrap();
        let _open = buffer.staging();
        let snapshot = buffer.snapshot();
        act(&mut buffer);
        assert_eq!(buffer.is_valid(&snapshot), survives, "{what}");
        if survives {
            let value = buffer.get_at(&snapshot, b"a").unwrap();
            assert_eq!(value.as_deref(), Some(&b"1"[..]), "{what}");
        }
    }
}

/// Writes that split nodes of the index, between pages of every size.
#[test]
fn batched_snapshot_iter_and_snapshot_reader_with_write() {
    for count in [3, 4, 16, 17, 48, 64, 200_u8] {
        for size in [1, 3, 32, 4096] {
            for direction in [Direction::Forward, Direction::Reverse] {
                let mut buffer = MemBuffer::new();
                for i in 0..count {
                    buffer.put(&[0, i], &[0, i]).unwrap();
                }
                let stage = buffer.staging();
                let snapshot = buffer.snapshot();
                let mut cursor = buffer.cursor_at(&snapshot, [0, 0]..[0, 255], direction);
                let mut turn = 0;
                let got = drain(&mut buffer, &mut cursor, size, |buffer| {
                    turn += 1;
                    buffer.put(&[0, count], &[0, count]).unwrap();
                    for i in 0..count {
                        buffer.put(&[1, i], &[1, i]).unwrap();
                        buffer.put(&[0, i, turn], &[1, i]).unwrap();
                        buffer.put(&[0, i], &[turn]).unwrap();
                    }
                });
                let mut expected: Vec<Pair> =
                    (0..count).map(|i| (vec![0, i], vec![0, i])).collect();
                if direction == Direction::Reverse {
                    expected.reverse();
                }
                assert_eq!(got, expected);
                buffer.release(stage).unwrap();
            }
        }
    }
}

/// Checks that a range of a new snapshot has exactly these keys, in both directions.
#[track_caller]
fn check_snapshot_range(buffer: &mut MemBuffer, from: &[u8], to: &[u8], keys: &[&[u8]]) {
    let snapshot = buffer.snapshot();
    let mut expected: Vec<Pair> = keys
        .iter()
        .map(|key| (key.to_vec(), key.to_vec()))
        .collect();
    for direction in [Direction::Forward, Direction::Reverse] {
        for size in [1, 2, 32] {
            let mut cursor = buffer.cursor_at(&snapshot, from..to, direction);
            assert_eq!(drain(buffer, &mut cursor, size, |_| {}), expected);
        }
        expected.reverse();
    }
}

#[test]
fn batched_snapshot_iter_edge_case() {
    // Ranges without keys, with one and with several, each in a new stage.
    let mut buffer = MemBuffer::new();
    let stage = buffer.staging();
    check_snapshot_range(&mut buffer, &[1], &[1], &[]);
    check_snapshot_range(&mut buffer, &[0], &[1], &[]);
    buffer.put(&[1], &[1]).unwrap();
    buffer.release(stage).unwrap();
    let stage = buffer.staging();
    check_snapshot_range(&mut buffer, &[1], &[2], &[&[1]]);
    for i in 2..=4 {
        buffer.put(&[i], &[i]).unwrap();
    }
    buffer.release(stage).unwrap();
    let _open = buffer.staging();
    check_snapshot_range(&mut buffer, &[2], &[4], &[&[2], &[3]]);
    check_snapshot_range(&mut buffer, &[2], &[1], &[]);

    let staged = |keys: &[&[u8]]| {
        let mut buffer = MemBuffer::new();
        for key in keys {
            buffer.put(key, key).unwrap();
        }
        let _open = buffer.staging();
        buffer
    };
    // Bounds that are keys.
    let keys: [&[u8]; 5] = [&[1, 0], &[1, 2], &[1, 4], &[1, 6], &[1, 8]];
    check_snapshot_range(&mut staged(&keys), &[1, 2], &[1, 9], &keys[1..]);
    check_snapshot_range(&mut staged(&keys), &[1, 0], &[1, 6], &keys[..3]);
    // Keys that are prefixes of others.
    let keys: [&[u8]; 4] = [&[2], &[2, 1], &[2, 1, 1], &[2, 1, 1, 1]];
    check_snapshot_range(&mut staged(&keys), &[2], &[3], &keys);
    // Many pages.
    let keys: Vec<[u8; 2]> = (0..100).map(|i| [3, i]).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    check_snapshot_range(&mut staged(&keys), &[3, 0], &[3, 255], &keys);

    // A cursor ends with its stage, and a new stage does not revive it.
    let mut buffer = staged(&[&[0]]);
    let snapshot = buffer.snapshot();
    buffer.put(&[1], &[1]).unwrap();
    let mut cursor = buffer.cursor_at(&snapshot, [0]..[255], Direction::Forward);
    let first = Vec::from_iter(pairs(buffer.page(&mut cursor, 1).unwrap()));
    assert_eq!(first, [(vec![0], vec![0])]);
    buffer.release(StageHandle::at_depth(1)).unwrap();
    for _ in 0..2 {
        assert!(!buffer.is_valid(&snapshot));
        let gone = buffer.page(&mut cursor, 1).unwrap_err();
        assert_eq!(gone.kind(), crate::base::error::ErrorKind::InvalidArgument);
        let _open = buffer.staging();
    }
}

#[test]
fn a_cursor_fails_after_a_write() {
    let mut buffer = filled(10);
    let mut strict = buffer.cursor(.., Direction::Forward);
    assert_eq!(buffer.page(&mut strict, 4).unwrap().len(), 4);
    let start = buffer.checkpoint();
    assert_eq!(
        buffer.page(&mut strict.clone(), 4).unwrap().len(),
        4,
        "that is no write"
    );
    buffer.put(&n(1), b"passed").unwrap();
    buffer.put(&n(6), b"ahead").unwrap();
    buffer.delete(&n(7)).unwrap();
    assert!(buffer.page(&mut strict, 4).is_err());
    buffer.revert_to(start).unwrap();
    assert!(buffer.page(&mut strict, 4).is_err());
}
