//! Recognizes a connection to the wrong store from health checks and change feeds, which never get
//! `StoreNotMatch`.

use tikv_proto::cdcpb::{self, event::Event};

use super::command::{Response, ServingStatus};

impl Response {
    /// Whether this first response of a gRPC call to `store` may come from another server, because
    /// the store's name has resolved to an outdated address.
    ///
    /// A transport then opens a new connection for its next call. It lets open calls continue: the
    /// client itself ends the stream of a change feed that gets only errors.
    pub fn suggests_wrong_store(&self, store: Option<u64>) -> bool {
        match self {
            // A store that is marked as down gets only health checks. Its host name may now resolve
            // to a new server, while this connection still goes to the old one.
            Response::HealthCheck(health) => health.status() != ServingStatus::Serving,
            Response::ChangeData(message) => {
                message.events.iter().any(|event| match &event.event {
                    Some(Event::Error(error)) => suggests_other_server(error, store),
                    Some(Event::Entries(_)) | None => false,
                })
            }
            _ => false,
        }
    }
}

/// Whether a change feed's error suggests that another server than `store` has sent it.
fn suggests_other_server(error: &cdcpb::Error, store: Option<u64>) -> bool {
    match &error.not_leader {
        // If the error names another leader, the client's cache was only out of date.
        Some(hint) => hint
            .leader
            .as_ref()
            .is_none_or(|it| Some(it.store_id) == store),
        None => error.region_not_found.is_some() || error.cluster_id_mismatch.is_some(),
    }
}

#[cfg(test)]
mod tests {
    use tikv_proto::{errorpb, metapb};

    use super::*;

    #[test]
    fn a_feed_error_suggests_a_wrong_store_unless_an_outdated_cache_or_load_explains_it() {
        macro_rules! error {
            ($field:ident: $value:expr) => {
                cdcpb::Error {
                    $field: Some($value),
                    ..Default::default()
                }
            };
        }
        let led_by = |store_id| errorpb::NotLeader {
            leader: Some(metapb::Peer {
                store_id,
                ..Default::default()
            }),
            ..Default::default()
        };
        for (error, expected) in [
            (error!(not_leader: led_by(1)), true),
            (error!(not_leader: led_by(2)), false),
            (error!(not_leader: Default::default()), true),
            (error!(region_not_found: Default::default()), true),
            (error!(cluster_id_mismatch: Default::default()), true),
            (error!(epoch_not_match: Default::default()), false),
            (error!(server_is_busy: Default::default()), false),
        ] {
            assert_eq!(
                suggests_other_server(&error, Some(1)),
                expected,
                "{error:?}"
            );
        }
    }
}
