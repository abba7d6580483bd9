//! The limit of a wait: "A future that is not polled blocks no other call for longer than 1 s. The
//! exceptions are the locks of an open transaction".

use std::time::Duration;

use super::log::{Entry, Log, Moment};
use crate::searches::model::calls::*;

const FOR_EACH_PAUSE: Duration = Duration::from_secs(1);
/// The round trips of a task, and the interval of this check.
const WORK: Duration = Duration::from_millis(500);
/// A call notices the release of a lock only after its backoff, which is up to three seconds.
const AFTER_CONTENTION: Duration = Duration::from_secs(3);

impl Log {
    /// Adds the time since the last check to the waits of the polled tasks.
    pub(super) fn count_waits(&mut self, passed: Duration, now: Moment, cluster: &Settled) {
        // Calls also wait for each other's turns, latches and locks. So one awaited lock of an open
        // transaction can delay any call.
        let has_reason = cluster.locks.iter().any(|lock| self.is_awaited(*lock, now));
        for task in &mut self.tasks {
            task.blocked = match has_reason || task.is_paused || task.has_ended {
                true => Duration::ZERO,
                false => task.blocked + passed,
            };
        }
    }

    /// Returns a call that has waited for too long.
    pub(super) fn blocked_call(&self) -> Option<&Entry> {
        let pauses = self.tasks.iter().filter(|it| it.was_paused).count() as u32;
        let limit = WORK + FOR_EACH_PAUSE * pauses;
        let task = self.tasks.iter().position(|it| {
            it.blocked > limit + AFTER_CONTENTION || it.blocked > limit && !self.has_contention()
        })?;
        self.entries
            .iter()
            .rfind(|it| it.task == task && it.end.is_none())
    }

    /// Whether this is the lock of an open transaction, and another one may be waiting for it.
    fn is_awaited(&self, (key, holder, kind): (Key, u64, LockKind), now: Moment) -> bool {
        let is_running_transact = |it: &Entry| {
            matches!(it.call, Call::Attempt(_)) && it.end.is_none() && Some(now.0) < it.deadline
        };
        let is_open = match self.txns.contains_key(&holder) {
            true => self.is_open(holder, now),
            // `transact` may lock keys before it passes the transaction to its closure.
            false => kind == LockKind::Exclusive && self.entries.iter().any(is_running_transact),
        };
        let holding_task = self.txns.get(&holder).and_then(|it| it.task);
        let is_other = |it: &&Entry| it.txn != Some(holder) && Some(it.task) != holding_task;
        let mut others = self.entries.iter().filter(is_other);
        is_open && others.any(|it| it.keys.contains(&key) && self.may_still_request(it, now))
    }

    /// Whether requests for the keys of a call may still be sent, by the call, by background work
    /// after its failure, or by a flush or the commit of its transaction.
    fn may_still_request(&self, entry: &Entry, now: Moment) -> bool {
        let is_active = |txn| self.is_open(txn, now) || self.calls_of(txn).any(|it| !it.is_ok());
        !entry.is_ok() || entry.txn.is_some_and(is_active)
    }
}
