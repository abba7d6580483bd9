//! Tracks the locks that the calls of a client wait for. (client-go: `LockResolver.Resolving`)

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::{Mutex, OnDrop, Timestamp};
use crate::txn::lock::TxnLock;

/// The calls that have met locks and have not ended.
#[derive(Default)]
pub(super) struct ResolvingCalls {
    table: Mutex<ResolvingTable>,
}

#[derive(Default)]
struct ResolvingTable {
    /// The number of the next call.
    next: u64,
    waits: BTreeMap<u64, ResolvingCall>,
}

/// A call that waits for locks.
struct ResolvingCall {
    /// The timestamp of its transaction or snapshot.
    waiting: Timestamp,
    locks: Vec<TxnLock>,
}

impl ResolvingCalls {
    /// Lists a call until the result is dropped.
    pub(super) fn enter(
        self: &Arc<Self>,
        waiting: Timestamp,
        locks: Vec<TxnLock>,
    ) -> impl Send + Sync + use<> {
        let mut table = self.table.lock();
        let number = table.next;
        table.next += 1;
        table.waits.insert(number, ResolvingCall { waiting, locks });
        let calls = self.clone();
        OnDrop(move || drop(calls.table.lock().waits.remove(&number)))
    }

    /// Each lock, with the timestamp of its waiter.
    pub(super) fn all(&self) -> Vec<(Timestamp, TxnLock)> {
        let table = self.table.lock();
        let mut all = Vec::new();
        for ResolvingCall { waiting, locks } in table.waits.values() {
            all.extend(locks.iter().map(|lock| (*waiting, lock.clone())));
        }
        all
    }
}
