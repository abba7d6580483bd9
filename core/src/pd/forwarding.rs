//! The requests that a member of PD can take for the leader. (PD: `unaryMiddleware`)

use crate::wire::command::Command;

/// Whether a request that can't reach the leader may go to another member, with `pd-forwarded-host`.
///
/// PD ignores the header in `QueryRegion`, and in the services for keyspaces, metadata and the reads of resource
/// groups.
pub(super) fn is_forwarded(command: &Command) -> bool {
    matches!(
        command,
        // The member answers these itself.
        Command::GetMembers(_)
            | Command::GetClusterInfo(_)
            | Command::EtcdRange(_)
            | Command::LoadGlobalConfig(_)
            | Command::StoreGlobalConfig(_)
            // The leader answers these.
            | Command::AllocId(_)
            | Command::BatchScanRegions(_)
            | Command::GetRegion(_)
            | Command::GetPrevRegion(_)
            | Command::GetRegionById(_)
            | Command::GetStore(_)
            | Command::GetAllStores(_)
            | Command::ScatterRegion(_)
            | Command::SplitRegions(_)
            | Command::SplitAndScatterRegions(_)
            | Command::GetOperator(_)
            | Command::GetMinTs(_)
            | Command::GetExternalTimestamp(_)
            | Command::SetExternalTimestamp(_)
            | Command::GetGcSafePoint(_)
            | Command::UpdateGcSafePoint(_)
            | Command::UpdateServiceGcSafePoint(_)
            | Command::GetGcState(_)
            | Command::GetAllKeyspacesGcStates(_)
            | Command::AdvanceTxnSafePoint(_)
            | Command::AdvanceGcSafePoint(_)
            | Command::SetGcBarrier(_)
            | Command::DeleteGcBarrier(_)
            | Command::SetGlobalGcBarrier(_)
            | Command::DeleteGlobalGcBarrier(_)
    )
}
