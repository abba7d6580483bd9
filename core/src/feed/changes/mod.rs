//! The committed changes that a feed holds, in commit order, until the application takes them.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::change::{Change, ChangeBatch, ChangeId, RowValues};
use super::planted;
use super::spill::{DiskJob, DiskOutcome, SpillIndex};
use crate::base::invariants::CheckInterval;
use crate::base::{Error, Timestamp};
use crate::plant;

/// A batch ends with the commit timestamp that takes the batch to this size. The feed fills its
/// memory again while the application has the batch, so a large batch would double the bound on
/// memory.
const BATCH_BYTES: usize = 4 << 20;
/// The most memory that is freed at a time by writing to disk. The encoding of two such portions
/// can be in memory beside the limit.
const PORTION_BYTES_MAX: usize = 16 << 20;

/// The limits of a feed, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FeedLimits {
    pub(crate) memory: usize,
    /// The memory limit that applies while the changes of one commit timestamp exceed `memory`.
    pub(crate) commit: usize,
    pub(crate) disk: Option<u64>,
}

impl FeedLimits {
    /// The memory that is freed at a time by writing to disk.
    fn portion(self) -> usize {
        (self.memory / 2).min(PORTION_BYTES_MAX)
    }
}

/// The changes after the application's checkpoint. Always: `taken` ≤ `complete` ≤ `horizon`.
#[derive(Debug)]
pub(super) struct HeldChanges {
    changes: BTreeMap<ChangeId, RowValues>,
    /// The memory of `changes`.
    bytes: usize,
    /// The memory of the prewrites of all registrations, which count against the same limit.
    pub(super) prewrite_bytes: usize,
    limits: FeedLimits,
    /// The current limit of the memory, between `limits.memory` and `limits.commit`.
    max_bytes: usize,
    /// The changes that are not in memory.
    pub(super) disk: Option<Box<SpillIndex>>,
    /// The checkpoint of the last batch.
    taken: Timestamp,
    /// The timestamp up to which all changes are held or taken.
    complete: Timestamp,
    /// The highest commit timestamp whose changes are kept in this pass.
    horizon: Timestamp,
    /// Whether changes that must stay take more than half of the limit. No prewrite is then kept,
    /// since each would soon need memory to be freed.
    pub(super) is_memory_tight: bool,
    /// A commit timestamp whose changes alone exceed their limit.
    oversized_commit: Option<Timestamp>,
    checks: CheckInterval,
}

impl HeldChanges {
    pub(super) fn new(start: Timestamp, limits: FeedLimits) -> Self {
        let index = |limit| Box::new(SpillIndex::new(limit, limits.portion()));
        HeldChanges {
            changes: BTreeMap::new(),
            bytes: 0,
            prewrite_bytes: 0,
            limits,
            max_bytes: limits.memory,
            disk: limits.disk.map(index),
            taken: start,
            complete: start,
            horizon: Timestamp::MAX,
            is_memory_tight: false,
            oversized_commit: None,
            checks: CheckInterval::default(),
        }
    }

    pub(super) fn taken(&self) -> Timestamp {
        self.taken
    }

    pub(super) fn complete(&self) -> Timestamp {
        self.complete
    }

    pub(super) fn horizon(&self) -> Timestamp {
        self.horizon
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty() && !self.uses_disk()
    }

    pub(super) fn uses_disk(&self) -> bool {
        self.first_on_disk().is_some()
    }

    /// Whether the feed has to wait for its disk before it reads more.
    pub(super) fn has_backpressure(&self) -> bool {
        self.disk
            .as_ref()
            .is_some_and(|disk| disk.has_backpressure())
    }

    pub(super) fn has_batch(&self) -> bool {
        self.taken < self.deliverable_ts()
    }

    fn first_on_disk(&self) -> Option<Timestamp> {
        self.disk.as_ref()?.first()
    }

    fn first_in_memory(&self) -> Option<Timestamp> {
        self.changes.keys().next().map(|id| id.commit_ts)
    }

    /// The timestamp up to which all changes are in memory or taken.
    fn deliverable_ts(&self) -> Timestamp {
        self.first_on_disk()
            .map_or(self.complete, |first| self.complete.min(first.previous()))
    }

