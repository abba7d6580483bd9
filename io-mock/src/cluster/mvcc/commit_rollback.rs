//! Commits or rolls back one key, and handles missing locks.

use super::error::MvccError;
use super::lock::{KeyLock, Lock, LockKind, SharedLocks};
use super::planted;
use super::reader::{CommitRecord, OverlappedWrite};
use super::write_batch::TxnContext;
use super::write_record::{WriteKind, WriteRecord};
use crate::cluster::key::Key;

/// The status of a transaction whose lock is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingLockStatus {
    /// The transaction is committed.
    Committed(u64),
    /// The transaction had been rolled back.
    RolledBack,
    /// The transaction has been rolled back by this call.
    NowRolledBack,
    /// The transaction may still be running. Nothing was done.
    NothingDone,
}

/// The action if a transaction has neither a lock nor a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnMissingLock {
    /// Write a rollback record that a later rollback may remove.
    Rollback,
    /// Write a protected rollback record.
    ProtectedRollback,
    /// Return an error.
    Fail,
}

/// Commits one key. `secondary` means that the client knows the primary as committed. A missing
/// lock is unexpected then, so the error contains the versions of the key.
pub fn commit(
    work: &mut TxnContext<'_>,
    key: &Key,
    commit_ts: u64,
    secondary: bool,
) -> Result<(), MvccError> {
    let start_ts = work.start_ts;
    let (lock, rest) = match planted::lock_to_commit(work.current_lock(key)?, start_ts) {
        Some(KeyLock::Exclusive(lock)) if lock.start_ts == start_ts => (lock, None),
        Some(KeyLock::Shared(mut shared)) => match shared.members.remove(&start_ts) {
            Some(lock) => (lock, Some(shared)),
            None => return commit_without_lock(work, key, commit_ts, secondary),
        },
        Some(KeyLock::Exclusive(_)) | None => {
            return commit_without_lock(work, key, commit_ts, secondary);
        }
    };
    if commit_ts < lock.min_commit_ts {
        // Only the primary's `min_commit_ts` can be pushed. On another key this is unexpected.
        let mvcc = (!key.is_user(&lock.primary)).then(|| super::mvcc_info::info(&work.reader, key));
        return Err(MvccError::CommitTsExpired {
            start_ts,
            commit_ts,
            key: key.decode(),
            min_commit_ts: lock.min_commit_ts,
            mvcc: mvcc.map(Box::new),
        });
    }
    let kind = match lock.kind {
        LockKind::Put => WriteKind::Put,
        LockKind::Delete => WriteKind::Delete,
        LockKind::Lock => WriteKind::Lock,
        // A late pessimistic lock that the transaction did not need.
        LockKind::Pessimistic => {
            release(work, key, &lock, rest, 0);
            return Ok(());
        }
    };
    let overlapped = lock.rollback_ts.contains(&commit_ts);
    let write = WriteRecord {
        overlapped_rollback: overlapped,
        txn_source: lock.txn_source,
        last_change: lock.last_change,
        ..WriteRecord::new(kind, start_ts, lock.short_value.clone())
    };
    work.changes.put_write(key.clone(), commit_ts, write);
    release(work, key, &lock, rest, commit_ts);
    Ok(())
}

fn release(
    work: &mut TxnContext<'_>,
    key: &Key,
    lock: &Lock,
    rest: Option<SharedLocks>,
    commit_ts: u64,
) {
    match rest {
        Some(rest) => {
            work.changes
                .put_shared_or_unlock(key.clone(), rest, work.start_ts, commit_ts)
        }
        None => work.unlock(key.clone(), commit_ts, lock.for_update_ts != 0),
    }
}

fn commit_without_lock(
    work: &TxnContext<'_>,
    key: &Key,
    commit_ts: u64,
    secondary: bool,
) -> Result<(), MvccError> {
    if let CommitRecord::Single { write, .. } = work.reader.commit_record(key, work.start_ts)?
        && write.kind != WriteKind::Rollback
    {
        return Ok(());
    }
    Err(MvccError::TxnLockNotFound {
        start_ts: work.start_ts,
        commit_ts,
        key: key.decode(),
        mvcc: secondary.then(|| Box::new(super::mvcc_info::info(&work.reader, key))),
    })
}

/// Rolls back one key. If `current_ts` is set, a lock that has not expired is an error. `protect`
/// writes a protected rollback record.
pub fn cleanup(
    work: &mut TxnContext<'_>,
    key: &Key,
    current_ts: u64,
    protect: bool,
) -> Result<(), MvccError> {
    let alive = |lock: &Lock| current_ts != 0 && !lock.is_expired(current_ts);
    match work.current_lock(key)? {
        Some(KeyLock::Exclusive(lock)) if lock.start_ts == work.start_ts => {
            if alive(&lock) {
                return Err(MvccError::KeyIsLocked(Box::new(lock.info(key.decode()))));
            }
            rollback_lock(work, key, &lock, None, !protect)
        }
        Some(KeyLock::Shared(mut shared)) if shared.members.contains_key(&work.start_ts) => {
            if shared.members.get(&work.start_ts).is_some_and(alive) {
                return Err(MvccError::KeyIsLocked(Box::new(shared.info(key.decode()))));
            }
            match shared.members.remove(&work.start_ts) {
                Some(lock) => rollback_lock(work, key, &lock, Some(shared), !protect),
                None => Ok(()),
            }
        }
        other => {
            let foreign = other.and_then(KeyLock::exclusive);
            let action = if protect {
                OnMissingLock::ProtectedRollback
            } else {
                OnMissingLock::Rollback
            };
            match resolve_missing(work, key, foreign, action, false)? {
                MissingLockStatus::Committed(commit_ts) => Err(MvccError::Committed {
                    start_ts: work.start_ts,
                    commit_ts,
                    key: key.decode(),
                }),
                MissingLockStatus::RolledBack
                | MissingLockStatus::NowRolledBack
                | MissingLockStatus::NothingDone => Ok(()),
            }
        }
    }
}

