//! The state of the change data service of all stores. Plain data, which the other modules of this
//! folder change.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use tikv_proto::cdcpb::event::Row;
use tikv_proto::cdcpb::{ChangeDataEvent, ChangeDataRequest};

use super::bounds::Bounds;
use super::error::RegistrationError;
use crate::cluster::error::GrpcError;
use crate::cluster::key::Key;
use crate::cluster::types::{RegionId, StoreId};

/// The service of all stores.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeData {
    pub(crate) settings: Settings,
    pub(super) stores: BTreeMap<StoreId, StoreService>,
    pub(super) calls: BTreeMap<FeedCallId, Call>,
    pub(super) registrations: BTreeMap<RegistrationId, Registration>,
    pub(super) regions: BTreeMap<RegionId, WatchedRegion>,
    /// By the time at which they are due.
    pub(super) timers: BTreeSet<(u64, Timer)>,
    /// Calls that have got a message, or have ended, since the host has last asked.
    pub(super) ready: BTreeSet<FeedCallId>,
    pub(super) refusals: Vec<Refusal>,
    pub(super) last_id: u64,
}

/// The configuration of all stores.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// TiKV's `cdc.min-ts-interval`.
    pub(crate) resolved_ts_interval_ms: u64,
    /// The age of the cached timestamps from which stores with API v2 resolve.
    pub(crate) cached_ts_age_ms: u64,
    /// TiKV's `cdc.sink-memory-quota`, in bytes.
    pub(crate) memory_quota: usize,
    /// TiKV's `cdc.incremental-scan-concurrency-limit`.
    pub(crate) pending_scans_max: usize,
    /// Replaces the pace that the host has chosen for a call.
    pub(crate) scan_pace: Option<ScanPace>,
    /// Raw scans with API v1 return the long values of transactions.
    pub(crate) raw_scans_see_transactions: bool,
    /// The speed at which each call sends, if it is limited.
    pub(crate) bytes_per_second: Option<u64>,
    pub(crate) disk: DiskSettings,
}

/// The disks on which clients keep their backlogs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskSettings {
    /// The size of a file at most.
    pub(crate) capacity: u64,
    /// The time of each read and write.
    pub(crate) delay: Duration,
    /// Each read returns a wrong bit.
    pub(crate) is_damaged: bool,
}

/// The speed of a scan.
#[derive(Clone, Copy, Debug)]
pub struct ScanPace {
    /// The most rows in a message.
    pub(crate) rows: usize,
    /// The time from the snapshot to the first message.
    pub(crate) first_ms: u64,
    /// The time from sending a message to the next one.
    pub(crate) interval_ms: u64,
}

/// The service of one store.
#[derive(Clone, Debug, Default)]
pub(super) struct StoreService {
    pub(super) faults: Faults,
    /// The store can reach no other store.
    pub(super) is_isolated: bool,
    /// The size of the messages that its calls have not sent.
    pub(super) queued_bytes: usize,
    pub(super) running_scans: BTreeSet<RegistrationId>,
    /// Ids rise, so the first one has waited longest.
    pub(super) waiting_scans: BTreeSet<RegistrationId>,
    /// Whether its [`Timer::Resolve`] is set.
    pub(super) is_resolving: bool,
    pub(super) totals: Totals,
}

/// The faults of a store that last until they are cleared.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faults {
    pub(crate) holds_scans: bool,
    pub(crate) withholds_resolved_ts: bool,
    pub(crate) is_unimplemented: bool,
}

/// The counters of a store.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    pub(super) calls: u64,
    pub(super) requests: u64,
    pub(super) scans: u64,
    pub(super) rows: u64,
    pub(super) panics: u64,
}

/// An error for the next registrations.
#[derive(Clone, Debug)]
pub(super) struct Refusal {
    /// `None` for all stores.
    pub(super) store: Option<StoreId>,
    pub(super) left: u64,
    pub(super) error: RegistrationError,
}

/// Identifies a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FeedCallId(pub(super) u64);

impl fmt::Display for FeedCallId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "feed call {}", self.0)
    }
}

