//! The safe timestamp of regions: followers serve stale reads up to it. The leader computes it
//! from PD's timestamps and the oldest lock.

use tikv_proto::kvrpcpb::{CheckLeaderRequest, CheckLeaderResponse, LeaderInfo};

use crate::cluster::ClusterState;
use crate::cluster::mvcc::lock::{KeyLock, Lock, LockKind};
use crate::cluster::types::{RegionId, StoreId};

impl ClusterState {
    /// Computes the safe timestamp of a region, and sends it to the followers. Returns it, or 0
    /// without a leader.
    pub fn advance_safe_ts(&mut self, now_ms: u64, id: RegionId) -> u64 {
        let leader = self.regions.get(id).and_then(|region| region.leader);
        let Some(leader) = leader.filter(|&leader| self.is_up(leader)) else {
            return 0;
        };
        let tso = self.pd.next_tso(now_ms);
        // Locks that are written from now on must be committed above the safe timestamp.
        if self.raise_max_ts(now_ms, leader, tso).is_err() {
            return 0;
        }
        let Some(region) = self.regions.get(id) else {
            return 0;
        };
        let (start, end) = (region.meta.start_key.clone(), region.meta.end_key.clone());
        let locks = self.engine.locks(&start, &end);
        // Shared locks change no data.
        let stored = locks.filter_map(|(_, lock)| match lock {
            KeyLock::Exclusive(lock) => self.held_back_by(leader, lock),
            KeyLock::Shared(_) => None,
        });
        let memory = self.store(leader).map(|store| &store.memory_locks);
        let in_memory = memory
            .into_iter()
            .flatten()
            .filter(|(key, _)| region.contains(key.encoded()))
            .filter_map(|(_, lock)| self.held_back_by(leader, lock));
        let resolved = stored.chain(in_memory).fold(tso, u64::min);
        self.set_safe_ts(id, resolved);
        resolved
    }

    /// Returns for which regions this store agrees that the sender is the leader. A leader asks
    /// before it advances the safe timestamp.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn check_leader(
        &mut self,
        _now_ms: u64,
        store: StoreId,
        request: CheckLeaderRequest,
    ) -> CheckLeaderResponse {
        let agrees = |info: &&LeaderInfo| {
            let Some(region) = self.region_as_seen_by(store, info.region_id) else {
                return false;
            };
            let leader = region.leader_peer().map_or(0, |leader| leader.id);
            region.peer_of_store(store).is_some()
                && leader == info.peer_id
                && region.term == info.term
                && region.meta.region_epoch == info.region_epoch
        };
        let regions = request.regions.iter().filter(agrees);
        CheckLeaderResponse {
            regions: regions.map(|info| info.region_id).collect(),
            ts: request.ts,
        }
    }

    /// The highest safe timestamp that a lock allows.
    fn held_back_by(&self, leader: StoreId, lock: &Lock) -> Option<u64> {
        match lock.kind {
            LockKind::Put | LockKind::Delete => {}
            LockKind::Lock | LockKind::Pessimistic => return None,
        }
        let told = self
            .store(leader)
            .and_then(|store| store.large_txns.get(&lock.start_ts));
        match told {
            Some(large) if lock.generation > 0 && large.rolled_back => None,
            Some(large) if lock.generation > 0 => {
                Some(large.min_commit_ts.saturating_sub(1).max(lock.start_ts))
            }
            _ => Some(lock.start_ts),
        }
    }
}
