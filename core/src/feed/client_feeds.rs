//! The state that all feeds of a client share, so that they do not repeat each other's requests.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::machine::STALL_MAX;
use super::shared_stream::SharedStreams;
use crate::base::{Gauge, Instant, Mutex, Timestamp};
use crate::task::ByteLimit;

/// The interval between the checks of a keyspace's state and clock.
pub(super) const KEYSPACE_INTERVAL: Duration = Duration::from_secs(10);
/// The least time between two splits for the same resolved timestamp of a store. A write that hangs
/// holds back all regions of its store, and no split helps against that.
const SPLIT_INTERVAL: Duration = Duration::from_secs(60);

/// The feeds of one client and its clones.
pub(crate) struct ClientFeeds {
    pub(super) streams: SharedStreams,
    /// The feeds that have had dedicated streams from their start.
    pub(super) dedicated: Gauge,
    /// The start timestamps of the transactions that a feed has found open.
    pub(super) open_transactions: RecentItems<Timestamp>,
    /// Lets one feed at a time check that a transaction is still open.
    pub(super) recheck_turn: ByteLimit,
    pub(super) keyspace_checks: RecentItems<()>,
    /// The store and the resolved timestamp of each split for a missing lock.
    pub(super) splits: RecentItems<(u64, Timestamp)>,
}

impl Default for ClientFeeds {
    fn default() -> Self {
        ClientFeeds {
            streams: SharedStreams::default(),
            dedicated: Gauge::default(),
            open_transactions: RecentItems::new(STALL_MAX),
            recheck_turn: ByteLimit::new(1),
            keyspace_checks: RecentItems::new(KEYSPACE_INTERVAL),
            splits: RecentItems::new(SPLIT_INTERVAL),
        }
    }
}

/// A set whose items expire.
pub(super) struct RecentItems<T> {
    ttl: Duration,
    items: Mutex<ExpiringItems<T>>,
}

struct ExpiringItems<T> {
    all: BTreeSet<T>,
    by_expiry: VecDeque<(Instant, T)>,
}

impl<T: Copy + Ord> RecentItems<T> {
    fn new(ttl: Duration) -> Self {
        let items = Mutex::new(ExpiringItems {
            all: BTreeSet::new(),
            by_expiry: VecDeque::new(),
        });
        RecentItems { ttl, items }
    }

    pub(super) fn contains(&self, item: T, now: Instant) -> bool {
        let mut items = self.items.lock();
        items.expire(now);
        items.all.contains(&item)
    }

    /// Adds an item, and returns whether it is new. An item that is present already keeps its time
    /// of expiry.
    pub(super) fn insert(&self, item: T, now: Instant) -> bool {
        let mut items = self.items.lock();
        items.expire(now);
        let is_new = items.all.insert(item);
        if is_new {
            items.by_expiry.push_back((now + self.ttl, item));
        }
        is_new
    }
}

impl<T: Copy + Ord> ExpiringItems<T> {
    fn expire(&mut self, now: Instant) {
        while let Some(&(expires_at, item)) = self.by_expiry.front()
            && expires_at <= now
        {
            self.by_expiry.pop_front();
            self.all.remove(&item);
        }
    }
}
