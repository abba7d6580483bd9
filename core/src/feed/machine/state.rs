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
/// The number of wasted scans from which the next scan is delayed, at first by one second.
const WASTED_SCANS_BEFORE_DELAY: u32 = 4;
/// The number of doublings that takes the delay beyond [`RESCAN_DELAY_MAX`].
const RESCAN_DOUBLINGS_MAX: u32 = 6;

/// Work for the task of a feed.
#[derive(Debug)]
pub(in crate::feed) enum FeedStep {
    /// Finds the leaders of a range, for `on_located`.
    Locate(LocateJob),
    /// Sends a request on the stream to the store with this id, which is opened if there is none.
    Send(u64, Arc<Endpoint>, ChangeDataRequest),
    /// Cancels the stream to the store with this id.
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
    /// The backoff before the lookup.
    pub(in crate::feed) delay: Duration,
    pub(in crate::feed) preparation: Option<Preparation>,
}

/// The work before a lookup.
#[derive(Clone, Debug)]
pub(in crate::feed) enum Preparation {
    /// Checks the health of a store, so that the lookup does not wait for one that hangs.
    ProbeStore(u64),
    /// Splits the region with this id at the keys `r` and `s`, between which a store takes all keys
    /// for raw ones.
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
    /// The keys whose locks can cause the stall.
    pub(in crate::feed) range: KeyRange,
    pub(in crate::feed) resolved: Timestamp,
    /// The locks that may be missing: the keys of each transaction.
    pub(in crate::feed) suspects: BTreeMap<Timestamp, BTreeSet<Key>>,
    pub(super) failed_remedies: u32,
}

/// The schedule of lock resolution. A feed runs one round at a time.
#[derive(Clone, Copy, Debug)]
pub(super) enum RoundSchedule {
    Running,
    /// No round is running. The same locks are resolved again from this time on.
    DueAt(Instant),
}

/// A round of lock resolution.
#[derive(Debug)]
pub(in crate::feed) struct LockRound {
    pub(in crate::feed) pieces: Vec<StalledPiece>,
    /// The least resolved timestamp of the pieces.
    pub(in crate::feed) least: Timestamp,
    /// The result of the last round. It applies while all its holders are open.
    pub(in crate::feed) previous: Option<LockFindings>,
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
    /// The lag at the last comparison.
    pub(super) last_lag: Option<LagSample>,
}

/// The lag of a feed at one time.
#[derive(Clone, Copy, Debug)]
pub(super) struct LagSample {
    pub(super) at: Instant,
    pub(super) lag: Duration,
}

/// The oldest lock that a round has found in one piece.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::feed) struct BlockingLock {
    pub(in crate::feed) start_ts: Timestamp,
    pub(in crate::feed) region: u64,
    pub(in crate::feed) key: Key,
    /// Whether its transaction is still open. Otherwise the round has removed the lock.
    pub(in crate::feed) is_open: bool,
}

#[derive(Debug)]
pub(super) struct PieceState {
    pub(super) stage: PieceStage,
    /// The reason for the piece's next registration.
    pub(super) cause: FeedCause,
    pub(super) failures: PieceFailures,
    /// The highest resolved timestamp of the piece's registrations, and the time of its arrival. A
    /// lock must be noticed even if no registration lasts long.
    pub(super) advanced: ResolvedMark,
    pub(super) remedies: RemedyHistory,
}

/// A resolved timestamp, and the time of its arrival.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResolvedMark {
    pub(super) ts: Timestamp,
    pub(super) arrived_at: Instant,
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
    /// The number of registrations that have received rows, but no resolved timestamp.
    pub(super) wasted_scans: u32,
}

impl PieceFailures {
    /// Counts a wasted scan that has ended for `cause`. Returns the least backoff before the next.
    pub(super) fn on_wasted_scan(&mut self, cause: FeedCause) -> Duration {
        self.wasted_scans += 1;
        // The timeout of a silent registration has already served as the delay.
        if cause == FeedCause::Silence {
            Duration::ZERO
        } else {
            self.rescan_delay()
        }
    }

    /// The least backoff after a wasted scan. A store that keeps ending registrations is
    /// overloaded.
    pub(super) fn rescan_delay(&self) -> Duration {
        match self.wasted_scans.checked_sub(WASTED_SCANS_BEFORE_DELAY) {
            Some(doublings) => {
                Duration::from_secs(1 << doublings.min(RESCAN_DOUBLINGS_MAX)).min(RESCAN_DELAY_MAX)
            }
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
    /// The time since `last_message_at` in which the stream has had resolved timestamps only for
    /// other registrations.
    pub(super) omitted_for: Duration,
    pub(super) has_rows: bool,
    pub(super) unexplained: UnexplainedRounds,
}

/// The rounds that have found no lock to explain the resolved timestamp of a registration.
#[derive(Debug, Default)]
pub(super) struct UnexplainedRounds {
    pub(super) count: u32,
    /// The timestamp of the last round.
    pub(super) last_at: Timestamp,
}

impl Registration {
    pub(super) fn id(&self) -> RegistrationId {
        RegistrationId::new(self.leader.region.id, self.request_id)
    }

    /// Whether the store has sent rows, but no resolved timestamp that completes them.
    pub(super) fn is_scan_wasted(&self) -> bool {
        self.has_rows && self.rows.resolved.is_zero()
    }

    /// Records the arrival of a resolved timestamp, or the end of the scan.
    pub(super) fn reset_silence(&mut self, now: Instant) {
        self.last_message_at = now;
        self.omitted_for = Duration::ZERO;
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
