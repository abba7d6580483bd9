//! Finds the status of a transaction from its primary or secondary keys, and rolls it back if it
//! has expired.

use tikv_proto::kvrpcpb::{Action, LockInfo};

use super::commit_rollback::{
    MissingLockStatus, OnMissingLock, collapse_previous, put_rollback, remember_rollback,
    resolve_missing, rollback_lock,
};
use super::error::MvccError;
use super::lock::{KeyLock, Lock};
use super::planted;
use super::reader::{CommitRecord, OverlappedWrite};
use super::write_batch::TxnContext;
use super::write_record::WriteKind;
use crate::cluster::key::Key;

/// The parameters of a status check.
#[derive(Clone, Copy, Debug)]
pub struct StatusQuery {
    /// The reader that the lock blocks; 0 if there is none.
    pub caller_start_ts: u64,
    /// The current time.
    pub current_ts: u64,
    /// Roll back the transaction if it has neither a lock nor a record.
    pub rollback_if_not_exist: bool,
    /// Ignore that the lock is an async-commit lock.
    pub force_sync_commit: bool,
    /// The check resolves a pessimistic lock.
    pub resolving_pessimistic: bool,
    /// Fail if the lock names another key as the primary.
    pub verify_is_primary: bool,
}

/// The status of a transaction.
#[derive(Clone, Debug, PartialEq)]
pub enum Status {
    /// Committed at this version.
    Committed(u64),
    /// Not committed. Contains what was done, and the lock if it has not expired.
    Open(Action, Option<Box<LockInfo>>),
}

/// Checks the primary key.
pub fn check_txn_status(
    work: &mut TxnContext<'_>,
    key: &Key,
    query: &StatusQuery,
) -> Result<Status, MvccError> {
    match work.reader.lock(key)? {
        Some(KeyLock::Exclusive(lock)) if lock.start_ts == work.start_ts => {
            status_of_lock(work, key, lock, query)
        }
        // A key with shared locks is never a primary.
        Some(KeyLock::Shared(shared)) => Err(MvccError::PrimaryMismatch(Box::new(
            shared.info(key.decode()),
        ))),
        other => {
            let foreign = other.and_then(KeyLock::exclusive);
            status_without_lock(work, key, foreign, query)
        }
    }
}

fn status_without_lock(
    work: &mut TxnContext<'_>,
    key: &Key,
    foreign: Option<Lock>,
    query: &StatusQuery,
) -> Result<Status, MvccError> {
    let action = if query.rollback_if_not_exist {
        OnMissingLock::ProtectedRollback
    } else {
        OnMissingLock::Fail
    };
    let missing = resolve_missing(work, key, foreign, action, query.resolving_pessimistic)?;
    Ok(match missing {
        MissingLockStatus::Committed(commit_ts) => Status::Committed(commit_ts),
        MissingLockStatus::RolledBack => Status::Open(Action::NoAction, None),
        MissingLockStatus::NowRolledBack => Status::Open(Action::LockNotExistRollback, None),
        MissingLockStatus::NothingDone => Status::Open(Action::LockNotExistDoNothing, None),
    })
}

fn status_of_lock(
    work: &mut TxnContext<'_>,
    key: &Key,
    mut lock: Lock,
    query: &StatusQuery,
) -> Result<Status, MvccError> {
    if query.verify_is_primary && !key.is_user(&lock.primary) {
        if query.resolving_pessimistic || !lock.is_pessimistic() {
            return Err(MvccError::PrimaryMismatch(Box::new(
                lock.info(key.decode()),
            )));
        }
        // The check resolves a prewritten lock, whose primary is correct. So this lock is stale.
        let status = status_without_lock(work, key, None, query)?;
        work.unlock(key.clone(), 0, true);
        return Ok(status);
    }
    if lock.async_commit && !query.force_sync_commit {
        return Ok(alive(&lock, Action::NoAction));
    }
    let expired = lock.is_expired(query.current_ts);
    if lock.is_pessimistic() {
        if lock.locked_with_conflict
            && let Some(status) = recorded_status(work, key)?
        {
            work.unlock(key.clone(), 0, true);
            return Ok(status);
        }
        if expired && query.resolving_pessimistic {
            work.unlock(key.clone(), 0, true);
            return Ok(Status::Open(Action::TtlExpirePessimisticRollback, None));
        }
    }
    if expired {
        rollback_lock(work, key, &lock, None, true)?;
        return Ok(Status::Open(Action::TtlExpireRollback, None));
    }
    let caller = query.caller_start_ts;
    if lock.min_commit_ts != 0 && caller != u64::MAX && caller >= lock.min_commit_ts {
        lock.min_commit_ts = (caller + 1).max(query.current_ts);
        work.changes.put_lock(key.clone(), lock.clone());
    }
    let pushed = caller == u64::MAX || (caller != 0 && lock.min_commit_ts > caller);
    let action = match pushed {
        true => Action::MinCommitTsPushed,
        false => Action::NoAction,
    };
    planted::drop_push(work);
    Ok(alive(&lock, action))
}

