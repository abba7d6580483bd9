//! Decides whether a response may be from a server that can't serve this client. No I/O, no clock.
//!
//! While DNS is stale, a member's name can lead to a follower, another cluster or another kind of
//! server. The retries would keep that connection open for ever, so the client replaces it.

use crate::base::TransportError;
use crate::base::error::server_text::ServerText;
use crate::base::grpc_code::{
    INVALID_ARGUMENT, NOT_FOUND, RESOURCE_EXHAUSTED, UNIMPLEMENTED, UNKNOWN,
};
use crate::wire::{Command, Response};

/// Whether the next request should take a new connection. `cluster_id` is 0 until it is known.
pub(super) fn needs_new_connection(
    command: &Command,
    sent: &Result<Response, TransportError>,
    cluster_id: u64,
) -> bool {
    // Every server of the right kind accepts these.
    let is_discovery = matches!(
        command,
        Command::GetMembers(_) | Command::FindGroupByKeyspaceId(_)
    );
    let cannot_serve = |message: &str| {
        is_discovery || ServerText::NotLeader.is_in(message) || ServerText::Starting.is_in(message)
    };
    match sent {
        Ok(Response::GetMembers(list)) => {
            let id = list.header.as_ref().map_or(0, |header| header.cluster_id);
            list.leader.is_none() || (cluster_id != 0 && id != cluster_id)
        }
        Ok(Response::FindGroupByKeyspaceId(found)) => found.keyspace_group.is_none(),
        Ok(response) => response
            .header_error()
            .is_some_and(|it| cannot_serve(&it.message)),
        Err(TransportError::Status { code, message, .. }) => match *code {
            // New connections would add to the load.
            RESOURCE_EXHAUSTED => false,
            UNKNOWN | INVALID_ARGUMENT | NOT_FOUND | UNIMPLEMENTED => cannot_serve(message),
            _ => true,
        },
        Err(TransportError::Decode { .. }) => true,
        // The driver replaces a connection that is broken or silent.
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use tikv_proto::pdpb;

    use super::*;
    use crate::base::grpc_code::UNAVAILABLE;

    #[test]
    fn a_connection_is_kept_if_only_the_request_is_refused() {
        let status = |code, message: &str| {
            Err(TransportError::Status {
                address: "pd:2379".into(),
                code,
                message: message.into(),
            })
        };
        let list = |cluster_id, has_leader: bool| {
            let mut list = pdpb::GetMembersResponse::default();
            list.header.get_or_insert_default().cluster_id = cluster_id;
            list.leader = has_leader.then(Default::default);
            Ok(Response::GetMembers(list))
        };
        let members = &pdpb::GetMembersRequest::default().into();
        let store = &pdpb::GetStoreRequest::default().into();
        for (command, sent, expected) in [
            (members, list(7, true), false),
            (members, list(8, true), true),
            (members, list(7, false), true),
            (members, status(UNIMPLEMENTED, ""), true),
            (members, status(RESOURCE_EXHAUSTED, ""), false),
            (store, status(UNIMPLEMENTED, ""), false),
            (store, status(UNKNOWN, "invalid store ID 9"), false),
            (store, status(UNKNOWN, "not leader"), true),
            (store, status(UNAVAILABLE, "no healthy upstream"), true),
            (store, status(9, "mismatch cluster id"), true),
        ] {
            assert_eq!(
                needs_new_connection(command, &sent, 7),
                expected,
                "{sent:?}"
            );
        }
    }
}
