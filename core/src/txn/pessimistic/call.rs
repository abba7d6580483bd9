//! The state of one lock call, and how its results are recorded in the transaction. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::locks::TxnLocks;
use super::plan::{LockOptions, LockedKey};
use super::response::LockedValue;
use super::statement::Held;
use super::wait::LockWait;
use crate::base::{Error, Instant, Key, Mutex, Result, Timestamp};
use crate::call::{CallOptions, LateRequests};
use crate::dispatch::SentItems;
use crate::plant;
use crate::txn::buffer::FlagOp;
use crate::txn::unattended::Abandoned;

/// The state of one lock call, shared by its caller, its task and its batches.
pub(super) struct LockCall {
    pub(super) locks: Arc<TxnLocks>,
    pub(super) call_options: Arc<CallOptions>,
    /// Sorted.
    pub(super) keys: Vec<Key>,
    pub(super) options: LockOptions,
    pub(super) wait: LockWait,
    /// The caller's deadline.
    pub(super) deadline: Option<Instant>,
    pub(super) primary: Key,
    /// Whether the first key is the primary because of this call.
    pub(super) is_first: bool,
    /// Whether the transaction has no lock besides the requested one: then it can't be part of a
    /// deadlock.
    pub(super) is_only_lock: bool,
    /// The `for_update_ts` of its next requests, unless the options name one. PD has reached it.
    pub(super) for_update_ts: Mutex<Timestamp>,
    /// The `for_update_ts` of the last request, and when it was sent.
    pub(super) sent: Mutex<(Timestamp, Instant)>,
    /// The result for each key, once it is locked.
    pub(super) found: Mutex<Vec<Option<LockedValue>>>,
    /// The newest commit that its requests have met.
    pub(super) newest: Mutex<Timestamp>,
    /// Whether a delayed lock may have hidden a newer version from any batch.
    pub(super) may_have_missed_commit: AtomicBool,
    /// Whether the caller has stopped waiting, or a part of the call has failed.
    pub(super) is_cancelled: AtomicBool,
    pub(super) abandoned: Abandoned,
    /// The keys that its requests may have locked.
    pub(super) sent_keys: SentItems,
    pub(super) late: LateRequests,
}

impl LockCall {
    /// Creates the call for `keys`, which are sorted and not empty. The first one becomes the
    /// primary if the transaction has none.
    ///
    /// # Errors
    ///
    /// The transaction has ended, or `only_if_exists` leaves open which key is the primary.
    pub(super) fn new(
        locks: &Arc<TxnLocks>,
        call_options: &Arc<CallOptions>,
        keys: Vec<Key>,
        options: LockOptions,
        has_locks: bool,
        began: Instant,
    ) -> Result<Self> {
        let (primary, is_first) = locks.primary_or(&keys[0])?;
        if is_first && options.only_if_exists && keys.len() > 1 {
            locks.unset_primary();
            return Err(Error::invalid_argument(
                "`only_if_exists` takes one key, as long as the transaction has locked none",
            ));
        }
        let deadline = call_options.deadline(began);
        let lock_ttl = call_options.config.txn.lock_ttl;
        Ok(LockCall {
            locks: locks.clone(),
            call_options: call_options.clone(),
            found: Mutex::new(vec![None; keys.len()]),
            sent_keys: SentItems::none_of(keys.len()),
            is_only_lock: !has_locks && keys.len() == 1,
            keys,
            abandoned: Abandoned::default(),
            options,
            wait: LockWait::new(began, options.timeout, deadline),
            deadline,
            primary,
            is_first,
            for_update_ts: Mutex::default(),
            sent: Mutex::default(),
            newest: Mutex::default(),
            may_have_missed_commit: AtomicBool::new(false),
            is_cancelled: AtomicBool::new(false),
            late: LateRequests::new(lock_ttl, locks.cluster.late_requests.clone()),
        })
    }

