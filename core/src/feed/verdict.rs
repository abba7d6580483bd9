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
    /// The kind of backoff before the registration.
    pub(super) const fn backoff_kind(self) -> BackoffKind {
        match self {
            FeedCause::NotLeader | FeedCause::Silence => BackoffKind::RegionScheduling,
            FeedCause::ServerIsBusy | FeedCause::Congested => BackoffKind::TikvServerBusy,
            FeedCause::StreamEnded => BackoffKind::TikvRpc,
            FeedCause::Start
            | FeedCause::Pass
            | FeedCause::EpochNotMatch
            | FeedCause::RegionNotFound
            | FeedCause::Stall
            | FeedCause::Replaced
            | FeedCause::LookupFailed
            | FeedCause::LeftSharedStream => BackoffKind::RegionMiss,
        }
    }

    /// The name in errors and metrics. These names are stable, and `call` in them means a stream.
    pub(super) const fn label(self) -> &'static str {
        match self {
            FeedCause::Start => "start",
            FeedCause::Pass => "pass",
            FeedCause::NotLeader => "not_leader",
            FeedCause::EpochNotMatch => "epoch_not_match",
            FeedCause::RegionNotFound => "region_not_found",
            FeedCause::ServerIsBusy => "server_is_busy",
            FeedCause::Congested => "congested",
            FeedCause::StreamEnded => "call_ended",
            FeedCause::Silence => "silence",
            FeedCause::Stall => "stall",
            FeedCause::Replaced => "replaced",
            FeedCause::LookupFailed => "lookup_failed",
            FeedCause::LeftSharedStream => "left_shared_call",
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
    /// An interruption whose error names a region and its store.
    pub(super) fn at(leader: &RegionLeader, cause: FeedCause, message: &str) -> Self {
        let refusal = RegionRefusal::new(leader.region.id, leader.store, cause.label(), message);
        let error = Error::Region(Box::new(refusal));
        Interruption { cause, error }
    }
}

/// Progress resets the count of `region_not_found` errors only if none has occurred for this long.
/// A store sends that error for other causes too.
const NOT_FOUND_TTL: Duration = Duration::from_secs(30);
/// The number of `region_not_found` errors that indicate writes of keys that begin with `r`. A
/// store treats such a key as a raw key of API v2, and can end the registration with that error.
const NOT_FOUND_BEFORE_SPLIT: u32 = 3;

/// The number of `region_not_found` errors for one region and epoch, and the time of the last.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NotFoundCount {
    region: RegionVerId,
    count: u32,
    last_at: Instant,
}

impl NotFoundCount {
    /// Counts an error. Returns whether the region must be split at `r` and `s`, because it can
    /// have keys that begin with `r`, and the error keeps occurring. `Err` ends the feed.
    pub(super) fn add(
        &mut self,
        leader: &RegionLeader,
        scope: &FeedScope,
        now: Instant,
    ) -> Result<bool, Error> {
        if self.region != leader.region {
            self.region = leader.region;
            self.count = 0;
        }
        self.count += 1;
        self.last_at = now;
        if self.count < NOT_FOUND_BEFORE_SPLIT {
            return Ok(false);
        }
        self.count = 0;

        let must_split = scope.overlaps_raw_prefix(&leader.range);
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
        if scope.may_split && now.since(self.last_at) < NOT_FOUND_TTL {
            self
        } else {
            NotFoundCount::default()
        }
    }
}

/// Judges an error event. `Err` ends the feed.
pub(super) fn judge_error_event(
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
    }
    if duplicate_request.is_some() || compatibility.is_some() {
        let name = if duplicate_request.is_some() {
            "duplicate_request"
        } else {
            "compatibility"
        };
        let store = &leader.endpoint;
        let region = leader.region.id;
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
        // A store also sends `region_not_found` for every error without a field of its own.
        (FeedCause::RegionNotFound, "")
    };
    Ok(Interruption::at(leader, cause, message))
}

/// Judges the end of a stream. `Err` ends the feed.
pub(super) fn judge_stream_end(
    error: TransportError,
    store: &Endpoint,
) -> Result<Interruption, Error> {
    if error.is_unimplemented() {
        return Err(unsupported(Feature::ChangeFeed, store.to_string(), None));
    }
    let error = store.failure(error);
    if error.is_temporary() {
        Ok(Interruption {
            cause: FeedCause::StreamEnded,
            error,
        })
    } else {
        Err(error)
    }
}
