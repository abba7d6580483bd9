//! Finds the pessimistic transaction whose start timestamp a program has given to a snapshot.
//!
//! A read through that snapshot may bypass a lock, or wait for it, where `tikv-client` returns the
//! holder's commit or fails. The transaction must learn of that, or it could overwrite the commit.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tikv::Timestamp;

/// The transactions of one client whose start timestamps the program has.
#[derive(Debug)]
pub(super) struct StartTimestamps<T>(Mutex<BTreeMap<Timestamp, Weak<T>>>);

impl<T> StartTimestamps<T> {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(StartTimestamps(Mutex::default()))
    }

    pub(super) fn insert(&self, at: Timestamp, txn: &Arc<T>) {
        self.entries().insert(at, Arc::downgrade(txn));
    }

    pub(super) fn remove(&self, at: Timestamp) {
        self.entries().remove(&at);
    }

    /// The reference is weak, so that a snapshot does not keep the transaction open.
    pub(super) fn find(&self, at: Timestamp) -> Option<Weak<T>> {
        self.entries().get(&at).cloned()
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<Timestamp, Weak<T>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
