//! Trivial reads that show whether a replica responds, and which replica leads its region.
//!
//! The client does not send a waiting request of the application to another replica for this
//! purpose. That request may be expensive, and the other replica may hang too. If the request is a
//! write, its outcome would then be undetermined.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{Either, select};
use tikv_proto::kvrpcpb::{GetRequest, RawGetRequest};

use super::store_monitor::{ReadTest, StoreMonitor};
use crate::backoff::budget;
use crate::base::{KeyMode, Why};
use crate::call::Call;
use crate::driver::{Io, Rpc};
use crate::routing::{CachedRegion, Liveness, RegionError};
use crate::task::{Unordered, sleep, until};
use crate::wire::context::{AttemptContext, RequestContext};
use crate::wire::{Command, RegionResponse};

/// The request source of test reads. It distinguishes them from the application's requests in
/// TiKV's metrics.
const SOURCE: &str = "route_check";
/// The timeout of a test read, long enough for a slow new leader. A longer time than
/// `grpc.keepalive_timeout` would delay the replacement of a dead stream, which waits for the
/// deadlines of its requests.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The number of replicas that are queried at first, so that one of them may hang.
const REPLICAS_QUERIED: usize = 2;

/// The leader of a region according to its replicas, from the least to the most certain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FoundLeader {
    /// The replicas have not responded, or are busy.
    NoResponse,
    /// The replicas know no leader among the cached peers.
    Unknown,
    /// The replicas name the peer with this index.
    Named(usize),
    /// The peer with this index has served a read as the leader.
    Confirmed(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TestReadKind {
    /// Only the leader serves the read.
    Leader,
    /// Any replica serves the read.
    Replica,
}

impl StoreMonitor {
    /// Queries the replicas for their leader, except the peer at the index `suspect`. The result is
    /// [`FoundLeader::Named`] only for the suspect: any other peer has to confirm that it leads,
    /// since a replica that lags can name a former leader.
    pub(super) async fn find_leader(
        &self,
        io: &Io<'_>,
        region: &CachedRegion,
        suspect: usize,
    ) -> FoundLeader {
        let peers = region.peers();
        let first = self.call_options.random().below(peers.len() as u64) as usize;
        let is_candidate = |index: &usize| {
            *index != suspect && peers[*index].store.liveness() == Liveness::Reachable
        };
        let candidates = (first..peers.len()).chain(0..first).filter(is_candidate);
        let mut queried: Vec<usize> = candidates.take(REPLICAS_QUERIED).collect();
        let mut responses = Unordered::new();
        for index in &queried {
            responses.push(self.query_leader(io, region, *index));
        }

        let mut found = FoundLeader::NoResponse;
        while let Some(response) = responses.next().await {
            match response {
                FoundLeader::Confirmed(_) => return response,
                // The named peer has a query of its own, whose response decides.
                FoundLeader::Named(index) if queried.contains(&index) => {}
                FoundLeader::Named(index) if index != suspect => {
                    queried.push(index);
                    responses.push(self.query_leader(io, region, index));
                }
                _ => found = found.max(response),
            }
        }
        found
    }

    /// Sends a replica a read that only a leader serves.
    pub(super) async fn query_leader(
        &self,
        io: &Io<'_>,
        region: &CachedRegion,
        index: usize,
    ) -> FoundLeader {
        match self
            .test_read(io, region, index, TestReadKind::Leader)
            .await
        {
            // A store checks that it leads before it checks the epoch.
            Some(Ok(()) | Err(RegionError::EpochNotMatch { .. })) => FoundLeader::Confirmed(index),
            Some(Err(RegionError::NotLeader { leader: Some(peer) })) => region
                .index_of(&peer)
                .map_or(FoundLeader::Unknown, FoundLeader::Named),
            None | Some(Err(RegionError::ServerIsBusy { .. })) => FoundLeader::NoResponse,
            Some(Err(_)) => FoundLeader::Unknown,
        }
    }

    /// Whether a store exceeds the limit of a test, and also twice the time in which the other
    /// replicas respond. Without a leader, no replica can serve the read, so no store fails.
    pub(super) async fn fails_test(&self, io: &Io<'_>, test: &ReadTest) -> bool {
        let own_read = self.test_read(io, &test.region, test.index, TestReadKind::Replica);
        let others_are_faster = async {
            sleep(io, test.limit, Why::StoreProbe).await.ok()?;
            let queried_at = io.now();
            if self.find_leader(io, &test.region, test.index).await <= FoundLeader::Unknown {
                return None;
            }
            // The store has had the limit and the time of the query. If the query took longer than
            // the limit, the store gets the difference too, which makes twice that time in total.
            let extra_time = io.now().since(queried_at).saturating_sub(test.limit);
            sleep(io, extra_time, Why::StoreProbe).await.ok()
        };
        matches!(
            select(pin!(own_read), pin!(others_are_faster)).await,
            Either::Right((Some(()), _))
        )
    }

    /// Whether a store responds within the limit of a test.
    pub(super) async fn passes_test(&self, io: &Io<'_>, test: &ReadTest) -> bool {
        let read = self.test_read(io, &test.region, test.index, TestReadKind::Replica);
        let response = until(io, Some(io.now() + test.limit), Why::StoreProbe, read).await;
        matches!(response, Ok(Some(_)))
    }

    /// Reads from the peer with this index. `None` without a response.
    async fn test_read(
        &self,
        io: &Io<'_>,
        region: &CachedRegion,
        index: usize,
        kind: TestReadKind,
    ) -> Option<Result<(), RegionError>> {
        let peer = &region.peers()[index];
        let endpoint = peer.store.endpoint()?;
        let command = self.test_read_command(region);
        let context = RequestContext {
            attempt: AttemptContext {
                region_id: region.id(),
                region_epoch: Some(region.ver_id().epoch()),
                peer: Some(peer.peer),
                cluster_id: self.pd.cluster_id(),
                replica_read: kind == TestReadKind::Replica,
                request_source: SOURCE.to_owned(),
                ..Default::default()
            },
            shared: self.call_options.context().clone(),
        };
        let rpc = Rpc::new(&endpoint, &command, io.now() + TIMEOUT);
        let mut call = Call::new(io, &self.call_options, budget::UNLIMITED);
        let mut response = call.send(rpc.with_context(&context)).await.ok()?;
        let error = response.take_region_error().map(RegionError::classify);
        Some(error.map_or(Ok(()), Err))
    }

    /// A read of a key of the region that the stores accept from this client.
    fn test_read_command(&self, region: &CachedRegion) -> Command {
        let codec = self.pd.codec();
        // Without a keyspace, a store with API v2 refuses all keys but TiDB's, which begin with one
        // of these letters. The store checks the key before it checks whether it leads the region.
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
