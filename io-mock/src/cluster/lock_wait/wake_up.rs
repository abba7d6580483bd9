//! Queues lock requests and wakes them up: the first one when a lock is released, the others after
//! a delay. Also handles timeouts and deadlocks.
//!
//! In normal mode a waiter gets an error and must send its request again. In force-lock mode it
//! acquires the lock here, by [`pessimistic_lock`](crate::cluster::commands::pessimistic_lock).

use tikv_proto::kvrpcpb::write_conflict::Reason;
use tikv_proto::kvrpcpb::{
    GetLockWaitInfoRequest, GetLockWaitInfoResponse, LockInfo, PessimisticLockRequest,
    PessimisticLockResponse,
};

use super::deadlock_detector::{DetectorLocation, wait_for_entry};
use super::{CommandReply, LockRelease, TimerEvent, Waiter, WaiterId, planted, wait_ms};
use crate::cluster::ClusterState;
use crate::cluster::commands::pessimistic_lock::{
    LockConflict, LockOutcome, failed_response, failed_results, forces, response,
};
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::key::Key;
use crate::cluster::mvcc::engine::Modify;
use crate::cluster::mvcc::error::MvccError;
use crate::cluster::mvcc::lock::{KeyLock, Lock};
use crate::cluster::mvcc::write_batch::ReleasedLock;
use crate::cluster::types::{RegionId, StoreId};
use crate::cluster::version::Feature;

/// The response to a request that has waited, or an error if its store was stopped.
pub type FinishedWait = (WaiterId, Result<PessimisticLockResponse, GrpcError>);

