//! Judges the end of a registration or of a call. No I/O, no clock.

use tikv_proto::cdcpb;

use super::scope::LedRegion;
use crate::base::{BackoffKind, Error, Feature, RegionRefusal, TransportError};
use crate::driver::Endpoint;
use crate::wire::support::unsupported;

pub(super) const REGION_NOT_FOUND: &str = "region_not_found";

/// The reason to register a piece again.
#[derive(Clone, Debug)]
pub(super) struct Interruption {
    /// The cause in metrics.
    pub(super) label: &'static str,
    pub(super) backoff: BackoffKind,
    pub(super) error: Error,
}

impl Interruption {
    /// One that names a region and its store.
    pub(super) fn at(
        leader: &LedRegion,
        label: &'static str,
        backoff: BackoffKind,
        message: &str,
    ) -> Self {
        let refusal = RegionRefusal::new(leader.region.id, leader.store, label, message);
        Interruption {
            label,
            backoff,
            error: Error::Region(Box::new(refusal)),
        }
    }
}

/// Judges an error event. `Err` ends the feed.
pub(super) fn on_error_event(
    error: &cdcpb::Error,
    leader: &LedRegion,
) -> Result<Interruption, Error> {
    // Without `..`, so that a new field must be judged here.
    let cdcpb::Error {
        not_leader,
        region_not_found: _,
        epoch_not_match,
        duplicate_request,
        compatibility,
        cluster_id_mismatch,
        server_is_busy,
        congested,
    } = error;
    if let Some(mismatch) = cluster_id_mismatch {
        return Err(Error::ClusterIdMismatch {
            expected: mismatch.request,
            got: mismatch.current,
            from: leader.endpoint.address().clone(),
        });
    } else if duplicate_request.is_some() || compatibility.is_some() {
        let name = duplicate_request.map_or("compatibility", |_| "duplicate_request");
        let (store, region) = (&leader.endpoint, leader.region.id);
        let message = format!("{store} refused the change feed of region {region}: {name}");
        return Err(Error::protocol(message));
    }
    let (label, backoff, message) = if not_leader.is_some() {
        ("not_leader", BackoffKind::RegionScheduling, "")
    } else if epoch_not_match.is_some() {
        ("epoch_not_match", BackoffKind::RegionMiss, "")
    } else if let Some(busy) = server_is_busy {
        ("server_is_busy", BackoffKind::TikvServerBusy, &*busy.reason)
    } else if congested.is_some() {
        let message = "its `cdc.sink-memory-quota` is used up";
        ("congested", BackoffKind::TikvServerBusy, message)
    } else {
        // A store also sends it for every error without a field of its own.
        (REGION_NOT_FOUND, BackoffKind::RegionMiss, "")
    };
    Ok(Interruption::at(leader, label, backoff, message))
}

/// Judges the end of a call. `Err` ends the feed.
pub(super) fn on_call_ended(
    error: TransportError,
    store: &Endpoint,
) -> Result<Interruption, Error> {
    if error.is_unimplemented() {
        return Err(unsupported(Feature::ChangeFeed, store.to_string(), None));
    }
    let error = store.failure(error);
    match error.is_temporary() {
        false => Err(error),
        true => Ok(Interruption {
            label: "call_ended",
            backoff: BackoffKind::TikvRpc,
            error,
        }),
    }
}
