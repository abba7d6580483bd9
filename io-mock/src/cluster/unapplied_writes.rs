//! Delays the application of proposed writes.
//!
//! Usually a write is applied when its call returns. [`ClusterState::pause_apply`] delays that for
//! a region. Other requests then see the old data and, like at a real leader, the locks of
//! async-commit and 1PC prewrites in memory.
//!
//! Another write to the region applies the pending ones first. So do splits, merges and transfers.
//!
//! Of raw writes only atomic ones are delayed. As in TiKV, a plain raw write can happen between the
//! read and the write of a compare-and-swap.

use super::ClusterState;
use super::key::Key;
use super::mvcc::engine::Modify;
use super::mvcc::engine::RawChange;
use super::mvcc::write_batch::WriteBatch;
use super::region::UnappliedWrite;
use super::types::{RegionId, StoreId};
use super::version::Feature;

impl ClusterState {
    /// Stops applying the transactional and atomic raw writes of a region, until
    /// [`apply_pending_writes`](ClusterState::apply_pending_writes). The caller gets the responses
    /// at once and should deliver them after that.
    pub fn pause_apply(&mut self, id: RegionId) {
        if let Some(region) = self.regions.get_mut(id) {
            region.holds_writes = true;
        }
    }

    /// Applies future writes of a region again. Pending writes are applied with the next one, or by
    /// [`apply_pending_writes`](ClusterState::apply_pending_writes).
    pub fn resume_apply(&mut self, id: RegionId) {
        if let Some(region) = self.regions.get_mut(id) {
            region.holds_writes = false;
        }
    }

    /// Applies the pending writes of a region, and future ones at once.
    pub fn apply_pending_writes(&mut self, now_ms: u64, id: RegionId) {
        self.apply_unapplied(now_ms, id);
        if let Some(region) = self.regions.get_mut(id) {
            region.holds_writes = false;
        }
    }

    /// The keys and commit timestamps of the write records that are not applied yet.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn pending_records(&self) -> impl Iterator<Item = (&Key, u64)> {
        let writes = self.regions.iter().flat_map(|it| &it.unapplied_writes);
        let changes = writes.flat_map(|write| &write.changes.list);
        changes.filter_map(|change| match change {
            Modify::PutWrite(key, commit_ts, _) => Some((key, *commit_ts)),
            _ => None,
        })
    }

    /// Proposes changes, and applies them unless that is paused.
    pub(super) fn propose(
        &mut self,
        now_ms: u64,
        store: StoreId,
        id: RegionId,
        changes: WriteBatch,
    ) {
        if self.note_proposal(store) {
            return;
        }
        // In-memory pessimistic locks are not proposed.
        let proposed = |change: &Modify| !matches!(change, Modify::PutPessimisticLock(..));
        let holds = self
            .regions
            .get(id)
            .is_some_and(|region| region.holds_writes);
        if !holds || !changes.list.iter().any(proposed) {
            self.apply_and_wake(now_ms, store, id, changes);
            return;
        }
        let marks_one_pc = self.store_has(store, Feature::LatestReadWaitsForOnePhase);
        if let Some(store) = self.stores.get_mut(&store) {
            let published = changes.published.iter().cloned().map(|(key, mut lock)| {
                lock.one_pc &= marks_one_pc;
                (key, lock)
            });
            store.memory_locks.extend(published);
        }
        if let Some(region) = self.regions.get_mut(id) {
            let raw = Vec::new();
            region.unapplied_writes.push(UnappliedWrite {
                store,
                changes,
                raw,
            });
        }
    }

    /// Proposes changes of raw values.
    pub(super) fn propose_raw(
        &mut self,
        now_ms: u64,
        store: StoreId,
        id: RegionId,
        atomic: bool,
        changes: Vec<RawChange>,
    ) {
        if self.note_proposal(store) {
            return;
        }
        if atomic {
            self.apply_unapplied(now_ms, id);
            if let Some(region) = self.regions.get_mut(id)
                && region.holds_writes
            {
                region.unapplied_writes.push(UnappliedWrite {
                    store,
                    changes: WriteBatch::default(),
                    raw: changes,
                });
                return;
            }
        }
        self.apply_raw(now_ms, id, changes);
    }

    fn apply_raw(&mut self, now_ms: u64, id: RegionId, changes: Vec<RawChange>) {
        if !changes.is_empty() {
            self.count_log_entry(id);
            self.capture_raw_write(now_ms, id, &changes);
        }
        for RawChange { cf, key, value } in changes {
            match value {
                Some(value) => self.engine.put_raw(cf, key, value),
                None => self.engine.delete_raw(cf, &key),
            }
        }
    }

    /// Applies the pending writes of a region. Later writes are delayed again.
    pub(super) fn apply_unapplied(&mut self, now_ms: u64, id: RegionId) {
        let Some(region) = self.regions.get_mut(id) else {
            return;
        };
        let held = std::mem::take(&mut region.unapplied_writes);
        for UnappliedWrite {
            store,
            changes,
            raw,
        } in held
        {
            let published: Vec<Key> = changes
                .published
                .iter()
                .map(|(key, _)| key.clone())
                .collect();
            self.apply_and_wake(now_ms, store, id, changes);
            self.apply_raw(now_ms, id, raw);
            if let Some(store) = self.stores.get_mut(&store) {
                for key in &published {
                    store.memory_locks.remove(key);
                }
            }
        }
    }

    /// Drops the pending writes of a region, as if the next leader did not have the log entries.
    pub fn drop_pending_writes(&mut self, id: RegionId) {
        let Some(region) = self.regions.get_mut(id) else {
            return;
        };
        for UnappliedWrite { store, changes, .. } in std::mem::take(&mut region.unapplied_writes) {
            if let Some(store) = self.stores.get_mut(&store) {
                for (key, _) in &changes.published {
                    store.memory_locks.remove(key);
                }
            }
        }
    }
}
