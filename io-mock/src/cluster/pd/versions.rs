//! The version that each member of PD runs, and upgrades.
//!
//! All members share their state, as they do through etcd. The version of the member that receives
//! a request decides its response.

use std::collections::BTreeMap;

use super::Pd;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::version::{Feature, ServerVersion};

/// The versions of all members.
#[derive(Clone, Debug, Default)]
pub(super) struct MemberVersions {
    /// The version of the members without an entry in `by_member`, and of new ones.
    default: ServerVersion,
    by_member: BTreeMap<usize, ServerVersion>,
}

impl Pd {
    /// The version that a member runs.
    pub fn member_version(&self, member: usize) -> ServerVersion {
        let own = self.versions.by_member.get(&member);
        own.copied().unwrap_or(self.versions.default)
    }

    /// Sets the version of a member, without a restart. Returns `false` if there is no such member.
    pub fn set_member_version(&mut self, member: usize, version: ServerVersion) -> bool {
        let exists = member < self.members.len();
        if exists {
            self.versions.by_member.insert(member, version);
        }
        exists
    }

    /// Restarts a member with another version, which may be an older one. If it was the leader, the
    /// next member becomes the leader. Returns `false` if there is no such member.
    pub fn upgrade_member(&mut self, now_ms: u64, member: usize, version: ServerVersion) -> bool {
        let exists = self.set_member_version(member, version);
        if exists && self.leader == Some(member) {
            // A single member is elected again.
            self.set_leader(now_ms, None);
            self.set_leader(now_ms, Some((member + 1) % self.members.len()));
        }
        exists
    }

    /// Sets the version of all members, and of those that are added later.
    pub(in crate::cluster) fn set_version(&mut self, version: ServerVersion) {
        self.versions = MemberVersions {
            default: version,
            by_member: BTreeMap::new(),
        };
    }

    pub(crate) fn member_has(&self, member: usize, feature: Feature) -> bool {
        self.member_version(member).has(feature)
    }

    /// Fails if the version of a member lacks a gRPC method.
    pub(crate) fn check_method(&self, member: usize, path: &str) -> Result<(), GrpcError> {
        if Feature::of_pd_method(path).is_none_or(|feature| self.member_has(member, feature)) {
            return Ok(());
        }
        let (service, method) = path.rsplit_once('/').unwrap_or_default();
        let service = service.trim_start_matches('/');
        let message = format!("unknown method {method} for service {service}");
        Err(GrpcError::new(GrpcCode::Unimplemented, message))
    }
}
