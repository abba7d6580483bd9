//! Looks for a better address while an unsent request waits for its connection to a store.
//!
//! The address of a deleted pod drops packets, so an attempt to connect to it lasts until
//! `grpc.connect_timeout`. A slow link looks the same. So the request stays where it is until PD or
//! another replica shows that it should go elsewhere. `driver::search_rounds` decides when they are
//! asked.

use std::sync::Arc;

use futures_util::future::join;

use crate::base::Why;
use crate::cluster::Cluster;
use crate::driver::search_rounds::{first_round, next_round_after};
use crate::driver::{Endpoint, Io};
use crate::pd::BRIEF_PD_TIMEOUT;
use crate::routing::{CachedRegion, StoreEntry};
use crate::task::until;

/// The search of one request.
pub(super) struct AddressSearch<'a> {
    pub(super) cluster: &'a Arc<Cluster>,
    pub(super) region: &'a Arc<CachedRegion>,
    /// The index of the peer at which the request waits.
    pub(super) target: usize,
    /// The endpoint of that peer's store when the search began.
    pub(super) silent: &'a Endpoint,
    /// The index of the cached leader at that time.
    pub(super) leader: usize,
    /// Whether it is a read that may go to any replica that responds.
    pub(super) accepts_any_replica: bool,
}

impl AddressSearch<'_> {
    /// Returns once the request should go elsewhere.
    pub(super) async fn run(&self, io: &Io<'_>) {
        let history = self.silent.searches();
        let state = history.on_wait(self.region.id(), io.now());
        let mut next_round = first_round(state, io.now());
        let mut may_leave = state.was_left && self.accepts_any_replica;
        while !may_leave {
            io.sleep_until(next_round, Why::Response).await;
            if io.now() < next_round {
                // The driver is closed, and fails the request.
                return std::future::pending().await;
            }
            may_leave = self.is_route_outdated() || self.ask_others(io).await;
            if !may_leave {
                history.on_unchanged(self.region.id(), io.now());
            }
            next_round = next_round_after(io.now());
        }
        history.on_left(io.now());
        // If all requests leave, none learns that the attempt to connect has failed.
        if state.has_lasted(io.now()) && !self.has_moved() {
            drop(self.cluster.stores.probe(io, self.store()));
        }
    }

    fn store(&self) -> &Arc<StoreEntry> {
        &self.region.peers()[self.target].store
    }

    fn has_moved(&self) -> bool {
        self.store().address().as_ref() != Some(self.silent.address())
    }

    /// Whether the client's caches have another address of the store, or a new leader elsewhere.
    fn is_route_outdated(&self) -> bool {
        let leader_of = |region: &CachedRegion, index: usize| region.peers()[index].store.id();
        let known = [self.store().id(), leader_of(self.region, self.leader)];
        // A reload may have replaced the region.
        let successor = self.cluster.regions.cached(self.region.start());
        let successor = successor.filter(|_| self.region.invalid_reason().is_some());
        let current = successor.as_ref().unwrap_or(self.region);
        let has_new_leader =
            current.has_leader() && !known.contains(&leader_of(current, current.leader_index()));
        self.has_moved() || has_new_leader
    }

    /// Asks PD, and then the other replicas, since PD may be down or lag. Returns whether there is a
    /// better route.
    ///
    /// PD gets the lookups of all regions in one request. While it responds and nothing has moved,
    /// only one request of the store asks the replicas in each round.
    async fn ask_others(&self, io: &Io<'_>) -> bool {
        let cluster = self.cluster;
        let history = self.silent.searches();
        let is_first = history.claim_round(io.now());
        let stores = Vec::from_iter(is_first.then_some(self.store().id()));
        let asked = join(
            cluster.regions.reload(io, self.region),
            cluster.stores.resolve(io, stores),
        );
        let deadline = io.now() + BRIEF_PD_TIMEOUT;
        let has_pd = until(io, Some(deadline), Why::Response, asked)
            .await
            .is_ok();
        if self.is_route_outdated() {
            return true;
        }
        if has_pd && !is_first && !history.was_left(io.now()) {
            return false;
        }
        let others = cluster.ask_other_replicas(io, self.region, self.target);
        let others = others.await;
        others.have_leader || (others.have_responded && self.accepts_any_replica)
    }
}
