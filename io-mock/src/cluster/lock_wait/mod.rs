//! The queues of requests that wait for locks.
//!
//! This file only keeps state. [`wake_up`] decides when a request gets which response, and
//! [`deadlock_detector`] finds deadlocks. A wait belongs to the store that received the request. It
//! ends when the store restarts, but not when the region changes.
//!
//! There is no clock. The caller must call
//! [`take_finished_waits`](super::ClusterState::take_finished_waits) after every request, and at
//! the time that [`next_timer_ms`](super::ClusterState::next_timer_ms) returns.

pub mod deadlock_detector;
mod planted;
pub mod wake_up;

use std::collections::{BTreeMap, BTreeSet};

use tikv_proto::kvrpcpb::{LockInfo, PessimisticLockRequest};

use super::key::Key;
use super::types::StoreId;
pub use super::types::WaiterId;
use deadlock_detector::Detector;

/// The longest wait, and the default.
pub const WAIT_MS_MAX: u64 = 1000;
/// Delay between a release and the wake-up of the waiters that are not first in the queue.
pub const WAKE_UP_DELAY_MS: u64 = 20;

/// How long a request may wait. `None` if it must not wait.
pub(crate) fn wait_ms(request: &PessimisticLockRequest) -> Option<u64> {
    match request.wait_timeout {
        0 => Some(WAIT_MS_MAX),
        asked => u64::try_from(asked)
            .ok()
            .map(|asked| asked.min(WAIT_MS_MAX)),
    }
}

/// The immediate result of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum CommandReply<T> {
    /// The response.
    Ready(T),
    /// The request waits. The response comes later, with this id.
    Waiting(WaiterId),
}

/// The last release of a key's lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LockRelease {
    /// The transaction that held the lock.
    pub(super) start_ts: u64,
    /// The commit version; 0 if it was rolled back.
    pub(super) commit_ts: u64,
}

/// A request that waits.
#[derive(Clone, Debug)]
pub(super) struct Waiter {
    pub(super) store: StoreId,
    pub(super) key: Key,
    pub(super) request: PessimisticLockRequest,
    /// It waits for a shared lock.
    pub(super) shared: bool,
    /// It acquires the lock when it wakes up (TiKV's `WakeUpModeForceLock`).
    pub(super) force: bool,
    /// The lock it waits for.
    pub(super) lock: LockInfo,
    /// When another transaction acquired the lock, if that has happened.
    pub(super) lock_changed_ms: Option<u64>,
    /// The transactions that the deadlock detector has an edge to.
    pub(super) detected: Vec<u64>,
    pub(super) deadline_ms: u64,
    /// Number of wake-ups of the queue when it was added.
    pub(super) came_after: u64,
}

impl Waiter {
    pub(super) fn start_ts(&self) -> u64 {
        self.request.start_version
    }

    /// The transactions that hold the lock: one, or all members of a shared lock.
    pub(super) fn holders(&self) -> Vec<u64> {
        if self.lock.shared_lock_infos.is_empty() {
            return vec![self.lock.lock_version];
        }
        let members = self.lock.shared_lock_infos.iter();
        members.map(|lock| lock.lock_version).collect()
    }
}

/// The waiters for one key.
#[derive(Clone, Debug, Default)]
struct Queue {
    /// Ordered by start version.
    order: BTreeSet<(u64, WaiterId)>,
    /// Number of releases that have woken up waiters.
    releases: u64,
    last: LockRelease,
    /// When the delayed waiters wake up.
    rest_ms: Option<u64>,
}

/// All waiters of the cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct LockWaits {
    last_waiter_id: u64,
    waiters: BTreeMap<WaiterId, Waiter>,
    queues: BTreeMap<(StoreId, Key), Queue>,
    timeouts: BTreeSet<(u64, WaiterId)>,
    rests: BTreeSet<(u64, StoreId, Key)>,
    pub(super) detector: Detector,
}

/// A timer that has fired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TimerEvent {
    /// A request has reached its timeout.
    Timeout(WaiterId),
    /// The delayed waiters of a key wake up.
    DelayedWakeUp(StoreId, Key),
}

impl LockWaits {
    /// Whether a key has waiters.
    pub(super) fn has_queue(&self, store: StoreId, key: &Key) -> bool {
        !self.queues.is_empty() && self.queues.contains_key(&(store, key.clone()))
    }

    /// Allocates an id.
    pub(super) fn next_waiter_id(&mut self) -> WaiterId {
        self.last_waiter_id += 1;
        WaiterId(self.last_waiter_id)
    }

    /// Adds a waiter to the queue of its key.
    pub(super) fn push(&mut self, waiter_id: WaiterId, mut waiter: Waiter) {
        let place = (waiter.store, waiter.key.clone());
        let queue = self.queues.entry(place).or_default();
        waiter.came_after = queue.releases;
        queue.order.insert((waiter.start_ts(), waiter_id));
        self.timeouts.insert((waiter.deadline_ms, waiter_id));
        self.waiters.insert(waiter_id, waiter);
    }

    /// Removes a waiter from its queue, and the queue if it is empty. The edges in the deadlock
    /// detector stay.
    fn take(&mut self, waiter_id: WaiterId) -> Option<Waiter> {
        let waiter = self.waiters.remove(&waiter_id)?;
        self.timeouts.remove(&(waiter.deadline_ms, waiter_id));
        let place = (waiter.store, waiter.key.clone());
        if let Some(queue) = self.queues.get_mut(&place) {
            queue.order.remove(&(waiter.start_ts(), waiter_id));
            if queue.order.is_empty() {
                if let Some(at) = queue.rest_ms {
                    self.rests.remove(&(at, place.0, place.1.clone()));
                }
                self.queues.remove(&place);
            }
        }
        Some(waiter)
    }

