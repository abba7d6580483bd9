//! Tracks the locks that the calls of a client wait for. (client-go: `LockResolver.Resolving`)

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::{Mutex, Timestamp};
use crate::txn::lock::TxnLock;

/// The calls that have met locks and have not ended.
#[derive(Default)]
pub(super) struct ResolvingCalls(Mutex<ResolvingTable>);

#[derive(Default)]
struct ResolvingTable {
    /// Numbers the calls.
    next: u64,
    waits: BTreeMap<u64, ResolvingCall>,
}

/// A transaction or snapshot, by its timestamp, and the locks that it waits for.
type ResolvingCall = (Timestamp, Vec<TxnLock>);

/// Keeps a call listed until this is dropped.
struct Listed {
    waits: Arc<ResolvingCalls>,
    number: u64,
}

impl ResolvingCalls {
    /// Lists a call until the result is dropped.
    pub(super) fn enter(
        self: &Arc<Self>,
        waiting: Timestamp,
        locks: Vec<TxnLock>,
    ) -> impl Send + Sync + use<> {
        let mut table = self.0.lock();
        let number = table.next;
        table.next += 1;
        table.waits.insert(number, (waiting, locks));
        Listed {
            waits: self.clone(),
            number,
        }
    }

    /// Each lock, with the timestamp of its waiter.
    pub(super) fn all(&self) -> Vec<(Timestamp, TxnLock)> {
        let table = self.0.lock();
        let waits = table.waits.values();
        let each = |(waiting, locks): &ResolvingCall| {
            let waiting = *waiting;
            let locks = locks.clone().into_iter();
            locks.map(move |lock| (waiting, lock))
        };
        waits.flat_map(each).collect()
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.waits.0.lock().waits.remove(&self.number);
    }
}
