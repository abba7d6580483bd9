//! Transfers and elects leaders of regions.

use super::Region;
use crate::cluster::ClusterState;
use crate::cluster::mvcc::engine::Modify;
use crate::cluster::mvcc::lock::KeyLock;
use crate::cluster::types::{RegionId, StoreId};
use tikv_proto::metapb;

impl ClusterState {
    /// Transfers the leader to the peer on a store. In-memory pessimistic locks are kept. Returns
    /// `false` if the store has no peer that could lead.
    pub fn transfer_leader(&mut self, now_ms: u64, id: RegionId, to: StoreId) -> bool {
        self.apply_unapplied(now_ms, id);
        let Some(region) = self.regions.get_mut(id) else {
            return false;
        };
        if !can_lead(region, to) {
            return false;
        }
        if region.leader == Some(to) {
            return true;
        }
        region.leader = Some(to);
        region.term += 1;
        region.transferring = false;
        // The old leader proposes its in-memory locks before a transfer, so they are stored now.
        for (key, lock) in std::mem::take(&mut region.memory_locks) {
            self.engine
                .apply(Modify::PutLock(key, KeyLock::Exclusive(lock)));
        }
        self.learn_leading(id, to);
        self.forget_max_ts(now_ms, id);
        self.note_regions(now_ms, &[id]);
        true
    }

    /// Elects the peer on a store as the leader, after the old one has failed. In-memory
    /// pessimistic locks are lost. Proposed writes are applied, unless they have been
    /// [dropped](ClusterState::drop_pending_writes).
    pub fn elect(&mut self, now_ms: u64, id: RegionId, to: StoreId) -> bool {
        self.apply_unapplied(now_ms, id);
        let Some(region) = self.regions.get_mut(id) else {
            return false;
        };
        if !can_lead(region, to) {
            return false;
        }
        region.leader = Some(to);
        region.term += 1;
        region.transferring = false;
        region.memory_locks.clear();
        self.learn_leading(id, to);
        self.forget_max_ts(now_ms, id);
        self.note_regions(now_ms, &[id]);
        true
    }

    /// Elects leaders on other stores for the regions of a stopped store, as a real cluster does
    /// after some seconds. Returns the number of new leaders.
    pub fn fail_over(&mut self, now_ms: u64, from: StoreId) -> usize {
        let led = self.regions.led_by(from);
        let others = self.store_ids().filter(|id| *id != from && self.is_up(*id));
        let others: Vec<StoreId> = others.collect();
        let elected = led.into_iter().enumerate().filter(|(turn, region)| {
            let count = others.len();
            (0..count).any(|step| self.elect(now_ms, *region, others[(turn + step) % count]))
        });
        elected.count()
    }

    /// Stops a store, elects new leaders for its regions, and starts it again.
    pub fn restart_store(&mut self, now_ms: u64, store: StoreId) {
        self.stop_store(store);
        self.fail_over(now_ms, store);
        self.start_store(now_ms, store);
    }

    /// Updates the state of a new leader's peer: it has applied everything.
    pub(in crate::cluster) fn learn_leading(&mut self, id: RegionId, store: StoreId) {
        self.resume_replication_around(id, store);
        if let Some(region) = self.regions.get_mut(id) {
            region.peer_states.remove(&store);
            // The new leader computes its own buckets.
            region.buckets = None;
        }
    }

    /// Removes the leader of a region until the next election.
    pub fn clear_leader(&mut self, id: RegionId) {
        if let Some(region) = self.regions.get_mut(id) {
            region.leader = None;
            region.memory_locks.clear();
        }
        self.end_stale_registrations(&[id]);
    }

    /// Sets whether the leader is being transferred. It accepts no proposals then, and does not
    /// know the next leader. A transfer or an election ends that.
    pub fn set_transferring(&mut self, id: RegionId, transferring: bool) {
        if let Some(region) = self.regions.get_mut(id) {
            region.transferring = transferring;
        }
    }

    /// Sets whether the region has a forced leader, in an unsafe recovery after the loss of a
    /// majority.
    pub fn set_force_leader(&mut self, id: RegionId, recovering: bool) {
        if let Some(region) = self.regions.get_mut(id) {
            region.recovering = recovering;
        }
    }

    /// Syncs the `max_ts` of a leader's store with PD, which async commit and 1PC need.
    pub fn sync_max_ts(&mut self, now_ms: u64, id: RegionId) {
        let Some(leader) = self.regions.get(id).and_then(|region| region.leader) else {
            return;
        };
        let tso = self.pd.next_tso(now_ms);
        self.refresh_max_ts(now_ms, leader);
        if let Some(store) = self.stores.get_mut(&leader) {
            // A timestamp from PD is always accepted.
            let _ = store.max_ts.raise(tso);
        }
        if let Some(region) = self.regions.get_mut(id) {
            region.max_ts_synced = true;
        }
    }

    pub(in crate::cluster) fn forget_max_ts(&mut self, now_ms: u64, id: RegionId) {
        if let Some(region) = self.regions.get_mut(id) {
            region.max_ts_synced = false;
        }
        if self.config.immediate_max_ts_sync {
            self.sync_max_ts(now_ms, id);
        }
    }
}

fn can_lead(region: &Region, store: StoreId) -> bool {
    region.peer_of_store(store).is_some_and(|peer| {
        !peer.is_witness
            && matches!(
                peer.role(),
                metapb::PeerRole::Voter | metapb::PeerRole::IncomingVoter
            )
    })
}
