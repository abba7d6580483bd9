//! The progress of one background task: when it last completed a batch, and which stores it waits for.
//!
//! Requests record it, and `txn::unattended` reads it. No decision is made here.

use std::sync::atomic::{AtomicBool, Ordering};

use smallvec::SmallVec;

use crate::sync::Mutex;
use crate::time::Instant;

/// The progress of a task. Nothing is recorded before [`start`](Self::start).
#[derive(Default)]
pub(crate) struct Progress {
    is_started: AtomicBool,
    state: Mutex<State>,
}

#[derive(Clone, Default)]
pub(crate) struct State {
    /// When the last batch was completed, or recording began.
    pub(crate) advanced_at: Instant,
    /// The store of each request in flight.
    pub(crate) stores: SmallVec<[u64; 2]>,
}

impl Progress {
    pub(crate) fn start(&self, now: Instant) {
        self.is_started.store(true, Ordering::Relaxed);
        *self.state.lock() = State {
            advanced_at: now,
            stores: SmallVec::new(),
        };
    }

    pub(crate) fn is_started(&self) -> bool {
        self.is_started.load(Ordering::Relaxed)
    }

    /// Records a completed batch. A response that leads to a retry is no progress.
    pub(crate) fn advance(&self, now: Instant) {
        self.state.lock().advanced_at = now;
    }

    pub(crate) fn on_request(&self, store: u64) {
        self.state.lock().stores.push(store);
    }

    pub(crate) fn on_request_ended(&self, store: u64) {
        let stores = &mut self.state.lock().stores;
        if let Some(index) = stores.iter().position(|id| *id == store) {
            stores.swap_remove(index);
        }
    }

    pub(crate) fn state(&self) -> State {
        self.state.lock().clone()
    }
}
