//! Errors of a key, and how responses contain them.
//!
//! The texts have the same form as TiKV's, for people who read them. Clients should not parse them.

use bytes::Bytes;
use tikv_proto::kvrpcpb::{self, KeyError, LockInfo};

/// The reason why a required pessimistic lock does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PessimisticLockNotFoundReason {
    /// Another transaction has locked the key.
    LockTsMismatch,
    /// There is no lock, and the key has changed since the transaction started.
    LockMissingAmendFail,
    /// The lock has another `for_update_ts` than the client expects.
    LockForUpdateTsMismatch,
    /// A key without a pessimistic lock has changed.
    NonLockKeyConflict,
}

/// An error of a command on a key.
#[derive(Clone, Debug, PartialEq)]
pub enum MvccError {
    /// Another transaction has locked the key.
    KeyIsLocked(Box<LockInfo>),
    /// The key has a newer version, or this transaction has been rolled back.
    WriteConflict {
        /// The transaction that failed.
        start_ts: u64,
        /// Start version of the newer record.
        conflict_start_ts: u64,
        /// Commit version of the newer record.
        conflict_commit_ts: u64,
        /// User key.
        key: Bytes,
        /// The primary of the request.
        primary: Bytes,
        /// The rule that failed.
        reason: kvrpcpb::write_conflict::Reason,
    },
    /// An insert found a value.
    AlreadyExist {
        /// User key.
        key: Bytes,
    },
    /// A commit found neither a lock nor a commit record.
    TxnLockNotFound {
        /// The transaction.
        start_ts: u64,
        /// The attempted commit version.
        commit_ts: u64,
        /// User key.
        key: Bytes,
        /// The versions of the key, if the error is unexpected.
        mvcc: Option<Box<kvrpcpb::MvccInfo>>,
    },
    /// The transaction has neither a lock nor a record.
    TxnNotFound {
        /// The transaction.
        start_ts: u64,
        /// User key.
        key: Bytes,
    },
    /// The commit version is below the lock's minimum.
    CommitTsExpired {
        /// The transaction.
        start_ts: u64,
        /// The attempted commit version.
        commit_ts: u64,
        /// User key.
        key: Bytes,
        /// The lock's `min_commit_ts`.
        min_commit_ts: u64,
        /// The versions of the key, if the error is unexpected.
        mvcc: Option<Box<kvrpcpb::MvccInfo>>,
    },
    /// The calculated commit version is above the request's maximum.
    CommitTsTooLarge {
        /// The calculated commit version.
        min_commit_ts: u64,
    },
    /// The assertion of a mutation is wrong.
    AssertionFailed {
        /// The transaction.
        start_ts: u64,
        /// User key.
        key: Bytes,
        /// The assertion.
        assertion: kvrpcpb::Assertion,
        /// Start version of the existing version, 0 if there is none.
        existing_start_ts: u64,
        /// Commit version of the existing version, 0 if there is none.
        existing_commit_ts: u64,
    },
    /// The lock names another primary key than the request.
    PrimaryMismatch(Box<LockInfo>),
    /// A required pessimistic lock does not exist.
    PessimisticLockNotFound {
        /// The transaction.
        start_ts: u64,
        /// User key.
        key: Bytes,
        /// The reason.
        reason: PessimisticLockNotFoundReason,
    },
    /// A rollback found that the transaction is committed.
    Committed {
        /// The transaction.
        start_ts: u64,
        /// Its commit version.
        commit_ts: u64,
        /// User key.
        key: Bytes,
    },
    /// A late flush of an older generation. The mutation is skipped; clients do not see this error.
    GenerationOutOfOrder,
    /// An exclusive request found shared locks that are open to new members. Clients do not see
    /// this error.
    NotShrinkOnly(super::lock::SharedLocks),
    /// Waiting for this key would cause a deadlock.
    Deadlock(Box<kvrpcpb::Deadlock>),
    /// A timestamp is ahead of PD. It becomes a region error with only a message.
    InvalidMaxTs(String),
    /// Any other error, with its text.
    Abort(String),
}

impl MvccError {
    /// An error of TiKV's MVCC layer, in the form of its debug output.
    pub fn mvcc(inner: impl std::fmt::Display) -> Self {
        MvccError::Abort(format!("Error(Txn(Error(Mvcc(Error({inner})))))"))
    }

    /// An error of TiKV's transaction layer, in the form of its debug output.
    pub fn txn(inner: impl std::fmt::Display) -> Self {
        MvccError::Abort(format!("Error(Txn(Error({inner})))"))
    }

    /// The error for a request that makes a real TiKV panic.
    pub fn would_panic(what: impl std::fmt::Display) -> Self {
        MvccError::Abort(format!("a real TiKV would panic: {what}"))
    }

    /// The commit version is not above the start version.
    pub fn invalid_txn_tso(start_ts: u64, commit_ts: u64) -> Self {
        MvccError::txn(format_args!(
            "InvalidTxnTso {{ start_ts: TimeStamp({start_ts}), commit_ts: TimeStamp({commit_ts}) }}"
        ))
    }

    /// The lock has the wrong kind for the command.
    pub fn lock_type_not_match(start_ts: u64, key: &Bytes, pessimistic: bool) -> Self {
        MvccError::mvcc(format_args!(
            "LockTypeNotMatch {{ start_ts: TimeStamp({start_ts}), key: {}, pessimistic: {pessimistic} }}",
            list(key)
        ))
    }

