//! Looks for a better address while an unsent request waits for its connection to a store.
//!
//! The address of a deleted pod drops packets, so an attempt to connect to it lasts until
//! `grpc.connect_timeout`. A slow link looks the same. So the request stays where it is until PD or
//! another replica shows that it should go elsewhere. `driver::search_rounds` decides when they are
//! asked.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::join;
use tikv_proto::kvrpcpb::{GetRequest, RawGetRequest};

use crate::backoff::budget;
use crate::base::{KeyMode, Why};
use crate::call::Call;
use crate::cluster::Cluster;
use crate::driver::search_rounds::{ROUND_INTERVAL, first_round, next_round_after};
use crate::driver::{Endpoint, Io, Rpc};
use crate::pd::BRIEF_PD_TIMEOUT;
use crate::routing::{CachedRegion, Liveness, RegionError, StoreEntry};
use crate::task::{Unordered, until};
use crate::wire::context::{AttemptContext, RequestContext};
use crate::wire::{Command, RegionResponse};

/// The search of one request.
pub(super) struct AddressSearch<'a> {
    pub(super) cluster: &'a Arc<Cluster>,
    pub(super) region: &'a Arc<CachedRegion>,
    /// The index of the peer at which the request waits.
    pub(super) target: usize,
    /// Whether it is a read that any replica can serve.
    pub(super) accepts_any_replica: bool,
}

/// The response of another replica to a read for the leader.
struct ReplicaResponse {
    /// The index of the leader, if the replica leads or knows it.
    leader: Option<usize>,
}

impl AddressSearch<'_> {
    /// Returns once the request should leave `silent`, the endpoint of its store.
    pub(super) async fn run(&self, io: &Io<'_>, silent: &Endpoint) {
        let (leader, began) = (self.region.leader_index(), io.now());
        let history = silent.searches();
        let state = history.on_wait(began);
        if state.was_left && self.accepts_any_replica {
            return;
        }
        let mut next_round = first_round(state, began);
        loop {
            io.sleep_until(next_round, Why::Response).await;
            if io.now() < next_round {
                // The driver is closed, and fails the request.
                return std::future::pending().await;
            }
            if self.is_outdated(silent, leader) || self.ask_others(io, silent, leader).await {
                break;
            }
            next_round = next_round_after(io.now());
        }
        // No request stays to learn that the attempt to connect has failed.
        let has_address = self.store().address().as_ref() == Some(silent.address());
        if !history.was_left(io.now()) && has_address {
            drop(self.cluster.stores.probe(io, self.store()));
        }
        history.on_left(io.now());
    }

    fn store(&self) -> &Arc<StoreEntry> {
        &self.region.peers()[self.target].store
    }

    /// Whether the client's caches have a better route by now. `leader` is the index that the
    /// leader had when the search began.
    fn is_outdated(&self, silent: &Endpoint, leader: usize) -> bool {
        let current = self.region.leader_index();
        self.store().address().as_ref() != Some(silent.address())
            || self.store().liveness() == Liveness::Unreachable
            || self.region.invalid_reason().is_some()
            || (current != leader && current != self.target)
    }

    /// Asks PD, and then the other replicas, since PD may be down or lag. Returns whether there is a
    /// better route.
    ///
    /// While nothing has moved, only one request of the store asks for the store's address and asks
    /// the replicas in each round. PD gets the lookups of all regions in one request.
    async fn ask_others(&self, io: &Io<'_>, silent: &Endpoint, leader: usize) -> bool {
        let Cluster {
            regions, stores, ..
        } = &**self.cluster;
        let is_first = silent.searches().claim_round(io.now());
        let store = Vec::from_iter(is_first.then_some(self.store().id()));
        let asked = join(regions.reload(io, self.region), stores.resolve(io, store));
        let deadline = io.now() + BRIEF_PD_TIMEOUT;
        let has_pd = until(io, Some(deadline), Why::Response, asked)
            .await
            .is_ok();
        if self.is_outdated(silent, leader) {
            return true;
        }
        let asks_replicas = is_first || !has_pd || silent.searches().was_left(io.now());
        asks_replicas && self.ask_replicas(io).await
    }

    /// Returns whether another replica can serve the request, or knows a leader elsewhere.
    async fn ask_replicas(&self, io: &Io<'_>) -> bool {
        let mut responses = Unordered::new();
        for (index, peer) in self.region.peers().iter().enumerate() {
            if index != self.target && peer.store.liveness() == Liveness::Reachable {
                responses.push(self.ask_replica(io, index));
            }
        }
        while let Some(response) = responses.next().await {
            let Some(ReplicaResponse { leader }) = response else {
                continue;
            };
            if let Some(leader) = leader.filter(|leader| *leader != self.target) {
                self.region.switch_leader(leader);
                return true;
            }
            if self.accepts_any_replica {
                return true;
            }
        }
        false
    }

    /// Sends a replica a read whose result is not needed. The waiting request is not used for this:
    /// the replica may hang, and a write that it has received would be undetermined.
    async fn ask_replica(&self, io: &Io<'_>, index: usize) -> Option<ReplicaResponse> {
        let (peer, region) = (&self.region.peers()[index], self.region.ver_id());
        let (endpoint, options) = (peer.store.endpoint()?, &self.cluster.call_options);
        let command = self.any_read();
        let context = RequestContext {
            attempt: AttemptContext {
                region_id: region.id,
                region_epoch: Some(region.epoch()),
                peer: Some(peer.peer),
                cluster_id: self.cluster.pd.cluster_id(),
                ..Default::default()
            },
            shared: options.context().clone(),
        };
        let rpc = Rpc::new(&endpoint, &command, io.now() + ROUND_INTERVAL);
        let mut call = Call::new(io, options, budget::UNLIMITED);
        let mut response = call.send(rpc.with_context(&context)).await.ok()?;
        let leader = match response.take_region_error().map(RegionError::classify) {
            None => Some(index),
            Some(RegionError::NotLeader { leader: Some(peer) }) => self.region.index_of(&peer),
            Some(_) => None,
        };
        Some(ReplicaResponse { leader })
    }

    /// A read of the region's first key that the stores accept from this client.
    fn any_read(&self) -> Command {
        let codec = self.cluster.regions.codec();
        let key = self.region.start().as_bytes().clone();
        let mut command = match codec.mode() {
            KeyMode::Raw => Command::from(RawGetRequest {
                key,
                ..Default::default()
            }),
            // No lock and no value is this old.
            KeyMode::Txn => Command::from(GetRequest {
                key,
                version: 1,
                ..Default::default()
            }),
        };
        command.add_prefixes(codec);
        command
    }
}