    /// Records in the buffer which keys are locked.
    pub(super) fn record(&self) -> Result<()> {
        if self.options.only_if_exists {
            self.locks.state.lock().note_rewritten(&self.keys);
        }
        let mode = match self.options.shared {
            true => FlagOp::SetKeyLockedInShareMode,
            false => FlagOp::SetKeyLockedInExclusiveMode,
        };
        let found = self.found.lock();
        let is_for_statement = self.options.read_ts.is_some() && !self.options.is_permanent;
        if let ([key], [Some(found)]) = (&self.keys[..], &found[..])
            && is_for_statement
        {
            self.record_for_statement(key, found);
            return Ok(());
        }
        // The caller may have been cancelled, and request the same keys again. Or it does not know
        // of conflicts, and a statement requests them later.
        let met = found.iter().flatten().map(|found| found.conflict_ts);
        let met = met.fold(*self.newest.lock(), Timestamp::max);
        self.locks.state.lock().note_conflict(met);
        if self.options.read_ts.is_none() {
            let (locked_at, _) = *self.sent.lock();
            self.locks.state.lock().note_earlier_call(locked_at);
        }
        let mut buffer = self.locks.buffer.lock();
        for (key, found) in self.keys.iter().zip(found.iter()) {
            let exists = found.as_ref().is_some_and(|found| found.exists);
            if self.options.only_if_exists && !exists {
                continue;
            }
            let value = match exists {
                true => FlagOp::SetKeyLockedValueExists,
                false => FlagOp::SetKeyLockedValueNotExists,
            };
            buffer.update_flags(key, &[FlagOp::SetKeyLocked, mode, value])?;
        }
        drop(buffer);
        let kept = self.keys.iter().zip(found.iter());
        let kept =
            kept.filter(|(_, found)| found.as_ref().is_some_and(|found| self.locks_key(found)));
        self.locks.state.lock().keep(kept.map(|(key, _)| key));
        let any_exists = || found.iter().flatten().any(|found| found.exists);
        if self.is_first && self.options.only_if_exists && !any_exists() {
            self.locks.unset_primary();
        }
        Ok(())
    }

    /// Notes that the only key is locked for the statement that is running.
    fn record_for_statement(&self, key: &Key, found: &LockedValue) {
        if self.locks_key(found) {
            let held = Held {
                found: found.clone(),
                primary: self.primary.clone(),
                sent_at: self.sent.lock().1,
                is_permanent: false,
                is_rewritten: false,
            };
            self.locks.state.lock().add(key, held);
        } else if self.is_first {
            self.locks.unset_primary();
        }
    }

    /// Whether a key with this result is locked.
    pub(super) fn locks_key(&self, found: &LockedValue) -> bool {
        found.exists || !self.options.only_if_exists
    }

    /// Takes the results for all keys.
    pub(super) fn results(&self) -> BTreeMap<Key, LockedKey> {
        let found = std::mem::take(&mut *self.found.lock());
        let result = |(key, found): (&Key, Option<LockedValue>)| {
            let found = found?;
            let locked = LockedKey {
                conflict_ts: found.conflict().filter(|_| self.reports_conflicts()),
                value: found.value,
                exists: found.exists,
                already_locked: false,
            };
            Some((key.clone(), locked))
        };
        self.keys.iter().zip(found).filter_map(result).collect()
    }

    fn reports_conflicts(&self) -> bool {
        plant!(HideConflicts => false);
        self.options.read_ts.is_some()
    }

    /// Records the timestamp at which its only key was locked.
    ///
    /// # Errors
    ///
    /// TiKV reports a conflict with a commit that is not newer than the request.
    pub(super) fn note_forced(&self, locked: &LockedValue) -> Result<()> {
        let (requested, _) = *self.sent.lock();
        let locked_at = match locked.conflict() {
            Some(newer) if newer <= requested => {
                return Err(Error::protocol(format!(
                    "a key was locked at {requested}, in conflict with a commit at {newer}"
                )));
            }
            newer => newer.unwrap_or(requested),
        };
        self.locks.raise_for_update_ts(locked_at);
        if self.locks_key(locked) {
            self.locks.note_forced(&self.keys[0], locked_at);
        }
        Ok(())
    }

    pub(super) fn note_lost_request(&self, is_lost: bool) {
        if is_lost && self.is_forced() {
            self.locks.state.lock().has_lost_forced_request = true;
        }
    }

    /// Whether it also locks a key that was written after `for_update_ts` (`WakeUpModeForceLock`).
    /// Without that, a request that has waited for a lock fails with a write conflict, and the next
    /// one may be too late again. Not for shared locks: after a wait, TiKV would lock the key
    /// exclusively. (client-go: only with `StartAggressiveLocking`)
    pub(super) fn is_forced(&self) -> bool {
        self.keys.len() == 1
            && self.options.for_update_ts.is_none()
            && !self.options.shared
            && !self.call_options.config.next_gen
    }

    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Release);
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Acquire) || self.locks.has_ended()
    }
}
