//! Separates the keys that need a lock request from those that are locked already. No I/O.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::conflicts::EarlierCommits;
use super::wait::StuckLocks;
use crate::base::{Error, Key, Result, Timestamp, Value, WriteConflict, sorted_keys};
use crate::txn::buffer::KeyFlags;
use crate::txn::key_error::lock_upgrade_error;

/// The options of a lock call. (client-go: `kv.LockCtx`)
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LockOptions {
    /// The lock wait timeout; zero does not wait.
    pub(crate) timeout: Duration,
    /// The locks at which the call fails before its timeout. No request is shortened for them,
    /// since a waiter can be passed over between two requests.
    pub(crate) stuck_locks: Option<StuckLocks>,
    /// Whether the caller skips keys that other transactions hold. Their status is not checked
    /// while their pessimistic locks have not expired.
    pub(crate) skips_held: bool,
    /// Whether the call also reads the newest values.
    pub(crate) return_values: bool,
    /// Whether keys without a value stay unlocked.
    pub(crate) only_if_exists: bool,
    /// Whether the call fails for keys that have a value.
    pub(crate) must_not_exist: bool,
    /// Whether other transactions may share the locks.
    pub(crate) shared: bool,
    /// Commits after this timestamp are conflicts. With `None`, there are no conflicts, and the
    /// newest version is locked.
    pub(crate) for_update_ts: Option<Timestamp>,
    /// Whether the locks stay until the transaction ends, even if they were taken for a statement
    /// that is cancelled.
    pub(crate) is_permanent: bool,
    /// Whether the caller learns of conflicts with a statement's reads for keys that were locked
    /// before.
    pub(crate) reports_conflicts: bool,
    /// The read timestamp of the statement that needs the locks. Newer commits are reported.
    pub(crate) read_ts: Option<Timestamp>,
    /// Whether the locks get no `min_commit_ts`. A prewrite would inherit it, and readers could
    /// then push a commit that they must wait for: a serializable one, or one of
    /// `tikv-client-compat`.
    pub(crate) is_unpushable: bool,
    /// Only set if [conflicts](super::conflicts) are checked.
    pub(crate) earlier_commits: EarlierCommits,
}

impl LockOptions {
    /// The timestamp at which the caller has read the keys, if newer commits matter to it.
    pub(super) fn read_at(&self) -> Option<Timestamp> {
        self.for_update_ts.or(self.read_ts)
    }

    /// Whether a conflict names no commit after [`read_at`](Self::read_at). TiKV wakes a waiter
    /// with a conflict even if the holder has committed before that timestamp, or has rolled back.
    pub(super) fn has_read(&self, conflict: &WriteConflict) -> bool {
        self.read_at()
            .is_some_and(|at| conflict.conflict_commit_ts <= at)
    }

    /// Whether a key with this result is locked.
    pub(super) fn locks(&self, exists: bool) -> bool {
        exists || !self.only_if_exists
    }
}

/// The result of a lock call for one key.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockedKey {
    /// The newest value, if values were requested. A key with a conflict may have it anyway.
    pub value: Option<Bytes>,
    /// Whether the key has a value. (client-go: `CheckExistence`)
    pub exists: bool,
    /// A commit of the key that is newer than what a statement with [fair
    /// locking](crate::FairLocking) reads. A call that locks several keys may name the newest
    /// commit for all of them. (client-go: `LockedWithConflictTS`)
    pub conflict_ts: Option<Timestamp>,
    /// Whether this transaction had locked the key before.
    pub already_locked: bool,
}

/// Prints the value as a [`Value`], which can be redacted.
impl fmt::Debug for LockedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockedKey")
            .field("value", &self.value.clone().map(Value::from))
            .field("exists", &self.exists)
            .field("conflict_ts", &self.conflict_ts)
            .field("already_locked", &self.already_locked)
            .finish()
    }
}

/// The keys of a call, by whether they need a request.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// The keys to lock, sorted.
    pub(super) to_lock: Vec<Key>,
    /// The results for the keys that are locked already.
    pub(super) already_locked: BTreeMap<Key, LockedKey>,
}

/// Classifies keys by their flags in the transaction's buffer. Keys that are locked are not locked
/// again.
///
/// # Errors
///
/// A key that must not exist is locked, and exists; or one that is locked in share mode is to be
/// locked exclusively.
pub(super) fn classify_keys(
    keys: &[Key],
    flags_of: impl Fn(&Key) -> KeyFlags,
    options: &LockOptions,
) -> Result<Plan> {
    let mut plan = Plan::default();
    for key in keys {
        let flags = flags_of(key);
        let key = key.clone();
        let exists = flags.contains(KeyFlags::LOCKED_VALUE_EXISTS);
        if flags.is_locked_in_share_mode() && !options.shared {
            return Err(lock_upgrade_error(&key));
        }
        if flags.is_locked() && exists && options.must_not_exist {
            return Err(Error::KeyExists { key });
        }
        if flags.is_locked() {
            let locked = LockedKey {
                value: None,
                exists,
                conflict_ts: None,
                already_locked: true,
            };
            plan.already_locked.insert(key, locked);
        } else {
            plan.to_lock.push(key);
        }
    }
    plan.to_lock = sorted_keys(plan.to_lock);
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_are_already_locked_need_no_request() {
        let flags = |key: &Key| match &**key {
            b"locked" => KeyFlags::LOCKED,
            b"row" => KeyFlags::LOCKED.union(KeyFlags::LOCKED_VALUE_EXISTS),
            _ => KeyFlags::EMPTY,
        };
        let keys = ["row", "new", "locked", "new"].map(Key::from);
        let plain = LockOptions::default();
        let Plan {
            to_lock,
            already_locked,
        } = classify_keys(&keys, flags, &plain).unwrap();
        assert_eq!(to_lock, [Key::from("new")]);
        let existence: Vec<_> = already_locked
            .into_iter()
            .map(|(key, it)| (key, it.exists))
            .collect();
        assert_eq!(existence, [("locked".into(), false), ("row".into(), true)]);
        let insert = LockOptions {
            must_not_exist: true,
            ..plain
        };
        let planned = classify_keys(&keys, flags, &insert);
        assert_eq!(planned, Err(Error::KeyExists { key: "row".into() }));
    }

    #[test]
    fn a_shared_lock_is_not_upgraded() {
        for (held, shared, is_refused) in [
            (KeyFlags::LOCKED, false, false),
            (KeyFlags::LOCKED, true, false),
            (KeyFlags::LOCKED_IN_SHARE_MODE, false, true),
            (KeyFlags::LOCKED_IN_SHARE_MODE, true, false),
        ] {
            let options = LockOptions {
                shared,
                ..LockOptions::default()
            };
            let flags = held.union(KeyFlags::LOCKED);
            let planned = classify_keys(&["k".into()], |_| flags, &options);
            let needs_no_request = planned.as_ref().is_ok_and(|plan| plan.to_lock.is_empty());
            assert_eq!(
                (planned.is_err(), needs_no_request),
                (is_refused, !is_refused)
            );
        }
    }
}
