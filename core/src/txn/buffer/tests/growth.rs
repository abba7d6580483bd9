//! The memory of replaced values, and the entries that a scan visits, as a buffer grows.

use std::collections::BTreeSet;

use super::*;
use crate::base::{KeyRange, Random};

/// The entries that a scan of `range` visits, which are the same from both ends.
fn visited(buffer: &MemBuffer, range: impl Into<KeyRange>) -> usize {
    let ids = buffer.index.range_of_values(&buffer.table, &range.into());
    assert_eq!(ids.clone().count(), ids.clone().rev().count());
    ids.count()
}

#[test]
fn a_scan_skips_keys_that_are_only_locked_or_were_undone() {
    for count in [10_000, 100_000] {
        let mut buffer = MemBuffer::new();
        buffer.put(&n(count / 2), b"v").unwrap();
        for i in 0..count {
            buffer.update_flags(&n(i), &[SetKeyLocked]).unwrap();
        }
        assert!(visited(&buffer, ..) <= 64);
        assert_eq!(visited(&buffer, n(1)..n(count / 3)), 0);
        // Many entries are undone in one pass, few one by one.
        for step in [1, 1_000] {
            let stage = buffer.staging();
            for i in (0..2 * count).step_by(step) {
                buffer.delete(&n(i)).unwrap();
            }
            buffer.cleanup(stage).unwrap();
            assert!(visited(&buffer, ..) <= 64);
            check_keys(buffer.iter(..), [count / 2].into_iter());
        }
    }
}

#[test]
fn a_scan_finds_few_values_among_many_locks() {
    let random = Random::new(7);
    let some = || random.below(60_000) as u32;
    let mut buffer = MemBuffer::new();
    let mut written = BTreeSet::new();
    for _ in 0..150 {
        let stage = buffer.staging();
        let before = written.clone();
        let run = some();
        for i in (0..100).map(|_| some()).chain(run..run + 100) {
            buffer.update_flags(&n(i), &[SetKeyLocked]).unwrap();
        }
        for i in [some(), run, run + 99] {
            buffer.put(&n(i), b"v").unwrap();
            written.insert(i);
        }
        if random.below(3) > 0 {
            buffer.cleanup(stage).unwrap();
            written = before;
        } else {
            buffer.release(stage).unwrap();
        }
        let from = run.min(some());
        let to = run.max(some());
        check_keys(buffer.iter(..), written.iter().copied());
        check_keys(
            buffer.iter(n(from)..n(to)),
            written.range(from..to).copied(),
        );
        assert!(visited(&buffer, ..) <= 64 * written.len());
    }
}

#[test]
fn compaction_allocates_in_proportion_to_the_writes() {
    for count in [10_000, 100_000] {
        let mut buffer = MemBuffer::new();
        let allocated = allocation_counter::measure(|| {
            for i in 0..count {
                // The live values grow too, and every statement has a stage.
                let stage = buffer.staging();
                buffer
                    .put(&n(i % (count / 10)), &[7; 107][i as usize % 7..])
                    .unwrap();
                buffer.release(stage).unwrap();
            }
        });
        assert!(
            allocated.bytes_total < 600 * u64::from(count),
            "{allocated:?}"
        );
        assert!(buffer.used() < 3 * buffer.size() + 2 * compact::GROWTH_MIN);
    }
}

#[test]
fn a_mark_from_before_a_compaction_detects_an_undo() {
    let mut buffer = MemBuffer::new();
    (0..9).for_each(|_| buffer.delete(b"a").unwrap());
    let checkpoint = buffer.checkpoint();
    buffer.put(b"b", b"1").unwrap();
    let before = buffer.undo_mark(&KeyRange::all());
    buffer.compact();
    let after = buffer.undo_mark(&KeyRange::all());
    assert!(!buffer.is_undone(before) && !buffer.is_undone(after));
    assert_eq!(
        buffer.checkpoint().cmp(&checkpoint),
        std::cmp::Ordering::Greater
    );
    buffer.revert_to(checkpoint).unwrap();
    assert!(buffer.is_undone(before) && buffer.is_undone(after));
}
