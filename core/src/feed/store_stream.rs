//! The bookkeeping of a feed's stream to one store: its registrations, their queue, and silence.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::activity::StreamActivity;
use crate::base::{Instant, Key, Timestamp};
use crate::driver::Endpoint;
use crate::plant;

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
    /// The pieces to register, by their resolved timestamps, with the number of their wasted scans.
    /// The one that has waited longest is first, so that all get their turn even if no stream lasts
    /// long enough for all of them.
    queued: BTreeMap<(Timestamp, Key), u32>,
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
    /// Whether a registration on this stream has ever advanced its piece.
    pub(super) has_advanced: bool,
    /// The time of the last row of any scan, or of the start of the only one.
    pub(super) last_scan_row_at: Instant,
}

impl StoreStream {
    pub(super) fn new(endpoint: Arc<Endpoint>, now: Instant) -> Self {
        StoreStream {
            endpoint,
            queued: BTreeMap::new(),
            registered: BTreeMap::new(),
            scanning: BTreeMap::new(),
            registration_counts: BTreeMap::new(),
            unique_count: 0,
            activity: StreamActivity::new(now),
            is_resolving: false,
            has_advanced: false,
            last_scan_row_at: now,
        }
    }

    pub(super) fn enqueue(&mut self, start: Key, resolved: Timestamp, wasted_scans: u32) {
        self.queued
            .insert(queue_position(resolved, start), wasted_scans);
    }

    /// Moves the queued pieces to a new stream to the same store, if there are any.
    pub(super) fn pass_queue_on(&mut self, now: Instant) -> Option<StoreStream> {
        let queued = std::mem::take(&mut self.queued);
        (!queued.is_empty()).then(|| StoreStream {
            queued,
            ..StoreStream::new(self.endpoint.clone(), now)
        })
    }

    /// Removes and returns the next piece to register, if there is room for its scan.
    pub(super) fn dequeue(&mut self, has_disk: bool) -> Option<Key> {
        let next = self.queued.first_entry()?;
        if self.scanning.len() >= scans_max(has_disk, *next.get()) {
            return None;
        }
        let ((_, start), _) = next.remove_entry();
        Some(start)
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
    pub(super) fn remove(&mut self, start: &Key, resolved: Timestamp, id: Option<RegistrationId>) {
        self.queued.remove(&queue_position(resolved, start.clone()));
        if let Some(id) = id {
            self.registered.remove(&id);
            self.scanning.remove(&id);
        }
    }

    pub(super) fn pieces(&self) -> impl Iterator<Item = &Key> {
        let queued = self.queued.keys().map(|(_, start)| start);
        self.registered.values().chain(queued)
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

/// The position of a piece in the queue.
fn queue_position(resolved: Timestamp, start: Key) -> (Timestamp, Key) {
    plant!(FeedRegistersByKey => (Timestamp::ZERO, start));
    (resolved, start)
}

/// The most scans in flight, including that of a piece with this many wasted scans.
///
/// A scan that is cut off starts again from its first row. The scans share the link, so each ends
/// sooner with fewer beside it.
fn scans_max(has_disk: bool, wasted_scans: u32) -> usize {
    let most = if has_disk {
        SCANS_MAX_WITH_DISK
    } else {
        SCANS_MAX
    };
    most.unbounded_shr(wasted_scans).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_wasted_scan_halves_the_scans_in_flight() {
        for (has_disk, wasted_scans, expected) in [
            (false, 0, 8),
            (false, 1, 4),
            (false, 3, 1),
            (false, 99, 1),
            (true, 0, 3),
            (true, 1, 1),
        ] {
            assert_eq!(scans_max(has_disk, wasted_scans), expected);
        }
    }
}
