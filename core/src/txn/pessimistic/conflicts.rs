//! Finds the lock calls that compete with another transaction, for `tikv-client-compat`. No I/O.
//!
//! `tikv-client` locks at a new timestamp, and fails if a key was committed after it, or if the
//! request has waited for a lock. This client continues in both cases, so the layer must learn of
//! them. TiKV does not report that a forced request has waited. So the first request is a *probe*,
//! which does not wait and returns the lock that it meets.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;

use crate::base::{ConflictReason, Key, Locked, Result, Timestamp, WriteConflict};

/// The callbacks of `Transaction::check_lock_conflicts`.
pub(crate) struct ConflictCheck {
    pub(crate) may_fail: Box<dyn Fn() -> bool + Send + Sync>,
    pub(crate) run: Box<dyn Fn(WriteConflict) -> BoxFuture<'static, Result<()>> + Send + Sync>,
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
    /// in turn, and then fail its check.
    pub(super) checks_before_lock: bool,
    /// Whether a plain read has bypassed a lock, and so made its holder commit later. `tikv-client`
    /// would have waited, and might have read that commit. So earlier commits are conflicts too.
    pub(super) follows_bypass: bool,
    /// Keys, with the start timestamps of their lock holders.
    locks: BTreeSet<(Key, Timestamp)>,
    newest_commit: Option<(Timestamp, Key)>,
}

impl MetConflicts {
    pub(super) fn on_lock(&mut self, key: &Key, holder: Timestamp) {
        self.locks.insert((key.clone(), holder));
    }

    /// Notes a lock that the call has removed after a wait. `tikv-client` continues then, too.
    pub(super) fn on_resolved(&mut self, lock: &Locked) {
        self.locks.remove(&(lock.key.clone(), lock.held_by));
    }

    pub(super) fn on_commit(&mut self, key: &Key, commit_ts: Timestamp) {
        let commit = Some((commit_ts, key.clone()));
        self.newest_commit = self.newest_commit.take().max(commit);
    }

    /// Takes the conflict that `tikv-client` would have reported, if there is one.
    pub(super) fn take(&mut self, start_ts: Timestamp) -> Option<WriteConflict> {
        let since = if self.follows_bypass {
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
        for (began_at, commit_ts, has_waited, follows_bypass, is_conflict) in [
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
                follows_bypass,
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
