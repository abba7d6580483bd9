//! Limits the unbatched region lookups in flight, and shares their results with those that wait.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::lookup_batch::{PdRegion, Query};
use crate::base::Mutex;
use crate::task::{KeyQueues, QueuePermit};

/// The most requests in flight.
const LANES: u64 = 32;
/// The most regions that are kept for waiting lookups.
const RECENT_MAX: usize = 10_000;

/// Queues that the lookups enter in rotation. The first lookup of each is in flight.
#[derive(Default)]
pub(super) struct Lanes {
    key_queues: Arc<KeyQueues>,
    /// The number of lookups that have entered.
    pub(super) entered: AtomicU64,
    /// Freed when the last lookup ends.
    recent: Mutex<Weak<Recent>>,
}

impl Lanes {
    /// Returns the number of the lookup, too.
    pub(super) fn enter(&self) -> (u64, QueuePermit, Arc<Recent>) {
        let number = self.entered.fetch_add(1, Ordering::Relaxed);
        let turn = self.key_queues.enter(vec![(number % LANES) as u8].into());
        let mut shared = self.recent.lock();
        let recent = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&recent);
        (number, turn, recent)
    }
}

/// The regions that PD has returned while lookups wait, by start key.
#[derive(Default)]
pub(super) struct Recent(Mutex<BTreeMap<Bytes, (Requested, PdRegion)>>);

#[derive(Clone, Copy)]
pub(super) struct Requested {
    /// The number of lookups that had entered when the request was sent. For those, the response is
    /// as current as one of their own.
    pub(super) entered: u64,
    pub(super) with_buckets: bool,
}

impl Recent {
    pub(super) fn add(&self, requested: Requested, found: &PdRegion) {
        let mut regions = self.0.lock();
        if regions.len() >= RECENT_MAX {
            regions.clear();
        }
        regions.insert(found.region.start_key.clone(), (requested, found.clone()));
    }

    pub(super) fn find(&self, number: u64, query: &Query) -> Option<PdRegion> {
        let Query::Holding { key, with_buckets } = query else {
            return None;
        };
        let regions = self.0.lock();
        let (_, (requested, found)) = regions.range(..=key.clone()).next_back()?;
        let fits = number < requested.entered && (requested.with_buckets || !with_buckets);
        let end = &found.region.end_key;
        (fits && (end.is_empty() || key < end)).then(|| found.clone())
    }
}
