//! PD: members, timestamps, regions, stores, keyspaces and GC.
//!
//! PD only learns about regions from heartbeats. Its information may be old, and a key may have no
//! region for a while. Every request has the member that receives it, counted from 0. Only some
//! requests can be served by a follower.
//!
//! Deliberately absent: scheduling. PD only moves leaders when it is asked to scatter regions.

#[cfg_attr(
    not(feature = "serve"),
    expect(dead_code, reason = "only the servers of PD's members ask etcd")
)]
pub(crate) mod etcd;
mod gc;
mod global_config;
pub mod keyspaces;
mod members;
mod meta_access;
mod meta_storage;
mod rate_limit;
mod region_heartbeat;
mod region_map;
mod region_queries;
mod resource_groups;
mod scatter;
mod store_lifecycle;
mod stores;
#[cfg(test)]
pub(super) mod test_util;
pub mod tso;
mod versions;

use tikv_proto::pdpb::{self, ErrorType, RequestHeader, ResponseHeader};

pub use self::gc::GcState;
pub use self::region_map::{RegionInfo, RegionsInfo};
pub use self::tso::Tso;
use super::error::{GrpcCode, GrpcError};

/// PD.
#[derive(Clone, Debug)]
pub struct Pd {
    cluster_id: u64,
    members: Vec<pdpb::Member>,
    versions: versions::MemberVersions,
    leader: Option<usize>,
    /// Followers serve region lookups if the client allows it.
    follower_handles: bool,
    last_id: u64,
    tso: Tso,
    /// The TSO microservice, if it allocates the timestamps.
    tso_service: Option<tso::service::TsoService>,
    keyspace_groups: tso::groups::KeyspaceGroups,
    /// Number of switches between PD and the TSO microservice, and of changes of its groups.
    tso_changes: u64,
    regions: RegionsInfo,
    /// The information that followers have about regions, if it is frozen.
    followers_know: Option<RegionsInfo>,
    gc: gc::GcStates,
    keyspaces: keyspaces::Keyspaces,
    meta: meta_storage::MetaStorage,
    resources: resource_groups::ResourceGroups,
    operators: scatter::Operators,
    external_ts: u64,
    /// Number of changes that watches can see.
    watched: u64,
    /// Number of requests to reject because of the rate limit.
    too_many: u32,
}

impl Pd {
    pub(super) fn new(cluster_id: u64, members: u64) -> Self {
        Pd {
            cluster_id,
            members: (0..members.max(1)).map(members::new_member).collect(),
            versions: versions::MemberVersions::default(),
            leader: Some(0),
            follower_handles: true,
            last_id: 0,
            tso: Tso::default(),
            tso_service: None,
            keyspace_groups: tso::groups::KeyspaceGroups::default(),
            tso_changes: 0,
            regions: RegionsInfo::default(),
            followers_know: None,
            gc: gc::GcStates::default(),
            keyspaces: keyspaces::Keyspaces::default(),
            meta: meta_storage::MetaStorage::default(),
            resources: resource_groups::ResourceGroups::default(),
            operators: scatter::Operators::default(),
            external_ts: 0,
            watched: 0,
            too_many: 0,
        }
    }

    /// The leader's information about regions.
    pub fn known_regions(&self) -> &RegionsInfo {
        &self.regions
    }

    /// Number of changes of everything that can be watched: keyspaces, global configuration,
    /// metadata, the leader.
    pub fn watch_revision(&self) -> u64 {
        self.watched
    }

    /// Allocates an id for a store, region or peer.
    pub fn alloc_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.cluster_id,
            error: None,
        })
    }

    fn error_header(&self, kind: ErrorType, message: impl Into<String>) -> Option<ResponseHeader> {
        let error = Some(pdpb::Error {
            r#type: kind.into(),
            message: message.into(),
        });
        Some(ResponseHeader {
            cluster_id: self.cluster_id,
            error,
        })
    }

    /// The check before every request except those about members.
    fn check(&self, member: usize, header: Option<&RequestHeader>) -> Result<(), GrpcError> {
        self.check_leader(member)?;
        self.check_cluster(header)
    }

    /// The check before requests that have no cluster id.
    fn check_leader(&self, member: usize) -> Result<(), GrpcError> {
        match self.leader == Some(member) {
            true => Ok(()),
            false => Err(GrpcError::new(GrpcCode::Unavailable, "not leader")),
        }
    }

    fn check_cluster(&self, header: Option<&RequestHeader>) -> Result<(), GrpcError> {
        self.check_cluster_id(header.map_or(0, |header| header.cluster_id))
    }

    fn check_cluster_id(&self, got: u64) -> Result<(), GrpcError> {
        if got == self.cluster_id {
            return Ok(());
        }
        Err(GrpcError::new(
            GrpcCode::FailedPrecondition,
            format!(
                "mismatch cluster id, need {} but got {got}",
                self.cluster_id
            ),
        ))
    }

    /// The check before lookups that a follower may serve.
    fn check_lookup(
        &self,
        member: usize,
        follower_allowed: bool,
        header: Option<&RequestHeader>,
    ) -> Result<(), GrpcError> {
        if self.leader != Some(member) && !follower_allowed {
            return Err(GrpcError::new(
                GrpcCode::Unavailable,
                "not leader and follower handling not allowed",
            ));
        }
        self.check_cluster(header)
    }
}
