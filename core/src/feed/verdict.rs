//! Judges the end of a registration or of a stream. No I/O, no clock.

use std::time::Duration;

use tikv_proto::cdcpb;

use super::scope::{FeedScope, RegionLeader};
use crate::base::{BackoffKind, Error, Feature, Instant, RegionRefusal, TransportError};
use crate::driver::Endpoint;
use crate::routing::RegionVerId;
use crate::wire::support::unsupported;

/// The reason for a registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FeedCause {
    Start,
    Pass,
    NotLeader,
    EpochNotMatch,
    RegionNotFound,
    ServerIsBusy,
    Congested,
    StreamEnded,
    Silence,
    /// The resolved timestamp does not rise, and no lock was found.
    Stall,
    /// The lookup of another piece has found a newer region.
    Replaced,
    LookupFailed,
    /// The feed has left a shared stream, because of its own backlog or that of another feed.
    LeftSharedStream,
}

impl FeedCause {
    /// The name in errors and metrics, and the backoff before the registration.
    pub(super) const fn spec(self) -> (&'static str, BackoffKind) {
        use BackoffKind::{RegionMiss, RegionScheduling, TikvRpc, TikvServerBusy};
        match self {
            FeedCause::Start => ("start", RegionMiss),
            FeedCause::Pass => ("pass", RegionMiss),
            FeedCause::NotLeader => ("not_leader", RegionScheduling),
            FeedCause::EpochNotMatch => ("epoch_not_match", RegionMiss),
            FeedCause::RegionNotFound => ("region_not_found", RegionMiss),
            FeedCause::ServerIsBusy => ("server_is_busy", TikvServerBusy),
            FeedCause::Congested => ("congested", TikvServerBusy),
            FeedCause::StreamEnded => ("call_ended", TikvRpc),
            FeedCause::Silence => ("silence", RegionScheduling),
            FeedCause::Stall => ("stall", RegionMiss),
            FeedCause::Replaced => ("replaced", RegionMiss),
            FeedCause::LookupFailed => ("lookup_failed", RegionMiss),
            FeedCause::LeftSharedStream => ("left_shared_call", RegionMiss),
        }
    }
}

/// The end of a registration, after which the feed goes on.
#[derive(Clone, Debug)]
pub(super) struct Interruption {
    pub(super) cause: FeedCause,
    pub(super) error: Error,
}

impl Interruption {
    /// One that names a region and its store.
    pub(super) fn at(leader: &RegionLeader, cause: FeedCause, message: &str) -> Self {
        let refusal = RegionRefusal::new(leader.region.id, leader.store, cause.spec().0, message);
        let error = Error::Region(Box::new(refusal));
        Interruption { cause, error }
    }
}

/// The time without another `region_not_found` after which progress resets their count. A
/// store sends that error for other causes too.
const NOT_FOUND_TTL: Duration = Duration::from_secs(30);

/// The number of `region_not_found` errors for one region and epoch, and the time of the last.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NotFoundCount(RegionVerId, u32, Instant);

impl NotFoundCount {
    /// Counts an error. Returns whether the region must be split at `r` and `s`: three are taken
    /// for writes of keys that begin with `r`, if it can have them. `Err` ends the feed.
    pub(super) fn add(
        &mut self,
        leader: &RegionLeader,
        scope: &FeedScope,
        now: Instant,
    ) -> Result<bool, Error> {
        let before = if self.0 == leader.region { self.1 } else { 0 };
        *self = NotFoundCount(leader.region, (before + 1) % 3, now);
        let must_split = self.1 == 0 && scope.overlaps_raw_prefix(&leader.range);
        if must_split && !scope.may_split {
            return Err(Error::invalid_argument(format!(
                "writes of keys that begin with `r` keep ending the change feed of region {}; \
                 split it at `r` and `s`, or let the feed do so by leaving out `without_splits`",
                leader.region.id
            )));
        }
        Ok(must_split)
    }

    /// The count after a resolved timestamp. Even occasional errors are worth a split, since each
    /// costs a scan. But they must not end a feed that advances.
    pub(super) fn after_progress(self, scope: &FeedScope, now: Instant) -> Self {
        match scope.may_split && now.since(self.2) < NOT_FOUND_TTL {
            true => self,
            false => NotFoundCount::default(),
        }
    }
}

/// Judges an error event. `Err` ends the feed.
pub(super) fn on_error_event(
    error: &cdcpb::Error,
    leader: &RegionLeader,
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
    let (cause, message) = if not_leader.is_some() {
        (FeedCause::NotLeader, "")
    } else if epoch_not_match.is_some() {
        (FeedCause::EpochNotMatch, "")
    } else if let Some(busy) = server_is_busy {
        (FeedCause::ServerIsBusy, &*busy.reason)
    } else if congested.is_some() {
        (
            FeedCause::Congested,
            "its `cdc.sink-memory-quota` is used up",
        )
    } else {
        // A store also sends it for every error without a field of its own.
        (FeedCause::RegionNotFound, "")
    };
    Ok(Interruption::at(leader, cause, message))
}

/// Judges the end of a stream. `Err` ends the feed.
pub(super) fn on_stream_ended(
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
            cause: FeedCause::StreamEnded,
            error,
        }),
    }
}
