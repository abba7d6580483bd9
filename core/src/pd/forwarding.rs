//! Decides when requests go through another member because PD's leader is unreachable, and which
//! requests can. (PD: `unaryMiddleware`)

use std::sync::Arc;

use crate::base::grpc_code::UNAVAILABLE;
use crate::base::{Error, TransportError};
use crate::wire::Command;

/// The route to the leader that a member has named.
pub(super) enum LeaderRoute<'a> {
    Direct,
    /// Through that member.
    Forwarded,
    /// The leader is unreachable with this error, and forwarding is off.
    Lost(&'a Error),
}

/// A server that has not responded to a query of the members.
pub(super) struct UnreachableServer {
    pub(super) url: Arc<str>,
    pub(super) error: Error,
}

/// Chooses the route. `unreachable` has the servers that have not responded in this refresh.
pub(super) fn leader_route<'a>(
    leader: Option<&Arc<str>>,
    unreachable: &'a [UnreachableServer],
    may_forward: bool,
) -> LeaderRoute<'a> {
    match unreachable.iter().find(|it| leader == Some(&it.url)) {
        None => LeaderRoute::Direct,
        Some(_) if may_forward => LeaderRoute::Forwarded,
        Some(server) => LeaderRoute::Lost(&server.error),
    }
}

/// Whether a request got no response from PD. A proxy reports that as `UNAVAILABLE`.
pub(super) fn is_unreachable(error: &Error) -> bool {
    let Error::Transport(failure) = error else {
        return false;
    };
    matches!(
        failure.error,
        TransportError::Address { .. }
            | TransportError::Connect { .. }
            | TransportError::Deadline { .. }
            | TransportError::Broken { .. }
            | TransportError::Status {
                code: UNAVAILABLE,
                ..
            }
    )
}

/// Whether a request that can't reach the leader may go to another member, with
/// `pd-forwarded-host`.
///
/// PD ignores the header in the services for keyspaces, metadata and the reads of resource groups.
pub(super) fn is_forwarded(command: &Command) -> bool {
    is_served_by_any_member(command)
        || matches!(
            command,
            Command::AllocId(_)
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

/// Whether a member serves the request itself, even while PD has no leader.
pub(super) fn is_served_by_any_member(command: &Command) -> bool {
    matches!(
        command,
        Command::GetMembers(_)
            | Command::GetClusterInfo(_)
            | Command::EtcdRange(_)
            | Command::LoadGlobalConfig(_)
            | Command::StoreGlobalConfig(_)
    )
}
