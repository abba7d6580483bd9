//! Finds the lock calls that compete with another transaction, for `tikv-client-compat`. No I/O.
//!
//! `tikv-client` locks at a new timestamp, and fails if a key was committed after it, or if the
//! request has waited for a lock. This client continues in both cases, so the layer must learn of
//! them. TiKV does not report that a forced request has waited. So the first request is a *probe*,
//! which does not wait and returns the lock that it meets.
//!
//! The task of a call runs the check even if its caller has left. So a conflict that fails the check
//! is stored as *unreported*. Each later call that needs a lock fails with it, until one has
//! returned it to its caller.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use futures_util::future::BoxFuture;

use crate::base::{
    ConflictReason, Error, Key, Locked, Mutex, OnDrop, Result, Timestamp, WriteConflict,
};

type MayFail = Box<dyn Fn() -> bool + Send + Sync>;
type Check = Box<dyn Fn(WriteConflict) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// The callbacks of `Transaction::check_lock_conflicts` and `Transaction::reporting_reads`.
pub(crate) struct ConflictCheck {
    pub(super) may_fail: MayFail,
    check: Check,
    pub(crate) on_read: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// A conflict that has not passed the check, until a call has returned it. The call that has
    /// met it may have been dropped.
    unreported: Mutex<Option<WriteConflict>>,
}

impl ConflictCheck {
    pub(crate) fn new(may_fail: MayFail, check: Check) -> Self {
        ConflictCheck {
            may_fail,
            check,
            on_read: OnceLock::new(),
            unreported: Mutex::default(),
        }
    }

    pub(super) async fn run(&self, conflict: WriteConflict) -> Result<()> {
        // This covers a check that fails, and one whose task is stopped.
        let keep = OnDrop(|| *self.unreported.lock() = Some(conflict.clone()));
        (self.check)(conflict.clone()).await?;
        std::mem::forget(keep);
        Ok(())
    }

    pub(super) fn fail_if_unreported(&self) -> Result<()> {
        match self.unreported.lock().clone() {
            Some(conflict) => Err(Error::WriteConflict(conflict.into())),
            None => Ok(()),
        }
    }

    /// Notes that a call returns a conflict to its caller.
    pub(crate) fn on_reported(&self) {
        *self.unreported.lock() = None;
    }
}

/// The locks and commits that one call has met since its last check.
#[derive(Default)]
pub(super) struct MetConflicts {
    /// The timestamp at which `tikv-client` would have locked. The call requests it from PD while
    /// it sends its first lock requests. `None` if PD has failed, or has not responded yet.
    /// `tikv-client` would have waited for PD, and so would have locked after the commits that this
    /// call has met so far. Those commits are then no conflicts.
    pub(super) began_at: Option<Timestamp>,
    /// Whether the first request that waits does not take the lock when it is woken, so that the
    /// check runs before the key is locked. Otherwise each waiter of a busy key would lock the key
    /// in turn, and then fail its check. An insertion waits in that way too: TiKV wakes a forced
    /// request alone, and wakes no other if the key then has a value.
    pub(super) checks_before_lock: bool,
    /// Whether commits from before `began_at` are conflicts too. That is so where
    /// `tikv-client` might have failed at their locks: after a plain read that has met a lock, and
    /// in a call that may be queued behind one that was dropped.
    pub(super) counts_earlier_commits: bool,
    /// Keys, with the start timestamps of their lock holders.
    locks: BTreeSet<(Key, Timestamp)>,
    newest_commit: Option<(Timestamp, Key)>,
}

impl MetConflicts {
    pub(super) fn on_lock(&mut self, key: &Key, holder: Timestamp) {
        self.locks.insert((key.clone(), holder));
    }

    /// Forgets a lock that the call has removed itself, or for which it has stopped waiting. The
    /// holder has not woken the request, so `tikv-client` has no conflict then.
    pub(super) fn on_wait_ended(&mut self, lock: &Locked) {
        self.locks.remove(&(lock.key.clone(), lock.held_by));
    }

    pub(super) fn on_commit(&mut self, key: &Key, commit_ts: Timestamp) {
        let commit = Some((commit_ts, key.clone()));
        self.newest_commit = self.newest_commit.take().max(commit);
    }

    /// Takes the conflict that `tikv-client` would have reported, if there is one.
    pub(super) fn take(&mut self, start_ts: Timestamp) -> Option<WriteConflict> {
        let since = if self.counts_earlier_commits {
            start_ts
        } else {
            self.began_at.unwrap_or(Timestamp::MAX)
        };
        let commit = self.newest_commit.take_if(|(at, _)| *at > since);
        let lock = std::mem::take(&mut self.locks).pop_first();
        let mut conflict = match (commit, lock) {
            (Some((conflict_commit_ts, key)), _) => WriteConflict {
                conflict_commit_ts,
                ..WriteConflict::new(key, start_ts, Timestamp::ZERO)
            },
            (None, Some((key, holder))) => WriteConflict::new(key, start_ts, holder),
            (None, None) => return None,
        };
        conflict.reason = ConflictReason::PessimisticRetry;
        self.checks_before_lock = false;
        Some(conflict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_or_a_commit_during_the_call_is_one_conflict() {
        for (began_at, commit_ts, has_waited, counts_earlier_commits, is_conflict) in [
            (Some(5), 5, false, false, false),
            (Some(5), 6, false, false, true),
            (Some(5), 4, true, false, true),
            (Some(5), 4, false, true, true),
            (Some(5), 0, false, true, false),
            (None, 6, false, false, false),
            (None, 0, true, false, true),
        ] {
            let mut met = MetConflicts {
                began_at: began_at.map(Timestamp::from_u64),
                counts_earlier_commits,
                ..Default::default()
            };
            met.on_commit(&"k".into(), commit_ts.into());
            if has_waited {
                met.on_lock(&"k".into(), 2.into());
            }
            assert_eq!(met.take(1.into()).is_some(), is_conflict);
            assert_eq!(met.take(1.into()), None);
        }
    }
}
