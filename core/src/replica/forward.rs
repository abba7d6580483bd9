//! Forwarding: reaches a leader through another store while this client can't connect to it.
//! (client-go: `ReplicaSelectLeaderWithProxyStrategy`)

use super::read_options::ReplicaRead;
use super::selector::Selector;
use crate::base::Instant;
use crate::routing::{InvalidReason, Liveness, ReplicaFlag};

impl Selector<'_> {
    /// Whether requests to the leader must be forwarded. If not, the region's proxy is cleared, so
    /// the next failure starts with the first store again.
    pub(super) fn is_cut_off(&self, leader: usize) -> bool {
        let store = &self.region.peers()[leader].store;
        let is_cut_off = store.liveness() != Liveness::Reachable
            && !self.replicas[leader].has(ReplicaFlag::NotLeader);
        if !is_cut_off {
            self.region.set_proxy(None);
        }
        is_cut_off
    }

    /// The store that forwarded the last request, or the first that this request has not tried. If
    /// there is none, the leader's store counts as failed and the region is invalidated.
    pub(super) fn proxy_or_give_up(&self, now: Instant) -> Option<usize> {
        let known = self.region.proxy_index();
        let mut indexes = known.into_iter().chain(0..self.replicas.len());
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
        self.options.forwarding
            && self.options.read_type == ReplicaRead::Leader
            && self.replicas.len() > 1
            && self
                .target
                .is_some_and(|target| target.index == leader && target.proxy.is_none())
    }
}
