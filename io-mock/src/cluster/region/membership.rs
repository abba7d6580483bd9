//! Adds, removes and changes the peers of a region, one at a time.

use crate::cluster::ClusterState;
use crate::cluster::types::{PeerId, RegionId, StoreId};
use tikv_proto::metapb;

impl ClusterState {
    /// Adds a peer and returns its id, or 0 if that is not possible.
    pub fn add_peer(
        &mut self,
        now_ms: u64,
        id: RegionId,
        store_id: StoreId,
        role: metapb::PeerRole,
    ) -> PeerId {
        let known = self.stores.contains_key(&store_id);
        let free = self
            .regions
            .get(id)
            .is_some_and(|region| region.peer_of_store(store_id).is_none());
        if !known || !free {
            return 0;
        }
        let peer_id = self.pd.alloc_id();
        self.change_epoch(now_ms, id, |region, epoch| {
            let role = role.into();
            region.meta.peers.push(metapb::Peer {
                id: peer_id,
                store_id,
                role,
                is_witness: false,
            });
            epoch.conf_ver += 1;
        });
        self.resume_replication_around(id, store_id);
        peer_id
    }

    /// Removes the peer on a store. The leader cannot be removed.
    pub fn remove_peer(&mut self, now_ms: u64, id: RegionId, store_id: StoreId) -> bool {
        let Some(region) = self.regions.get(id) else {
            return false;
        };
        if region.leader == Some(store_id) || region.peer_of_store(store_id).is_none() {
            return false;
        }
        self.change_epoch(now_ms, id, |region, epoch| {
            region.remove_peer(store_id);
            epoch.conf_ver += 1;
        })
    }

    /// Promotes a learner to a voter.
    pub fn promote_peer(&mut self, now_ms: u64, id: RegionId, store_id: StoreId) -> bool {
        self.change_epoch(now_ms, id, |region, epoch| {
            let learner =
                region.meta.peers.iter_mut().find(|peer| {
                    peer.store_id == store_id && peer.role() == metapb::PeerRole::Learner
                });
            if let Some(peer) = learner {
                peer.set_role(metapb::PeerRole::Voter);
                epoch.conf_ver += 1;
            }
        })
    }

    /// Makes a peer a witness, which has no data, or a normal peer again. The leader cannot be
    /// changed.
    pub fn set_witness(
        &mut self,
        now_ms: u64,
        id: RegionId,
        store_id: StoreId,
        witness: bool,
    ) -> bool {
        let can_change = self.regions.get(id).is_some_and(|region| {
            region.leader != Some(store_id) && region.peer_of_store(store_id).is_some()
        });
        can_change
            && self.change_epoch(now_ms, id, |region, epoch| {
                let mut peers = region.meta.peers.iter_mut();
                if let Some(peer) = peers.find(|peer| peer.store_id == store_id) {
                    peer.is_witness = witness;
                    epoch.conf_ver += 1;
                }
            })
    }
}
