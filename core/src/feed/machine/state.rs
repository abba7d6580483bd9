//! The state of a piece, and the steps that the machine asks its task to perform.

use std::sync::Arc;
use std::time::Duration;

use tikv_proto::cdcpb::ChangeDataRequest;

use crate::backoff::Backoffer;
use crate::base::{Instant, Key, KeyRange, Timestamp};
use crate::driver::Endpoint;
use crate::feed::rows::RowMatcher;
use crate::feed::scope::RegionLeader;
use crate::feed::store_call::RegistrationId;
use crate::feed::verdict::{FeedCause, NotFoundCount};
use crate::telemetry::event::Event;
use crate::telemetry::metrics::FeedMeasure;

/// Work for the task of a feed.
#[derive(Debug)]
pub(in crate::feed) enum FeedStep {
    /// Finds the leaders of a range, for `on_located`.
    Locate(LocateJob),
    /// Sends a request on the call to a store, which is opened if there is none.
    Send(u64, Arc<Endpoint>, ChangeDataRequest),
    /// Cancels the call to a store.
    Close(u64),
    /// Checks that GC has not passed the start of a scan, for `on_checked`.
    CheckSafePoint(SafePointJob),
    /// Resolves the locks of pieces that do not advance, for `on_locks_resolved`.
    ResolveLocks(Vec<StalledPiece>),
    /// Cancels all calls and jobs.
    CancelAll,
    Report(Event),
    Measure(FeedMeasure),
}

#[derive(Clone, Debug)]
pub(in crate::feed) struct LocateJob {
    pub(super) serial: u64,
    pub(in crate::feed) range: KeyRange,
    /// The backoff before it.
    pub(in crate::feed) delay: Duration,
    pub(in crate::feed) preparation: Option<Preparation>,
}

/// The work before a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::feed) enum Preparation {
    /// Checks the health of a store, so that the lookup does not wait for one that hangs.
    ProbeStore(u64),
    /// Splits a region at `r` and `s`.
    Split(u64),
}

#[derive(Clone, Debug)]
pub(in crate::feed) struct SafePointJob {
    pub(super) piece: Key,
    pub(super) serial: u64,
    pub(in crate::feed) from: Timestamp,
    pub(in crate::feed) delay: Duration,
}

/// A piece whose resolved timestamp has not risen for a while.
#[derive(Clone, Debug)]
pub(in crate::feed) struct StalledPiece {
    pub(super) piece: Key,
    pub(super) serial: u64,
    pub(in crate::feed) region: u64,
    /// The keys whose locks can cause that.
    pub(in crate::feed) range: KeyRange,
    pub(in crate::feed) resolved: Timestamp,
}

/// The oldest lock that a round has found.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::feed) struct BlockingLock {
    pub(in crate::feed) start_ts: Timestamp,
    pub(in crate::feed) region: u64,
    pub(in crate::feed) key: Key,
    /// Whether its transaction goes on. Otherwise the round has removed the lock.
    pub(in crate::feed) is_open: bool,
}

#[derive(Debug)]
pub(super) struct PieceState {
    pub(super) stage: PieceStage,
    /// The reason for its next registration.
    pub(super) cause: FeedCause,
    pub(super) failures: PieceFailures,
    /// The highest resolved timestamp of its registrations, and the time of its arrival. A lock
    /// must be noticed even if no registration lasts long.
    pub(super) advanced: (Timestamp, Instant),
}

#[derive(Debug)]
pub(super) enum PieceStage {
    /// Waits for the job with this serial number.
    Locating(u64),
    /// Waits until the store has room for another scan.
    Queued(RegionLeader),
    Registered(Box<Registration>),
}

/// The failures of a piece since its last resolved timestamp.
#[derive(Debug)]
pub(super) struct PieceFailures {
    pub(super) backoff: Backoffer,
    pub(super) not_found: NotFoundCount,
}

#[derive(Debug)]
pub(super) struct Registration {
    /// Unique in the feed, unlike the request id.
    pub(super) serial: u64,
    pub(super) leader: RegionLeader,
    pub(super) request_id: u64,
    pub(super) rows: RowMatcher,
    /// The time of the last resolved timestamp, or of the end of the scan.
    pub(super) last_message_at: Instant,
    /// The rounds that have found no lock to explain its resolved timestamp.
    pub(super) unexplained: u32,
}

impl Registration {
    pub(super) fn id(&self) -> RegistrationId {
        (self.leader.region.id, self.request_id)
    }
}

impl PieceState {
    pub(super) fn leader(&self) -> Option<&RegionLeader> {
        match &self.stage {
            PieceStage::Locating(_) => None,
            PieceStage::Queued(leader) => Some(leader),
            PieceStage::Registered(registration) => Some(&registration.leader),
        }
    }

    pub(super) fn registration(&self) -> Option<&Registration> {
        match &self.stage {
            PieceStage::Registered(registration) => Some(registration),
            PieceStage::Locating(_) | PieceStage::Queued(_) => None,
        }
    }

    pub(super) fn registration_mut(&mut self) -> Option<&mut Registration> {
        match &mut self.stage {
            PieceStage::Registered(registration) => Some(registration),
            PieceStage::Locating(_) | PieceStage::Queued(_) => None,
        }
    }

    /// The job that locates the piece.
    pub(super) fn job(&self) -> Option<u64> {
        match self.stage {
            PieceStage::Locating(serial) => Some(serial),
            PieceStage::Queued(_) | PieceStage::Registered(_) => None,
        }
    }

    /// The state for a part of a piece that is being located; `None` for other pieces.
    pub(super) fn for_part(&self) -> Option<Self> {
        Some(PieceState {
            stage: PieceStage::Locating(self.job()?),
            cause: self.cause,
            failures: PieceFailures {
                backoff: self.failures.backoff.split(),
                ..self.failures
            },
            advanced: self.advanced,
        })
    }
}