    /// Removes a waiter completely.
    pub(super) fn remove(&mut self, waiter_id: WaiterId) -> Option<Waiter> {
        let mut waiter = self.take(waiter_id)?;
        self.forget(&mut waiter);
        Some(waiter)
    }

    /// Removes a waiter's edges from the deadlock detector.
    pub(super) fn forget(&mut self, waiter: &mut Waiter) {
        for holder in std::mem::take(&mut waiter.detected) {
            self.detector.forget(waiter.start_ts(), holder, &waiter.key);
        }
    }

    /// A waiter.
    pub(super) fn get(&self, waiter_id: WaiterId) -> Option<&Waiter> {
        self.waiters.get(&waiter_id)
    }

    /// A waiter, mutable.
    pub(super) fn get_mut(&mut self, waiter_id: WaiterId) -> Option<&mut Waiter> {
        self.waiters.get_mut(&waiter_id)
    }

    /// The waiters for a key, in the order of the queue.
    pub(super) fn queue(&self, store: StoreId, key: &Key) -> Vec<WaiterId> {
        let queue = self.queues.get(&(store, key.clone()));
        let order = queue.into_iter().flat_map(|queue| &queue.order);
        order.map(|(_, waiter_id)| *waiter_id).collect()
    }

    /// All waiters on a store.
    pub(super) fn on_store(&self, store: StoreId) -> Vec<WaiterId> {
        let waiters = self.waiters.iter();
        waiters
            .filter(|(_, waiter)| waiter.store == store)
            .map(|(waiter_id, _)| *waiter_id)
            .collect()
    }

    /// Takes the first waiter of a key, and the ones behind it that can share the lock. If one of
    /// them does not acquire the lock itself, the other waiters wake up after a delay.
    pub(super) fn pop(
        &mut self,
        now_ms: u64,
        store: StoreId,
        key: &Key,
        release: LockRelease,
    ) -> Vec<(WaiterId, Waiter)> {
        let place = (store, key.clone());
        let Some(queue) = self.queues.get_mut(&place) else {
            return Vec::new();
        };
        queue.last = release;
        let mut group = Vec::new();
        for (_, waiter_id) in &queue.order {
            let shared = self.waiters.get(waiter_id).is_some_and(|one| one.shared);
            if !group.is_empty() && !shared {
                break;
            }
            group.push(*waiter_id);
            if !shared {
                break;
            }
        }
        let leaves_it =
            |waiter_id: &WaiterId| self.waiters.get(waiter_id).is_some_and(|one| !one.force);
        if group.iter().any(leaves_it) {
            queue.releases += 1;
            if queue.order.len() > group.len() {
                let at = now_ms + WAKE_UP_DELAY_MS;
                if let Some(before) = queue.rest_ms.replace(at) {
                    self.rests.remove(&(before, store, key.clone()));
                }
                self.rests.insert((at, store, key.clone()));
            }
        }
        let group = group.into_iter();
        group
            .filter_map(|waiter_id| self.take(waiter_id).map(|waiter| (waiter_id, waiter)))
            .collect()
    }

    /// Takes the waiters that were in the queue at the last release, up to the first one that
    /// acquires the lock itself.
    pub(super) fn pop_delayed(
        &mut self,
        store: StoreId,
        key: &Key,
    ) -> (LockRelease, Vec<(WaiterId, Waiter)>) {
        let place = (store, key.clone());
        let mut popped = Vec::new();
        let Some(queue) = self.queues.get_mut(&place) else {
            return (LockRelease::default(), popped);
        };
        let (release, releases) = (queue.last, queue.releases);
        if let Some(at) = queue.rest_ms.take() {
            self.rests.remove(&(at, store, key.clone()));
        }
        for waiter_id in self.queue(store, key) {
            let waits = self.get(waiter_id);
            if waits.is_none_or(|one| one.came_after >= releases) {
                break;
            }
            if let Some(waiter) = self.take(waiter_id) {
                let takes_it = waiter.force;
                popped.push((waiter_id, waiter));
                if takes_it {
                    break;
                }
            }
        }
        (release, popped)
    }

    /// When the next timer fires.
    pub(super) fn next_ms(&self) -> Option<u64> {
        let timeout = self.timeouts.first().map(|(at, _)| *at);
        let rest = self.rests.first().map(|(at, ..)| *at);
        match (timeout, rest) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (one, other) => one.or(other),
        }
    }

    /// The first timer that has fired by now, with its time.
    pub(super) fn next_due(&self, now_ms: u64) -> Option<(u64, TimerEvent)> {
        let timeout = self.timeouts.first().filter(|(at, _)| *at <= now_ms);
        let rest = self.rests.first().filter(|(at, ..)| *at <= now_ms);
        match (timeout, rest) {
            (Some((at, _)), Some((sooner, store, key))) if sooner <= at => {
                Some((*sooner, TimerEvent::DelayedWakeUp(*store, key.clone())))
            }
            (None, Some((at, store, key))) => {
                Some((*at, TimerEvent::DelayedWakeUp(*store, key.clone())))
            }
            (Some((at, waiter_id)), _) => Some((*at, TimerEvent::Timeout(*waiter_id))),
            (None, None) => None,
        }
    }
}
