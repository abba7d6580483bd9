//! Reaching a leader through another store, while this process can't connect to the leader's.
//! (client-go: `ReplicaSelectLeaderWithProxyStrategy`)

use super::{ReplicaRead, Selector};
use crate::base::time::Instant;
use crate::routing::store::Liveness;
use crate::routing::{InvalidReason, ReplicaFlag};

impl Selector<'_> {
    /// Whether the leader must be asked through another store. If not, the next failure begins with the first
    /// store again.
    pub(super) fn is_cut_off(&self, leader: usize) -> bool {
        let store = &self.region.peers()[leader].store;
        let is_cut_off = store.liveness() != Liveness::Reachable
            && !self.replicas[leader].has(ReplicaFlag::NotLeader);
        if !is_cut_off {
            self.region.set_proxy(None);
        }
        is_cut_off
    }

    /// The store that forwarded the last request, or the first that this one has not tried. Without one the
    /// request is over: the leader's store has failed, and the region has to be located again.
    pub(super) fn proxy_or_give_up(&self, now: Instant) -> Option<usize> {
        let known = self.region.proxy_place();
        let mut places = known.into_iter().chain(0..self.replicas.len());
        let proxy = places.find(|place| self.is_proxy(*place));
        if proxy.is_none() {
            self.fail_store(self.region.leader_index(), now);
            self.region.invalidate(InvalidReason::Other, now);
        }
        proxy
    }

    fn is_proxy(&self, place: usize) -> bool {
        place != self.region.leader_index()
            && self.replicas[place].attempts == 0
            && self.region.peers()[place].store.liveness() == Liveness::Reachable
            && !self.is_stale(place)
    }

    /// Whether the next attempt can go through another store, after one failed that went straight to the
    /// leader.
    pub(super) fn can_forward(&self) -> bool {
        let leader = self.region.leader_index();
        self.options.forwarding
            && self.options.read_type == ReplicaRead::Leader
            && self.replicas.len() > 1
            && self
                .target
                .is_some_and(|target| target.place == leader && target.proxy.is_none())
    }
}
