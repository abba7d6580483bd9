//! TiKV's latches, which let the writes of a key run one at a time, in the order of arrival.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use tikv_core::driver::{Endpoint, Instant};
use tikv_core::wire::Command;

/// The latches that are held, each with its waiters.
#[derive(Default)]
pub(super) struct Latches(BTreeMap<Bytes, VecDeque<Request>>);

impl Latches {
    /// Returns the request if it now has all of its latches, and queues it otherwise.
    pub(super) fn acquire(&mut self, mut request: Request) -> Option<Request> {
        while let Some(key) = request.keys.get(request.latches_held) {
            if let Some(waiters) = self.0.get_mut(key) {
                waiters.push_back(request);
                return None;
            }
            self.0.insert(key.clone(), VecDeque::new());
            request.latches_held += 1;
        }
        Some(request)
    }

    /// Passes a latch to its first waiter, and returns that request.
    pub(super) fn release(&mut self, key: &Bytes) -> Option<Request> {
        let Some(mut next) = self.0.get_mut(key)?.pop_front() else {
            self.0.remove(key);
            return None;
        };
        next.latches_held += 1;
        Some(next)
    }

    /// Removes a request if it still waits for the latch of `key`.
    pub(super) fn remove_waiter(&mut self, id: u64, key: &Bytes) -> Option<Request> {
        let waiters = self.0.get_mut(key)?;
        waiters.remove(waiters.iter().position(|it| it.id == id)?)
    }
}

/// A request that a server has not executed yet.
pub(super) struct Request {
    pub(super) id: u64,
    pub(super) to: Arc<Endpoint>,
    pub(super) command: Command,
    pub(super) arrival: Instant,
    /// See [`latched_keys`].
    pub(super) keys: Vec<Bytes>,
    pub(super) latches_held: usize,
}

/// The keys whose latches a command needs. They are sorted, which prevents deadlocks.
pub(super) fn latched_keys(command: &Command) -> Vec<Bytes> {
    let mut keys = match command {
        Command::Prewrite(it) => it.mutations.iter().map(|it| it.key.clone()).collect(),
        Command::PessimisticLock(it) => it.mutations.iter().map(|it| it.key.clone()).collect(),
        Command::PessimisticRollback(it) => it.keys.clone(),
        Command::Commit(it) => it.keys.clone(),
        Command::BatchRollback(it) => it.keys.clone(),
        Command::ResolveLock(it) => it.keys.clone(),
        Command::CheckSecondaryLocks(it) => it.keys.clone(),
        Command::CheckTxnStatus(it) => vec![it.primary_key.clone()],
        Command::TxnHeartBeat(it) => vec![it.primary_lock.clone()],
        _ => Vec::new(),
    };
    keys.sort();
    keys.dedup();
    keys
}
