//! Compares the replicas that a read prefers with those that its region has.

use tikv_proto::metapb;

use super::read_options::{ReplicaRead, SelectorOptions};
use crate::routing::{CachedRegion, Liveness, ResolveState, StoreEntry};

impl SelectorOptions<'_> {
    /// Whether the request may prefer another replica to a healthy leader.
    pub(crate) fn chooses_replica(&self) -> bool {
        self.read_type != ReplicaRead::Leader || self.busy_threshold_ms > 0
    }

    /// Whether the request prefers a kind of replica that the cached region does not have on any
    /// store that is in service.
    pub(crate) fn lacks_preferred_replica(&self, region: &CachedRegion) -> bool {
        let leader = region.leader_index();
        let mut live = region.peers().iter().enumerate().filter(|(_, peer)| {
            peer.store.resolve_state() != ResolveState::Tombstone
                && peer.store.liveness() != Liveness::Unreachable
                && !peer.store.health().is_out_of_service()
        });
        let needs_follower = matches!(self.read_type, ReplicaRead::Follower | ReplicaRead::Mixed)
            || self.busy_threshold_ms > 0;
        if needs_follower && live.clone().all(|(index, _)| index == leader) {
            return true;
        }
        let needs_learner = self.read_type == ReplicaRead::Learner;
        !live.any(|(_, peer)| {
            self.prefers_store(&peer.store)
                && (!needs_learner || peer.peer.role() == metapb::PeerRole::Learner)
        })
    }

    /// Whether a store has the preferred labels, and one of the preferred ids.
    pub(super) fn prefers_store(&self, store: &StoreEntry) -> bool {
        let ids = self.stores;
        store.has_labels(self.labels) && (ids.is_empty() || ids.contains(&store.id()))
    }
}
