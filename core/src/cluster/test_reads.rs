//! Trivial reads that show whether a replica responds, and which replica leads its region.
//!
//! The client does not send a waiting request of the application to another replica for this
//! purpose. That request may be expensive, and the other replica may hang too. If the request is a
//! write, its outcome would then be undetermined.
//!
//! A test has the version and the flags of the read that was missed, since a read of another kind
//! may hang where that one would not, and the reverse. It reads a key that has no value.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{Either, select};
use tikv_proto::kvrpcpb::{GetRequest, RawGetRequest};

use super::store_monitor::{ReadKind, ReadTest, StoreMonitor};
use crate::backoff::budget;
use crate::base::{KeyMode, Why};
use crate::call::Call;
use crate::driver::{Io, Rpc};
use crate::health::Signal;
use crate::plant;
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
const TEST_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of replicas that are queried at first, so that one of them may hang.
const REPLICAS_QUERIED: usize = 2;

/// A read that only the leader serves. No lock is as old as its version.
const LEADER_QUERY: ReadKind = ReadKind {
    version: 1,
    replica_read: false,
    stale_read: false,
};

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
        match self.test_read(io, region, index, LEADER_QUERY).await {
            // A store checks that it leads before it checks the epoch.
            Some(Ok(()) | Err(RegionError::EpochNotMatch { .. })) => FoundLeader::Confirmed(index),
            Some(Err(RegionError::NotLeader { leader: Some(peer) })) => region
                .index_of(&peer)
                .map_or(FoundLeader::Unknown, FoundLeader::Named),
            None | Some(Err(RegionError::ServerIsBusy { .. })) => FoundLeader::NoResponse,
            Some(Err(_)) => FoundLeader::Unknown,
        }
    }

    /// Tests a store. It fails if it exceeds the limit of the test, and also twice the time in which
    /// the other replicas name their leader. `None` if the test shows nothing: without a leader, no
    /// replica can serve most reads.
    pub(super) async fn run_test(&self, io: &Io<'_>, test: &ReadTest) -> Option<Signal> {
        let kind = plant!(TestAnotherRead => ReadKind { replica_read: true, ..LEADER_QUERY }, else test.kind);
        let own_read = self.test_read(io, &test.region, test.index, kind);
        let others_are_faster = async {
            sleep(io, test.limit, Why::StoreProbe).await.ok()?;
            let queried_at = io.now();
            let found = self.find_leader(io, &test.region, test.index).await;
            if found <= FoundLeader::Unknown {
                return None;
            }
            // The store has had the limit and the time of the query. If the query took longer than
            // the limit, the store gets the difference too, which makes twice that time in total.
            let query_time = io.now().since(queried_at);
            let extra_time = query_time.saturating_sub(test.limit);
            sleep(io, extra_time, Why::StoreProbe).await.ok()?;
            Some((found, query_time))
        };
        let (found, query_time) = match select(pin!(own_read), pin!(others_are_faster)).await {
            Either::Left((response, _)) => return response.map(|_| Signal::TestPassed),
            Either::Right((faster, _)) => faster?,
        };
        if let FoundLeader::Confirmed(leader) = found
            && kind.replica_read
            && self.is_read_index_late(io, test, leader, query_time).await
        {
            let store = &test.region.peers()[test.index].store;
            store.health().on_late_read_index();
            return Some(Signal::TestPassed);
        }
        Some(Signal::TestFailed)
    }

    /// Whether the replica read of a test is also late at another follower that is responsive
    /// otherwise. The leader is the cause then. `to_leader` is the time of a query to the leader.
    async fn is_read_index_late(
        &self,
        io: &Io<'_>,
        test: &ReadTest,
        leader: usize,
        to_leader: Duration,
    ) -> bool {
        let region = &test.region;
        let is_other_follower = |index: &usize| {
            ![leader, test.index].contains(index)
                && region.peers()[*index].store.liveness() == Liveness::Reachable
        };
        let Some(follower) = (0..region.peers().len()).find(is_other_follower) else {
            return false;
        };
        let responds_within = async |time, kind| {
            let read = self.test_read(io, region, follower, kind);
            let response = until(io, Some(io.now() + time), Why::StoreProbe, read).await;
            matches!(response, Ok(Some(_)))
        };
        let began = io.now();
        if !responds_within(ReadTest::LIMIT_MAX, LEADER_QUERY).await {
            return false;
        }
        // The path through this client bounds the follower's round trip to the leader.
        let round_trips = io.now().since(began) * 2 + to_leader;
        !responds_within(test.limit + round_trips, test.kind).await
    }

    /// Reads from the peer with this index. `None` without a response.
    async fn test_read(
        &self,
        io: &Io<'_>,
        region: &CachedRegion,
        index: usize,
        kind: ReadKind,
    ) -> Option<Result<(), RegionError>> {
        let peer = &region.peers()[index];
        let endpoint = peer.store.endpoint()?;
        let command = self.test_read_command(region, kind.version);
        let context = RequestContext {
            attempt: AttemptContext {
                region_id: region.id(),
                region_epoch: Some(region.ver_id().epoch()),
                peer: Some(peer.peer),
                cluster_id: self.pd.cluster_id(),
                replica_read: kind.replica_read,
                stale_read: kind.stale_read,
                request_source: SOURCE.to_owned(),
                ..Default::default()
            },
            shared: self.call_options.context().clone(),
        };
        let rpc = Rpc::new(&endpoint, &command, io.now() + TEST_READ_TIMEOUT);
        let mut call = Call::new(io, &self.call_options, budget::UNLIMITED);
        let mut response = call.send(rpc.with_context(&context)).await.ok()?;
        let error = response.take_region_error().map(RegionError::classify);
        Some(error.map_or(Ok(()), Err))
    }

    /// A read of a key of the region that the stores accept from this client.
    fn test_read_command(&self, region: &CachedRegion, version: u64) -> Command {
        let codec = self.pd.codec();
        // Without a keyspace, a store with API v2 refuses all keys but TiDB's, which begin with one
        // of these letters. The store checks the key before it checks whether it leads the region.
        let start = region.start().as_bytes();
        let prefixes = [&b"m"[..], b"t", start].into_iter();
        // TiKV splits a region at a key that exists, so the start itself often has a value.
        let mut keys = prefixes.map(|it| Bytes::from([it, b"\0", SOURCE.as_bytes()].concat()));
        let key = keys.find(|key| region.contains(key));
        let key = key.unwrap_or_else(|| start.clone());
        let mut command = match codec.mode() {
            KeyMode::Raw => Command::from(RawGetRequest {
                key,
                ..Default::default()
            }),
            KeyMode::Txn => Command::from(GetRequest {
                key,
                version,
                ..Default::default()
            }),
        };
        command.add_prefixes(codec);
        command
    }
}
