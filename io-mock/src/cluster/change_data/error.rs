//! The errors that end a registration.

use tikv_proto::{cdcpb, errorpb, metapb};

use crate::cluster::types::RegionId;

/// An error with which a store refuses or ends a registration of a change feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RegistrationError {
    /// `not_leader`, without a hint.
    NotLeader,
    /// `epoch_not_match`, without a list of regions.
    EpochNotMatch,
    /// `region_not_found`.
    RegionNotFound,
    /// `server_is_busy`: too many scans are pending.
    ServerIsBusy,
    /// `congested`: the store's memory quota is used up.
    Congested,
    /// `duplicate_request`.
    DuplicateRequest,
    /// `compatibility`.
    Compatibility,
    /// `cluster_id_mismatch`.
    ClusterIdMismatch,
    /// An error without a known field, as a newer store could send it.
    Unknown,
}

impl RegistrationError {
    /// The error in a response to a request that has this cluster id.
    pub(super) fn to_proto(self, region_id: RegionId, cluster_id: u64) -> cdcpb::Error {
        let mut error = cdcpb::Error::default();
        match self {
            RegistrationError::NotLeader => return not_leader(region_id, None),
            RegistrationError::EpochNotMatch => return epoch_not_match(Vec::new()),
            RegistrationError::ClusterIdMismatch => {
                return cluster_id_mismatch(cluster_id.wrapping_add(1), cluster_id);
            }
            RegistrationError::RegionNotFound => {
                error.region_not_found = Some(errorpb::RegionNotFound { region_id });
            }
            RegistrationError::ServerIsBusy => {
                error.server_is_busy = Some(errorpb::ServerIsBusy {
                    reason: "too many pending incremental scans".to_owned(),
                    ..Default::default()
                });
            }
            RegistrationError::Congested => error.congested = Some(cdcpb::Congested { region_id }),
            RegistrationError::DuplicateRequest => {
                error.duplicate_request = Some(cdcpb::DuplicateRequest { region_id });
            }
            RegistrationError::Compatibility => {
                let required_version = "6.2.0".to_owned();
                error.compatibility = Some(cdcpb::Compatibility { required_version });
            }
            RegistrationError::Unknown => {}
        }
        error
    }
}

pub(super) fn not_leader(region_id: RegionId, leader: Option<metapb::Peer>) -> cdcpb::Error {
    cdcpb::Error {
        not_leader: Some(errorpb::NotLeader { region_id, leader }),
        ..Default::default()
    }
}

pub(super) fn epoch_not_match(current_regions: Vec<metapb::Region>) -> cdcpb::Error {
    cdcpb::Error {
        epoch_not_match: Some(errorpb::EpochNotMatch { current_regions }),
        ..Default::default()
    }
}

pub(super) fn cluster_id_mismatch(current: u64, request: u64) -> cdcpb::Error {
    cdcpb::Error {
        cluster_id_mismatch: Some(cdcpb::ClusterIdMismatch { current, request }),
        ..Default::default()
    }
}
