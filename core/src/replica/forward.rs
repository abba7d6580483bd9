//! Forwarding: reaches a leader through another store while this client can't connect to it.
//! (client-go: `ReplicaSelectLeaderWithProxyStrategy`)

use super::read_options::ReplicaRead;
use super::selector::Selector;
use crate::base::Instant;
use crate::routing::{InvalidReason, Liveness, ReplicaFlag};

impl Selector<'_> {
    /// Whether requests to the leader must be forwarded.
    pub(super) fn is_cut_off(&self, leader: usize) -> bool {
        let store = &self.region.peers()[leader].store;
        store.liveness() != Liveness::Reachable
            && !self.replicas[leader].has(ReplicaFlag::NotLeader)
    }

    /// The store that forwarded the last request, or the first that this request has not tried. If
    /// there is none, the leader's store counts as failed and the region is invalidated.
    pub(super) fn proxy_or_give_up(&self, now: Instant) -> Option<usize> {
        let last_proxy = self.region.proxy_index();
        let mut indexes = last_proxy.into_iter().chain(0..self.replicas.len());
        let proxy = indexes.find(|index| self.can_be_proxy(*index));
        if proxy.is_none() {
            self.fail_store(self.region.leader_index(), now);
            self.region.invalidate(InvalidReason::Other, now);
        }
        proxy
    }

    fn can_be_proxy(&self, index: usize) -> bool {
        index != self.region.leader_index()
            && self.replicas[index].attempts == 0
            && self.region.peers()[index].store.liveness() == Liveness::Reachable
            && !self.has_failed_store(index)
    }

    /// Whether the failed attempt went directly to the leader, and the next one can be forwarded.
    pub(super) fn can_forward(&self) -> bool {
        let leader = self.region.leader_index();
        let is_enabled = self.options.forwarding && self.options.read_type == ReplicaRead::Leader;
        let went_to_leader = self
            .target
            .is_some_and(|target| target.index == leader && target.proxy().is_none());
        is_enabled && went_to_leader && self.replicas.len() > 1
    }
}
