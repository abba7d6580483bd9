//! Recognizes a connection to the wrong store in calls that never get `StoreNotMatch`.
//!
//! Open calls continue on that connection. The core ends the call of a change feed that gets only
//! errors.

use tikv_core::wire::{Response, ServingStatus};
use tikv_proto::cdcpb::{self, event::Event};

/// Whether the first response of a call to `store` suggests that the next one needs a new
/// connection. The name of a store can lead to another server for some time.
pub(crate) fn is_suspected(first: &Response, store: Option<u64>) -> bool {
    match first {
        // A store that is down gets only health checks, and its name may lead to its successor by
        // now.
        Response::HealthCheck(health) => health.status() != ServingStatus::Serving,
        Response::ChangeData(message) => message.events.iter().any(|event| match &event.event {
            Some(Event::Error(error)) => is_suspected_by_feed(error, store),
            Some(Event::Entries(_)) | None => false,
        }),
        _ => false,
    }
}

fn is_suspected_by_feed(error: &cdcpb::Error, store: Option<u64>) -> bool {
    match &error.not_leader {
        // If it names another leader, the client's cache was only out of date.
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
    fn these_errors_of_a_feed_may_come_from_another_store() {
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
            assert_eq!(is_suspected_by_feed(&error, Some(1)), expected, "{error:?}");
        }
    }
}
