//! The bookkeeping of a feed's stream to one store: its registrations, their queue, and silence.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::activity::StreamActivity;
use crate::base::{Instant, Key};
use crate::driver::Endpoint;

/// The most registrations that have not finished their scan. A store runs six scans at a time, for
/// all its subscribers.
const SCANS_MAX: usize = 8;
/// Replaces [`SCANS_MAX`] for a feed with a disk, whose scans can wait for the disk. The lower
/// limit leaves room for other subscribers.
const SCANS_MAX_WITH_DISK: usize = 3;
/// The request ids from this one on are each used once. Both kinds of ids wrap around so that they
/// fit 32 bits, because a shared stream puts the subscription's number into the upper half.
const UNIQUE_IDS: u64 = 1 << 31;

/// The identity of a registration among those of one feed on a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RegistrationId {
    pub(super) region_id: u64,
    pub(super) request_id: u64,
}

impl RegistrationId {
    pub(super) fn new(region_id: u64, request_id: u64) -> Self {
        RegistrationId {
            region_id,
            request_id,
        }
    }
}

/// The pieces whose leader is one store, by their start keys.
#[derive(Debug)]
pub(super) struct StoreStream {
    pub(super) endpoint: Arc<Endpoint>,
    queued: BTreeSet<Key>,
    registered: BTreeMap<RegistrationId, Key>,
    /// The start time of each registration that has not finished its scan.
    scanning: BTreeMap<RegistrationId, Instant>,
    /// The number of registrations of each region so far, which is its last request id. A store
    /// batches resolved timestamps by request id, so most regions should have the same request id.
    registration_counts: BTreeMap<u64, u64>,
    unique_count: u64,
    /// The stream's activity as of the last tick.
    pub(super) activity: StreamActivity,
    /// Whether any resolved timestamp has arrived between the last two ticks.
    pub(super) is_resolving: bool,
    /// The time of the last row of any scan, or of the start of the only one.
    pub(super) last_scan_row_at: Instant,
}

impl StoreStream {
    pub(super) fn new(endpoint: Arc<Endpoint>, now: Instant) -> Self {
        StoreStream {
            endpoint,
            queued: BTreeSet::new(),
            registered: BTreeMap::new(),
            scanning: BTreeMap::new(),
            registration_counts: BTreeMap::new(),
            unique_count: 0,
            activity: StreamActivity::new(now),
            is_resolving: false,
            last_scan_row_at: now,
        }
    }

    pub(super) fn enqueue(&mut self, start: Key) {
        self.queued.insert(start);
    }

    /// Removes and returns the next piece to register, if there is room for its scan.
    pub(super) fn dequeue(&mut self, has_disk: bool) -> Option<Key> {
        let scans_max = if has_disk {
            SCANS_MAX_WITH_DISK
        } else {
            SCANS_MAX
        };
        if self.scanning.len() >= scans_max {
            return None;
        }
        self.queued.pop_first()
    }

    /// Records a registration, and returns its request id. If the request id is unique, the
    /// registration's resolved timestamp does not depend on other regions.
    pub(super) fn register(
        &mut self,
        region: u64,
        start: Key,
        is_unique: bool,
        now: Instant,
    ) -> u64 {
        let request_id = if is_unique {
            self.unique_count += 1;
            UNIQUE_IDS + self.unique_count % UNIQUE_IDS
        } else {
            let count = self.registration_counts.entry(region).or_default();
            *count += 1;
            *count % UNIQUE_IDS
        };
        let id = RegistrationId::new(region, request_id);

        if self.scanning.is_empty() {
            self.last_scan_row_at = now;
        }
        self.scanning.insert(id, now);
        self.registered.insert(id, start);
        request_id
    }

    /// The piece of a registration; `None` if that has ended.
    pub(super) fn piece(&self, id: RegistrationId) -> Option<&Key> {
        self.registered.get(&id)
    }

    pub(super) fn on_scanned(&mut self, id: RegistrationId) {
        self.scanning.remove(&id);
    }

    /// Removes a piece, with its registration if it has one.
    pub(super) fn remove(&mut self, start: &Key, id: Option<RegistrationId>) {
        self.queued.remove(start);
        if let Some(id) = id {
            self.registered.remove(&id);
            self.scanning.remove(&id);
        }
    }

    pub(super) fn pieces(&self) -> impl Iterator<Item = &Key> {
        self.registered.values().chain(&self.queued)
    }

    /// The age of the oldest registration that has not finished its scan.
    pub(super) fn longest_scan(&self, now: Instant) -> Duration {
        let oldest = self.scanning.values().min();
        oldest.map_or(Duration::ZERO, |at| now.since(*at))
    }

    /// The time for which scans have been waiting for a row, or for the scan of another feed to
    /// end.
    pub(super) fn scan_silence(&self, now: Instant) -> Duration {
        if self.scanning.is_empty() {
            Duration::ZERO
        } else {
            now.since(self.last_scan_row_at.max(self.activity.scanned_at))
        }
    }
}