fn alive(lock: &Lock, action: Action) -> Status {
    // As in TiKV, the key in the response is the lock's primary.
    Status::Open(action, Some(Box::new(lock.info(lock.primary.clone()))))
}

fn recorded_status(work: &TxnContext<'_>, key: &Key) -> Result<Option<Status>, MvccError> {
    Ok(match work.reader.commit_record(key, work.start_ts)? {
        CommitRecord::Single { commit_ts, write } if write.kind != WriteKind::Rollback => {
            Some(Status::Committed(commit_ts))
        }
        CommitRecord::Single { .. } | CommitRecord::OverlappedRollback => {
            Some(Status::Open(Action::NoAction, None))
        }
        CommitRecord::None { .. } => None,
    })
}

/// The status of a secondary key of an async-commit transaction.
#[derive(Clone, Debug, PartialEq)]
pub enum SecondaryStatus {
    /// The key is locked.
    Locked(LockInfo),
    /// The transaction committed at this version.
    Committed(u64),
    /// The transaction cannot commit any more.
    RolledBack,
}

/// Checks one secondary key. If the lock is missing, makes sure that it cannot be written later.
pub fn check_secondary(work: &mut TxnContext<'_>, key: &Key) -> Result<SecondaryStatus, MvccError> {
    let mut foreign = None;
    match work.reader.lock(key)? {
        Some(KeyLock::Exclusive(lock)) if lock.start_ts == work.start_ts => {
            if !lock.is_pessimistic() {
                return Ok(SecondaryStatus::Locked(lock.info(key.decode())));
            }
            work.unlock(key.clone(), 0, true);
            if !lock.locked_with_conflict {
                let overlapped = match work.reader.commit_record(key, work.start_ts)? {
                    CommitRecord::None { overlapped } => overlapped,
                    CommitRecord::Single { .. } | CommitRecord::OverlappedRollback => {
                        return Err(MvccError::would_panic(format_args!(
                            "a pessimistic lock of transaction {} stands beside its record",
                            work.start_ts
                        )));
                    }
                };
                return roll_secondary_back(work, key, None, overlapped);
            }
        }
        // Async commit never writes shared locks, so a shared lock of the transaction counts as
        // missing.
        Some(KeyLock::Shared(_)) | None => {}
        Some(KeyLock::Exclusive(lock)) => foreign = Some(lock),
    }
    match work.reader.commit_record(key, work.start_ts)? {
        CommitRecord::Single { commit_ts, write } if write.kind != WriteKind::Rollback => {
            Ok(SecondaryStatus::Committed(commit_ts))
        }
        CommitRecord::Single { .. } | CommitRecord::OverlappedRollback => {
            Ok(SecondaryStatus::RolledBack)
        }
        CommitRecord::None { overlapped } => roll_secondary_back(work, key, foreign, overlapped),
    }
}

fn roll_secondary_back(
    work: &mut TxnContext<'_>,
    key: &Key,
    foreign: Option<Lock>,
    overlapped: Option<OverlappedWrite>,
) -> Result<SecondaryStatus, MvccError> {
    if let Some(foreign) = foreign {
        remember_rollback(work, key, foreign);
    }
    put_rollback(work, key, true, overlapped);
    collapse_previous(work, key)?;
    Ok(SecondaryStatus::RolledBack)
}
