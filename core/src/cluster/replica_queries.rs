//! Asks the replicas of a region for its leader, while the connection to one of them does not open.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use tikv_proto::kvrpcpb::{GetRequest, RawGetRequest};

use super::Cluster;
use crate::backoff::budget;
use crate::base::KeyMode;
use crate::call::Call;
use crate::driver::search_rounds::ROUND_INTERVAL;
use crate::driver::{Io, Rpc};
use crate::routing::{CachedRegion, Liveness, RegionError, RegionVerId};
use crate::task::{Flights, Unordered};
use crate::wire::context::{AttemptContext, RequestContext};
use crate::wire::{Command, RegionResponse};

/// The queries in flight, by their region and the index of the replica that is left out.
pub(super) type ReplicaQueries = Flights<(RegionVerId, usize), OtherReplicas>;

/// The result of a query.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OtherReplicas {
    /// Whether one of them has responded.
    pub(crate) have_responded: bool,
    /// Whether one of them leads. The region's cached leader is changed then.
    pub(crate) have_leader: bool,
}

impl Cluster {
    /// Asks all replicas but the one at the index `silent`. Concurrent callers share the query.
    pub(crate) async fn ask_other_replicas(
        self: &Arc<Self>,
        io: &Io<'_>,
        region: &Arc<CachedRegion>,
        silent: usize,
    ) -> OtherReplicas {
        let key = (region.ver_id(), silent);
        let cluster = self.clone();
        let region = region.clone();
        let query = move |io: Io<'static>| async move {
            cluster.query_replicas(&io, &region, silent).await
        };
        let found = self.replica_queries.join(io, "find_leader", key, query);
        found.await.unwrap_or_default()
    }

    async fn query_replicas(
        &self,
        io: &Io<'_>,
        region: &CachedRegion,
        silent: usize,
    ) -> OtherReplicas {
        let mut responses = Unordered::new();
        let mut found = OtherReplicas::default();
        for (index, peer) in region.peers().iter().enumerate() {
            if index != silent && peer.store.liveness() == Liveness::Reachable {
                responses.push(async move { (index, self.read_from(io, region, index).await) });
            }
        }
        while let Some((index, response)) = responses.next().await {
            let Some(result) = response else {
                continue;
            };
            found.have_responded = true;
            let leader = match result {
                Ok(()) => Some(index),
                Err(RegionError::NotLeader { leader: Some(peer) }) => region.index_of(&peer),
                Err(_) => None,
            };
            if let Some(leader) = leader.filter(|leader| *leader != silent) {
                region.switch_leader(leader);
                found.have_leader = true;
                break;
            }
        }
        found
    }

    /// Sends a replica a read that only a leader serves. `None` without a response.
    ///
    /// The waiting request is not used for this: the replica may hang, and a write that it has
    /// received would be undetermined.
    async fn read_from(
        &self,
        io: &Io<'_>,
        region: &CachedRegion,
        index: usize,
    ) -> Option<Result<(), RegionError>> {
        let peer = &region.peers()[index];
        let endpoint = peer.store.endpoint()?;
        let command = self.any_read(region);
        let context = RequestContext {
            attempt: AttemptContext {
                region_id: region.id(),
                region_epoch: Some(region.ver_id().epoch()),
                peer: Some(peer.peer),
                cluster_id: self.pd.cluster_id(),
                ..Default::default()
            },
            shared: self.call_options.context().clone(),
        };
        let rpc = Rpc::new(&endpoint, &command, io.now() + ROUND_INTERVAL);
        let mut call = Call::new(io, &self.call_options, budget::UNLIMITED);
        let mut response = call.send(rpc.with_context(&context)).await.ok()?;
        let error = response.take_region_error().map(RegionError::classify);
        Some(error.map_or(Ok(()), Err))
    }

    /// A read of a key of the region that the stores accept from this client.
    fn any_read(&self, region: &CachedRegion) -> Command {
        let codec = self.regions.codec();
        // Without a keyspace, a store with API v2 refuses all keys but TiDB's, which begin with one
        // of these letters. It does so before it checks whether it leads.
        let mut prefixes = [b"m", b"t"].into_iter().map(|it| Bytes::from_static(it));
        let prefix = prefixes.find(|prefix| region.contains(prefix));
        let key = prefix.unwrap_or_else(|| region.start().as_bytes().clone());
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
