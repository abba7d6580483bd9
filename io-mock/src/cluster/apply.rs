//! The common path of all writes: check the region, run the command, check the size of its changes,
//! propose and apply them.
//!
//! A write is proposed, appended, committed and applied. Here these steps usually happen at once.
//! For tests of what happens in between see [`unapplied_writes`](super::unapplied_writes) and
//! [`crash_point`](super::crash_point).

use tikv_proto::kvrpcpb::Context;

use super::ClusterState;
use super::error::CommandError;
use super::key::Key;
use super::mvcc::engine::Modify;
use super::mvcc::error::MvccError;
use super::mvcc::lock::{KeyLock, Lock};
use super::mvcc::max_ts::InvalidMaxTsAction;
use super::mvcc::reader::Reader;
use super::mvcc::write_batch::{TxnContext, WriteBatch};
use super::mvcc::write_record::WriteRecord;
use super::propose::pair_size;
use super::region::Region;
use super::region::errors;
use super::region::in_memory_pessimistic_locks;
use super::types::Access;
use super::types::{RegionId, StoreId};
use super::version::Feature;

/// Total size of the pessimistic locks that a region's leader keeps in memory only.
const MEMORY_LOCKS_MAX: usize = 512 * 1024;

/// A write record that has been applied.
#[derive(Clone, Debug, PartialEq)]
pub struct AppliedWrite {
    /// The key.
    pub key: Key,
    /// The commit version.
    pub commit_ts: u64,
    /// The record.
    pub record: WriteRecord,
}

impl ClusterState {
    /// The data of one region, as the peer on a store has it.
    pub(super) fn reader<'a>(&'a self, store: StoreId, region: &'a Region) -> Reader<'a> {
        Reader {
            engine: self.engine_of(store, &region.meta.start_key),
            memory: &region.memory_locks,
            region_id: region.meta.id,
            start: &region.meta.start_key,
            end: &region.meta.end_key,
        }
    }

    /// Updates the limits for `max_ts` from the timestamps that PD has allocated.
    pub(super) fn refresh_max_ts(&mut self, now_ms: u64, store: StoreId) {
        let tso = self.pd.tso_upper_bound(now_ms);
        let limit = tso.saturating_add(self.config.max_ts_drift_ms << 18);
        let action = match self.store_has(store, Feature::MaxTsCheck) {
            true => self.config.invalid_max_ts,
            false => InvalidMaxTsAction::Allow,
        };
        if let Some(store) = self.stores.get_mut(&store) {
            store.max_ts.tso = self.pd.exact_max_ts_limit(now_ms);
            store.max_ts.limit = limit;
            store.max_ts.action = action;
        }
    }

    /// Raises a store's `max_ts` for a read.
    pub(super) fn raise_max_ts(
        &mut self,
        now_ms: u64,
        store: StoreId,
        ts: u64,
    ) -> Result<(), MvccError> {
        self.refresh_max_ts(now_ms, store);
        match self.stores.get_mut(&store) {
            Some(store) => store.max_ts.raise(ts),
            None => Ok(()),
        }
    }

