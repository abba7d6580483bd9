//! Finds the pessimistic transaction whose start timestamp a program has given to a snapshot.
//!
//! A read through that snapshot may bypass a lock, or wait for it, where `tikv-client` returns the
//! holder's commit or fails. The transaction must learn of that, or it could overwrite the commit.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tikv::{Timestamp, Transaction};

/// The transactions of one client whose start timestamps the program has.
#[derive(Clone, Debug, Default)]
pub(super) struct StartTimestamps(Arc<Mutex<Entries>>);

type Entries = BTreeMap<Timestamp, Weak<Transaction>>;

/// An entry, which is removed when this is dropped.
#[derive(Debug)]
pub(super) struct Registration {
    timestamps: StartTimestamps,
    at: Timestamp,
    /// The only strong reference, so that a snapshot does not keep the transaction open.
    _txn: Arc<Transaction>,
}

impl StartTimestamps {
    pub(super) fn register(&self, at: Timestamp, txn: &Transaction) -> Registration {
        let txn = Arc::new(txn.clone());
        self.entries().insert(at, Arc::downgrade(&txn));
        Registration {
            timestamps: self.clone(),
            at,
            _txn: txn,
        }
    }

    pub(super) fn find(&self, at: Timestamp) -> Option<Weak<Transaction>> {
        self.entries().get(&at).cloned()
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.timestamps.entries().remove(&self.at);
    }
}