/// Removes this transaction's lock and writes a rollback record. `rest` has the other members of a
/// shared lock.
pub fn rollback_lock(
    work: &mut TxnContext<'_>,
    key: &Key,
    lock: &Lock,
    rest: Option<SharedLocks>,
    collapse: bool,
) -> Result<(), MvccError> {
    let overlapped = match work.reader.commit_record(key, work.start_ts)? {
        CommitRecord::None { overlapped } => overlapped,
        CommitRecord::Single { write, commit_ts } if write.kind != WriteKind::Rollback => {
            return Err(MvccError::would_panic(format_args!(
                "a lock of transaction {} stands beside its commit record at {commit_ts}",
                work.start_ts
            )));
        }
        CommitRecord::Single { .. } | CommitRecord::OverlappedRollback => {
            release(work, key, lock, rest, 0);
            return Ok(());
        }
    };
    if lock.kind == LockKind::Put && lock.short_value.is_none() {
        work.changes.delete_value(key.clone(), lock.start_ts);
    }
    // A late prewrite of the primary, or a late flush of a pipelined transaction, must find the
    // rollback record.
    let protected = rest.is_none() && (key.is_user(&lock.primary) || lock.generation > 0);
    put_rollback(work, key, protected, overlapped);
    if collapse {
        collapse_previous(work, key)?;
    }
    release(work, key, lock, rest, 0);
    Ok(())
}

/// Finds out why a lock is missing, and rolls back the transaction if `action` says so. `foreign`
/// is another transaction's lock on the key.
pub fn resolve_missing(
    work: &mut TxnContext<'_>,
    key: &Key,
    foreign: Option<Lock>,
    action: OnMissingLock,
    resolving_pessimistic: bool,
) -> Result<MissingLockStatus, MvccError> {
    let overlapped = match work.reader.commit_record(key, work.start_ts)? {
        CommitRecord::Single { write, .. } if write.kind == WriteKind::Rollback => {
            return Ok(MissingLockStatus::RolledBack);
        }
        CommitRecord::Single { commit_ts, .. } => {
            return Ok(MissingLockStatus::Committed(commit_ts));
        }
        CommitRecord::OverlappedRollback => return Ok(MissingLockStatus::RolledBack),
        CommitRecord::None { overlapped } => overlapped,
    };
    if action == OnMissingLock::Fail {
        return Err(MvccError::TxnNotFound {
            start_ts: work.start_ts,
            key: key.decode(),
        });
    }
    if resolving_pessimistic {
        return Ok(MissingLockStatus::NothingDone);
    }
    let protected = action == OnMissingLock::ProtectedRollback;
    if !protected {
        collapse_previous(work, key)?;
    }
    if protected
        && overlapped.is_none()
        && let Some(foreign) = foreign
    {
        remember_rollback(work, key, foreign);
    }
    put_rollback(work, key, protected, overlapped);
    Ok(MissingLockStatus::NowRolledBack)
}

/// Writes a rollback record. If another record has the same commit version, marks that record
/// instead.
pub fn put_rollback(
    work: &mut TxnContext<'_>,
    key: &Key,
    protected: bool,
    overlapped: Option<OverlappedWrite>,
) {
    if planted::omits_rollback_record() {
        return;
    }
    let write = match overlapped {
        Some(OverlappedWrite { write, gc_fence }) if protected => WriteRecord {
            overlapped_rollback: true,
            gc_fence: Some(gc_fence),
            ..write
        },
        // An unprotected rollback is not worth a change of another transaction's record.
        Some(_) => return,
        None => WriteRecord::rollback(work.start_ts, protected),
    };
    work.changes.put_write(key.clone(), work.start_ts, write);
}

/// Deletes the previous rollback record, unless it is protected.
pub fn collapse_previous(work: &mut TxnContext<'_>, key: &Key) -> Result<(), MvccError> {
    if let Some((commit_ts, write)) = work.reader.seek_write(key, work.start_ts)?
        && write.kind == WriteKind::Rollback
        && !write.is_protected()
    {
        work.changes.delete_write(key.clone(), commit_ts);
    }
    Ok(())
}

/// Async commit could choose the version of a protected rollback as its commit version. The lock
/// keeps a list of them.
pub fn remember_rollback(work: &mut TxnContext<'_>, key: &Key, mut foreign: Lock) {
    if !foreign.async_commit || work.start_ts < foreign.min_commit_ts {
        return;
    }
    foreign.rollback_ts.push(work.start_ts);
    work.changes.put_lock(key.clone(), foreign);
}