    /// Runs a write command of one transaction in one region, and applies its changes.
    pub(super) fn txn_write<R>(
        &mut self,
        now_ms: u64,
        store: StoreId,
        context: &Context,
        start_ts: u64,
        command: impl FnOnce(&mut TxnContext<'_>, &Region) -> Result<R, CommandError>,
    ) -> Result<R, CommandError> {
        self.check_write_load(store, context)?;
        let region_id = self.check_region(store, context, Access::Write)?.meta.id;
        // Writes proposed earlier are applied first.
        self.apply_unapplied(now_ms, region_id);
        self.refresh_max_ts(now_ms, store);
        let (Some(region), Some(served)) =
            (self.regions.get(region_id), self.stores.get_mut(&store))
        else {
            return Err(errors::region_not_found(region_id).into());
        };
        let mut work = TxnContext {
            reader: Reader {
                engine: &self.engine,
                memory: &region.memory_locks,
                region_id,
                start: &region.meta.start_key,
                end: &region.meta.end_key,
            },
            start_ts,
            changes: WriteBatch::default(),
            max_ts: &mut served.max_ts,
        };
        let result = command(&mut work, region)?;
        let changes = work.changes;
        if changes.list.is_empty() {
            // Nothing is proposed.
            self.apply_and_wake(now_ms, store, region_id, changes);
            return Ok(result);
        }
        let size = changes.list.iter().map(change_size).sum();
        self.check_proposal(store, context, region, size)?;
        self.propose(now_ms, store, region_id, changes);
        Ok(result)
    }

    /// Applies changes to one region and wakes up the waiters of the released locks.
    pub(super) fn apply_and_wake(
        &mut self,
        now_ms: u64,
        store: StoreId,
        region_id: RegionId,
        changes: WriteBatch,
    ) {
        let locked = self.waited_for(store, region_id, &changes);
        let released = changes.released.clone();
        self.apply(now_ms, region_id, changes);
        self.update_waiters_for_new_locks(now_ms, store, locked);
        self.wake(now_ms, store, released);
    }

    /// The new locks on free keys that have waiters.
    fn waited_for(
        &self,
        store: StoreId,
        region_id: RegionId,
        changes: &WriteBatch,
    ) -> Vec<(Key, KeyLock)> {
        let memory = self.regions.get(region_id).map(|it| &it.memory_locks);
        let is_free = |key: &Key| {
            self.engine.lock(key).is_none() && memory.is_none_or(|locks| !locks.contains_key(key))
        };
        let puts = changes.list.iter().filter_map(|change| match change {
            Modify::PutLock(key, lock) => Some((key, lock.clone())),
            Modify::PutPessimisticLock(key, lock) => Some((key, KeyLock::Exclusive(lock.clone()))),
            Modify::DeleteLock(_)
            | Modify::PutWrite(..)
            | Modify::DeleteWrite(..)
            | Modify::PutValue(..)
            | Modify::DeleteValue(..) => None,
        });
        puts.filter(|(key, _)| self.lock_waits.has_queue(store, key) && is_free(key))
            .map(|(key, lock)| (key.clone(), lock))
            .collect()
    }

    /// Applies changes to one region.
    pub(super) fn apply(&mut self, now_ms: u64, region_id: RegionId, changes: WriteBatch) {
        let in_memory = self.config.in_memory_pessimistic_locks
            && !changes.stores_locks
            && changes
                .list
                .iter()
                .all(|c| matches!(c, Modify::PutPessimisticLock(..)))
            && self.fits_in_memory(region_id, &changes);
        if !in_memory && !changes.list.is_empty() {
            self.count_log_entry(region_id);
            self.capture_write(now_ms, region_id, &changes);
        }
        let Some(region) = self.regions.get_mut(region_id) else {
            return;
        };
        for change in changes.list {
            match change {
                Modify::PutPessimisticLock(key, lock) if in_memory => {
                    region.memory_locks.insert(key, lock);
                    continue;
                }
                Modify::PutLock(ref key, _) | Modify::DeleteLock(ref key) => {
                    region.memory_locks.remove(key);
                }

                Modify::PutWrite(ref key, commit_ts, ref record)
                    if self.config.record_applied_writes =>
                {
                    self.applied_writes.push(AppliedWrite {
                        key: key.clone(),
                        commit_ts,
                        record: record.clone(),
                    });
                }
                // As in TiKV, an in-memory lock stays and hides the stored one: TiKV only removes
                // it when the same batch has another kind of change for the key.
                Modify::PutPessimisticLock(..)
                | Modify::PutWrite(..)
                | Modify::DeleteWrite(..)
                | Modify::PutValue(..)
                | Modify::DeleteValue(..) => {}
            }
            self.engine.apply(change);
        }
    }

    /// Whether the leader has memory for the locks of a command. If not, all of them are stored.
    fn fits_in_memory(&self, region_id: RegionId, changes: &WriteBatch) -> bool {
        let Some(region) = self.regions.get(region_id) else {
            return false;
        };
        let more: usize = changes
            .list
            .iter()
            .map(|change| match change {
                Modify::PutPessimisticLock(key, lock) => {
                    in_memory_pessimistic_locks::size(key, lock)
                }
                _ => 0,
            })
            .sum();
        region.memory_locks.size() + more <= MEMORY_LOCKS_MAX
    }

    /// Adds a commit to the store's cache of finished transactions.
    pub(super) fn cache_committed_txn(
        &mut self,
        now_ms: u64,
        store: StoreId,
        start_ts: u64,
        commit_ts: u64,
    ) {
        if let Some(store) = self.stores.get_mut(&store) {
            store.committed.insert(now_ms, start_ts, commit_ts);
        }
    }
}

fn change_size(change: &Modify) -> usize {
    let (key, value) = match change {
        Modify::PutLock(key, KeyLock::Exclusive(lock)) | Modify::PutPessimisticLock(key, lock) => {
            (key, lock_size(lock))
        }
        Modify::PutLock(key, KeyLock::Shared(shared)) => {
            (key, shared.members.values().map(lock_size).sum())
        }
        Modify::PutWrite(key, _, write) => (
            key,
            8 + write.short_value.as_ref().map_or(0, bytes::Bytes::len),
        ),
        Modify::PutValue(key, _, value) => (key, 8 + value.len()),
        Modify::DeleteLock(key) => (key, 0),
        Modify::DeleteWrite(key, _) | Modify::DeleteValue(key, _) => (key, 8),
    };
    pair_size(key.encoded().len(), value)
}

fn lock_size(lock: &Lock) -> usize {
    let short = lock.short_value.as_ref().map_or(0, bytes::Bytes::len);
    let secondaries: usize = lock.secondaries.iter().map(|key| key.len() + 1).sum();
    lock.primary.len() + short + secondaries + 24
}