    /// The long value of a write record is missing.
    pub fn default_not_found(key: &Bytes) -> Self {
        MvccError::mvcc(format_args!("DefaultNotFound {{ key: {} }}", list(key)))
    }

    /// The error as a response contains it.
    pub fn to_key_error(&self) -> KeyError {
        let mut out = KeyError::default();
        match self {
            MvccError::KeyIsLocked(info) => out.locked = Some(info.clone()),
            MvccError::WriteConflict {
                start_ts,
                conflict_start_ts,
                conflict_commit_ts,
                key,
                primary,
                reason,
            } => {
                out.conflict = Some(kvrpcpb::WriteConflict {
                    start_ts: *start_ts,
                    conflict_ts: *conflict_start_ts,
                    conflict_commit_ts: *conflict_commit_ts,
                    key: key.clone(),
                    primary: primary.clone(),
                    reason: (*reason).into(),
                });
                out.retryable = format!(
                    "Error(Txn(Error(Mvcc(Error(WriteConflict {{ start_ts: TimeStamp({start_ts}), \
                     conflict_start_ts: TimeStamp({conflict_start_ts}), \
                     conflict_commit_ts: TimeStamp({conflict_commit_ts}), key: {}, primary: {}, \
                     reason: {reason:?} }})))))",
                    list(key),
                    list(primary)
                );
            }
            MvccError::AlreadyExist { key } => {
                out.already_exist = Some(kvrpcpb::AlreadyExist { key: key.clone() });
            }
            MvccError::TxnLockNotFound {
                start_ts,
                commit_ts,
                key,
                mvcc,
            } => {
                out.retryable = format!(
                    "Error(Txn(Error(Mvcc(Error(TxnLockNotFound {{ start_ts: TimeStamp({start_ts}), \
                     commit_ts: TimeStamp({commit_ts}), key: {}, mvcc_info: None }})))))",
                    list(key)
                );
                out.txn_lock_not_found = Some(kvrpcpb::TxnLockNotFound { key: key.clone() });
                out.debug_info = debug_info(key, mvcc);
            }
            MvccError::TxnNotFound { start_ts, key } => {
                out.txn_not_found = Some(kvrpcpb::TxnNotFound {
                    start_ts: *start_ts,
                    primary_key: key.clone(),
                });
            }
            MvccError::CommitTsExpired {
                start_ts,
                commit_ts,
                key,
                min_commit_ts,
                mvcc,
            } => {
                out.commit_ts_expired = Some(kvrpcpb::CommitTsExpired {
                    start_ts: *start_ts,
                    attempted_commit_ts: *commit_ts,
                    key: key.clone(),
                    min_commit_ts: *min_commit_ts,
                });
                out.debug_info = debug_info(key, mvcc);
            }
            MvccError::CommitTsTooLarge { min_commit_ts } => {
                out.commit_ts_too_large = Some(kvrpcpb::CommitTsTooLarge {
                    commit_ts: *min_commit_ts,
                });
            }
            MvccError::AssertionFailed {
                start_ts,
                key,
                assertion,
                existing_start_ts,
                existing_commit_ts,
            } => {
                out.assertion_failed = Some(kvrpcpb::AssertionFailed {
                    start_ts: *start_ts,
                    key: key.clone(),
                    assertion: (*assertion).into(),
                    existing_start_ts: *existing_start_ts,
                    existing_commit_ts: *existing_commit_ts,
                });
            }
            MvccError::PrimaryMismatch(info) => {
                out.primary_mismatch = Some(kvrpcpb::PrimaryMismatch {
                    lock_info: Some(info.clone()),
                });
            }
            MvccError::Deadlock(deadlock) => out.deadlock = Some((**deadlock).clone()),
            MvccError::PessimisticLockNotFound {
                start_ts,
                key,
                reason,
            } => {
                out.abort = format!(
                    "Error(Txn(Error(Mvcc(Error(PessimisticLockNotFound {{ start_ts: \
                     TimeStamp({start_ts}), key: {}, reason: {reason:?} }})))))",
                    list(key)
                );
            }
            MvccError::Committed {
                start_ts,
                commit_ts,
                key,
            } => {
                out.abort = format!(
                    "Error(Txn(Error(Mvcc(Error(Committed {{ start_ts: TimeStamp({start_ts}), \
                     commit_ts: TimeStamp({commit_ts}), key: {} }})))))",
                    list(key)
                );
            }
            MvccError::GenerationOutOfOrder => out.abort = "generation out of order".to_owned(),
            MvccError::NotShrinkOnly(_) => out.abort = "shared locks admit members".to_owned(),
            MvccError::InvalidMaxTs(text) | MvccError::Abort(text) => out.abort = text.clone(),
        }
        out
    }
}

/// Bytes in the form of TiKV's debug output.
pub fn list(bytes: &[u8]) -> String {
    format!("{bytes:?}")
}

fn debug_info(key: &Bytes, mvcc: &Option<Box<kvrpcpb::MvccInfo>>) -> Option<kvrpcpb::DebugInfo> {
    // TiKV leaves out long values here.
    let mvcc = kvrpcpb::MvccInfo {
        values: Vec::new(),
        ..mvcc.as_deref()?.clone()
    };
    Some(kvrpcpb::DebugInfo {
        mvcc_info: vec![kvrpcpb::MvccDebugInfo {
            key: key.clone(),
            mvcc: Some(Box::new(mvcc)),
        }],
    })
}
