//! The details of write conflicts, deadlocks, locks and failed assertions.

use std::fmt;
use std::time::Duration;

use tikv_proto::kvrpcpb;

use super::Escaped;
use crate::base::key::Key;
use crate::base::time::Timestamp;

/// A conflict between two transactions that write the same key, or of which one has read it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteConflict {
    /// The key.
    pub key: Key,
    /// The primary key of the transaction that failed, empty if not known.
    pub primary: Key,
    /// The start timestamp of the transaction that failed.
    pub start_ts: Timestamp,
    /// The start timestamp of the other transaction; zero if not known.
    pub conflict_start_ts: Timestamp,
    /// The commit timestamp of the other transaction; zero if it still holds a lock, and for
    /// [`ReadChanged`](ConflictReason::ReadChanged).
    pub conflict_commit_ts: Timestamp,
    /// The reason.
    pub reason: ConflictReason,
}

impl WriteConflict {
    /// Whether the other transaction has a lock on the key, and has not committed it.
    pub(crate) fn is_with_lock(&self) -> bool {
        self.conflict_commit_ts.is_zero()
    }

    /// A conflict of a transaction with the commit, or the lock, of another on `key`.
    pub fn new(key: Key, start_ts: Timestamp, conflict_start_ts: Timestamp) -> Self {
        WriteConflict {
            key,
            primary: Key::EMPTY,
            start_ts,
            conflict_start_ts,
            conflict_commit_ts: Timestamp::ZERO,
            reason: ConflictReason::Unknown,
        }
    }

    /// Writes the part of the message that says what has happened to the key.
    fn write_cause(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start_ts = self.start_ts;
        let other_txn = self.conflict_start_ts;
        match self.reason {
            ConflictReason::SelfRolledBack => write!(
                f,
                "transaction {start_ts} was rolled back, usually because its locks expired, or by `settle`"
            ),
            ConflictReason::ReadCommittedCheck => write!(
                f,
                "it is locked, or was written after the read timestamp {start_ts}"
            ),
            ConflictReason::ReadChanged if other_txn.is_zero() => write!(
                f,
                "it has changed since serializable transaction {start_ts} read it, or a range that contains it"
            ),
            ConflictReason::ReadChanged => write!(
                f,
                "transaction {other_txn} is committing it, and serializable transaction {start_ts} has read it, or a range that contains it"
            ),
            _ => self.write_lock_or_commit(f),
        }
    }

    /// Describes the lock or the commit of the other transaction.
    fn write_lock_or_commit(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start_ts = self.start_ts;
        let other_txn = self.conflict_start_ts;
        let commit_ts = self.conflict_commit_ts;
        if self.is_with_lock() {
            write!(
                f,
                "transaction {other_txn} has locked it, and this one started at {start_ts}"
            )
        } else if self.reason == ConflictReason::PessimisticRetry {
            write!(
                f,
                "it was written at {commit_ts}, after the for_update_ts of the lock request"
            )
        } else if other_txn.is_zero() {
            write!(
                f,
                "it was written at {commit_ts}, after this transaction started at {start_ts}"
            )
        } else {
            write!(
                f,
                "transaction {other_txn} wrote it at {commit_ts}, after this one started at {start_ts}"
            )
        }
    }

    /// The advice at the end of the message.
    fn next_step(&self) -> &'static str {
        match self.reason {
            ConflictReason::ReadCommittedCheck => "read at a newer timestamp",
            ConflictReason::PessimisticRetry if !self.is_with_lock() => {
                "lock the key again with a newer for_update_ts, or retry in a new transaction"
            }
            _ => "retry in a new transaction",
        }
    }
}

impl fmt::Display for WriteConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "write conflict on key {}: ", Escaped::new(&self.key))?;
        self.write_cause(f)?;
        write!(f, "; {}", self.next_step())
    }
}

/// The reason for a [`WriteConflict`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ConflictReason {
    /// TiKV gave no reason.
    Unknown,
    /// An optimistic transaction found a newer version.
    Optimistic,
    /// A pessimistic lock request must be repeated with a newer timestamp.
    PessimisticRetry,
    /// The transaction has been rolled back, by itself or by another transaction that found its
    /// lock expired.
    SelfRolledBack,
    /// A read-committed read found a newer version.
    ReadCommittedCheck,
    /// A constraint check that was deferred to the prewrite has failed.
    LazyUniquenessCheck,
    /// A [serializable](crate::TransactionOptions::serializable) transaction has read the key, or a
    /// range that contains it. Another transaction has written the key since, or is committing it.
    ReadChanged,
}

/// Transactions that wait for each other's locks in a cycle.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deadlock {
    /// The key that was to be locked.
    pub key: Key,
    /// The transaction that holds the lock, by its start timestamp.
    pub held_by: Timestamp,
    /// The cycle: each transaction waits for the next one, as far as TiKV reported.
    pub cycle: Vec<WaitFor>,
    /// Whether the cycle waits for a key that the failed call itself has locked. That lock is
    /// released, so the call can be repeated in the same transaction after a short backoff.
    /// Otherwise the transaction must restart (client-go: `IsRetryable`).
    pub is_call_retryable: bool,
}

