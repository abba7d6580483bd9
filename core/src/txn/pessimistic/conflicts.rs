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
            Some(mut conflict) => {
                conflict.reason = ConflictReason::PessimisticRetry;
                Err(Error::WriteConflict(conflict.into()))
            }
            None => Ok(()),
        }
    }

    /// Notes that a call returns a conflict to its caller.
    pub(crate) fn on_reported(&self) {
        *self.unreported.lock() = None;
    }
}

/// Which commits from before a lock call are conflicts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum EarlierCommits {
    #[default]
    Ignored,
    /// A plain read has met a lock. `tikv-client` might have returned the holder's commit.
    Checked,
    /// The call may be queued behind one that was dropped. `tikv-client` would have sent its
    /// request at once, and might have waited for the commit.
    Concurrent,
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
    pub(super) earlier_commits: EarlierCommits,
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

    /// Takes the conflict that needs a check, if there is one. Its reason is `PessimisticRetry` if
    /// `tikv-client` may fail in this call, and `Optimistic` for a commit from before the call.
    pub(super) fn take(&mut self, start_ts: Timestamp) -> Option<WriteConflict> {
        let began_at = match self.earlier_commits {
            EarlierCommits::Concurrent => start_ts,
            _ => self.began_at.unwrap_or(Timestamp::MAX),
        };
        let since = match self.earlier_commits {
            EarlierCommits::Ignored => began_at,
            _ => start_ts,
        };
        let commit = self.newest_commit.take_if(|(at, _)| *at > since);
        let lock = std::mem::take(&mut self.locks).pop_first();
        let is_concurrent = lock.is_some() || commit.as_ref().is_some_and(|(at, _)| *at > began_at);
        let mut conflict = match (commit, lock) {
            (Some((conflict_commit_ts, key)), _) => WriteConflict {
                conflict_commit_ts,
                ..WriteConflict::new(key, start_ts, Timestamp::ZERO)
            },
            (None, Some((key, holder))) => WriteConflict::new(key, start_ts, holder),
            (None, None) => return None,
        };
        conflict.reason = if is_concurrent {
            ConflictReason::PessimisticRetry
        } else {
            ConflictReason::Optimistic
        };
        self.checks_before_lock = false;
        Some(conflict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_or_a_commit_during_the_call_is_one_conflict() {
        use EarlierCommits::{Checked, Concurrent, Ignored};
        for (began_at, commit_ts, has_waited, earlier_commits, is_concurrent) in [
            (Some(5), 5, false, Ignored, None),
            (Some(5), 6, false, Ignored, Some(true)),
            (Some(5), 4, true, Ignored, Some(true)),
            (Some(5), 4, false, Checked, Some(false)),
            (Some(5), 6, false, Checked, Some(true)),
            (Some(5), 4, true, Checked, Some(true)),
            (Some(5), 0, false, Checked, None),
            (Some(5), 4, false, Concurrent, Some(true)),
            (None, 6, false, Ignored, None),
            (None, 6, false, Checked, Some(false)),
            (None, 0, true, Ignored, Some(true)),
        ] {
            let mut met = MetConflicts {
                began_at: began_at.map(Timestamp::from_u64),
                earlier_commits,
                ..Default::default()
            };
            met.on_commit(&"k".into(), commit_ts.into());
            if has_waited {
                met.on_lock(&"k".into(), 2.into());
            }
            assert_eq!(
                met.take(1.into())
                    .map(|it| it.reason == ConflictReason::PessimisticRetry),
                is_concurrent
            );
            assert_eq!(met.take(1.into()), None);
        }
    }
}
