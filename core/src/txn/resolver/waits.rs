//! Which locks the calls of a client wait for, to be listed. (client-go: `LockResolver.Resolving`)

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::sync::Mutex;
use crate::base::time::Timestamp;
use crate::txn::lock::Lock;

/// The calls that have met locks and have not ended.
#[derive(Default)]
pub(super) struct LockWaits(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// Numbers the calls.
    next: u64,
    waits: BTreeMap<u64, Wait>,
}

/// A transaction or snapshot, by its timestamp, and what it waits for.
type Wait = (Timestamp, Vec<Lock>);

/// Has a call listed until this is dropped.
struct Listed {
    waits: Arc<LockWaits>,
    number: u64,
}

impl LockWaits {
    /// Lists a call until the result is dropped.
    pub(super) fn enter(
        self: &Arc<Self>,
        waiting: Timestamp,
        locks: Vec<Lock>,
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

    /// Each lock, with who waits for it.
    pub(super) fn all(&self) -> Vec<(Timestamp, Lock)> {
        let table = self.0.lock();
        let waits = table.waits.values();
        let each = |(waiting, locks): &Wait| {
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