/// One transaction of a [`Deadlock`], and the lock that it waits for (client-go: `WaitForEntry`).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WaitFor {
    /// The start timestamp of the transaction that waits.
    pub txn: Timestamp,
    /// The start timestamp of the lock holder.
    pub held_by: Timestamp,
    /// The locked key.
    pub key: Key,
    /// The resource tag of the request that waits, such as the digest of its statement.
    pub resource_tag: bytes::Bytes,
}

impl Deadlock {
    /// A deadlock detected while locking `key`.
    pub fn new(key: Key, held_by: Timestamp, cycle: Vec<WaitFor>) -> Self {
        Deadlock {
            key,
            held_by,
            cycle,
            is_call_retryable: false,
        }
    }
}

impl fmt::Display for Deadlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "deadlock on key {}, locked by transaction {}; roll back and retry in a new transaction",
            Escaped::new(&self.key),
            self.held_by
        )
    }
}

/// A lock of another transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Locked {
    /// The key.
    pub key: Key,
    /// The primary key of the transaction that holds the lock.
    pub primary: Key,
    /// The start timestamp of that transaction, which identifies it.
    pub held_by: Timestamp,
    /// The time to live of the lock, counted from `held_by`. A heartbeat may extend it.
    pub ttl: Duration,
    /// The time that the call waited for the lock.
    pub waited: Duration,
    /// TiKV's name for [`kind`](Self::kind).
    #[doc(hidden)]
    // The check of the released API skips a hidden field, unless rustdoc sees it as deprecated.
    #[cfg_attr(doc, deprecated)]
    pub lock_type: kvrpcpb::Op,
    /// The number of keys that the lock holder locks in the region, by its own report.
    pub txn_size: u64,
    /// The timestamp at which the key was locked; `None` if the lock holder is optimistic.
    pub for_update_ts: Option<Timestamp>,
    /// The lowest timestamp at which the lock holder can commit.
    pub min_commit_ts: Timestamp,
    /// Whether the lock holder uses async commit.
    pub is_async_commit: bool,
    /// Whether the lock holder is a file-based transaction.
    pub is_txn_file: bool,
}

impl Locked {
    /// Returns the purpose of the lock.
    ///
    /// ```
    /// # use tikv_core::error::{Error, LockType};
    /// fn holder_is_committing(error: &Error) -> bool {
    ///     let Error::Locked(lock) = error else { return false };
    ///     matches!(lock.kind(), LockType::Put | LockType::Delete | LockType::Lock)
    /// }
    /// ```
    pub fn kind(&self) -> LockType {
        LockType::of(self.lock_type)
    }
}

/// The purpose of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LockType {
    /// A commit or a flush writes a value.
    Put,
    /// A commit or a flush deletes the key.
    Delete,
    /// A commit locks the key, and leaves its value as it is.
    Lock,
    /// A pessimistic transaction has locked the key before its commit.
    Pessimistic,
    /// One or more transactions share the lock.
    Shared,
    /// TiKV has named an operation that leaves no lock.
    Unknown,
}

impl LockType {
    pub(crate) fn of(op: kvrpcpb::Op) -> Self {
        use kvrpcpb::Op;
        match op {
            Op::Put | Op::Insert => LockType::Put,
            Op::Del => LockType::Delete,
            Op::Lock => LockType::Lock,
            Op::PessimisticLock => LockType::Pessimistic,
            Op::SharedLock | Op::SharedPessimisticLock => LockType::Shared,
            Op::Rollback | Op::CheckNotExists => LockType::Unknown,
        }
    }
}

impl fmt::Display for Locked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "key {} is locked by transaction {} (primary key {}, lock TTL {:?})",
            Escaped::part(&self.key),
            self.held_by,
            Escaped::part(&self.primary),
            self.ttl
        )?;
        if !self.waited.is_zero() {
            write!(f, "; gave up after {:?}", self.waited)?;
        }
        Ok(())
    }
}

/// A failed assertion that a key exists, or does not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AssertionFailed {
    /// The key.
    pub key: Key,
    /// The start timestamp of the transaction.
    pub start_ts: Timestamp,
    /// Whether the key was asserted to exist (or not to).
    pub asserted_exists: bool,
    /// The start timestamp of the existing version; zero if there is none.
    pub existing_start_ts: Timestamp,
    /// The commit timestamp of the existing version; zero if there is none.
    pub existing_commit_ts: Timestamp,
}

impl AssertionFailed {
    /// A failed assertion of a transaction about `key`.
    pub fn new(key: Key, start_ts: Timestamp, asserted_exists: bool) -> Self {
        AssertionFailed {
            key,
            start_ts,
            asserted_exists,
            existing_start_ts: Timestamp::ZERO,
            existing_commit_ts: Timestamp::ZERO,
        }
    }
}

impl fmt::Display for AssertionFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = if self.asserted_exists {
            "should exist, but does not"
        } else {
            "should not exist, but does"
        };
        write!(
            f,
            "assertion failed: key {} {what} (transaction {})",
            Escaped::new(&self.key),
            self.start_ts
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_lock_type_of_tikv_has_a_kind() {
        use kvrpcpb::Op;
        for (op, expected) in [
            (Op::Put, LockType::Put),
            (Op::Del, LockType::Delete),
            (Op::Lock, LockType::Lock),
            (Op::PessimisticLock, LockType::Pessimistic),
            (Op::SharedLock, LockType::Shared),
            (Op::Rollback, LockType::Unknown),
        ] {
            assert_eq!(LockType::of(op), expected);
        }
    }
}
