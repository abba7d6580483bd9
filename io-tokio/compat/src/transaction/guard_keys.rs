//! The keys that a program locks before it reads the data which they guard.
//!
//! Each commit under such a lock outdates the snapshots of all its waiters. They would each take
//! the lock, work and fail in turn, so that one transaction commits for each pass through the
//! queue. So once a transaction has failed that way, later ones take their snapshot after the wait.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use tikv::Key;

/// A key that is forgotten costs one more conflict.
const KEYS_MAX: usize = 256;

/// The guard keys that a client and its clones have found last.
#[derive(Debug, Default)]
pub(super) struct GuardKeys(Mutex<VecDeque<Key>>);

impl GuardKeys {
    pub(super) fn contains(&self, key: &Key) -> bool {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .contains(key)
    }

    pub(super) fn insert(&self, key: &Key) {
        let mut keys = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !keys.contains(key) {
            // A copy, since the key of a conflict would keep its whole response in memory.
            keys.push_front(key[..].into());
            keys.truncate(KEYS_MAX);
        }
    }
}
