//! The region errors that a test can inject.

use serde::{Deserialize, Serialize};
use tikv_proto::errorpb::{self, Error};

use crate::cluster::inject::InjectedError;
use crate::cluster::types::{RegionId, StoreId};

/// A region error without details. Errors with details come from the state of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RegionError {
    /// The peer is not the leader and does not know the leader.
    NotLeader,
    /// The store has no peer of the region.
    RegionNotFound,
    /// The request's epoch is old. The present regions are not returned.
    EpochNotMatch,
    /// The store is overloaded.
    ServerIsBusy,
    /// The command belongs to an earlier term.
    StaleCommand,
    /// The leader has not synced its `max_ts` with PD.
    MaxTimestampNotSynced,
    /// The region is about to be merged.
    ProposalInMergingMode,
    /// The timestamp of a stale read is above the replica's safe timestamp.
    DataIsNotReady,
    /// The replica cannot get a read index from the leader.
    ReadIndexNotReady,
    /// The region is in unsafe recovery.
    RecoveryInProgress,
    /// The result of the write is undetermined.
    UndeterminedResult,
}

impl RegionError {
    /// The error as a response carries it.
    fn to_proto(self, region_id: RegionId) -> Error {
        let mut error = Error {
            message: format!("{self:?} on demand"),
            ..Error::default()
        };
        match self {
            RegionError::NotLeader => {
                error.not_leader = Some(errorpb::NotLeader {
                    region_id,
                    leader: None,
                });
            }
            RegionError::RegionNotFound => {
                error.region_not_found = Some(errorpb::RegionNotFound { region_id });
            }
            RegionError::EpochNotMatch => error.epoch_not_match = Some(Default::default()),
            RegionError::ServerIsBusy => {
                error.server_is_busy = Some(errorpb::ServerIsBusy {
                    reason: "on demand".to_owned(),
                    ..errorpb::ServerIsBusy::default()
                });
            }
            RegionError::StaleCommand => error.stale_command = Some(Default::default()),
            RegionError::MaxTimestampNotSynced => {
                error.max_timestamp_not_synced = Some(Default::default());
            }
            RegionError::ProposalInMergingMode => {
                error.proposal_in_merging_mode = Some(errorpb::ProposalInMergingMode { region_id });
            }
            RegionError::DataIsNotReady => {
                error.data_is_not_ready = Some(errorpb::DataIsNotReady {
                    region_id,
                    ..errorpb::DataIsNotReady::default()
                });
            }
            RegionError::ReadIndexNotReady => {
                error.read_index_not_ready = Some(errorpb::ReadIndexNotReady {
                    reason: "on demand".to_owned(),
                    region_id,
                });
            }
            RegionError::RecoveryInProgress => {
                error.recovery_in_progress = Some(errorpb::RecoveryInProgress { region_id });
            }
            RegionError::UndeterminedResult => {
                error.undetermined_result = Some(Default::default());
            }
        }
        error
    }

    /// Injects this error into the next matching requests.
    pub(super) fn injected(
        self,
        store: Option<StoreId>,
        region: Option<RegionId>,
        times: u32,
    ) -> InjectedError {
        InjectedError {
            store,
            region,
            times,
            ..InjectedError::once(self.to_proto(region.unwrap_or_default()))
        }
    }
}
