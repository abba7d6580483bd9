//! The state of a piece, and the steps that the machine asks its task to perform.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tikv_proto::cdcpb::ChangeDataRequest;

use crate::backoff::Backoffer;
use crate::base::{Instant, Key, KeyRange, Timestamp};
use crate::driver::Endpoint;
use crate::feed::missing_lock::RemedyHistory;
use crate::feed::rows::RowMatcher;
use crate::feed::scope::RegionLeader;
use crate::feed::store_stream::RegistrationId;
use crate::feed::verdict::{FeedCause, NotFoundCount};
use crate::telemetry::event::Event;
use crate::telemetry::metrics::FeedMeasure;

/// The lag from which a feed is reported, and the interval between its reports.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// The longest backoff before a piece is scanned again.
const RESCAN_DELAY_MAX: Duration = Duration::from_secs(60);

/// Work for the task of a feed.
#[derive(Debug)]
pub(in crate::feed) enum FeedStep {
    /// Finds the leaders of a range, for `on_located`.
    Locate(LocateJob),
    /// Sends a request on the stream to a store, which is opened if there is none.
    Send(u64, Arc<Endpoint>, ChangeDataRequest),
    /// Cancels the stream to a store.
    Close(u64),
    /// Checks that GC has not passed the start of a scan, for `on_checked`.
    CheckSafePoint(SafePointJob),
    /// Resolves the locks of pieces that do not advance, for `on_locks_resolved`.
    ResolveLocks(LockRound),
    /// Cancels all streams and jobs, except those of the disk.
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
#[derive(Clone, Debug)]
pub(in crate::feed) enum Preparation {
    /// Checks the health of a store, so that the lookup does not wait for one that hangs.
    ProbeStore(u64),
    /// Splits a region at `r` and `s`.
    Split(u64),
    /// Splits a region that a missing lock holds at `resolved`.
    SplitForLock {
        region: u64,
        store: u64,
        key: Key,
        resolved: Timestamp,
    },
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
    /// The locks that may be missing: the keys of each transaction.
    pub(in crate::feed) suspects: BTreeMap<Timestamp, BTreeSet<Key>>,
    pub(super) failed_remedies: u32,
}

/// A round of lock resolution.
#[derive(Debug)]
pub(in crate::feed) struct LockRound {
    pub(in crate::feed) pieces: Vec<StalledPiece>,
    /// The least resolved timestamp of the pieces.
    pub(in crate::feed) least: Timestamp,
    /// The result of the last round. It holds while all its holders are open.
    pub(in crate::feed) known: Option<LockFindings>,
}

/// The result of a [`LockRound`].
#[derive(Clone, Debug)]
pub(in crate::feed) struct LockFindings {
    /// A timestamp from before the locks were read.
    pub(in crate::feed) at: Timestamp,
    pub(in crate::feed) least: Timestamp,
    pub(in crate::feed) oldest: Option<BlockingLock>,
    /// One lock of each open transaction that can hold the feed at `least`.
    pub(in crate::feed) holders: Vec<BlockingLock>,
}

impl LockFindings {
    /// The lock to report.
    pub(super) fn blocking(&self) -> Option<&BlockingLock> {
        let oldest = self.oldest.as_ref().filter(|it| it.start_ts <= self.least);
        self.holders.last().or(oldest)
    }
}

/// The times of a feed's reports.
#[derive(Debug, Default)]
pub(super) struct ReportTimes {
    pub(super) next_blocked: Instant,
    pub(super) next_disk: Instant,
    /// The time of the last comparison, and the lag then.
    pub(super) last_lag: Option<(Instant, Duration)>,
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
    pub(super) remedies: RemedyHistory,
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
    /// The registrations for which a store has scanned in vain.
    pub(super) scans: u32,
}

impl PieceFailures {
    /// The least backoff after such a scan. A store that ends one after the other is overloaded.
    pub(super) fn rescan_delay(&self) -> Duration {
        match self.scans.checked_sub(4) {
            Some(doublings) => Duration::from_secs(1 << doublings.min(6)).min(RESCAN_DELAY_MAX),
            None => Duration::ZERO,
        }
    }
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
    /// The time since then in which its stream has had other resolved timestamps.
    pub(super) left_out: Duration,
    pub(super) has_rows: bool,
    /// The rounds that have found no lock to explain its resolved timestamp, and the time of the
    /// last.
    pub(super) unexplained: (u32, Timestamp),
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
            remedies: self.remedies,
        })
    }
}