    fn can_spill(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.is_usable())
    }

    /// The memory that counts against `max_bytes`.
    pub(super) fn total_bytes(&self) -> usize {
        self.bytes + self.prewrite_bytes
    }

    pub(super) fn is_over_limit(&self) -> bool {
        self.total_bytes() > self.max_bytes
    }

    /// The bytes to free, so that half of the limit is free.
    fn excess(&self) -> usize {
        self.total_bytes().saturating_sub(self.max_bytes / 2)
    }

    /// The bytes of prewrites to drop before [`shrink`](Self::shrink). The commit of a dropped
    /// prewrite causes another pass. So if changes can go to disk instead, prewrites stay as long
    /// as they take at most half of the limit.
    pub(super) fn prewrite_excess(&self) -> usize {
        if !self.can_spill() || self.is_memory_tight {
            self.excess().min(self.prewrite_bytes)
        } else if self.prewrite_bytes > self.max_bytes / 2 {
            self.prewrite_bytes - self.max_bytes / 4
        } else {
            0
        }
    }

    /// Holds a change above `taken`, unless it is above the horizon. A new registration repeats
    /// changes, which replace themselves.
    pub(super) fn hold(&mut self, id: ChangeId, values: RowValues) {
        plant!(planted::second_copy(&id, &self.changes).map(|id| self.hold(id, values.clone())));
        if id.commit_ts > self.horizon {
            return;
        }
        self.bytes += values.bytes(&id.key);
        match self.changes.entry(id) {
            Entry::Vacant(entry) => {
                entry.insert(values);
            }
            Entry::Occupied(mut entry) => {
                let replaced = entry.insert(values);
                self.bytes -= replaced.bytes(&entry.key().key);
            }
        }
        self.after_change();
    }

    /// Drops the changes from `commit_ts` on, which is above `taken`, until the next pass.
    pub(super) fn exclude_from(&mut self, commit_ts: Timestamp) {
        self.horizon = self.horizon.min(commit_ts.previous());
        self.complete = self.complete.min(self.horizon);
        if let Some(disk) = &mut self.disk {
            disk.drop_from(commit_ts);
        }
        while let Some(last) = self.changes.last_entry()
            && last.key().commit_ts > self.horizon
        {
            let (id, values) = last.remove_entry();
            self.bytes -= values.bytes(&id.key);
        }
        self.after_change();
    }

    /// Drops the changes on disk, and all later ones.
    pub(super) fn abandon_disk(&mut self) {
        if let Some(first) = self.first_on_disk() {
            self.exclude_from(first);
        }
    }

    /// Frees memory: by writing the newest changes to disk, or else by lowering the horizon until
    /// half of the limit is free. The changes of the lowest incomplete commit timestamp are kept if
    /// they fit the limit, so that each pass makes progress.
    pub(super) fn shrink(&mut self) {
        let can_spill = self.can_spill();
        if let Some(lowest) = self.lowest_to_evict(can_spill) {
            if can_spill {
                self.spill_above(lowest);
            } else {
                self.exclude_above(lowest);
            }
            if self.is_over_limit() && self.prewrite_bytes == 0 {
                self.on_large_commit(lowest);
            }
        }
        let has_unspilled_excess = !can_spill && self.excess() > 0;
        self.is_memory_tight |= self.is_over_limit() || has_unspilled_excess;
        self.after_change();
    }

    /// The lowest commit timestamp whose changes [`shrink`](Self::shrink) may remove from memory.
    fn lowest_to_evict(&self, can_spill: bool) -> Option<Timestamp> {
        // Complete changes stay, unless reading them from a disk has exceeded the limit.
        let incomplete = ChangeId::first_at(self.complete.next())..;
        if !can_spill && let Some((id, _)) = self.changes.range(incomplete).next() {
            Some(id.commit_ts)
        } else if self.is_over_limit() {
            self.first_in_memory()
        } else {
            None
        }
    }

    fn exclude_above(&mut self, lowest: Timestamp) {
        while self.excess() > 0
            && let Some((last, _)) = self.changes.last_key_value()
            && last.commit_ts > lowest
        {
            self.exclude_from(last.commit_ts);
        }
    }

    fn spill_above(&mut self, lowest: Timestamp) {
        let mut newest = Vec::new();
        let target = self.max_bytes - self.limits.portion();
        while self.total_bytes() > target
            && let Some(last) = self.changes.last_entry()
            && last.key().commit_ts > lowest
        {
            let (id, values) = last.remove_entry();
            self.bytes -= values.bytes(&id.key);
            newest.push((id, values));
        }
        if let Some(disk) = &mut self.disk {
            disk.add(newest.into_iter().rev());
        }
    }

    /// Handles the newest commit in memory, which exceeds the memory limit. If it is the only
    /// commit in memory and fits `limits.commit`, raises the limit. Otherwise drops the commit.
    fn on_large_commit(&mut self, commit_ts: Timestamp) {
        let bytes_before = self.bytes;
        if self.first_in_memory() == Some(commit_ts) && bytes_before <= self.limits.commit {
            self.max_bytes = self.limits.commit.min(bytes_before + self.limits.portion());
            return;
        }
        self.exclude_from(commit_ts);
        if bytes_before - self.bytes > self.limits.commit {
            self.oversized_commit = Some(commit_ts);
        }
    }

    /// The next transfers for the disk. If the file is full, also lowers the horizon.
    pub(super) fn next_disk_job(&mut self) -> Option<DiskJob> {
        let has_changes = self
            .first_in_memory()
            .is_some_and(|it| it <= self.deliverable_ts());
        // Reading ahead must not cause writes.
        let room = has_changes.then(|| (self.max_bytes / 2).saturating_sub(self.total_bytes()));
        let job = self.disk.as_mut()?.next_job(self.complete, room);
        self.exclude_lost();
        (!job.transfers.is_empty()).then_some(job)
    }

    /// Applies the outcome of a disk job. The memory can be over its limit afterwards.
    pub(super) fn on_disk_job(&mut self, job: DiskJob, outcome: DiskOutcome) {
        let Some(disk) = &mut self.disk else {
            return;
        };
        let changes = disk.on_done(job, outcome);
        // The horizon falls first, so that `hold` skips the changes that follow a lost chunk.
        self.exclude_lost();
        for (id, values) in changes {
            self.hold(id, values);
        }
    }

    /// Lowers the horizon below the first chunk that the disk has lost, if there is one.
    fn exclude_lost(&mut self) {
        if let Some(disk) = &mut self.disk
            && let Some(lost) = disk.lost_from.take()
        {
            self.exclude_from(lost);
        }
    }

    /// Records that all pieces are resolved up to `resolved`. Returns whether that is progress.
    pub(super) fn advance(&mut self, resolved: Timestamp) -> bool {
        let before = self.complete;
        self.complete = before.max(resolved.min(self.horizon));
        self.after_change();
        self.complete > before
    }

    /// Begins a pass, after `complete` has reached the horizon.
    pub(super) fn lift_horizon(&mut self) {
        self.horizon = Timestamp::MAX;
        self.is_memory_tight = false;
        self.after_change();
    }

    /// The error if the changes right after `complete` can't be delivered.
    pub(super) fn too_large(&self) -> Option<Error> {
        let commit_ts = self
            .oversized_commit
            .filter(|ts| ts.previous() == self.complete)?;
        let limit = self.limits.commit;
        // Earlier changes come first, and may yet be lost by the disk.
        (!self.uses_disk()).then_some(Error::ChangesTooLarge { commit_ts, limit })
    }

    /// Removes the next batch, if the checkpoint can rise.
    pub(super) fn take(&mut self) -> Option<ChangeBatch> {
        if !self.has_batch() {
            return None;
        }

        let mut changes = Vec::new();
        let mut checkpoint = self.deliverable_ts();
        let bytes_before = self.bytes;
        while let Some(first) = self.changes.first_entry()
            && first.key().commit_ts <= checkpoint
        {
            let (id, values) = first.remove_entry();
            self.bytes -= values.bytes(&id.key);
            if bytes_before - self.bytes >= BATCH_BYTES {
                // The loop still takes the other changes of this commit timestamp.
                checkpoint = id.commit_ts;
            }
            changes.push(Change {
                key: id.key,
                value: values.value,
                old_value: values.old_value,
                start_ts: id.start_ts,
                commit_ts: id.commit_ts,
            });
        }

        self.taken = checkpoint;
        self.max_bytes = self.limits.memory.max(self.total_bytes());
        self.is_memory_tight &= self.excess() > 0;
        self.after_change();
        Some(ChangeBatch {
            changes,
            checkpoint,
        })
    }

    fn after_change(&mut self) {
        if self.checks.is_due(self.changes.len()) {
            self.check_invariants();
        }
    }

    fn check_invariants(&self) {
        debug_assert!(
            self.taken <= self.complete,
            "only complete changes are taken"
        );
        debug_assert!(self.complete <= self.horizon, "the horizon limits a pass");
        debug_assert!(self.max_bytes >= self.limits.memory);
        // The simulator's checker has to find this bug, with debug assertions as without them.
        let taken = plant!(FeedResolvedFalls => Timestamp::ZERO, else self.taken);
        let in_memory = self.changes.keys().map(|id| id.commit_ts);
        for commit_ts in in_memory.chain(self.first_on_disk()) {
            debug_assert!(commit_ts > taken, "{commit_ts} would be repeated");
            debug_assert!(
                commit_ts <= self.horizon,
                "{commit_ts} is above the horizon"
            );
        }
        let sizes = self
            .changes
            .iter()
            .map(|(id, values)| values.bytes(&id.key));
        debug_assert_eq!(self.bytes, sizes.sum::<usize>());
    }
}
