//! Limits the lookups of regions by id that are in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use crate::task::{KeyQueues, QueuePermit};

/// The most requests in flight.
const LANES: u8 = 32;

/// Queues that the lookups enter in rotation. The first lookup of each is in flight.
#[derive(Default)]
pub(super) struct Lanes {
    key_queues: Arc<KeyQueues>,
    next: AtomicU8,
}

impl Lanes {
    pub(super) fn enter(&self) -> QueuePermit {
        let lane = self.next.fetch_add(1, Ordering::Relaxed) % LANES;
        self.key_queues.enter(vec![lane].into())
    }
}