/// A call that its host has not closed.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) store: StoreId,
    /// Whether it has the feature `stream-multiplexing`.
    pub(super) is_multiplexed: bool,
    /// The client's version, from the first request.
    pub(super) version: Option<[u64; 3]>,
    pub(super) pace: ScanPace,
    /// By request id and region.
    pub(super) registrations: BTreeMap<(u64, RegionId), RegistrationId>,
    pub(super) queue: VecDeque<Queued>,
    /// Its messages stay in the queue.
    pub(super) is_silent: bool,
    /// The time until which a slow link is busy with the last message.
    pub(super) busy_until_ms: u64,
    pub(super) end: Option<CallEnd>,
}

/// The status with which a call ends.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CallEnd {
    /// The client has closed the request side.
    Cancelled,
    /// Any other status.
    Failed(GrpcError),
}

/// A message that has not been sent.
#[derive(Clone, Debug)]
pub(super) struct Queued {
    pub(super) message: ChangeDataEvent,
    pub(super) bytes: usize,
    /// The scan that continues when this message is sent.
    pub(super) scan: Option<RegistrationId>,
}

/// Identifies a registration. Clients can use a pair of region and request id again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RegistrationId(pub(super) u64);

/// The subscription of a call to one region.
#[derive(Clone, Debug)]
pub(super) struct Registration {
    pub(super) call: FeedCallId,
    pub(super) store: StoreId,
    pub(super) request: ChangeDataRequest,
    pub(super) bounds: Bounds,
    pub(super) phase: Phase,
    pub(super) resolved_ts: u64,
}

/// The progress of a registration.
#[derive(Clone, Debug)]
pub(super) enum Phase {
    /// The store runs too many other scans. There is no snapshot yet, and there are no live rows.
    Waiting,
    Scanning {
        /// The rest of the snapshot. The last row is `INITIALIZED`.
        rows: VecDeque<Row>,
        /// The next message is due, but the store holds back its scans.
        is_held: bool,
    },
    Initialized,
}

/// A region with registrations, at its leader.
#[derive(Clone, Debug)]
pub(super) struct WatchedRegion {
    pub(super) store: StoreId,
    pub(super) term: u64,
    pub(super) version: u64,
    pub(super) registrations: BTreeSet<RegistrationId>,
    /// The start timestamps of the put and delete locks. Only a write record removes an entry, so
    /// an entry can outlast its lock.
    pub(super) locks: BTreeMap<Key, u64>,
    /// The store is still reading these locks, which it does before the first message of a scan.
    pub(super) is_reading_locks: bool,
}

/// The timers of the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// When to start waiting scans of a store, after a running one was cancelled.
    StartScans(StoreId),
    /// When to queue the next message of a scan.
    Scan(RegistrationId),
    /// When to send the resolved timestamps of a store.
    Resolve(StoreId),
    /// When a slow link takes the next message.
    Send(FeedCallId),
}

impl ChangeData {
    pub(super) fn store(&mut self, id: StoreId) -> &mut StoreService {
        self.stores.entry(id).or_default()
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// When the next timer is due.
    pub(in crate::cluster) fn next_timer_ms(&self) -> Option<u64> {
        self.timers.first().map(|(at_ms, _)| *at_ms)
    }

    /// The calls that have not ended, of one store or of all.
    pub(super) fn open_calls(&self, store: Option<StoreId>) -> Vec<FeedCallId> {
        let calls = self.calls.iter();
        calls
            .filter(|(_, call)| call.end.is_none() && store.is_none_or(|id| id == call.store))
            .map(|(id, _)| *id)
            .collect()
    }
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            resolved_ts_interval_ms: 1_000,
            cached_ts_age_ms: 3_000,
            memory_quota: 512 << 20,
            pending_scans_max: 10_000,
            scan_pace: None,
            raw_scans_see_transactions: false,
            bytes_per_second: None,
            disk: DiskSettings {
                capacity: u64::MAX,
                delay: Duration::ZERO,
                is_damaged: false,
            },
        }
    }
}

impl Default for ScanPace {
    /// As fast as the client reads.
    fn default() -> Self {
        ScanPace {
            rows: 1_024,
            first_ms: 0,
            interval_ms: 0,
        }
    }
}