/// A lock that has been removed temporarily.
enum HiddenLock {
    InMemory(RegionId, Lock),
    Stored(Lock),
}

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Locks keys of one region. If another transaction holds a lock and the request allows
    /// waiting, [`take_finished_waits`](ClusterState::take_finished_waits) returns the response
    /// later.
    pub fn begin_pessimistic_lock(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: PessimisticLockRequest,
    ) -> CommandReply<PessimisticLockResponse> {
        let force = forces(&request);
        let result = self.first_pessimistic_lock(now_ms, store, &request);
        match (result, wait_ms(&request)) {
            (Ok(LockOutcome::Blocked(blocked)), Some(wait_ms)) if blocked.waitable => {
                let deadline_ms = now_ms + wait_ms;
                match self.wait_for_lock(deadline_ms, store, request, force, blocked) {
                    Ok(waiter_id) => CommandReply::Waiting(waiter_id),
                    Err(error) => CommandReply::Ready(failed_response(&error, force)),
                }
            }
            (result, _) => CommandReply::Ready(response(&request, force, result)),
        }
    }

    /// Takes the responses of finished waits, in the order in which they finished. As in TiKV, a
    /// request keeps waiting when its client has disconnected.
    pub fn take_finished_waits(&mut self, now_ms: u64) -> Vec<FinishedWait> {
        self.fire_timers(now_ms);
        std::mem::take(&mut self.finished)
    }

    /// Handles all timers that have fired. Must be called before every request, so that events keep
    /// their order in time.
    pub fn fire_timers(&mut self, now_ms: u64) {
        while let Some((at, due)) = self.lock_waits.next_due(now_ms) {
            match due {
                TimerEvent::Timeout(waiter_id) => self.time_out(at, waiter_id),
                TimerEvent::DelayedWakeUp(store, key) => self.wake_rest(at, store, &key),
            }
        }
        self.fire_change_data_timers(now_ms);
    }

    /// When [`take_finished_waits`](Self::take_finished_waits) must be called next, if no request
    /// comes before. `None` if no request waits, and no change feed is open.
    pub fn next_timer_ms(&self) -> Option<u64> {
        if !self.finished.is_empty() || self.has_ready_reads() {
            return Some(0);
        }
        let waits = [
            self.lock_waits.next_ms(),
            self.next_delayed_ms(),
            self.change_data.next_timer_ms(),
        ];
        waits.into_iter().flatten().min()
    }

    /// Lists the waiters on a store.
    pub fn get_lock_wait_info(
        &mut self,
        _now_ms: u64,
        store: StoreId,
        _request: GetLockWaitInfoRequest,
    ) -> GetLockWaitInfoResponse {
        let mut entries = Vec::new();
        for waiter_id in self.lock_waits.on_store(store) {
            let Some(waiter) = self.lock_waits.get(waiter_id) else {
                continue;
            };
            // The holder of a shared lock is reported as 0.
            let holder = waiter.lock.lock_version;
            let entry = wait_for_entry(waiter.start_ts(), holder, &waiter.key, &tag(waiter));
            entries.push(entry);
        }
        GetLockWaitInfoResponse {
            entries,
            ..GetLockWaitInfoResponse::default()
        }
    }

    /// Adds a request to the queue, unless that would cause a deadlock.
    fn wait_for_lock(
        &mut self,
        deadline_ms: u64,
        store: StoreId,
        request: PessimisticLockRequest,
        force: bool,
        blocked: LockConflict,
    ) -> Result<WaiterId, MvccError> {
        let mut waiter = Waiter {
            store,
            key: Key::encode(&blocked.lock.key),
            request,
            shared: blocked.shared,
            force,
            lock: *blocked.lock,
            lock_changed_ms: None,
            detected: Vec::new(),
            deadline_ms,
            came_after: 0,
        };
        self.detect(&mut waiter)?;
        let waiter_id = self.lock_waits.next_waiter_id();
        self.lock_waits.push(waiter_id, waiter);
        Ok(waiter_id)
    }

    /// Adds the edges of a waiter to the deadlock detector.
    fn detect(&mut self, waiter: &mut Waiter) -> Result<(), MvccError> {
        if planted::skips_deadlock_detection() {
            return Ok(());
        }
        // A transaction without other locks cannot cause a deadlock.
        if waiter.request.is_first_lock {
            return Ok(());
        }
        let is_shared = !waiter.lock.shared_lock_infos.is_empty();
        if is_shared && !self.store_has(waiter.store, Feature::SharedLockDeadlocks) {
            return Ok(());
        }
        let seat = self.regions.find(&[]).and_then(DetectorLocation::at);
        let seat = seat.filter(|seat| self.is_up(seat.store()));
        self.lock_waits.detector.move_to(seat);
        let (start_ts, tag) = (waiter.start_ts(), tag(waiter));
        for holder in waiter.holders() {
            let detector = &mut self.lock_waits.detector;
            if let Err(deadlock) = detector.detect(start_ts, holder, &waiter.key, &tag) {
                self.lock_waits.forget(waiter);
                return Err(MvccError::Deadlock(deadlock));
            }
            waiter.detected.push(holder);
        }
        Ok(())
    }

    /// Free keys with waiters have been locked again: their waiters wait for the new locks now.
    pub(in crate::cluster) fn update_waiters_for_new_locks(
        &mut self,
        now_ms: u64,
        store: StoreId,
        locks: Vec<(Key, KeyLock)>,
    ) {
        for (key, lock) in locks {
            let info = match &lock {
                KeyLock::Exclusive(lock) => lock.info(key.decode()),
                KeyLock::Shared(shared) => shared.info(key.decode()),
            };
            for waiter_id in self.lock_waits.queue(store, &key) {
                if let Err(error) = self.note_new_lock(now_ms, waiter_id, &info) {
                    self.lock_waits.remove(waiter_id);
                    self.finished
                        .push((waiter_id, Ok(failed_response(&error, true))));
                }
            }
        }
    }

    fn note_new_lock(
        &mut self,
        now_ms: u64,
        waiter_id: WaiterId,
        lock: &LockInfo,
    ) -> Result<(), MvccError> {
        let Some(waiter) = self.lock_waits.get_mut(waiter_id) else {
            return Ok(());
        };
        waiter.lock_changed_ms = Some(now_ms);
        let both_shared =
            !waiter.lock.shared_lock_infos.is_empty() && !lock.shared_lock_infos.is_empty();
        if waiter.lock.lock_version == lock.lock_version && !both_shared {
            return Ok(());
        }
        waiter.lock = lock.clone();
        // In normal mode the client sends the request again, so its edges need no update.
        if !waiter.force {
            return Ok(());
        }
        let mut waiter = waiter.clone();
        self.lock_waits.forget(&mut waiter);
        let result = self.detect(&mut waiter);
        if let Some(known) = self.lock_waits.get_mut(waiter_id) {
            known.detected = waiter.detected;
        }
        result
    }

    /// Wakes up the first waiters of released locks.
    pub(in crate::cluster) fn wake(
        &mut self,
        now_ms: u64,
        store: StoreId,
        released: Vec<ReleasedLock>,
    ) {
        for one in planted::released_locks(released) {
            let release = LockRelease {
                start_ts: one.start_ts,
                commit_ts: one.commit_ts,
            };
            let popped = self.lock_waits.pop(now_ms, store, &one.key, release);
            self.wake_popped(now_ms, release, popped);
        }
    }

    fn wake_rest(&mut self, now_ms: u64, store: StoreId, key: &Key) {
        let (release, popped) = self.lock_waits.pop_delayed(store, key);
        self.wake_popped(now_ms, release, popped);
    }

    fn wake_popped(&mut self, now_ms: u64, release: LockRelease, popped: Vec<(WaiterId, Waiter)>) {
        // TiKV runs all force-lock waiters that wake up together in one command. Each of them sees
        // the key as it was before, so each one succeeds, and the last one holds the lock.
        let mut together = Vec::new();
        for (waiter_id, mut waiter) in popped {
            if waiter.force {
                let (key, start_ts) = (waiter.key.clone(), waiter.start_ts());
                let hidden = self.hide_lock(&key, &together);
                self.resume(now_ms, waiter_id, waiter);
                if let Some(hidden) = hidden {
                    self.show_lock(key, hidden);
                }
                together.push(start_ts);
                continue;
            }
            self.lock_waits.forget(&mut waiter);
            let error = MvccError::WriteConflict {
                start_ts: waiter.start_ts(),
                conflict_start_ts: release.start_ts,
                conflict_commit_ts: release.commit_ts,
                key: waiter.key.decode(),
                primary: waiter.request.primary_lock.clone(),
                reason: Reason::PessimisticRetry,
            };
            self.finished
                .push((waiter_id, Ok(failed_response(&error, false))));
        }
    }

    /// Removes the lock of a key if one of these transactions holds it.
    fn hide_lock(&mut self, key: &Key, holders: &[u64]) -> Option<HiddenLock> {
        let id = self.regions.find(key.encoded())?.meta.id;
        let region = self.regions.get_mut(id)?;
        let of_them = |lock: &Lock| holders.contains(&lock.start_ts);
        if region.memory_locks.get(key).is_some_and(of_them) {
            let lock = region.memory_locks.remove(key)?;
            return Some(HiddenLock::InMemory(id, lock));
        }
        match self.engine.lock(key) {
            Some(KeyLock::Exclusive(lock)) if of_them(lock) => {
                let lock = lock.clone();
                self.engine.apply(Modify::DeleteLock(key.clone()));
                Some(HiddenLock::Stored(lock))
            }
            Some(KeyLock::Exclusive(_) | KeyLock::Shared(_)) | None => None,
        }
    }

    /// Restores a removed lock, unless the key has a new one.
    fn show_lock(&mut self, key: Key, hidden: HiddenLock) {
        let region = self.regions.find(key.encoded());
        let in_memory = region.is_some_and(|region| region.memory_locks.contains_key(&key));
        if in_memory || self.engine.lock(&key).is_some() {
            return;
        }
        match hidden {
            HiddenLock::InMemory(id, lock) => {
                if let Some(region) = self.regions.get_mut(id) {
                    region.memory_locks.insert(key, lock);
                }
            }
            HiddenLock::Stored(lock) => self
                .engine
                .apply(Modify::PutLock(key, KeyLock::Exclusive(lock))),
        }
    }

    /// Runs the request of a force-lock waiter again.
    fn resume(&mut self, now_ms: u64, waiter_id: WaiterId, mut waiter: Waiter) {
        let result = self.resume_pessimistic_lock(now_ms, waiter.store, &waiter.request);
        let answer = match result {
            // Another transaction has acquired the lock. Its lock has been recorded by
            // `update_waiters_for_new_locks`.
            Ok(LockOutcome::Blocked(blocked)) if blocked.waitable => {
                waiter.shared = false;
                self.lock_waits.push(waiter_id, waiter);
                return;
            }
            Ok(LockOutcome::Blocked(blocked)) => {
                failed_response(&MvccError::KeyIsLocked(blocked.lock), true)
            }
            Ok(outcome @ LockOutcome::Granted(_)) => response(&waiter.request, true, Ok(outcome)),
            // A request that has waited gets one result per key, also if the whole request fails.
            Err(failure) => {
                let told = response(&waiter.request, true, Err(failure));
                PessimisticLockResponse {
                    results: failed_results(),
                    ..told
                }
            }
        };
        self.lock_waits.forget(&mut waiter);
        self.finished.push((waiter_id, Ok(answer)));
    }

    fn time_out(&mut self, now_ms: u64, waiter_id: WaiterId) {
        let Some(waiter) = self.lock_waits.remove(waiter_id) else {
            return;
        };
        let mut lock = Box::new(waiter.lock);
        if let Some(at) = waiter.lock_changed_ms {
            lock.duration_to_last_update_ms = now_ms.saturating_sub(at).max(1);
        }
        let answer = failed_response(&MvccError::KeyIsLocked(lock), waiter.force);
        self.finished.push((waiter_id, Ok(answer)));
    }

    /// Ends all waits on a store that has stopped.
    pub(in crate::cluster) fn cancel_waits_on_store(&mut self, store: StoreId) {
        self.lock_waits.detector.restart(store);
        for waiter_id in self.lock_waits.on_store(store) {
            self.lock_waits.remove(waiter_id);
            let error = GrpcError::new(GrpcCode::Unavailable, "connection closed");
            self.finished.push((waiter_id, Err(error)));
        }
    }
}

fn tag(waiter: &Waiter) -> bytes::Bytes {
    let context = waiter.request.context.as_ref();
    context.map_or_else(bytes::Bytes::new, |context| {
        context.resource_group_tag.clone()
    })
}
