use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::base::invariants::seeded_cases;
use crate::feed::change::OVERHEAD_BYTES;

/// The size of each change.
const UNIT: usize = 1 << 20;

fn change_id(commit_ts: u64, key: u8) -> ChangeId {
    ChangeId {
        commit_ts: commit_ts.into(),
        start_ts: 1.into(),
        key: [key].into(),
    }
}

fn held(max_units: usize, commits: &[u64]) -> HeldChanges {
    let memory = max_units * UNIT;
    let mut held = HeldChanges::new(
        10.into(),
        FeedLimits {
            memory,
            commit: memory,
            disk: None,
        },
    );
    for (index, commit_ts) in commits.iter().enumerate() {
        let values = RowValues {
            value: Some(vec![0; UNIT - OVERHEAD_BYTES - 1].into()),
            old_value: None,
        };
        held.hold(change_id(*commit_ts, index as u8), values);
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
fn only_a_single_commit_may_take_the_higher_limit() {
    for (commits, expected, is_too_large) in [
        (&[12; 8][..], (vec![12; 8], 99), false),
        (&[12; 9], (vec![], 11), true),
        (&[11, 12, 12, 12, 12, 12], (vec![11], 11), false),
    ] {
        let mut held = held(4, commits);
        held.limits.commit = 8 * UNIT;
        held.shrink();
        held.advance(99.into());
        let found = batches(&mut held);
        assert_eq!((found[0].0.clone(), held.taken().as_u64()), expected);
        assert_eq!(
            (held.too_large().is_some(), held.max_bytes),
            (is_too_large, 4 * UNIT)
        );
    }
}

#[test]
fn shrinking_drops_all_changes_of_the_newest_commit_timestamps() {
    for (commits, complete, horizon, units_left, too_large) in [
        (&[11, 12, 13, 14, 15][..], 10, 12, 2, false),
        (&[11, 13, 13, 14, 15], 10, 12, 1, false),
        // The changes of the lowest commit timestamp are kept if they fit the limit.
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

#[derive(Clone, Debug)]
enum Operation {
    /// The stores send one of the changes that are not complete yet, perhaps again.
    Send(prop::sample::Index),
    /// The stores send all changes of this many further timestamps, and resolve the last.
    Resolve(u64),
    /// The change at this many timestamps above the complete ones has an unknown value.
    Exclude(u64),
    /// The disk carries out a job, or fails.
    Disk {
        fails: bool,
    },
    Take,
}

fn operations() -> impl Strategy<Value = Operation> {
    prop_oneof![
        8 => any::<prop::sample::Index>().prop_map(Operation::Send),
        2 => (1..6_u64).prop_map(Operation::Resolve),
        1 => (1..9_u64).prop_map(Operation::Exclude),
        3 => prop::bool::weighted(0.1).prop_map(|fails| Operation::Disk { fails }),
        2 => Just(Operation::Take),
    ]
}

/// A feed beside its model, which is the sorted list of all changes.
struct ModelledFeed {
    held: HeldChanges,
    all: Vec<(u64, u8)>,
    delivered: Vec<(u64, u8)>,
    /// The contents of the file, by their offset.
    file: BTreeMap<u64, Bytes>,
}

impl ModelledFeed {
    fn new(all: BTreeSet<(u64, u8)>, has_disk: bool) -> Self {
        let memory = 6 * (OVERHEAD_BYTES + 2);
        let limits = FeedLimits {
            memory,
            commit: memory,
            disk: has_disk.then_some(1 << 20),
        };
        ModelledFeed {
            held: HeldChanges::new(Timestamp::ZERO, limits),
            all: all.into_iter().collect(),
            delivered: Vec::new(),
            file: BTreeMap::new(),
        }
    }

    fn apply(&mut self, operation: Operation) {
        let complete = self.held.complete().as_u64();
        let incomplete = self.all.partition_point(|(ts, _)| *ts <= complete);
        let incomplete = self.all[incomplete..].to_vec();
        match operation {
            Operation::Send(_) if incomplete.is_empty() => {}
            Operation::Send(index) => self.send(*index.get(&incomplete)),
            Operation::Resolve(count) => {
                let resolved = complete + count;
                for change in incomplete.iter().filter(|(ts, _)| *ts <= resolved) {
                    self.send(*change);
                }
                self.held.advance(resolved.into());
            }
            Operation::Exclude(count) => self.held.exclude_from((complete + count).into()),
            Operation::Disk { fails } => self.use_disk(fails),
            Operation::Take => self.take(),
        }
        if self.held.complete() == self.held.horizon() {
            self.held.lift_horizon();
        }
        self.held.check_invariants();
    }

    fn send(&mut self, (commit_ts, key): (u64, u8)) {
        let values = RowValues {
            value: Some(vec![key].into()),
            old_value: None,
        };
        self.held.hold(change_id(commit_ts, key), values);
        self.free_memory();
    }

    fn free_memory(&mut self) {
        while self.held.is_over_limit() {
            self.held.shrink();
        }
    }

    fn use_disk(&mut self, fails: bool) {
        let Some(job) = self.held.next_disk_job() else {
            return;
        };
        let results = job.transfers.iter().map(|transfer| match &transfer.data {
            _ if fails => Err(io::Error::other("the disk has failed")),
            Some(data) => {
                self.file.insert(transfer.offset, data.clone());
                Ok(Bytes::new())
            }
            None => Ok(self.file[&transfer.offset].clone()),
        });
        let results = results.collect();
        self.held.on_disk_job(job, Ok(results));
        self.free_memory();
    }

    /// Each batch must continue the list exactly up to its checkpoint.
    fn take(&mut self) {
        let Some(batch) = self.held.take() else {
            return;
        };
        for change in batch.changes {
            assert_eq!(change.value.as_deref(), Some(&change.key[..]));
            self.delivered
                .push((change.commit_ts.as_u64(), change.key[0]));
        }
        let checkpoint = batch.checkpoint.as_u64();
        let count = self.all.partition_point(|(ts, _)| *ts <= checkpoint);
        assert_eq!(self.delivered, self.all[..count]);
    }
}

proptest! {
    #![proptest_config(seeded_cases())]

    #[test]
    fn each_change_is_delivered_once_and_in_order(
        all in prop::collection::btree_set((1..30_u64, 0..3_u8), 0..60),
        has_disk in any::<bool>(),
        operations in prop::collection::vec(operations(), 0..120),
    ) {
        let mut feed = ModelledFeed::new(all, has_disk);
        for operation in operations {
            feed.apply(operation);
        }
        for _ in 0..100 {
            feed.apply(Operation::Resolve(1));
            feed.apply(Operation::Disk { fails: false });
            feed.apply(Operation::Take);
        }
        prop_assert_eq!(feed.delivered, feed.all);
        prop_assert!(feed.held.is_empty());
    }
}
