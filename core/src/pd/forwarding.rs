//! Decides when requests go through another member because PD's leader is unreachable.

use std::sync::Arc;

use crate::base::grpc_code::UNAVAILABLE;
use crate::base::{Error, TransportError};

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
